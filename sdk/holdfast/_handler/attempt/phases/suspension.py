"""Decides when a running attempt suspends, as the node, a retry or a handler that needs a thread has requested."""

from __future__ import annotations

from holdfast._handler.attempt.attempt import NO_PLACE, SHUTTING_DOWN, Attempt, SuspensionRequest
from holdfast._handler.journal.waiter import Waiter
from holdfast._handler.runners.runner import Runner
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.model.wait_table import UNLIMITED, Event
from holdfast_proto.journal.framing import MessageType, encode_frame


def is_held_for_pause(attempt: Attempt, request: SuspensionRequest) -> bool:
    """Return whether the attempt would have paused by now, but for steps that the handler has given up.

    The handler then gets no further notifications, or it could go on working for as long as those steps run. A
    cancellation still reaches it, because that stops them."""
    if request.event is not Event.PAUSE or attempt.steps is None or not attempt.phase.is_blocked:
        return False
    if attempt.environment.monotonic_ms() < request.by_ms or attempt.journal.cancellation.received:
        return False
    return 0 < attempt.steps.delay(Event.PAUSE) < UNLIMITED


def limit_delay(steps: AttemptSteps, request: SuspensionRequest | None) -> None:
    """Tell the steps which event waits for them; see `AttemptSteps.limit_delay`."""
    event = None if request is None else request.event
    if event is None or event is Event.SUSPENSION:
        event = None if steps.retries is None else steps.retries.awaited_event
    steps.limit_delay(event)


def suspend_if_idle(attempt: Attempt, runner: Runner) -> None:
    """Suspend the attempt or hand it back, unless work is in progress."""
    environment, steps, request = attempt.environment, attempt.steps, attempt.suspension
    is_draining = environment.steps.is_draining
    if not runner.is_blocked or attempt.is_delayed(Event.DRAIN if is_draining else Event.SUSPENSION):
        return
    if steps is None:
        suspend(attempt)
        return
    may_await_retry = request is not None and request.may_await_retry and not runner.should_suspend
    if may_await_retry and steps.retries is not None and steps.retries.keeps_attempt_open:
        return
    in_time = request is None or environment.monotonic_ms() < request.by_ms
    if (in_time or is_draining) and not environment.suspends_eagerly and _unrecorded_waiters(attempt, steps):
        return
    if (is_draining or steps.has_withheld or steps.backing_off) and not steps.passes_barrier():
        return
    has_postponed = steps.gate is not None and steps.gate.has_postponed
    if has_postponed and not any(waiter.awaited for waiter in _unrecorded_waiters(attempt, steps)):
        if not attempt.hand_back(NO_PLACE):  # No result would resume it after a suspension.
            attempt.give_back(NO_PLACE)
    elif steps.has_withheld and attempt.opening.continued:  # Such an attempt withholds a step only by a handover.
        attempt.give_back(SHUTTING_DOWN)
    elif not (steps.has_withheld and attempt.hand_back(SHUTTING_DOWN)):
        suspend(attempt)


def _unrecorded_waiters(attempt: Attempt, steps: AttemptSteps) -> list[Waiter]:
    """Return the waiters of the results that were sent, and have not come back."""
    waiters = (attempt.journal.completions.waiter(step.completion_id) for step in steps.proposed)
    return [waiter for waiter in waiters if waiter is not None]


def suspend(attempt: Attempt) -> None:
    """End the attempt. The node starts the next one when a result that the handler awaits is available."""
    message = attempt.journal.suspension()
    if attempt.steps is not None and (retries := attempt.steps.retries) is not None and retries.waiting:
        message.waiting_completions[:] = sorted({*message.waiting_completions, *retries.wanted})
    if message.waiting_named_signals:
        message.code_digest = attempt.code_digest()
    attempt.end(encode_frame(MessageType.SUSPENSION, message.SerializeToString()))
