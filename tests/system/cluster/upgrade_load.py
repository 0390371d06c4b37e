"""Clients that keep one copy of `upgrade_app` busy, and check that nothing acknowledged is lost or doubled."""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import datetime
from typing import Any

from benchmarks.harness.client import Client
from tests.waiting import eventually

SECONDS_MAX = 800.0
"""An upgrade under load takes half a minute on an idle machine, and four on a busy one."""
PAUSE_SECONDS = 0.2
"""Pause of a client between two operations, which leaves the CPU to the nodes that are starting."""
PARKED = 8
"""Number of orders, and of calls queued on one object, that wait from before the upgrade until after it."""


class Load:
    def __init__(self, addresses: Sequence[str], app: str) -> None:
        self._addresses = addresses
        self._app = app
        self._deadline = time.monotonic() + SECONDS_MAX
        self._client = Client(addresses, self._deadline)
        self._stopping = threading.Event()
        self._operations = [self._order] * 2 + [self._hot] * 3 + [self._short] * 2 + [self._limited] * 2
        self._operations.append(self._unkeyed)
        self._threads = ThreadPoolExecutor(len(self._operations))
        self._running: list[Future[None]] = []
        self._completed = [0] * len(self._operations)
        self._expected: Counter[str] = Counter()
        self._hot_results: dict[str, int] = {}
        self._orders: dict[str, list[Any]] = {}
        self._parked: list[tuple[str, list[str], str]] = []
        self._unkeyed_client = Client(addresses, self._deadline)
        self._unkeyed_results = [0]

    def park(self) -> None:
        """Start the orders and queued calls that wait until `finish`."""
        for number in range(PARKED):
            key = f"parked-{number}"
            self._parked.append((key, self._begin_order(key), self._send("gate/one/enter", key, key)))

    def start(self) -> None:
        self._running = [self._threads.submit(self._repeat, number) for number in range(len(self._operations))]

    def wait_for_progress(self, operations: int = 2) -> None:
        """Wait until every client has completed this many further operations. Raise what a client raised."""
        goals = [count + operations for count in self._completed]
        while any(count < goal for count, goal in zip(self._completed, goals, strict=True)):
            for client in self._running:
                if client.done():
                    client.result()
            assert time.monotonic() < self._deadline, f"clients of {self._app} are stuck at {self._completed}"
            time.sleep(0.05)

    def abort(self) -> None:
        self._stopping.set()
        self._client.give_up()
        self._unkeyed_client.give_up()
        self._threads.shutdown()

    def finish(self) -> None:
        """Stop the clients, complete what was parked, and ask again for results from before and during the upgrade."""
        self._stopping.set()
        for client in self._running:
            client.result()
        for key, question, _ in self._parked:
            self._end_order(key, question)
        assert [self._attach(queued) for _, _, queued in self._parked] == list(range(1, PARKED + 1))
        assert sorted(self._hot_results.values()) == list(range(1, len(self._hot_results) + 1))
        for name, result in list(self._hot_results.items())[::5]:
            assert self._call("tally/hot/add", 1, name) == result
        for key, result in self._orders.items():
            assert self._request("GET", f"/restate/workflow/{self._app}order/{key}/attach") == result

    def check_tally(self, read_tally: Callable[[], dict[str, int]]) -> None:
        """Compare the stored counts with the results that the clients received."""

        def tally_without_gaps() -> dict[str, int]:
            """The schedule goes on, and counts its runs in different partitions, so one may overtake another."""
            tally = read_tally()
            due = sorted(datetime.fromisoformat(key[4:]).timestamp() for key in tally if key.startswith("due "))
            return tally if {later - earlier for earlier, later in itertools.pairwise(due)} == {1} else {}

        tally = eventually(tally_without_gaps, "the schedule has missed no run", SECONDS_MAX / 4)
        assert tally.pop("unkeyed") >= self._unkeyed_results[-1]
        runs = {key: 1 for key in tally if key.startswith("due ")}
        assert tally == {**self._expected, **runs, "hot": len(self._hot_results)}

    def _repeat(self, client: int) -> None:
        operation: Callable[[str], None] = self._operations[client]
        while not self._stopping.wait(PAUSE_SECONDS):
            operation(f"{client}-{self._completed[client]}")
            self._completed[client] += 1

    def _order(self, key: str) -> None:
        self._end_order(key, self._begin_order(key))

    def _begin_order(self, key: str) -> list[str]:
        self._call(f"order/{key}/run/send")
        self._expected[key] = 1
        return self._call(f"order/{key}/question")

    def _end_order(self, key: str, question: list[str]) -> None:
        receipt, awakeable = question
        self._request("POST", f"/restate/awakeables/{awakeable}/resolve", f"yes to {key}")
        self._orders[key] = self._request("GET", f"/restate/workflow/{self._app}order/{key}/attach")
        assert self._orders[key] == [receipt, f"yes to {key}", 1]

    def _hot(self, name: str) -> None:
        self._hot_results[name] = self._call("tally/hot/add", 1, name)

    def _short(self, name: str) -> None:
        """Make calls without an idempotency key, which leaders of the previous release log in batches."""
        for handler in ("greet", "steps", "relay"):
            assert self._call(f"short/{handler}", name) == f"Hello {name}"

    def _unkeyed(self, name: str) -> None:
        """Increment without an idempotency key: only a request that the client sent again may count twice."""
        results, client = self._unkeyed_results, self._unkeyed_client
        answer = client.request("POST", f"/{self._app}tally/unkeyed/add", 1)
        assert answer.status == 200, answer
        assert results[-1] < int(answer.body) <= len(results) + client.retries
        results.append(int(answer.body))

    def _limited(self, name: str) -> None:
        names = [f"{name}-{number}" for number in range(2)]
        queued = [self._send("short/limited", each, each) for each in names]
        self._expected.update(names)
        assert [self._attach(each) for each in queued] == [1, 1]

    def _send(self, path: str, body: object, idempotency_key: str) -> str:
        return self._call(f"{path}/send", body, idempotency_key)["invocationId"]

    def _attach(self, invocation: str) -> Any:
        return self._request("GET", f"/restate/invocation/{invocation}/attach")

    def _call(self, path: str, body: object = None, idempotency_key: str = "") -> Any:
        return self._request("POST", f"/{self._app}{path}", body, idempotency_key)

    def _request(self, method: str, path: str, body: object = None, idempotency_key: str = "") -> Any:
        answer = self._client.request(method, path, body, idempotency_key=idempotency_key)
        assert answer.status in (200, 202), f"{path}: {answer}"
        return answer.json()
