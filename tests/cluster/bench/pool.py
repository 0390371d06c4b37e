"""A handler whose capacity is known by construction, and real loads and searches against it on virtual time."""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable
from typing import Any

from holdfast_cluster.programs.bench.caller import Caller, Finished
from holdfast_cluster.programs.bench.confirmation import Confirmation, confirm
from holdfast_cluster.programs.bench.load import OUTSTANDING_MAX, InFlight, Load, Rate
from holdfast_cluster.programs.bench.result import Result
from holdfast_cluster.programs.bench.search import Goal, highest_rate
from holdfast_cluster.programs.bench.trial import Trial
from tests.programs.pairs.virtual_loop import VirtualLoop

SPREADS: dict[str, Callable[[random.Random], float]] = {
    "constant": lambda _: 1.0,
    "uniform": lambda rng: rng.uniform(0.5, 1.5),
    "exponential": lambda rng: rng.expovariate(1),
    "two kinds": lambda rng: 3.7 if rng.random() < 0.1 else 0.7,
}
"""Each draws a factor for the time of one call, with a mean of 1."""


class Pool(Caller):
    """Each call holds one of the connections, for ``seconds`` on average."""

    def __init__(
        self, connections: int, seconds: float, spread: str = "constant", *, seed: int = 0, newest_first: bool = False
    ) -> None:
        rng = random.Random(seed)
        self.capacity = connections / seconds
        self._draw = lambda: seconds * SPREADS[spread](rng)
        self._free = connections
        self._waiting = deque[tuple[Finished, float]]()
        self._take = self._waiting.pop if newest_first else self._waiting.popleft

    def start(self, finished: Finished, since: float) -> None:
        self._waiting.append((finished, since))
        self._serve()

    def _serve(self) -> None:
        if self._free and self._waiting:
            self._free -= 1
            asyncio.get_running_loop().call_later(self._draw(), self._finish, *self._take())

    def _finish(self, finished: Finished, since: float) -> None:
        self._free += 1
        self._serve()
        finished(since, None)

    async def close(self) -> None:
        self._waiting.clear()


class RateLimited(Caller):
    """At most ``per_minute`` calls start in any minute, and they may start together. Each takes 10 ms."""

    def __init__(self, per_minute: int) -> None:
        self._starts = deque([-math.inf] * per_minute)

    def start(self, finished: Finished, since: float) -> None:
        loop = asyncio.get_running_loop()
        self._starts.append(max(loop.time(), self._starts.popleft() + 60))
        loop.call_at(self._starts[-1] + 0.01, finished, since, None)

    async def close(self) -> None:
        self._starts.clear()


def load(caller: Caller, pace: InFlight | Rate, **options: Any) -> Result:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(Load(caller, pace, clock=runner.get_loop().time, **options).run())


def search(caller: Caller, goal: Goal, *, confirms: bool = False) -> list[Trial]:
    async def run(per_second: float, seconds: float, outstanding_max: int = OUTSTANDING_MAX) -> Result:
        clock, drain_seconds = asyncio.get_running_loop().time, goal.drain_seconds(seconds)
        pace = Rate(per_second, min(outstanding_max, OUTSTANDING_MAX))
        return await Load(caller, pace, seconds=seconds, drain_seconds=drain_seconds, clock=clock).run()

    async def run_long(planned: Confirmation) -> Result:
        await asyncio.sleep(planned.rest_seconds)
        return await run(planned.per_second, planned.seconds, planned.outstanding_max)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        trials = runner.run(highest_rate(run, goal))
        return runner.run(confirm(run_long, goal, trials)) if confirms else trials
