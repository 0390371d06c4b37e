"""Plays a scenario once to list the points at which it can be cancelled, and then once with a cancellation at each.

A point is each growth of the invocation's journal, each moment at which the engine has nothing to do, the beginning
and the end of each step, and each `Trial.pause` inside a step. The driver checks what holds for all handlers, and the
scenario checks its own books::

    async def order(trial):
        async with trial.engine([shop], cleanup=["refund"]) as engine:
            await trial.finish(engine.send(place, "tea"))
        assert bank.balance == (0 if trial.is_cancelled else 450)
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any, NamedTuple

from holdfast import Cancelled, Interceptor, TerminalError
from holdfast._handler.steps.model.step import Step, StepDone
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Cancel
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.sdk.testing.step_tools import pass_time, row_of, submit

REFUSAL = "can only clean up"


class Point(NamedTuple):
    event: str
    occurrence: int


async def cancel_everywhere(scenario: Callable[[Trial], Awaitable[None]], replay: str, stride: int = 1) -> None:
    """Play the scenario with a cancellation at every ``stride``-th point. An error names its point."""
    calm = Trial(replay, None)
    await scenario(calm)
    trials = [Trial(replay, point) for point in calm.points[stride // 2 :: stride] or calm.points[:1]]
    for trial in trials:
        try:
            await scenario(trial)
        except BaseException as error:
            error.add_note(f"cancelled at {trial.point}, after {[point.event for point in trial.points]}")
            raise
    assert any(trial.point in trial.points for trial in trials), "no run has reached its point"
    print(f"{len(trials)} points, at {sum(trial.is_cancelled for trial in trials)} of which the run was cancelled")


class Trial(Interceptor):
    """One run of a scenario. Threads and sockets vary the order of events, so it may never reach its point."""

    def __init__(self, replay: str, point: Point | None) -> None:
        self.point = point
        self.points: list[Point] = []
        """Those that were passed, up to the cancellation."""
        self.is_cancelled = False
        """Whether the invocation has ended as cancelled. A cancellation can come too late for that."""
        self._replay = replay
        self._occurrences = Counter[str]()
        self._id: str | None = None  # Set during `finish`.
        self._is_starting = False
        self._wanted: str | None = None
        self._journal = self._idle_journal = (-1, -1)
        self._late_steps: set[str] = set()
        self._people: asyncio.Future[Any] | None = None
        self._delay: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def engine(
        self, services: Iterable[Any], *, cleanup: Collection[str] = (), is_refused: bool = False, **options: Any
    ) -> AsyncGenerator[Engine]:
        """``cleanup`` names the steps that may follow a cancellation. ``is_refused`` is for code that ignores it."""
        async with Engine(services, replay=self._replay, interceptors=[self], **options) as self._engine:
            self._loop = asyncio.get_running_loop()
            self._watch_engine()
            logging.getLogger().addHandler(log := _Complaints())
            try:
                yield self._engine
                await self._check_leftovers()
            finally:
                logging.getLogger().removeHandler(log)
        assert [line for line in log.lines if not (is_refused and REFUSAL in line)] == []
        assert self._late_steps <= set(cleanup), f"work after the cancellation: {self._late_steps}"

    async def finish(self, start: Awaitable[Any], meanwhile: Callable[[Any], Awaitable[Any]] | None = None) -> Any:
        """Return the result of the invocation whose handle ``start`` returns, or None if it ends as cancelled.

        ``meanwhile`` gets the handle, and plays the people for whom the handler waits, until that has ended."""
        self._is_starting = True
        handle = await start
        self._id, self._is_starting = handle.id, False
        self._engine._driver.wake()
        try:
            if meanwhile is not None:
                self._people = asyncio.ensure_future(meanwhile(handle))
                await asyncio.wait([self._people])
                if not self._people.cancelled():
                    self._people.result()
            return await handle.result()
        except TerminalError as error:
            self._note_error(error)
        finally:
            self._id = None

    async def follow(self, cause: Awaitable[Any], handler: Any) -> None:
        """Like `finish`, for the invocation of ``handler`` that ``cause`` brings about without a passage of time."""
        self._wanted = handler.name
        await cause
        await self._engine.settle()
        if (error := (await self._engine.status(self._id)).error) is not None:
            self._note_error(error)
        self._id = self._wanted = None

    def _note_error(self, error: TerminalError) -> None:
        if self.point not in self.points or error.code != Cancelled().code:
            raise error
        self.is_cancelled = True

    async def pause(self, event: str) -> None:
        """In a step: pass a point. If it is this trial's, wait until the cancellation has reached the app."""
        if self._pass(event):
            await pass_time(self._engine, 0)

    def pause_thread(self, event: str) -> None:
        """Like `pause`, in a ``def`` step."""
        Context().run(asyncio.run_coroutine_threadsafe, self.pause(event), self._loop).result()

    async def step(self, step: Any, proceed: Any) -> Any:
        await self.pause(f"{step.name} begins")
        return await proceed()

    def _pass(self, event: str) -> bool:
        if self._id is None or self.point in self.points:
            return False
        self._occurrences[event] += 1
        self.points.append(point := Point(event, self._occurrences[event]))
        if point == self.point:  # A request through the client would arrive a few turns of the loop later.
            Context().run(submit, self._engine, Cancel, self._id)
        return point == self.point

    def _watch_engine(self) -> None:
        driver = self._engine._driver
        exchange, on_idle = driver.app.exchange, driver._on_idle

        def exchange_after_point() -> bool:
            if self._is_starting:  # The first point precedes the handler's first line.
                return False
            if self._id is None and self._wanted is not None:
                rows = (row for _, row in driver.node.storage.scan(t.INVOCATIONS, b""))
                ids = (encode_invocation_id(row.id) for row in rows if row.target.handler == self._wanted)
                self._id = next(ids, None)
            if self._id is not None:
                row = row_of(self._engine, self._id)
                before, self._journal = self._journal, (row.checkpoints, row.journal_length)
                if row.status is Status.COMPLETED:
                    if self._people is not None:
                        self._people.cancel()
                elif before != self._journal:
                    self._pass("the journal grows")
            return exchange()

        def idle_after_point() -> None:
            before, self._idle_journal = self._idle_journal, self._journal
            if before == self._journal or not self._pass("all wait"):
                on_idle()

        driver.app.exchange, driver._on_idle = exchange_after_point, idle_after_point
        driver.app.steps.watch = _Watch(self._watch_step)

    def _watch_step(self, step: Step, _: Context, done: StepDone) -> StepDone:
        if step.name.startswith(("(skip ", WAIT_STEP_PREFIX)):
            return done
        if step.invocation.active_attempt.context._journal.cancellation.delivered:
            self._late_steps.add(step.name)

        def report(*outcome: Any) -> None:
            if self._pass(f"{step.name} ends"):
                self._delay = self._loop.create_task(pass_time(self._engine, 0), context=Context())
                self._delay.add_done_callback(lambda _: done(*outcome))
            else:
                done(*outcome)

        return report

    async def _check_leftovers(self) -> None:
        engine = self._engine
        await engine.settle()
        assert not engine._driver._reported, "a replay has failed"
        assert [it async for it in engine.invocations() if it.completed_at is None and it.status != "scheduled"] == []
        storage = engine._driver.node.storage
        for table in (t.LOCKS, t.LIMIT_HOLDERS, t.LIMIT_QUEUE, t.EVENT_WAITS):
            assert [row for group in storage.scan_groups(table, b"") for row in storage.scan(table, group)] == []


class _Watch(NamedTuple):
    step: Callable[[Step, Context, StepDone], StepDone]


class _Complaints(logging.Handler):
    """Collects asyncio's errors, and the warning about work that a cancelled handler has tried to begin."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if (record.name, record.levelno) == ("asyncio", logging.ERROR) or REFUSAL in record.getMessage():
            self.lines.append(record.getMessage())
