"""Decides whether a stopping process ends a step at a record of its progress, so that another process continues it.

An invocation moves as a whole. So a step works on while a step that can't be handed over runs beside it, and otherwise
waits at its record until the others have reached theirs. Nothing has been ended if they never do, and it goes on.
"""

from __future__ import annotations

from holdfast._handler.steps.attempt.owner import StepSet
from holdfast._handler.steps.model.notes import HANDOVER_POLL_SECONDS, Handover
from holdfast._handler.steps.model.step import NOT_TOLD, RUNNING, Step
from holdfast._handler.steps.process.executor import STALLED_DRAIN_SECONDS, StepExecutor

TIMEOUT_SHARE_MAX = 0.1
"""The part of its ``timeout`` that a step may spend on waiting for the others."""


def decide(executor: StepExecutor, steps: StepSet, number: int) -> Handover:
    """Return what the step does at its record. Its thread may call this, after which WAITING costs one poll's time."""
    if not executor.is_draining:
        return Handover.WORKING
    running = {step.completion_id: step for step in tuple(steps.executing) if step.phase is RUNNING}
    step = running.pop(number, None)
    if step is None or (notes := step.notes) is None or not _can_resume(step):
        return Handover.WORKING
    others = [each for each in running.values() if each.notes is None or each.notes.handover is Handover.WORKING]
    if not others:
        return Handover.ENDED
    timeout = step.policy.timeout_seconds
    seconds_max = STALLED_DRAIN_SECONDS if timeout is None else min(STALLED_DRAIN_SECONDS, timeout * TIMEOUT_SHARE_MAX)
    if notes.waited_seconds >= seconds_max or not all(map(_can_resume, others)):
        return Handover.WORKING
    notes.waited_seconds += HANDOVER_POLL_SECONDS
    return Handover.WAITING


def _can_resume(step: Step) -> bool:
    """Return whether the next attempt would run the step again, and the step would continue from its progress."""
    if step.notes is None or not step.notes.resumes or step.policy.at_most_once:
        return False
    return step.stopping is NOT_TOLD and not (step.is_settled or step.is_last_attempt or step.has_timed_out)
