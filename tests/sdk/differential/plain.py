"""Runs a case of `programs` on plain asyncio, on virtual time. That is what Holdfast is compared with.

One rule is added to asyncio, as the manual states it: a cancelled handler can only clean up. See `CleanupRule`.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import selectors
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from tests.sdk.differential.programs import Case, Obstacle, Program, Trace, begin_step, work
from tests.sdk.differential.worlds import CANCELLED, ENDS_CANCELLED, QuickCallees

IN_CLEANUP = contextvars.ContextVar("in_cleanup", default=False)
"""True in ``except`` and ``finally``, and in the tasks that begin there."""


class Task(asyncio.Task):
    """A task that knows how it stands to the invocation's cancellation."""

    number = 0
    creator: Task | None = None
    is_callee = False
    is_shielded = False
    """Whether it was when the cancellation came, or its creator."""
    is_reached = False
    """Whether asyncio has passed the cancellation on to it, or it began afterwards in a task that may not work."""
    is_told = False
    """Whether the cancellation was raised in it. A task that it awaited may have turned that into another outcome."""
    is_of_cleanup = False
    """Whether cleanup has begun it after the cancellation."""
    was_refused = False
    cleanups = 0
    """How many ``except`` and ``finally`` clauses it is in."""

    def __hash__(self) -> int:
        """It has the same place in a set in each run, so that a seed always gives the same trace."""
        self.number = self.number or next(cast("JumpingLoop", self.get_loop()).numbers)
        return self.number

    def cancel(self, msg: Any = None) -> bool:
        self.is_reached |= cast("JumpingLoop", self.get_loop()).rule.passes_on_to(self)
        return super().cancel(msg)

    def lineage(self) -> Iterator[Task]:
        """Yield the task and its creators, up to the first that has ended."""
        task: Task | None = self
        while task is not None and not task.done():
            yield task
            task = task.creator

    @property
    def is_leaving(self) -> bool:
        """Whether it waits in cleanup, or for that of a task group's tasks."""
        coroutine: Any = self.get_coro()
        while hasattr(coroutine, "cr_code") and coroutine.cr_code.co_name not in ("__aexit__", "_cancel_and_wait"):
            coroutine = coroutine.cr_await
        return self.cleanups > 0 or hasattr(coroutine, "cr_code")


def current_task() -> Task:
    return cast("Task", asyncio.current_task())


