"""A faulty object store on virtual time, which takes the place of the library below `CloudStore`.

The backup's requests block, each in a thread. Here those threads run in lockstep with the simulation: a thread runs
only while the simulation waits for it, up to its next request. So a run is repeatable, and yet the requests of
different threads and nodes interleave. A request is performed some time after it was sent, also if its sender has given
up or died by then.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from obstore.exceptions import AlreadyExistsError, GenericError

from holdfast_log.simulation.process import Process
from holdfast_partition_processor.simulation.environment import Environment

LATENCY_SECONDS_MAX = 0.01
STALL_SECONDS_MAX = 2.0


class LockstepThread(threading.Thread):
    """A thread of a simulated process. `start` and `resume` return when it waits for a response, or has ended."""

    def __init__(self, process: Process, target: Callable[[], None]) -> None:
        super().__init__(daemon=True)
        self.process = process
        self.is_finished = False
        self._work = target
        self._may_run, self._has_stopped = threading.Semaphore(0), threading.Semaphore(0)

    def run(self) -> None:
        try:
            self._work()
        finally:
            self.is_finished = True
            self._has_stopped.release()

    def start(self) -> None:
        super().start()
        self._has_stopped.acquire()

    def resume(self) -> None:
        self._may_run.release()
        self._has_stopped.acquire()

    def wait(self) -> None:
        """In this thread, let the simulation continue until it calls `resume`. Raises ProcessEnded."""
        self.process.check_alive()
        self._has_stopped.release()
        self._may_run.acquire()
        self.process.check_alive()


class SimulatedStore:
    """The functions of obstore that a backup uses. A client is the prefix of its keys.

    Requests from outside a simulated process, such as those of a restore, are performed at once and never fail.
    """

    def __init__(self, env: Environment) -> None:
        self.objects: dict[str, bytes] = {}
        self.fault_share = 0.0
        """The share of requests that is refused, loses its response, conflicts, or stalls."""
        self.outages = 0
        """The number of outages in progress."""
        self._env = env
        self._rng = env.rng("store")

    def put(self, client: str, key: str, content: bytes, **options: object) -> None:
        def create() -> None:
            if f"{client}/{key}" in self.objects:
                raise AlreadyExistsError("412")
            self.objects[f"{client}/{key}"] = content
            self._env.history.note(f"the store has {key}")

        self._request(create, may_conflict=True)

    def get(self, client: str, key: str) -> SimpleNamespace:
        content = self._request(lambda: self.objects.get(f"{client}/{key}"))
        if content is None:
            raise FileNotFoundError(key)
        return SimpleNamespace(meta={"size": len(content)}, bytes=lambda: content)

    def list(self, client: str, folder: str, **options: object) -> Iterator[list[dict[str, Any]]]:
        """List in an arbitrary order, and ignore the offset."""
        rows = self._request(partial(self._rows, client, folder))
        random.Random(len(rows)).shuffle(rows)
        yield rows

    def list_with_delimiter(self, client: str, folder: str | None) -> dict[str, Any]:
        keys = [row["path"] for row in self._request(partial(self._rows, client, folder))]
        start = len(folder) + 1 if folder else 0
        return {"common_prefixes": {key[: key.index("/", start)] for key in keys if "/" in key[start:]}}

    def delete(self, client: str, keys: list[str]) -> None:
        self._request(lambda: [self.objects.pop(f"{client}/{key}", None) for key in keys])
        self._env.milestones.reach("objects are deleted")

    def _rows(self, client: str, folder: str | None) -> Any:
        prefix = f"{client}/{folder}/" if folder else f"{client}/"
        found = (each for each in self.objects.items() if each[0].startswith(prefix))
        return [{"path": key.removeprefix(f"{client}/"), "size": len(content)} for key, content in found]

    def _request(self, perform: Callable[[], Any], *, may_conflict: bool = False) -> Any:
        thread = threading.current_thread()
        if not isinstance(thread, LockstepThread):
            return perform()
        thread.process.check_alive()
        fault, time, rng = self._draw_fault(may_conflict), self._env.time, self._rng
        outcome: list[Any] = [AlreadyExistsError("409") if fault == "a conflict" else GenericError(fault)]

        def arrive() -> None:
            if fault == "a lost response":
                with suppress(AlreadyExistsError):
                    perform()
            elif fault not in ("an outage", "an error", "a conflict"):
                try:
                    outcome[0] = perform()
                except AlreadyExistsError as error:
                    outcome[0] = error
            seconds = rng.uniform(0, STALL_SECONDS_MAX if fault == "a late response" else LATENCY_SECONDS_MAX)
            time.call_later(seconds, lambda: thread.process.run(thread.resume))

        time.call_later(rng.uniform(0, STALL_SECONDS_MAX if fault == "a late request" else LATENCY_SECONDS_MAX), arrive)
        thread.wait()
        if isinstance(outcome[0], Exception):
            raise outcome[0]
        return outcome[0]

    def _draw_fault(self, may_conflict: bool) -> str:
        fault = "an outage" if self.outages else ""
        if not fault and self._rng.random() < self.fault_share:
            faults = ["an error", "a lost response", "a late request", "a late response"]
            fault = self._rng.choice([*faults, *["a conflict"] * 2 * may_conflict])
        if fault:
            self._env.milestones.reach(f"the store has {fault}")
        return fault
