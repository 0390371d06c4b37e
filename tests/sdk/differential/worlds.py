"""Runs the cases of `programs` on plain asyncio and on Holdfast, both on virtual time, and compares their traces.

It uses only the SDK's public interface, so it also runs on an earlier release::

    python -m tests.sdk.differential.worlds FIRST_SEED COUNT [KIND ...]
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import logging
import selectors
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from holdfast import Cancelled, Context, Handler, IngressError, Service
from holdfast.testing import Engine
from tests.sdk.differential.programs import (
    DURATION_SECONDS_MAX,
    KINDS,
    KINDS_WITH_VARIABLES,
    Case,
    Interpreter,
    Program,
    Trace,
    begin_step,
    draw_case,
)

HORIZON_SECONDS = 60 * DURATION_SECONDS_MAX
"""Longer than any program runs."""
CASES_AT_ONCE = 200
"""With their calls, they stay below ``invoker.concurrent_attempts_max``, beyond which a program would start late."""
CANCELLED = "`except Cancelled` runs"


class QuickCallees(Interpreter):
    """A cancellation waits for the callees' cleanup, unlike in asyncio. So these callees have none."""

    async def call(self, name: str, seconds: int) -> None:
        await self._world.call(["step", f"{name}s", seconds])


# ---------------------------------------------------------------- plain asyncio


class JumpingLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop, with a clock that jumps to the next timer."""

    def __init__(self) -> None:
        self.now_s = 0
        self.due_times: list[float] = []
        loop, numbers = self, itertools.count(1)

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list[Any]:
                assert timeout is not None, "all tasks wait, and no timer is set"
                loop.now_s += round(timeout)
                return []

        class Task(asyncio.Task):
            """A task that has the same place in a set in each run, so that a seed always gives the same trace."""

            number = 0

            def __hash__(self) -> int:
                self.number = self.number or next(numbers)
                return self.number

        super().__init__(Selector())
        self.set_task_factory(lambda loop, coroutine, **options: Task(coroutine, loop=loop, **options))
        self.set_exception_handler(lambda *_: None)  # Programs leave errors unretrieved.

    def time(self) -> float:
        return self.now_s

    def call_at(self, when: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
        self.due_times.append(when)
        return super().call_at(when, *args, **options)


class PlainWorld:
    second = 1.0

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self.has_cancelled = False
        self.calls: list[tuple[int, int]] = []  # the seconds at which each began and ended
        self.signals: asyncio.Queue[str] = asyncio.Queue()

    def sleep(self, seconds: int) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        loop.call_later(seconds, lambda: future.done() or future.set_result(None))
        return future

    def signal(self, name: str, seconds: int) -> asyncio.Future[Any]:
        return self.sleep(seconds)

    def cancel(self) -> None:
        self.has_cancelled = True
        asyncio.get_running_loop().call_later(1, asyncio.current_task().cancel)

    async def step(self, name: str, fails: bool) -> str:
        return begin_step(self._trace, name, fails)

    def call(self, program: Program) -> asyncio.Future[Any]:
        callee = asyncio.create_task(QuickCallees(self, self._trace).callee(program), context=contextvars.Context())
        result = asyncio.shield(callee)
        result.add_done_callback(lambda _: callee.cancel())
        began_s = self._trace.now_s()
        result.add_done_callback(lambda _: self.calls.append((began_s, self._trace.now_s())))
        return result

    async def receive(self, timeout_s: int) -> str | None:
        taking = asyncio.create_task(self.signals.get())
        try:
            done, _ = await asyncio.wait([taking], timeout=timeout_s)
        finally:
            taking.cancel()
        return taking.result() if done else None


def run_on_asyncio(case: Case) -> Trace:
    loop = JumpingLoop()
    trace = Trace(lambda: loop.now_s)
    events: dict[str, int] = {}

    async def run() -> None:
        world = PlainWorld(trace)
        main = asyncio.create_task(QuickCallees(world, trace, case.cancel_s).main(case.program))
        for at_s in case.cancel_s:
            loop.call_at(at_s, main.cancel)
        for number, at_s in enumerate(case.signal_s):
            loop.call_at(at_s, world.signals.put_nowait, f"signal {number}")
        await asyncio.wait([main])
        trace.end_s = loop.now_s
        trace.has_tie = len(set(loop.due_times)) < len(loop.due_times)
        if main.cancelled() and (world.has_cancelled or any(at_s <= loop.now_s for at_s in case.cancel_s)):
            trace.events[CANCELLED] = loop.now_s
        events.update(trace.events)
        trace.has_call_past_cancel = any(began < min(case.cancel_s, default=0) < ended for began, ended in world.calls)
        while others := asyncio.all_tasks() - {asyncio.current_task()}:  # Some survive a cancellation.
            for task in others:
                task.cancel()
            await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run())
    trace.events = events  # Without what happened while the remaining tasks were cancelled.
    return trace


# ---------------------------------------------------------------- Holdfast


class DurableWorld:
    def __init__(self, ctx: Context, trace: Trace, call: Any, signaller: Any, second: float) -> None:
        self.ctx = ctx
        self.second = second
        self._signaller = signaller
        self._trace = trace
        self.call = call

    def sleep(self, seconds: int) -> asyncio.Future[Any]:
        return self.ctx.sleep(seconds * self.second)

    def signal(self, name: str, seconds: int) -> asyncio.Future[Any]:
        self.ctx.options(delay=seconds * self.second).send(self._signaller, self.ctx.id, name)
        return self.ctx.signal(name, str)

    def cancel(self) -> None:
        self.ctx.cancel(self.ctx.id)

    def step(self, name: str, fails: bool) -> asyncio.Future[Any]:
        async def begin() -> str:
            return begin_step(self._trace, name, fails)

        return self.ctx.step(name=name)(begin)

    async def receive(self, timeout_s: int) -> str | None:
        signal = self.ctx.signal("inbox", str)
        done, _ = await asyncio.wait([signal], timeout=timeout_s * self.second)
        return signal.result() if done else None


def service_for(
    traces: Sequence[Trace] | Mapping[int, Trace],
    call_options: dict[str, Any],
    kind: type[Interpreter] = Interpreter,
    second: float = 1.0,
    **options: Any,
) -> Service:
    service = Service("programs", journal_retention=2 * HORIZON_SECONDS, **options)

    def interpreter(ctx: Context, index: int) -> Interpreter:
        def call(program: Program) -> Any:
            return ctx.options(**call_options).call(callee, index, program)

        return kind(DurableWorld(ctx, traces[index], call, signaller, second), traces[index])

    @service.handler
    async def signaller(ctx: Context, id: str, name: str) -> None:
        ctx.send_signal(id, name, "now")

    @service.handler
    async def callee(ctx: Context, index: int, program: Program) -> None:
        await interpreter(ctx, index).callee(program)

    @service.handler
    async def main(ctx: Context, index: int, program: Program) -> str:
        trace = traces[index]
        trace.starts += 1
        with suppress(Exception, asyncio.CancelledError):
            try:
                await interpreter(ctx, index).main(program)
            except Cancelled:
                trace.events.setdefault(CANCELLED, trace.now_s())
        if trace.end_s is None:
            trace.end_s = trace.now_s()
        return "ended"

    return service


async def play(engine: Engine, service: Service, cases: Sequence[Case]) -> list[str]:
    """Run all cases at once, to their ends. Return the ids of their invocations."""
    main: Any = Handler(service.handlers["main"])
    start = engine.now
    ids = [(await engine.send(main, index, case.program)).id for index, case in enumerate(cases)]
    actions = []
    for id, case in zip(ids, cases, strict=True):
        actions += [(at_s, partial(engine.cancel, id)) for at_s in case.cancel_s]
        actions += [(at_s, partial(engine.signal, id, "inbox", f"signal {n}")) for n, at_s in enumerate(case.signal_s)]
    for at_s, action in sorted(actions, key=lambda each: each[0]):
        await engine.advance(max(at_s - (engine.now - start).total_seconds(), 0))
        with suppress(IngressError):  # The invocation has ended.
            await action()
    await engine.advance(HORIZON_SECONDS)
    return ids


async def run_on_holdfast(cases: Sequence[Case], replay: Any) -> list[Trace]:
    traces = [Trace(lambda: round((engine.now - start).total_seconds())) for _ in cases]
    service = service_for(traces, {"cancel_abandoned": True}, QuickCallees)
    async with Engine([service], replay=replay) as engine:
        start = engine.now
        for trace, id in zip(traces, await play(engine, service, cases), strict=True):
            try:
                await engine.invocation(id, str).output()
            except IngressError:  # It has no result yet.
                trace.end_s = None
    return traces


# ---------------------------------------------------------------- comparison


def differences(seeds: range, kinds: Sequence[str] = KINDS, replay: str = "always") -> tuple[dict[int, str], int]:
    """Return, by seed, how the traces differ; and how many cases were compared."""
    drawn = {seed: draw_case(seed, kinds) for seed in seeds}
    expected = {seed: run_on_asyncio(case) for seed, case in drawn.items()}
    compared = [seed for seed in seeds if expected[seed].is_comparable]
    found: dict[int, str] = {}
    cases = [drawn[seed] for seed in compared]
    traces = [
        trace
        for first in range(0, len(cases), CASES_AT_ONCE)
        for trace in asyncio.run(run_on_holdfast(cases[first : first + CASES_AT_ONCE], replay))
    ]
    for seed, trace in zip(compared, traces, strict=True):
        wanted = expected[seed].until_end()
        actual = [(0, "it never ends")] if trace.end_s is None else trace.until_end()
        if actual != wanted:
            only_asyncio, only_holdfast = sorted({*wanted} - {*actual}), sorted({*actual} - {*wanted})
            found[seed] = f"only on asyncio: {only_asyncio[:3]}; only on Holdfast: {only_holdfast[:3]}; {drawn[seed]}"
    return found, len(compared)


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    first, count = map(int, sys.argv[1:3])
    different, total = differences(range(first, first + count), sys.argv[3:] or KINDS_WITH_VARIABLES)
    for seed, text in different.items():
        print(f"seed {seed}: {text}")
    print(f"{len(different)} of {total} differ")
