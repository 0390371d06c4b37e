"""Runs one commit of a saga: a step or a call that nothing interrupts, and whose outcome decides about the undos.

The handler gets a future of its own, so it can't abandon the work. `commits` postpones the invocation's
cancellation, and this module that of a task, as by a timeout or a failed task group.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, cast

from holdfast._calls.wire import decode_none, from_failure
from holdfast._handler.features.sagas.attempt_sagas import AttemptSagas
from holdfast._handler.features.sagas.block import IS_COMMIT
from holdfast._handler.features.sagas.commits import COMMITTED_KEY
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.runners.async_runner import AsyncRunner, GuardedFuture
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.open_calls import OpenCall
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.steps.model.at_most_once import decode_failure, is_unknown
from holdfast.context import Future
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.endings import StandingWork
from holdfast_proto.system.asyncio_internals import awaited_future, is_anyio_reason

_COMMIT_FIELDS = pb.IssuedAt(is_commit=True)


class Commit:
    """``on_committed`` is called before the handler gets the outcome, unless the work has certainly failed."""

    def __init__(self, name: str, sagas: AttemptSagas, on_committed: Callable[[], None]) -> None:
        runner = sagas.runner
        self._name = name
        self._journal = sagas.journal
        self._invocation = sagas.core.invocation
        self._commits = sagas.commits
        self._on_committed = on_committed
        self.future: DurableFuture[Any] = (
            runner.guarded_future() if isinstance(runner, AsyncRunner) else runner.future(decode_none)
        )
        self.ended = runner.future(decode_none)
        """Completed with the outcome, for the sagas that wait for it."""
        self.completion_id = 0
        self.error: Exception | None = None
        # The tasks that were cancelled while they waited, with their count of cancellations and the message.
        self._cancelled: dict[asyncio.Task[Any], tuple[int, Any]] = {}

    def begin(self, start: Callable[[], Future[Any]], *, is_cancel_ahead: bool) -> bool:
        """Start the work, unless a cancellation has come first. Return whether it has begun."""
        journal, commits = self._journal, self._commits
        if is_cancel_ahead:
            commits.refuse(self.future)
            return False
        variables, first = copy_context(), journal.last_completion_id + 1
        variables.run(IS_COMMIT.set, True)
        with journal.annotated(_COMMIT_FIELDS):
            work = cast("DurableFuture[Any]", variables.run(start))
        work.decode_failure = partial(decode_failure, work.decode_failure, journal.rules, True)
        [(number, waiter)] = [
            (number, waiter)
            for number in range(first, journal.last_completion_id + 1)
            if (waiter := journal.completions.waiter(number)) is not None
            and (isinstance(waiter, OpenCall) or waiter is work)
        ]
        journal.completions.wait(number, WatchedWaiter(waiter, lambda failure: self._end(work, failure), awaited=True))
        self.completion_id = number
        commits.begin()
        if isinstance(self.future, GuardedFuture):
            self.future.postpones_cancel = self._postpone_cancel
            self.future.outlasts_scopes = True
        return True

    def _end(self, work: Future[Any], failure: pb.Failure | None) -> None:
        error = None if failure is None else from_failure(failure)
        is_committed = error is None or is_unknown(error) or COMMITTED_KEY in error.metadata
        self.ended.resolve(None)
        if is_committed:
            self._invocation.add_standing_work(StandingWork.COMMIT)
            self._on_committed()
        self._commits.end(self._name if is_committed else None)
        try:
            self.future.resolve(work.result())
        except Exception as raised:  # noqa: BLE001 - the handler gets it
            self.error = raised
            self.future.fail(raised)
        if isinstance(self.future, GuardedFuture):
            self.future.postpones_cancel = None
            self.future.get_loop().call_soon(self._repeat_cancels)

    def _postpone_cancel(self, message: Any) -> bool:
        if self._journal.closed or (message is not None and is_anyio_reason(message)):
            return False  # A cancel scope gets here only through a gather or the like, and would spin.
        loop = cast("InvocationLoop", self.future.get_loop())
        for task in loop.live_tasks().values():
            if awaited_future(task) is self.future and task.cancelling():
                self._cancelled[task] = task.cancelling(), message
        return True

    def _repeat_cancels(self) -> None:
        """Cancel those tasks where they wait now. One that has left its timeout meanwhile has a lower count."""
        for task, (count, message) in self._cancelled.items():
            if not task.done() and task.cancelling() >= count:
                task.uncancel()
                task.cancel(message)
