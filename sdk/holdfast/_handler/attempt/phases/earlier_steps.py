"""Continues, after the replay, the steps that earlier attempts have left: their failures, progress and executions."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.core import Core
from holdfast._handler.journal.rules import CANCELLED_SAGA_RULES
from holdfast._handler.runners.ending import is_retried
from holdfast._handler.runners.runner import Outcome
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.retry_rules import restore_failures
from holdfast._handler.steps.reports.reporting import notes_of
from holdfast._sdk_logger import SdkLogger
from holdfast_proto import endpoint_pb2 as ep

logger = SdkLogger()


def continue_earlier_steps(attempt: Attempt, core: Core, outcome: Outcome | None) -> bool:
    """Return whether any of the steps were in this process. `AttemptSteps.adoption` must then be resumed."""
    attempt.may_adopt = False
    environment, invocation, journal, issuer = core.environment, core.invocation, core.journal, core.steps
    recorded: Sequence[ep.StepReport] = ()
    if issuer.new_steps and journal.has_commands:
        if recorded := core.opening.failed_steps:
            restore_failures(issuer.new_steps, recorded)
        _restore_progress(attempt)
    detached = environment.steps.detached.take(invocation, environment)
    if attempt.opening.request_response:
        detached = _with_sent_results(core, outcome, detached)
    if detached:
        if outcome is not None and is_retried(outcome, journal):  # The next attempt may reach the others.
            issued = {step.completion_id for step in issuer.new_steps}
            if unreached := [step for step in detached if step.completion_id not in issued]:
                environment.steps.detached.keep(invocation, unreached)
            detached = [step for step in detached if step.completion_id in issued]
        adoption = attempt.create_steps().create_adoption()
        issuer.new_steps = adoption.match(invocation, detached, issuer.new_steps, _may_differ(core))
    if journal.cancellation.cleanup_from and not (attempt.works_for_saga or invocation.is_job):
        _warn_of_lost_outcomes(issuer.new_steps, recorded)
    if recorded:
        issuer.new_steps = attempt.create_steps().create_retries().continue_back_offs(issuer.new_steps, recorded)
    if journal.urgent and core.opening.follows_failure:
        _await_commands(core)
    if attempt.turns is not None:
        attempt.turns.replayed(issuer.new_steps)
    return bool(detached)


def _warn_of_lost_outcomes(unadopted: list[Step], failed: Sequence[ep.StepReport]) -> None:
    """A cancellation runs no step again, so nothing else would show that an earlier attempt's step may have acted."""
    stopped = {number for step in unadopted if step.has_limited_wait and not step.again for number in step.after}
    stopped -= {report.step for report in failed}
    for step in unadopted:
        if step.again and step.completion_id in stopped and not step.policy.at_most_once:
            logger.warning(
                "%s is cancelled without a result. If an earlier attempt has begun it, its outcome is lost with that "
                "attempt, and the handler does not undo it: check its effect, and use a saga for such work",
                step.title,
            )


def _may_differ(core: Core) -> bool:
    """State and the time may differ from what a lost attempt has read, and could not record."""
    return bool(core.invocation.key) or core.clock.was_read


def _with_sent_results(core: Core, outcome: Outcome | None, detached: list[Step]) -> list[Step]:
    """Put the steps whose results were sent in an earlier response, and not recorded, ahead of the detached ones."""
    sent, journal = core.environment.steps.sent_results, core.journal
    if core.invocation.id not in sent:
        return detached
    taken = {step.completion_id for step in detached}
    issued = [step for step in core.steps.new_steps if step.completion_id not in taken]
    is_replayed = journal.failure is None and not (outcome is not None and is_retried(outcome, journal))
    found = sent.find(core.invocation, core.opening, issued, may_differ=_may_differ(core), is_replayed=is_replayed)
    return found + detached


def _restore_progress(attempt: Attempt) -> None:
    invocation = attempt.invocation
    decode = bytes if invocation.payloads is None else invocation.payloads.decode_value
    for stored in attempt.opening.step_progress:
        notes_of(invocation, stored.step).progress = decode(stored.value)
    for stored in attempt.opening.step_increments:
        increments = tuple(decode(value) for value in stored.increments.values)
        notes_of(invocation, stored.step).increments = increments
        attempt.create_steps()
        if (sender := attempt.progress_sender()) is not None:
            sender.sent_increments[stored.step] = increments


def _await_commands(core: Core) -> None:
    """Let the first steps of a retry wait for its new commands, which the node may refuse each time.

    A first attempt does not wait, since that would cost every send before a step a commit."""
    journal = core.journal
    if journal.rules < CANCELLED_SAGA_RULES:
        return  # Under those rules, a step that has asked to start is taken for one that runs at most once.
    # The node gives up on a stopped invocation that stores nothing, so a cleanup that waits might never run.
    cleans_up = journal.cancellation.has_cause
    for step in core.steps.new_steps:
        if not (cleans_up and step.completion_id >= journal.cancellation.cleanup_from):
            step.await_command(journal.command_index)
