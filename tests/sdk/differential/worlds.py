"""Runs the cases of `programs` on Holdfast.

It uses only the SDK's public interface, so `recording` also runs on an earlier release.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from holdfast import Cancelled, Context, Handler, IngressError, Service
from holdfast.testing import Engine
from tests.sdk.differential.programs import DURATION_SECONDS_MAX, Case, Interpreter, Program, Trace, begin_step, work

HORIZON_SECONDS = 60 * DURATION_SECONDS_MAX
"""Longer than any program runs."""
CANCELLED = "`except Cancelled` runs"
ENDS_CANCELLED = "the run ends as cancelled, although its handler returns"
Sleep = Callable[[float], Awaitable[Any]]


class QuickCallees(Interpreter):
    """A cancellation waits for the callees' cleanup, unlike in asyncio. So these callees have none."""

    async def call(self, name: str, seconds: int) -> None:
        await self._world.call(["step", f"{name}s", seconds])


class DurableWorld:
    def __init__(self, ctx: Context, trace: Trace, call: Any, signaller: Any, second: float, sleep: Sleep) -> None:
        self.ctx = ctx
        self.second = second
        self._signaller = signaller
        self._trace = trace
        self.call = call
        self._sleep_in_step = sleep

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

    def work(self, name: str, seconds: int) -> asyncio.Future[Any]:
        async def run() -> str:
            return await work(self._trace, name, partial(self._sleep_in_step, seconds * self.second))

        return self.ctx.step(name=name)(run)

    def until(self, events: Sequence[str]) -> asyncio.Future[Any]:
        async def wait() -> None:
            await self._trace.wait_for(events)

        return self.ctx.run(wait)

    async def receive(self, timeout_s: int) -> str | None:
        signal = self.ctx.signal("inbox", str)
        done, _ = await asyncio.wait([signal], timeout=timeout_s * self.second)
        return signal.result() if done else None


def service_for(
    traces: Sequence[Trace] | Mapping[int, Trace],
    kind: type[Interpreter] = Interpreter,
    second: float = 1.0,
    sleep_in_step: Sleep = asyncio.sleep,
    **options: Any,
) -> Service:
    service = Service("programs", journal_retention=2 * HORIZON_SECONDS, **options)

    def interpreter(ctx: Context, index: int) -> Interpreter:
        def call(program: Program) -> Any:
            return ctx.call(callee, index, program)

        return kind(DurableWorld(ctx, traces[index], call, signaller, second, sleep_in_step), traces[index])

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
