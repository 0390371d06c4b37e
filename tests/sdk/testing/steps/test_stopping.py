"""A stopping process hands resumable steps over, begins no others, and does not hang on those that it has withheld."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from contextlib import suppress

import pytest

from holdfast import Context, Limit, RetryPolicy, Service, last_progress, record_progress, step_attempt
from holdfast._handler.steps.process.executor import STALLED_DRAIN_SECONDS
from holdfast._handler.steps.reports.progress_sender import ProgressSender
from holdfast.adapters import last_increments, record_increments, without_handover
from holdfast.testing import Engine
from holdfast.transactions import schema, transaction_step
from tests.sdk.testing.gated_steps import Gate, interrupt
from tests.sdk.testing.step_tools import pass_time
from tests.sdk.testing.steps.test_last_frames import session_of
from tests.waiting import until

BATCHES = 4


class Process:
    """Stops and replaces the engine's app."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.name = "old"

    def stop(self) -> None:
        session = session_of(self._engine)
        session.on_waiting = lambda waiting: None
        session.environment.steps.drain()
        session.withhold_steps()
        session.drain()

    async def replace(self) -> None:
        """Wait until the drain has ended."""
        session = session_of(self._engine)
        await until(lambda: not session.calls)
        await pass_time(self._engine, 0)
        self.name = "new"
        session.environment.steps.end_drain()
        await interrupt(self._engine, "node")


class Export:
    """Its steps upload batches, and stand in the second until the test lets them go on."""

    def __init__(self) -> None:
        self.uploads: list[tuple[int, str]] = []
        self.attempts: set[int] = set()
        self.may_go_on = False
        self.process: Process

    def _upload(self, batch: int) -> None:
        self.uploads.append((batch, self.process.name))
        self.attempts.add(step_attempt())

    async def upload(self, batch: int) -> None:
        self._upload(batch)
        await until(lambda: not batch or self.may_go_on)

    def upload_in_thread(self, batch: int) -> None:
        self._upload(batch)
        while batch and not self.may_go_on:
            time.sleep(0.001)

    async def coroutine(self) -> str:
        for batch in range(last_progress(int, 0), BATCHES):
            await self.upload(batch)
            await record_progress(batch + 1)
        return "whole"

    def plain(self) -> str:
        for batch in range(last_progress(int, 0), BATCHES):
            self.upload_in_thread(batch)
            record_progress(batch + 1)
        return "whole"

    async def to_thread(self) -> str:
        return await asyncio.to_thread(self.plain)

    async def group(self) -> str:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.coroutine())
        return task.result()

    def swallowing(self) -> str:
        with suppress(BaseException):
            return self.plain()
        return "partial"

    async def unawaited(self) -> str:
        for batch in range(last_progress(int, 0), BATCHES):
            await self.upload(batch)
            record_progress(batch + 1)
        return "whole"

    async def never_asks(self) -> str:
        for batch in range(BATCHES):
            await self.upload(batch)
            await record_progress(batch + 1)
        return "whole"

    async def in_background(self) -> str:
        reporters = []
        for batch in range(last_progress(int, 0), BATCHES):
            await self.upload(batch)
            reporters.append(asyncio.create_task(self._report(batch + 1)))
            await until(reporters[-1].done)
        return "whole"

    async def _report(self, batch: int) -> None:
        await record_progress(batch)

    async def exempt(self) -> str:
        with without_handover():
            return await self.coroutine()

    async def increments(self) -> str:
        for batch in range(len(last_increments()), BATCHES):
            await self.upload(batch)
            await record_increments([b"."] * (batch + 1))
        return "whole"

    @property
    def in_old_process(self) -> int:
        assert [batch for batch, _ in self.uploads] == list(range(BATCHES))
        assert self.attempts == {1}
        return sum(process == "old" for _, process in self.uploads)