class CleanupRule:
    """After the cancellation, only cleanup and shielded tasks begin work. Anything else is cancelled again.

    A task that asyncio does not pass the cancellation on to goes on while its creator cleans up. Holdfast allows
    that only if the cleanup waits for tasks, so such cases are not compared."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self.main: Task
        self.shielded: list[asyncio.Future[Any]] = []
        self.left_by_gathers: set[str] = set()
        self.is_cancelled = self.has_refused = False
        self._is_cancelling = False

    def cancel(self) -> None:
        for task in cast("set[Task]", asyncio.all_tasks()):
            task.is_shielded = any(each in self.shielded for each in task.lineage())
        self.is_cancelled = self._is_cancelling = True
        self.main.cancel()
        self._is_cancelling = False

    def passes_on_to(self, task: Task) -> bool:
        canceller = current_task()
        is_handling = (
            canceller is not None and canceller.is_reached and isinstance(sys.exception(), asyncio.CancelledError)
        )
        return self._is_cancelling or (is_handling and not task.is_of_cleanup)

    def note_task(self, task: Task, creator: Task) -> None:
        task.creator, task.is_callee, task.is_shielded = creator, creator.is_callee, creator.is_shielded
        if self.is_cancelled:
            task.is_of_cleanup = creator.cleanups > 0 or creator.is_of_cleanup
            task.is_reached = task.is_told = not self._may_work(creator)

    def _may_work(self, task: Task) -> bool:
        if task.is_callee or task.cleanups or task.is_of_cleanup or (task.is_shielded and not task.is_reached):
            return True
        keeper = next((each for each in task.lineage() if each.is_reached), self.main)
        is_left_to_keeper = keeper is not task and (keeper.done() or keeper.is_leaving or not keeper.is_told)
        if is_left_to_keeper and not keeper.done():
            self._trace.obstacles.add(Obstacle.BACKGROUND_TASK)
        return is_left_to_keeper

    def check_work(self) -> None:
        task = current_task()
        if self.is_cancelled and not self._may_work(task):
            if task.was_refused:
                self._trace.obstacles.add(Obstacle.IGNORED)
            task.was_refused = task.is_told
            self.has_refused |= task.is_told or task is not self.main
            task.is_reached = task.is_told = True
            raise asyncio.CancelledError


class JumpingLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop, with a clock that jumps to the next timer."""

    rule: CleanupRule

    def __init__(self) -> None:
        self.now_s = 0
        self.due_times: list[float] = []
        self.numbers = itertools.count(1)
        loop = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list[Any]:
                assert timeout is not None, "all tasks wait, and no timer is set"
                loop.now_s += round(timeout)
                return []

        super().__init__(Selector())
        self.set_task_factory(lambda _, coroutine, **options: self._new_task(coroutine, **options))
        self.set_exception_handler(lambda *_: None)  # Programs leave errors unretrieved.

    def _new_task(self, coroutine: Any, **options: Any) -> Task:
        task = Task(coroutine, loop=self, **options)
        if (creator := asyncio.current_task(self)) is not None:
            self.rule.note_task(task, cast("Task", creator))
        return task

    def time(self) -> float:
        return self.now_s

    def call_at(self, when: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
        self.due_times.append(when)
        return super().call_at(when, *args, **options)


@dataclass(eq=False)
class OpenWork:
    """A step or a call that has not ended."""

    task: Task
    is_cleanup: bool
    future: asyncio.Future[Any] | None = None
    name: str = ""


class PlainWorld:
    second = 1.0

    def __init__(self, trace: Trace, rule: CleanupRule) -> None:
        self._trace = trace
        self._rule = rule
        self._open: set[OpenWork] = set()
        self.signals: asyncio.Queue[str] = asyncio.Queue()

    def cancel_now(self) -> None:
        """Cancel the program, and note the work that Holdfast deliberately treats otherwise."""
        rule = self._rule
        rule.cancel()
        exposed = {each for each in self._open if not (each.task.is_shielded or each.future in rule.shielded)}
        if any(each.is_cleanup for each in exposed):
            self._trace.obstacles.add(Obstacle.CLEANUP_UNDER_WAY)

        def look_again() -> None:
            if exposed & self._open:
                self._trace.obstacles.add(Obstacle.BACKGROUND_WORK)

        loop = cast("JumpingLoop", asyncio.get_running_loop())
        loop.call_later(0.6, look_again)  # Before the next second's timers.

    def sleep(self, seconds: int) -> asyncio.Future[Any]:
        self._rule.check_work()
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        loop.call_later(seconds, lambda: future.done() or future.set_result(None))
        return future

    def signal(self, name: str, seconds: int) -> asyncio.Future[Any]:
        return self.sleep(seconds)

    def cancel(self) -> None:
        asyncio.get_running_loop().call_later(1, self.cancel_now)

    async def step(self, name: str, fails: bool) -> str:
        self._rule.check_work()
        self._note_wait_for_siblings()
        return begin_step(self._trace, name, fails)

    def work(self, name: str, seconds: int) -> Awaitable[str]:
        self._rule.check_work()
        is_cleanup = IN_CLEANUP.get()
        self._note_wait_for_siblings()

        async def run() -> str:
            opened = OpenWork(current_task(), is_cleanup, name=name)
            if not opened.task.is_callee:
                self._open.add(opened)
            try:
                return await work(self._trace, name, partial(asyncio.sleep, seconds))
            finally:
                self._open.discard(opened)

        return run()

    def _note_wait_for_siblings(self) -> None:
        if IN_CLEANUP.get() and any(each.name in self._rule.left_by_gathers for each in self._open):
            self._trace.obstacles.add(Obstacle.FAILED_GATHER)

    def until(self, events: Sequence[str]) -> Awaitable[None]:
        return self._trace.wait_for(events)

    def call(self, program: Program) -> asyncio.Future[Any]:
        self._rule.check_work()
        callee = asyncio.create_task(PlainInterpreter(self, self._trace).callee(program), context=contextvars.Context())
        cast("Task", callee).is_callee = True
        result = asyncio.shield(callee)
        self._open.add(opened := OpenWork(current_task(), IN_CLEANUP.get(), result))
        result.add_done_callback(lambda _: callee.cancel())
        result.add_done_callback(lambda _: self._open.remove(opened))
        return result

    async def receive(self, timeout_s: int) -> str | None:
        self._rule.check_work()
        taking = asyncio.create_task(self.signals.get())
        try:
            done, _ = await asyncio.wait([taking], timeout=timeout_s)
        finally:
            taking.cancel()
        return taking.result() if done else None


class PlainInterpreter(QuickCallees):
    """It tells the rule what is cleanup and what is shielded."""

    @property
    def _rule(self) -> CleanupRule:
        return cast("JumpingLoop", asyncio.get_running_loop()).rule

    async def run(self, program: Program) -> Any:
        task = current_task()
        try:
            return await super().run(program)
        except asyncio.CancelledError:
            task.is_told |= task.is_reached
            raise

    async def _as_cleanup(self, cleanup: Callable[[], Awaitable[Any]]) -> Any:
        task, token = current_task(), IN_CLEANUP.set(True)
        task.cleanups += 1
        try:
            return await cleanup()
        finally:
            task.cleanups -= 1
            IN_CLEANUP.reset(token)

    async def step(self, name: str, seconds: int) -> Any:
        self._rule.check_work()  # It begins with `asyncio.sleep`.
        return await super().step(name, seconds)

    async def gather(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        try:
            return await super().gather(name, seconds, *parts)
        except Exception:
            self._rule.left_by_gathers.update(part[1] for part in parts if part[0] == "busy")
            raise

    async def shield(self, name: str, seconds: int, part: Program) -> Any:
        self._rule.shielded.append(inner := self._start(part))
        try:
            if isinstance(inner, Task):
                self._rule.check_work()
            return await asyncio.shield(inner)
        finally:
            self._rule.shielded.remove(inner)


def run_on_asyncio(case: Case) -> Trace:
    loop = JumpingLoop()
    trace = Trace(lambda: loop.now_s)
    rule = loop.rule = CleanupRule(trace)

    async def run() -> Trace:
        world = PlainWorld(trace, rule)
        main = asyncio.create_task(PlainInterpreter(world, trace, case.cancel_s).main(case.program))
        rule.main = cast("Task", main)
        rule.main.creator = None
        for at_s in case.cancel_s:
            loop.call_at(at_s, world.cancel_now)
        for number, at_s in enumerate(case.signal_s):
            loop.call_at(at_s, world.signals.put_nowait, f"signal {number}")
        await asyncio.wait([main])
        if len(set(loop.due_times)) < len(loop.due_times):
            trace.obstacles.add(Obstacle.TIE)
        if main.cancelled() and rule.is_cancelled:
            trace.note(CANCELLED)
        if rule.has_refused:
            trace.note(ENDS_CANCELLED)
        ended = Trace(
            int, {**trace.events}, loop.now_s, obstacles={*trace.obstacles}, leaves_tasks=len(asyncio.all_tasks()) > 1
        )
        while others := asyncio.all_tasks() - {asyncio.current_task()}:  # Some survive a cancellation.
            for task in others:
                task.cancel()
            await asyncio.sleep(0)
        return ended

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(run())
