"""Applies a step's own retry policy: which failures count, whether it runs again, and after what delay."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from typing import cast

from holdfast._handler.attempt.newer_fields import ForeignValue
from holdfast._handler.journal.rules import FAILING_JOB_RULES
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.abandoned_threads import THREAD_WAIT_SECONDS_MAX
from holdfast._values.annotations import plain_function
from holdfast.errors import FinalError, RetryableError
from holdfast.retry_policy import RetryPolicy, to_ms
from holdfast_proto import endpoint_pb2 as ep

THREAD_WAIT_TIMEOUTS = 10
"""A first execution's thread that outlasts this many further timeouts is taken to hang, rather than to be slow."""
THREAD_WAIT_SECONDS_MIN = 5.0
"""Covers a lost packet or a stalled machine, however short the timeout is."""
DOUBLINGS_MAX = 16
"""More than enough to reach the longest wait."""
IS_REPEATED_AFTER_TIMEOUT: ContextVar[bool] = ContextVar("holdfast_is_repeated_after_timeout", default=False)
"""Whether the handler that issues a step will repeat its work after a timeout, as Django's tasks do."""


def restore_failures(steps: list[Step], recorded: Sequence[ep.StepReport]) -> None:
    """Replace the invocation's failure count, which steps start with, by the counts that were recorded for each step.

    The entry for step 0 has the number of crashes, which count for every other step that is run again."""
    by_step = {report.step: report for report in recorded}
    crashes = by_step[0].failures if 0 in by_step else 0
    for step in steps:
        report = by_step.get(step.completion_id)
        if report is not None:
            step.restore_failures(report.failures, report.elapsed_ms)
        elif step.again:
            step.restore_failures(crashes, step.elapsed_ms if crashes else 0)


def is_final(step: Step, error: BaseException) -> bool:
    """Return whether the error is a declared exception that is not retried. Raises UsageError.

    By default it is retried only by a policy with limits, because under any other it would never reach the handler."""
    if step.policy.raises is None or error not in step.policy.raises:
        return False
    is_retried = isinstance(error, RetryableError) or (step.retry is not None and step.retry.ends)
    return not step.policy.raises.should_retry(error, default=is_retried)


def fails_job(step: Step, error: BaseException) -> bool:
    """Return whether an error that is not `is_final` ends a task's job, because nobody has asked for a retry.

    A retry would repeat all that the function has done. An undo, a commit and a failure handler are retried all the
    same, since nothing could make up for their failure.
    """
    invocation, origin, execution = step.invocation, step.origin, step.execution
    function = invocation.unretried_step
    if function is None or origin is None or execution is None or invocation.rules < FAILING_JOB_RULES:
        return False
    if plain_function(step.function) is not plain_function(function):  # It is the step of an interceptor.
        return False
    opening = origin.latest_opening
    if opening.is_max_attempts_set or opening.is_cleanup or invocation.works_for_commit:
        return False
    if not execution.has_begun or origin.is_opening_transaction:
        return False
    if execution.is_cut_off or step.is_settled:  # The former is like a crash, and the latter ends as cancelled.
        return False
    is_chosen = step.policy.raises is not None and error in step.policy.raises  # by ``retry_if``
    return not (is_chosen or step.requested_ms is not None or _asks_for_retry(error))


def _asks_for_retry(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_asks_for_retry, cast("BaseExceptionGroup[BaseException]", error).exceptions))
    return isinstance(error, RetryableError | ForeignValue)


def may_retry(step: Step, elapsed_ms: int) -> bool:
    """Return whether the policy allows a retry. A delay that the error requests must end within ``max_duration``."""
    return step.retry is None or not step.retry.exhausted(step.failures, elapsed_ms + (step.requested_ms or 0))


def full_thread_wait_seconds(timeout_seconds: float, failures: int, hard_limit_seconds: float) -> float:
    """Return how long a retry waits for a thread.

    The wait doubles with each failure. Otherwise a step that is always too slow would act again and again, and never
    have a result.

    The hard time limit ends the thread when its process has finished the other work, which may in turn wait for the
    retry. An earlier retry would run in the next process, where a saga's undos can't wait for the thread."""
    if hard_limit_seconds:
        return hard_limit_seconds + THREAD_WAIT_SECONDS_MAX
    first = max(THREAD_WAIT_TIMEOUTS * timeout_seconds, THREAD_WAIT_SECONDS_MIN)
    return min(first * (1 << min(failures, DOUBLINGS_MAX)), THREAD_WAIT_SECONDS_MAX)


def thread_wait_seconds(step: Step, error: TimeoutError, now_ms: int, hard_limit_seconds: float) -> float:
    """Return how long an execution that has timed out waits for its threads: 0 if the handler is to be told at once.

    Its failure is not counted yet. Raises UsageError."""
    policy, retry, elapsed_ms = step.policy, step.retry, step.total_elapsed_ms(now_ms)
    if step.is_stopping or step.is_of_failed_run or step.delays_cleanup:  # Something waits for it anyway.
        return THREAD_WAIT_SECONDS_MAX
    if policy.at_most_once or step.is_settled or isinstance(error, FinalError):
        return 0
    if not step.context.get(IS_REPEATED_AFTER_TIMEOUT) and is_final(step, error):
        return 0
    if retry is not None and retry.exhausted(step.failures + 1, elapsed_ms):
        return 0
    if step.holder is not None and not step.holder.allows_retry(step):
        return 0
    timeout_seconds = policy.timeout_seconds or policy.heartbeat_seconds or 0
    seconds = full_thread_wait_seconds(timeout_seconds, step.failures, hard_limit_seconds)
    if retry is not None and retry.max_duration is not None:  # The other half of the time is for the retries.
        seconds = min(seconds, (to_ms(retry.max_duration) - elapsed_ms) / 1000 / 2)
    return seconds


def own_delay_ms(step: Step, elapsed_ms: int) -> int | None:
    """Return the back-off by the step's own policy, which ends no later than ``max_duration``, or the delay that
    its failure asks for if that is longer. Return None to leave the back-off to the handler's policy.

    For a step without a policy, the default one stands in for the handler's on nodes that ignore `retry_delay_min`."""
    if step.retry is None and step.requested_ms is None:
        return None
    policy = step.retry or RetryPolicy()
    delay_ms = policy.delay_ms(step.failures)
    if policy.max_duration is not None:
        delay_ms = min(delay_ms, to_ms(policy.max_duration) - elapsed_ms)
    return max(delay_ms, step.requested_ms or 0)
