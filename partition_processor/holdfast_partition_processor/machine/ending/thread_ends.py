"""Ends the waits of `left_threads`: when the threads have ended, when their time is up, or for an operator."""

from __future__ import annotations

from collections.abc import Callable

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_threads
from holdfast_partition_processor.machine.gathering import members
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.update import load
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.left_thread import LeftThread
from holdfast_partition_processor.model.invocation import COMPLETION_ID_MAX
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES


def apply_thread_ended(context: ApplyContext, command: c.ThreadEnded) -> None:
    if len(command.id) == INVOCATION_ID_BYTES and 0 <= command.step <= COMPLETION_ID_MAX:  # A log may hold any command.
        _remove(context, command.id, command.step, lambda thread: thread.ticket == command.ticket)


def on_timer(context: ApplyContext, invocation_id: bytes, step: int, due_ms: int) -> None:
    _remove(context, invocation_id, step, lambda thread: thread.until_ms <= due_ms)


def end_wait(context: ApplyContext, invocation_id: bytes) -> bool:
    """Let the next run start beside the threads of an ended one. Return whether they were awaited."""
    if len(invocation_id) != INVOCATION_ID_BYTES or not left_threads.are_awaited(context.storage, invocation_id):
        return False
    left_threads.forget_all(context, invocation_id)
    _release(context, invocation_id)
    return True


def _remove(context: ApplyContext, invocation_id: bytes, step: int, is_over: Callable[[LeftThread], bool]) -> None:
    threads = left_threads.of_step(context.storage, invocation_id, step)
    if any(map(is_over, threads)):
        left_threads.store(context, invocation_id, step, tuple(each for each in threads if not is_over(each)))
        if not left_threads.has_any(context.storage, invocation_id):
            _release(context, invocation_id)


def _release(context: ApplyContext, invocation_id: bytes) -> None:
    """Release what a run without threads has held for them. One that has not ended has held nothing."""
    wait = context.storage.get(t.THREAD_WAITS, b"", invocation_id)
    if wait is None:
        return
    context.storage.delete(t.THREAD_WAITS, b"", invocation_id)
    if wait.object:
        lifecycle.release_object(context, wait.object, invocation_id)
    if (rerun := load(context, invocation_id)) is not None and rerun.row.awaits_threads:
        rerun.row = rerun.row.with_extras(awaits_threads=False)
        lifecycle.enter(context, rerun)
    members.thread_ended(context, invocation_id)
    for sink in wait.schedules:
        context.send(c.InvocationResponse(sink, b"", threads=c.RunThreads.ENDED))
