"""Hooks for adapters: libraries that run a framework inside a handler and turn its IO into steps."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Coroutine, Generator, Hashable, Iterable
from contextlib import contextmanager
from types import ModuleType
from typing import Any, cast
from uuid import UUID

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.invocation import CURRENT, current
from holdfast._handler.diagnostics.location import skip_paths
from holdfast._handler.features.adapter_runs import AdapterRun
from holdfast._handler.journal.rules import STOP_RULES, TASK_RULES
from holdfast._handler.runners.cleanups import Cleanups
from holdfast._handler.runners.framework_runs import FrameworkRun
from holdfast._handler.runners.loop import INLINE_EXECUTOR, InvocationLoop
from holdfast._handler.runners.tasks import DurableTask
from holdfast._handler.steps.process.awaited_threads import StepThreads
from holdfast._handler.steps.process.function_calls import expect_function_calls
from holdfast._handler.steps.reports.items import retract
from holdfast._handler.steps.reports.progress import (
    increment_limits,
    last_increments,
    record_increments,
    without_handover,
)
from holdfast._handler.steps.reports.reporting import notes_of
from holdfast.context import Context, Future
from holdfast.errors import Cancelled, Suspended, UsageError

__all__ = [
    "AdapterRun",
    "FrameworkRun",
    "StepThreads",
    "before_handler_ends",
    "began_on_earlier_sdk",
    "current_context",
    "current_step",
    "draw_id",
    "expect_function_calls",
    "handler_module",
    "ignore_shield",
    "increment_limits",
    "inline_executor",
    "interrupt_step",
    "is_in_step",
    "last_increments",
    "on_late_result",
    "record_increments",
    "retract",
    "retry_by_replay",
    "skip_frames",
    "wait_for_given_up",
    "was_cancelled",
    "watch_data",
    "without_handover",
]


def current_context() -> Context | None:
    """Return the context of the handler that is running this code, in any of its tasks or in its thread.

    The result is None in a step and outside of handlers, where code may do IO directly. In the cleanup code of a
    handler whose attempt has ended, this raises like an operation of the context.
    """
    invocation, is_handler = current()
    if invocation is None or not is_handler:
        return None
    attempt = invocation.active_attempt
    context = None if attempt is None else attempt.context
    if context is None:
        raise Suspended("this attempt has ended: the handler is unwinding, and nothing more is recorded")
    return context


def before_handler_ends(cleanup: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], bool]:
    """Run ``cleanup`` as handler code once the ``async def`` handler has returned, failed for good or been cancelled.

    Use it in an asynchronous generator, which is never closed if the handler drops it. The result withdraws the
    cleanup, and returns False if that has already begun.
    """
    if not isinstance(loop := asyncio.get_running_loop(), InvocationLoop):
        raise UsageError("before_handler_ends works only in an `async def` handler, outside of its steps")
    loop.cleanups = loop.cleanups or Cleanups()
    return loop.cleanups.add(cleanup)


def current_step() -> Hashable | None:
    """Return a value that tells the running step from all others of its invocation, and is the same in each of its
    executions. It is None outside of steps.
    """
    invocation, is_handler, step = CURRENT.get()
    return None if invocation is None or is_handler else step


def draw_id(ctx: Context) -> UUID:
    """Return an id that is the same on replay, for something by which nobody recognizes duplicates, such as a message.

    It is the value that ``ctx.uuid()`` would return, but is also allowed in a batch and in a loop over events, where
    a restore may give it to other work. So never use it as an idempotency key.
    """
    drawn: UUID = cast("Any", ctx).draw_id()
    return drawn


def handler_module() -> str:
    """Return the name of the module that defines the running handler, or "" in a step and outside of handlers."""
    context: Any = current_context()
    return "" if context is None else str(context._definition.function.__module__)


def was_cancelled(ctx: Context) -> bool:
    """Return whether a cancellation of the invocation has reached the handler by now. That is the same on replay."""
    return bool(cast("Any", ctx)._journal.cancellation.delivered)


def ignore_shield() -> None:
    """Let a cancellation stop and await the running task's steps and calls, although the task is in ``asyncio.shield``.

    Call it if a framework shields a task only to cancel it itself. A shield around the task's creator still counts.
    """
    task = asyncio.current_task()
    if isinstance(task, DurableTask) and cast("InvocationLoop", task.get_loop()).invocation.rules >= STOP_RULES:
        task.ignores_shield = True


def interrupt_step(future: Future[Any]) -> None:
    """Raise CancelledError in the ``async def`` step of a future that the handler has cancelled.

    Further steps wait for its end. This records nothing, and spares the steps of a saga and at-most-once steps. Only
    invocations that began before 0.11.0 need it: in others, cancelling the future does the same.
    """
    invocation, is_handler = current()
    attempt = invocation.active_attempt if invocation is not None and is_handler else None
    context: Any = None if attempt is None else attempt.context
    if context is not None and (step := getattr(future, "step_id", 0)):  # A step that was refused has no id.
        context._journal.completions.leave(step)


def on_late_result(step: Future[bytes], receive: Callable[[bytes], None]) -> None:
    """Call ``receive`` with the result of a step that succeeds although its future was cancelled.

    That happens at the same place in each replay, and outside of the handler's tasks. It must not raise.
    """
    cast("Any", step).on_late_result = receive


async def wait_for_given_up(steps: Iterable[Future[Any]]) -> None:
    """Wait until the steps of these cancelled futures have ended, and their results have arrived. This records a step.

    The wait ends after five minutes, or at the invocation's second cancellation. The first one is raised after it.
    """
    invocation, _ = current()
    attempt = None if invocation is None else invocation.active_attempt
    # A cancellation has already waited for the steps that it has stopped.
    awaited = [each for each in cast("Iterable[Any]", steps) if not each.is_stopping]
    if invocation is None or attempt is None or not awaited or invocation.cancellation.delivered > 1:
        return
    if (ended := attempt.await_stopped(frozenset(each.step_id for each in awaited))) is None:
        raise Suspended("this attempt has ended: the handler is unwinding, and nothing more is recorded")
    for step in awaited:
        step.delays_error = True
    try:
        await asyncio.wait([ended])
    except Cancelled:
        if invocation.cancellation.delivered < 2:
            await asyncio.wait([ended])
        raise
    finally:
        ended.cancel()
        for step in awaited:
            step.delays_error = False
            step.is_stopping |= invocation.cancellation.delivered > 1  # The cleanup does not wait for it either.


def is_in_step() -> bool:
    """Return whether a step is running this code, which may then run again after a failure or a crash."""
    invocation, is_handler = current()
    return invocation is not None and not is_handler


def watch_data(
    name: str,
    value: object,
    *,
    compared: Iterable[object] | None = None,
    copy: object = None,
    without: Iterable[object] = (),
) -> None:
    """In an agent's step: note a value that the application's code is about to use, or the closure of a function.

    If the step fails, it is retried in place only if that is provably unchanged, or outlives the handler. If the step
    works on a ``copy``, then ``compared`` has the parts that are not copied. ``name`` stands for the value in messages.
    The closure's variables with the values in ``without`` are left out.
    """
    invocation, is_handler, step = CURRENT.get()
    if invocation is None or is_handler or value is None:
        return
    attempt = cast("Attempt | None", invocation.active_attempt)
    if attempt is None or attempt.steps is None:
        retry_by_replay(name)
    else:
        attempt.steps.arguments.watch(
            notes_of(invocation, step), name, value, compared=compared, copy=copy, without=without
        )


def retry_by_replay(name: str) -> None:
    """In an agent's step: declare that it may have changed data which `watch_data` does not cover.

    If the step fails, its retry waits for a replay of the handler. ``name`` stands for that data in messages.
    """
    invocation, is_handler, step = CURRENT.get()
    if invocation is not None and not is_handler:
        notes_of(invocation, step).unwatched_data = name


def began_on_earlier_sdk(rules: int = TASK_RULES) -> bool:
    """Return whether the journal of the running invocation was begun by an SDK that lacked this function.

    An adapter that has gained steps since then must leave them out for such an invocation. Unlike `Context.patched`,
    this records nothing. With ``rules=3``, it tells whether the SDK was one from before that parameter.
    """
    invocation, _ = current()
    return invocation is not None and invocation.rules < rules


def skip_frames(*modules: ModuleType | str) -> None:
    """Leave these modules out of the source locations in journals and error messages, for the whole process::

        skip_frames(__name__)

    Pass imported modules or their names; a package includes its submodules. A command that a framework issues from a
    task of its own is attributed to the line at which the handler waits. Tracebacks stay complete. Raises ValueError
    for a module that is not imported or has no source file.
    """
    paths: list[str] = []
    for given in modules:
        module = sys.modules.get(given) if isinstance(given, str) else given
        if not isinstance(module, ModuleType):
            raise ValueError(f"skip_frames takes imported modules or their names, got {given!r}")
        if hasattr(module, "__path__"):
            paths += (folder + os.sep for folder in module.__path__)
        elif file := getattr(module, "__file__", None):
            paths.append(file)
        else:
            raise ValueError(f"skip_frames can't skip the module {module.__name__}, which has no source file")
    skip_paths(paths)


@contextmanager
def inline_executor() -> Generator[None]:
    """Within this block, call the functions passed to ``run_in_executor`` and ``asyncio.to_thread`` at once, on the
    handler's event loop, instead of refusing them::

        with inline_executor():
            await graph.ainvoke(question)

    The functions are handler code: they run again in each replay, so they must be deterministic and must not block.
    Tasks that are created in the block inherit the setting. It has no effect in steps or outside of handlers.
    """
    token = INLINE_EXECUTOR.set(True)
    try:
        yield
    finally:
        INLINE_EXECUTOR.reset(token)
