"""Times small calls to `benchmarks.apps.bulk` while the node does other work."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable

from benchmarks.harness.loads import background_load, local_caller, post
from holdfast_cluster.programs.bench.caller import Caller, Failure, Finished
from holdfast_cluster.programs.bench.load import Rate

PROBES_PER_SECOND = 100


class _Timeline(Caller):
    """Notes for each call when it was due and when it was answered, by `time.perf_counter`."""

    def __init__(self, caller: Caller) -> None:
        self.calls: list[tuple[float, float]] = []
        self._caller = caller

    def start(self, finished: Finished, since: float) -> None:
        def note(since: float, failure: Failure | None) -> None:
            self.calls.append((since, time.perf_counter()))
            finished(since, failure)

        self._caller.start(note, since)

    async def close(self) -> None:
        await self._caller.close()


def probe(port: int, is_over: Callable[[], bool]) -> list[tuple[float, float]]:
    """Send calls at a fixed rate, and return their `_Timeline`. Raises LoadFailed."""

    async def run() -> list[tuple[float, float]]:
        timeline = _Timeline(local_caller([port], itertools.repeat(post("/bulk/echo", b"1"))))
        async with timeline, background_load(timeline, Rate(PROBES_PER_SECOND)):
            await asyncio.sleep(1 / PROBES_PER_SECOND)
            while not is_over():  # noqa: ASYNC110 - another process or thread does the work
                await asyncio.sleep(1 / PROBES_PER_SECOND)
        return timeline.calls

    return asyncio.run(run())


def p99(calls: list[tuple[float, float]]) -> float:
    return round(1e3 * sorted(done - due for due, done in calls)[len(calls) * 99 // 100], 2)
