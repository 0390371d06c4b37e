"""Leaders are killed, paused and stopped during calls that the clients never retry. No client sees an error, and each
call counts once.

The clients call only unaffected nodes, and use no idempotency key. So the nodes themselves must find the next leader,
and the call that was already started there.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster, serving
from tests.system.harness.pace import Pace
from tests.waiting import eventually

CLIENTS = 6
KEYS = 4
SECONDS_MAX = 60.0
PAUSE_SECONDS = 5.0


class Callers:
    """Client threads that increment counters through the available nodes, and count the responses."""

    def __init__(self, cluster: Cluster) -> None:
        self.answered: Counter[str] = Counter()
        self.errors: list[str] = []
        self._cluster = cluster
        self._available: set[int] = set()  # the nodes that may be called
        self._busy = [-1] * CLIENTS  # the node that each client is calling; -1 for none
        self._changed = threading.Condition()
        self._ended = False
        self._pace = Pace()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(CLIENTS)]

    def __enter__(self) -> Callers:
        self._available.update(range(len(self._cluster.nodes)))
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended = True
        for thread in self._threads:
            thread.join()

    @contextmanager
    def avoiding(self, node: int) -> Iterator[None]:
        with self._changed:
            self._available.discard(node)
            assert self._changed.wait_for(lambda: node not in self._busy, SECONDS_MAX)
        self.wait_for_responses(30)  # The clients are at full speed again when the fault comes.
        yield
        with self._changed:
            self._available.add(node)

    def wait_for_responses(self, count: int = 100) -> None:
        """Wait until this many more calls have succeeded."""
        wanted = self.answered.total() + count

        def have_arrived() -> bool:
            self._pace.hurry()
            return bool(self.errors) or self.answered.total() >= wanted

        eventually(have_arrived, f"{count} more answers", SECONDS_MAX)
        assert not self.errors, self.errors

    def _run(self, number: int) -> None:
        key = f"key-{number % KEYS}"
        while not self._ended and not self.errors:
            time.sleep(self._pace.pause_seconds)
            with self._changed:
                node = self._busy[number] = sorted(self._available)[number % len(self._available)]
            try:
                status, body = call(self._cluster.http[node], f"/counter/{key}/add", 1)
                with self._changed:
                    self.answered[key] += status == 200
                if status != 200:
                    self.errors.append(f"{status} {body!r} from {self._cluster.names[node]}")
            except (OSError, http.client.HTTPException) as error:
                self.errors.append(f"{error!r} from {self._cluster.names[node]}")
            finally:
                with self._changed:
                    self._busy[number] = -1
                    self._changed.notify_all()


def call(address: str, path: str, body: object) -> tuple[int, object]:
    connection = http.client.HTTPConnection(address, timeout=SECONDS_MAX)
    try:
        content, headers = (
            (b"", {}) if body is None else (json.dumps(body).encode(), {"content-type": "application/json"})
        )
        connection.request("POST", path, content, headers)
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read() or b"null")
    finally:
        connection.close()


@pytest.mark.slow(20)
@pytest.mark.long
def test_leader_changes_cause_no_errors_and_no_duplicates(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        with Callers(cluster) as callers:
            callers.wait_for_responses()
            _kill(cluster, callers)
            _pause(cluster, callers)
            for node in range(len(cluster.nodes)):
                _restart(cluster, callers, node)
            callers.wait_for_responses()
        counted = {key: call(cluster.http[0], f"/counter/{key}/add", 0) for key in callers.answered}
        assert counted == {key: (200, count) for key, count in callers.answered.items()}


def _kill(cluster: Cluster, callers: Callers) -> None:
    leader = cluster.leader_of_most()
    with callers.avoiding(leader):
        cluster.nodes[leader].kill()
        callers.wait_for_responses()
        cluster.nodes[leader].start()
        cluster.wait_until_ready([leader])


def _pause(cluster: Cluster, callers: Callers) -> None:
    """Pause a leader past an election. When it continues, it must not serve stale state, even to its own clients."""
    leader = cluster.leader_of_most()
    with callers.avoiding(leader):
        process = cluster.nodes[leader]
        os.kill(process.pid, signal.SIGSTOP)
        paused_at = time.monotonic()
        callers.wait_for_responses()
        time.sleep(max(0.0, paused_at + PAUSE_SECONDS - time.monotonic()))
        before = callers.answered["key-0"]
        os.kill(process.pid, signal.SIGCONT)
        status, value = call(cluster.http[leader], "/counter/key-0/value", None)
        assert status == 200
        assert isinstance(value, int)
        assert value >= before, "the paused leader returned stale state"


def _restart(cluster: Cluster, callers: Callers, node: int) -> None:
    with callers.avoiding(node):
        cluster.nodes[node].stop()
        callers.wait_for_responses(50)
        cluster.nodes[node].start()
        cluster.wait_until_ready([node])
