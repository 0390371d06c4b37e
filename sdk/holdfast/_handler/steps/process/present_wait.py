"""Lets an ``async def`` step that is to stop while its threads run finish the wait that it is in.

Cancelling the coroutine would not stop a thread, and would lose its success. So the step is interrupted at its next
wait, or once the threads' results have had the time to reach it. If it has returned by then, it has succeeded.
Waits in cleanup, such as a client's exit, don't count: the step may have nothing left to do but to return.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextvars import Context
from typing import Any, Protocol

from holdfast._handler.capacity.threads import Job, when_all_ended
from holdfast._handler.runners.cleanup_code import waiting_frames
from holdfast._handler.runners.control_flow import cleans_up
from holdfast_proto.system.asyncio_internals import awaited_future

RESULT_PASSES = 20
"""The passes of the event loop in which a result or a cancellation crosses a step's nested tasks. Each takes two."""
CLEANUP_DELAY_SECONDS = 5.0
"""The longest that a ``finally`` block is put off, since it may be what ends the thread, as by killing a process."""

_PLUMBING = ("asyncio", "anyio", "asgiref", "holdfast", "holdfast_proto")
"""The packages whose cleanup ends no thread."""


class StoppingStep(Protocol):
    """The part of `AwaitedCalls` that this wait needs."""

    def tasks(self) -> list[asyncio.Task[Any]]: ...

    def may_finish_cleanup(self, task: asyncio.Task[Any]) -> bool: ...


def after_present_wait(
    step: StoppingStep,
    task: asyncio.Task[Any],
    threads: Iterable[Job],
    coroutines: Iterable[object],
    interrupt: Callable[[], None],
) -> None:
    """Call ``interrupt`` once, when the step's task has gone on, or can't expect anything more from its threads.

    ``coroutines`` are those that the interruption would unwind."""
    loop, have_ended = task.get_loop(), asyncio.Event()
    withdraw = when_all_ended(threads, have_ended.set)
    pending = [interrupt]

    async def wait_for_results() -> None:
        await have_ended.wait()
        tasks, passes = step.tasks(), 0
        while passes < RESULT_PASSES:
            await asyncio.sleep(0)
            passes += 1
            if cleaning := [*filter(step.may_finish_cleanup, tasks)]:
                for each in cleaning:
                    follow(each)
                await asyncio.wait(cleaning)
                passes = 0
        finish()

    def follow(followed: asyncio.Task[Any]) -> None:
        # Either callback follows the task's own, so it runs right after the task's next turn.
        if (awaited := awaited_future(followed)) is None:
            loop.call_soon(after_turn, followed, context=Context())
        else:
            awaited.add_done_callback(lambda _: after_turn(followed), context=Context())

    def after_turn(followed: asyncio.Task[Any]) -> None:
        if pending and step.may_finish_cleanup(followed):
            follow(followed)
        elif followed is task or not followed.done():  # The result of an inner task has yet to reach the step.
            finish()

    def finish() -> None:
        if pending:
            withdraw()
            waiting.cancel()
            if timer is not None:
                timer.cancel()
            pending.pop()()

    waiting = loop.create_task(wait_for_results(), context=Context())
    timer = loop.call_later(CLEANUP_DELAY_SECONDS, finish, context=Context()) if _may_end_thread(coroutines) else None
    follow(task)


async def let_passes_go_by(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def _may_end_thread(coroutines: Iterable[object]) -> bool:
    for frame in (frame for coroutine in coroutines for frame in waiting_frames(coroutine)):
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _PLUMBING:
            if cleans_up(frame.f_code, frame.f_lasti):
                return True
        elif frame.f_code.co_name == "in_turns" and _may_end_thread([frame.f_locals["work"]]):
            return True  # The SDK drives that coroutine by hand, so no await leads to it.
    return False