def serving(*functions, **options):
    """With one attempt, any counted failure kills the invocation."""
    service = Service("exports", retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")

    @service.handler
    async def run(ctx: Context) -> list[str]:
        return await asyncio.gather(*(ctx.step(**options)(function) for function in functions))

    return service, run


async def stop_in_second_batch(engine: Engine, handler, *exports: Export):
    process = Process(engine)
    for export in exports:
        export.process = process
    handle = await engine.send(handler)
    await until(lambda: all(len(export.uploads) == 2 for export in exports))
    process.stop()
    return process, handle


@pytest.mark.parametrize(
    ("form", "options", "in_old_process"),
    [
        ("coroutine", {}, 2),
        ("coroutine", {"retry": RetryPolicy(max_attempts=1), "timeout": "1h", "limit": Limit(1, "uploads")}, 2),
        ("plain", {}, 2),
        ("plain", {"retry": RetryPolicy(max_attempts=1), "heartbeat_timeout": "1h"}, 2),
        ("to_thread", {}, 2),
        ("group", {}, 2),
        ("swallowing", {}, 2),
        ("unawaited", {}, 3),
        ("coroutine", {"at_most_once": True}, BATCHES),
        ("never_asks", {}, BATCHES),
        ("in_background", {}, BATCHES),
        ("exempt", {}, BATCHES),
        ("increments", {}, BATCHES),
    ],
)
async def test_only_a_step_that_resumes_is_handed_over_and_it_repeats_nothing(form, options, in_old_process) -> None:
    export = Export()
    service, run = serving(getattr(export, form), **options)
    async with Engine([service], replay="never") as engine:
        process, handle = await stop_in_second_batch(engine, run, export)
        export.may_go_on = True
        await process.replace()
        assert await handle.result() == ["whole"]
    assert export.in_old_process == in_old_process


async def test_the_last_record_is_stored_although_an_earlier_one_is_unconfirmed(monkeypatch) -> None:
    monkeypatch.setattr(ProgressSender, "confirm", lambda sender, step: None)
    export = Export()
    service, run = serving(export.unawaited)
    async with Engine([service], replay="never") as engine:
        process, handle = await stop_in_second_batch(engine, run, export)
        export.may_go_on = True
        await process.replace()
        await handle.result()
    assert export.in_old_process == 3


async def test_a_transaction_step_is_not_handed_over(tmp_path) -> None:
    export, path = Export(), tmp_path / "db"
    (connection := sqlite3.connect(path)).executescript(schema("sqlite"))
    connection.close()

    @transaction_step(lambda: sqlite3.connect(path))
    def insert(connection: sqlite3.Connection) -> str:
        return export.plain()

    service, run = serving(insert)
    async with Engine([service], replay="never") as engine:
        process, handle = await stop_in_second_batch(engine, run, export)
        export.may_go_on = True
        await process.replace()
        assert await handle.result() == ["whole"]
    assert export.in_old_process == BATCHES


async def test_a_step_works_on_beside_one_that_keeps_its_invocation_here() -> None:
    export, gate = Export(), Gate()
    service, run = serving(export.coroutine, gate.waits)
    async with Engine([service], replay="never") as engine:
        process, handle = await stop_in_second_batch(engine, run, export)
        export.may_go_on = True
        await until(lambda: len(export.uploads) == BATCHES)
        gate.open.set()
        await process.replace()
        assert await handle.result() == ["whole", "done"]


@pytest.mark.parametrize("form", ["coroutine", "plain"])
@pytest.mark.parametrize("meets", [True, False])
async def test_steps_wait_for_each_other_at_their_records_for_a_limited_time(form, meets, monkeypatch) -> None:
    if not meets:
        monkeypatch.setattr("holdfast._handler.steps.attempt.handover.STALLED_DRAIN_SECONDS", 0.1)
    fast, slow = Export(), Export()
    service, run = serving(getattr(fast, form), slow.coroutine)
    async with Engine([service], replay="never") as engine:
        process, handle = await stop_in_second_batch(engine, run, fast, slow)
        fast.may_go_on = True
        steps = session_of(engine).environment.steps.detached.running_steps
        await until(lambda: any(step.notes.waited_seconds for step in steps()) if meets else len(steps()) == 1)
        slow.may_go_on = True
        await process.replace()
        assert await handle.result() == ["whole", "whole"]
    assert (fast.in_old_process, slow.in_old_process) == (2 if meets else BATCHES, 2)


@pytest.mark.parametrize("options", [{}, {"at_most_once": True}, {"limit": Limit(1, "bank")}, "retry"])
async def test_a_withheld_step_begins_after_five_minutes_if_its_invocation_is_still_here(options) -> None:
    service, first, waiter, begun = Service("pairs"), Gate(), Gate(), []

    async def fails_once() -> None:
        if step_attempt() == 1:
            await first.waits()
            raise ConnectionError
        await awaited()

    async def awaited() -> None:
        begun.append(("awaited", process.name))
        waiter.open.set()

    @service.handler
    async def run(ctx: Context) -> None:
        waiting = ctx.run(waiter.waits)
        if options == "retry":
            await ctx.run(fails_once)
        else:
            await ctx.run(first.waits)
            await ctx.step(**options)(awaited)
        await waiting
        await ctx.run(lambda: begun.append(("last", process.name)))

    async with Engine([service], replay="never") as engine:
        process, handle = Process(engine), await engine.send(run)
        await until(lambda: first.started and waiter.started)
        process.stop()
        first.open.set()
        await until(lambda: first.ended)
        await pass_time(engine, STALLED_DRAIN_SECONDS - 2)
        assert not begun
        await pass_time(engine, 4)
        await process.replace()
        await handle.result()
    assert begun == [("awaited", "old"), ("last", "new")]


async def test_loops_of_long_steps_do_not_keep_each_other_in_a_stopping_process() -> None:
    service, ends, begun = Service("loops"), {"a": asyncio.Queue(), "b": asyncio.Queue()}, []

    async def work(name: str) -> None:
        begun.append(name)
        await ends[name].get()

    @service.handler
    async def run(ctx: Context) -> None:
        async def loop(name: str) -> None:
            while True:
                await ctx.run(work, name)

        await asyncio.gather(loop("a"), loop("b"))

    async with Engine([service], replay="never") as engine:
        await engine.send(run)
        await until(lambda: len(begun) == 2)
        Process(engine).stop()
        for name in "aba":
            ends[name].put_nowait(None)
            await pass_time(engine, STALLED_DRAIN_SECONDS + 2)
        assert (begun, session_of(engine).calls) == (["a", "b", "a"], 0)
