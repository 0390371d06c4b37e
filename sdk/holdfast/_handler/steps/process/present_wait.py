"""Lets an ``async def`` step that is to stop while its threads run finish the wait that it is in.

Cancelling the coroutine would not stop a thread, and would lose its success. So the step is interrupted at its next
wait, or once the threads' results have had the time to reach it. If it has returned by then, it has succeeded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextvars import Context
from typing import Any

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


def after_present_wait(
    task: asyncio.Task[Any], threads: Iterable[Job], coroutines: Iterable[object], interrupt: Callable[[], None]
) -> None:
    """Call ``interrupt`` once, when the step's task has gone on, or can't expect anything more from its threads.

    ``coroutines`` are those that the interruption would unwind."""
    loop, have_ended = task.get_loop(), asyncio.Event()
    withdraw = when_all_ended(threads, have_ended.set)
    pending = [interrupt]

    async def wait_for_threads() -> None:
        await have_ended.wait()
        await let_passes_go_by(RESULT_PASSES)
        finish()

    def finish(_: object = None) -> None:
        if pending:
            withdraw()
            waiting.cancel()
            if timer is not None:
                timer.cancel()
            pending.pop()()

    waiting = loop.create_task(wait_for_threads(), context=Context())
    timer = loop.call_later(CLEANUP_DELAY_SECONDS, finish, context=Context()) if _may_end_thread(coroutines) else None
    # Either callback follows the task's own, so it runs right after the task's next turn.
    if (awaited := awaited_future(task)) is None:
        loop.call_soon(finish, context=Context())
    else:
        awaited.add_done_callback(finish, context=Context())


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
