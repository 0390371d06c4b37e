"""A light load from clients that know all nodes. Each makes one call at a time."""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from holdfast import SyncClient, Unavailable
from tests.system.network import app
from tests.system.network.judge import LIMITED

COUNTING_CLIENTS, LIMITED_CLIENTS = 7, 3
"""Each client picks a node at random, so it takes about ten to have one on every node."""
KEYS_PER_CLIENT = 6
PADDING_BYTES = 2_000
"""A call needs a packet of full size."""
PAUSE_SECONDS = 0.7
CALL_SECONDS_MAX = 240.0


class Load:
    def __init__(self) -> None:
        calls = {f"counting{number}": self._count for number in range(COUNTING_CLIENTS)}
        calls |= {f"{LIMITED}{number}": self._ask for number in range(LIMITED_CLIENTS)}
        self.completed = dict.fromkeys(calls, 0)
        self.refusals: list[str] = []
        self._counts: dict[str, list[int]] = defaultdict(list)
        self._generation = 0
        self._stopping = threading.Event()
        pool = ThreadPoolExecutor(len(calls))
        self._clients = [pool.submit(self._run, name, call) for name, call in calls.items()]

    def replace_clients(self) -> None:
        """Let each client pick its node anew after its current call."""
        self._generation += 1

    def progress(self) -> Callable[[], bool]:
        """Return a check of whether every client has completed a call that it began after now."""
        before = dict(self.completed)
        return lambda: all(self.completed[name] >= count + 2 for name, count in before.items())

    def finish(self) -> None:
        """Wait for the calls in flight, and check that each call has counted exactly once."""
        self._stopping.set()
        for each in self._clients:
            each.result(CALL_SECONDS_MAX)
        with SyncClient(timeout=CALL_SECONDS_MAX) as client:
            for key, counts in self._counts.items():
                counts.append(client.call(app.add[key], step=f"last-{key}", padding=""))
                assert counts == list(range(1, len(counts) + 1)), f"a call to {key} was lost or doubled: {counts}"

    def _run(self, name: str, call: Callable[[SyncClient, str, str], None]) -> None:
        while not self._stopping.is_set():
            self._run_client(name, call, self._generation)

    def _run_client(self, name: str, call: Callable[[SyncClient, str, str], None], generation: int) -> None:
        with SyncClient(timeout=CALL_SECONDS_MAX) as client:
            while not self._stopping.wait(PAUSE_SECONDS) and generation == self._generation:
                step = f"{name}-{self.completed[name]}"
                try:
                    call(client, name, step)
                except Unavailable as error:  # The next round repeats the call with its idempotency key.
                    self.refusals.append(f"{step} was refused: {error}")
                else:
                    self.completed[name] += 1

    def _count(self, client: SyncClient, name: str, step: str) -> None:
        key, padding = f"{name}-{self.completed[name] % KEYS_PER_CLIENT}", os.urandom(PADDING_BYTES).hex()
        self._counts[key].append(client.options(idempotency_key=step).call(app.add[key], step=step, padding=padding))

    def _ask(self, client: SyncClient, name: str, step: str) -> None:
        client.options(idempotency_key=step).call(app.ask, step)
