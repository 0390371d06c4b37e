"""Resumes invocations. With `AUTO`, one moves to other code only after that code has checked its journal.

::

    it fits, or the app can't check ─────▶ MoveInvocation ─▶ ResumeInvocation
    it differs, or there is no answer ─────────────────────▶ ResumeInvocation

The move is a command of its own, because `apply` refuses it if the invocation has changed since the check.
Resets are not checked, since they repair the journals that a check refuses.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from holdfast_cluster.admin.commands import submit_commands
from holdfast_cluster.admin.invocations.steering import TOO_EARLY, deployment_for, response_of
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.maintenance.move_checks import (
    HAS_CHANGED,
    Fit,
    MoveChecks,
    Verdict,
    applies_to,
)
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.command import Deployment, MoveInvocation, ResumeInvocation
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import NEWER_FIELD
from holdfast_proto.notation.remedy import AUTO, KEEP

INACTIVE_STATUSES = frozenset({Status.BACKING_OFF, Status.SUSPENDED, Status.PAUSED})
_MOVING = (Fit.FITS, Fit.UNSUPPORTED)


class Resumption(NamedTuple):
    command: ResumeInvocation
    moves: tuple[MoveInvocation, ...] = ()
    """To be submitted before the command."""


async def resume(
    partition: PartitionProcessor,
    catalog: Catalog,
    row: Invocation,
    request: pb.ResumeInvocationRequest,
    checks: MoveChecks | None,
) -> pb.InvocationResponse:
    """Start an invocation's next attempt, optionally on another deployment. Raises AdminError.

    ``checks`` is None if this node has never led the partition, which then refuses any command.
    """
    if request.deployment != AUTO or checks is None:
        reply = await _submit(partition, Resumption(resume_command(catalog, row, request.deployment)))
        return response_of(reply, request.id, TOO_EARLY)
    target = target_to_check(catalog, row) if can_move(row) else None
    with partition.holding_retry(row.id):
        verdict = None if target is None else await checks.verdict(row, target)
        reply = await _submit(partition, after_check(partition.invocation(row.id) or row, verdict))
    if verdict is not None and reply.outcome in (Outcome.RUNNING, Outcome.ALREADY_COMPLETED):
        response = pb.InvocationResponse(outcome=pb.InvocationResponse.DONE)  # It has continued during the check.
    else:
        response = response_of(reply, request.id, TOO_EARLY)
    response.check.CopyFrom(check_message(partition.invocation(row.id), verdict))
    return response


async def _submit(partition: PartitionProcessor, resumption: Resumption) -> Reply:
    command, moves = resumption
    [reply] = await submit_commands(partition, [lambda number: replace(command, request=number)], preceded_by=moves)
    return reply


def resume_command(catalog: Catalog, row: Invocation, deployment: str) -> ResumeInvocation:
    """Return the command that resumes without a check. ``deployment`` is as in the rpc's request. Raises Refused."""
    is_kept = deployment in ("", KEEP) or (deployment == AUTO and not row.deployment)
    return ResumeInvocation(row.id, "" if is_kept else deployment_for(catalog, row, deployment, INACTIVE_STATUSES))


def can_move(row: Invocation) -> bool:
    return row.status in INACTIVE_STATUSES or row.status is Status.LIMITED


def target_to_check(catalog: Catalog, row: Invocation) -> Deployment | None:
    """Return the deployment to which `AUTO` would move the invocation, if there is one. Raises Refused."""
    chosen = resume_command(catalog, row, AUTO).deployment
    return catalog.deployments[chosen] if chosen not in ("", row.deployment) else None


def after_check(row: Invocation, verdict: Verdict | None) -> Resumption:
    """Return the commands of `AUTO` for the current row. ``verdict`` is None if there was nothing to check."""
    if verdict is None or verdict.fit not in _MOVING or not applies_to(verdict.move, row):
        # In the other statuses, the reply depends on whether the command names a deployment.
        return Resumption(ResumeInvocation(row.id, "" if row.status in INACTIVE_STATUSES else row.deployment))
    awaits_move = row.status is Status.BACKING_OFF and row.last_failure and row.last_failure.failure.code == NEWER_FIELD
    if awaits_move or row.status is Status.LIMITED:  # After a move, `apply` would reply that it is running.
        return Resumption(ResumeInvocation(row.id, verdict.move.deployment))
    return Resumption(ResumeInvocation(row.id), (verdict.move,))


def check_message(resumed: Invocation | None, verdict: Verdict | None) -> pb.CodeCheck:
    """Report a check. ``resumed`` is the row after the commands, which shows whether the move has taken place."""
    if verdict is None:
        return pb.CodeCheck(result=pb.CodeCheck.NOT_NEEDED)
    if verdict.fit in _MOVING and resumed is not None and resumed.deployment != verdict.move.deployment:
        return pb.CodeCheck(result=pb.CodeCheck.UNANSWERED, reason=HAS_CHANGED)
    return pb.CodeCheck(result=pb.CodeCheck.Result.Value(verdict.fit.name), reason=verdict.reason)
