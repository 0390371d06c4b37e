"""A handler that works for a saga: one that was called in a saga's block, or by another such handler.

The saga's undos begin when its calls have ended. So a callee that fails or is cancelled first stops its steps and
calls, as a block does.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from holdfast._handler.attempt.core import Core
from holdfast._handler.features.sagas.stop import THREAD_MAY_ACT, WorkStopper, until_done
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.runners.ending import as_cancelled, is_retried
from holdfast._handler.runners.runner import Outcome
from holdfast._handler.steps.model.issuer import IssueCommand, NewStep
from holdfast.context import Future
from holdfast.errors import AttemptStopped
from holdfast_proto.features.endings import STEP_MAY_ACT, UNDO_FAILED, StandingWork


class SagaCallee:
    """The `Epilogue` of such a handler."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._steps: list[int] = []
        self._stopping: tuple[Outcome, Iterator[Future[Any]]] | None = None  # None until the handler's code has ended.
        core.steps.wrap(self._issue_step)

    def _issue_step(self, issue: IssueCommand, step: NewStep) -> bytes | None:
        recorded = issue(step)
        if not step.after:
            self._steps.append(step.completion_id)
        return recorded

    def advance(self, outcome: Outcome) -> Outcome | None:
        journal = self._core.journal
        if self._stopping is None:
            if is_retried(outcome, journal):
                if not journal.cancellation.is_pending:
                    return outcome
                outcome = as_cancelled(outcome, journal)
            elif outcome.error is None and not journal.cancellation.delivered:
                return outcome
            self._stopping = outcome, self._stop()
            if (stop := journal.cancellation.stop) is not None and journal.cancellation.is_requested:
                stop.release()  # The handler has ended before it could get the cancellation.
        outcome, waits = self._stopping
        journal.enter()
        try:
            for future in waits:
                if journal.failure is not None or not journal.notifications:
                    self._mark_awaited(future)
                    return None
                self._deliver_next()
        except AttemptStopped:
            if journal.failure is None:  # Otherwise the attempt ends with that.
                raise
        finally:
            journal.leave()
        return outcome

    def _mark_awaited(self, future: object) -> None:
        """No code awaits the future of the stopper's step, but its result must resume a suspended invocation."""
        journal = self._core.journal
        for number in journal.completions.open_steps():
            if journal.completions.waiter(number) is future:
                journal.completions.wait(number, WatchedWaiter(future, lambda _: None, awaited=True))

    def _deliver_next(self) -> None:
        journal, calls = self._core.journal, self._core.calls
        journal.deliver_next()
        if journal.cancellation.is_requested:
            journal.cancellation.take_request()
            for call in list(calls.calls):
                calls.cancel(call, again=journal.cancellation.delivered > 1)

    def _stop(self) -> Iterator[Future[Any]]:
        core = self._core
        stopper = WorkStopper(core, self._steps, "the handler")
        # A cancellation has reached its calls already. The others are cleanup.
        cancellation = core.journal.cancellation
        ends = [stopper.end_call(call, may_cancel=not cancellation.delivered) for call in list(core.calls.calls)]
        if not core.invocation.standing_work & StandingWork.ABANDONED_STEP:  # Its own saga has used up the wait.
            yield from stopper.wait_for_steps(cancels_max=1)
        if stopper.has_left_steps or stopper.has_left_threads:
            core.invocation.add_standing_work(StandingWork.ABANDONED_STEP)
            core.log.warning(STEP_MAY_ACT if stopper.has_left_steps else f"{UNDO_FAILED}: {THREAD_MAY_ACT}")
        for end in ends:
            yield from until_done(end)
