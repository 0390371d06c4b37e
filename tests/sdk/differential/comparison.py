"""Runs random programs on plain asyncio and in a test engine, and compares their traces::

    python -m tests.sdk.differential.comparison FIRST_SEED COUNT always|never [running | KIND ...]

With a count of 1, it prints the program and both traces.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pprint import pp
from typing import Any

from holdfast import IngressError, TerminalError
from holdfast.testing import Engine
from holdfast.testing._app import EngineApp
from tests.sdk.differential.plain import run_on_asyncio
from tests.sdk.differential.programs import (
    KINDS,
    KINDS_WITH_VARIABLES,
    NEVER_SECONDS,
    OF_CALLEE,
    RUNNING_KINDS,
    Case,
    Obstacle,
    Trace,
    draw_case,
)
from tests.sdk.differential.worlds import ENDS_CANCELLED, QuickCallees, play, service_for

CASES_AT_ONCE = 100
"""With their calls, they stay below ``invoker.concurrent_attempts_max``, beyond which a program would start late."""


class SleepingStepsApp(EngineApp):
    """Lets time advance while steps wait. It is idle when the event loop has nothing else to do."""

    @property
    def is_idle(self) -> bool:
        loop: Any = asyncio.get_running_loop()
        if loop._ready:
            self._wake()
            return False
        return all(served.session.is_blocked for served in self._served.values())


async def run_on_holdfast(cases: Sequence[Case], replay: Any) -> list[Trace]:
    """The steps sleep on the engine's clock, so nothing depends on real time."""

    async def sleep_in_step(seconds: float) -> None:
        due = asyncio.Event()
        timer = engine._driver.clock.call_later(round(seconds * 1000), due.set)
        try:
            await due.wait()
        finally:
            timer.cancel()

    traces = [Trace(lambda: round((engine.now - start).total_seconds())) for _ in cases]
    service = service_for(traces, QuickCallees, sleep_in_step=sleep_in_step)
    async with Engine([service], replay=replay) as engine:
        start, app = engine.now, engine._driver.app
        app.__class__, app.steps.stop_seconds = SleepingStepsApp, NEVER_SECONDS
        for trace, id in zip(traces, await play(engine, service, cases), strict=True):
            try:
                await engine.invocation(id, str).output()
            except TerminalError as error:
                trace.events[ENDS_CANCELLED if error.code == 409 else repr(error)] = trace.end_s or 0
            except IngressError:  # It has no result yet.
                trace.end_s = None
    return traces


def _work_of(event: str) -> str:
    """Return the name of the `work` whose effect this is, or nothing."""
    return event.split()[1] if event.startswith("work ") else ""


def comparable_events(trace: Trace) -> set[tuple[int, str]]:
    """Leave out a deliberate difference: a step that is given up before the handler waits never begins."""
    at_s = trace.events
    return {
        (second, event)
        for second, event in trace.until_end()
        if at_s.get(f"work {_work_of(event)} began") != at_s.get(f"work {_work_of(event)} interrupted", -1)
    }


def overtakers(expected: Trace, actual: Trace) -> list[str]:
    """Return the steps that begin after another's ``finally`` on asyncio, and before its end on Holdfast.

    Events at different times need no such check. Callees are left out, as a deliberate difference: nothing waits for a
    callee that was given up."""
    places = {event: place for place, event in enumerate(actual.events)}
    events = [event for event in expected.events if event in places and not _work_of(event).endswith(OF_CALLEE)]
    return [
        f"{later} before {earlier}"
        for place, earlier in enumerate(events)
        if earlier.endswith(" left")
        for later in events[place:]
        if later.endswith(" began") and places[later] < places[earlier]
    ]


def difference(expected: Trace, actual: Trace) -> str:
    if actual.end_s is None:
        return "it never ends"
    wanted, got = comparable_events(expected), comparable_events(actual)
    if expected.leaves_tasks:  # asyncio's run is cut off there, while Holdfast ends them and their steps.
        got -= {(second, event) for second, event in got - wanted if second == expected.end_s}
        wanted -= {
            (second, event) for second, event in wanted - got if second == expected.end_s and " raised " in event
        }
    if wanted != got:
        return f"only on asyncio: {sorted(wanted - got)[:3]}; only on Holdfast: {sorted(got - wanted)[:3]}"
    return "; ".join(overtakers(expected, actual))


@dataclass
class Comparison:
    found: dict[int, str] = field(default_factory=dict)
    """How the traces differ, by seed."""
    compared: list[Trace] = field(default_factory=list)
    """The traces on Holdfast."""
    skipped: Counter[Obstacle] = field(default_factory=Counter)

    def count(self, text: str) -> int:
        """Return how many of the compared cases have an event with this text."""
        return sum(any(text in event for event in trace.events) for trace in self.compared)


def compare(seeds: Sequence[int], kinds: Sequence[str] = KINDS, replay: str = "always") -> Comparison:
    result = Comparison()
    for first in range(0, len(seeds), CASES_AT_ONCE):
        drawn = {seed: draw_case(seed, kinds) for seed in seeds[first : first + CASES_AT_ONCE]}
        expected = {seed: run_on_asyncio(case) for seed, case in drawn.items()}
        result.skipped.update(min(each.obstacles, key=str) for each in expected.values() if each.obstacles)
        compared = [seed for seed in drawn if not expected[seed].obstacles]
        traces = asyncio.run(run_on_holdfast([drawn[seed] for seed in compared], replay))
        result.compared += traces
        for seed, trace in zip(compared, traces, strict=True):
            if text := difference(expected[seed], trace):
                result.found[seed] = text
    return result


def main(first: str, count: str, replay: str, *names: str) -> None:
    logging.disable(logging.ERROR)
    kinds = RUNNING_KINDS if names == ("running",) else names or KINDS_WITH_VARIABLES
    result = compare(range(int(first), int(first) + int(count)), kinds, replay)
    if count == "1":
        case = draw_case(int(first), kinds)
        for each in (case.program, case.cancel_s, run_on_asyncio(case).events, *(it.events for it in result.compared)):
            pp(each, width=120)
    for seed, text in result.found.items():
        print(f"seed {seed}: {text}")
    for obstacle, skipped in result.skipped.most_common():
        print(f"skipped {skipped}: {obstacle.value}")
    print(f"{result.count(' interrupted')} interrupt a step, and {result.count(ENDS_CANCELLED)} are refused work")
    print(f"{len(result.found)} of {len(result.compared)} differ")


if __name__ == "__main__":
    main(*sys.argv[1:])
