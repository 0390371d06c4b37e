"""The time limit of a task. Each attempt is a step of its own, so the rules for a step's retries don't cover it."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from typing import cast

from django.utils import timezone

from holdfast._handler.context import HandlerContext
from holdfast._handler.steps.process.retry_rules import full_thread_wait_seconds
from holdfast.context import Context
from holdfast.django.models import TaskRecord
from holdfast.django.tasks._api import Status
from holdfast.django.tasks.outcome import Outcome
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX

logger = logging.getLogger("holdfast.django.tasks")

LOST_EXECUTIONS_MAX = 3
"""A task that holds the GIL is killed before it can report its timeout, which looks like any other death of its worker.
It would run again and again, but a task that has merely lost its worker must not fail at once."""
_ALL_STEPS = range(sys.maxsize)


def timed_out(seconds: float) -> Outcome:
    return Outcome.of_error(TimeoutError(f"the task took longer than {seconds:g} s"))


def keeps_losing_workers(record: TaskRecord, timeout_seconds: float) -> bool:
    """Return whether too many executions have ended without an outcome, and the last one's time is up."""
    lost = len(json.loads(record.worker_ids)) - len(json.loads(record.errors))
    if record.status != Status.RUNNING or lost < LOST_EXECUTIONS_MAX:
        return False
    return bool((timezone.now() - record.last_attempted_at).total_seconds() > timeout_seconds)


async def wait_for_thread(ctx: Context, result_id: str, timeout_seconds: float) -> None:
    """Keep the next attempt from running beside the one that has timed out, for as long as a step's retry would."""
    invocation_id, steps = ctx.id, cast(HandlerContext, ctx)._core.environment.steps

    async def wait() -> None:
        try:
            async with asyncio.timeout(full_thread_wait_seconds(timeout_seconds, 0, steps.hard_limit_seconds)):
                await steps.abandoned.wait(invocation_id, _ALL_STEPS, also_outlasted=False)
        except TimeoutError:
            logger.warning("task %s is retried although its thread still runs; see --replace-hung-after", result_id)

    await ctx.step(name=f"{WAIT_STEP_PREFIX}the timed-out task)")(wait)
