"""What a reset or a restart may do with gathered calls.

A batch's run and its calls stand for the same work, so only one of the two is ever repeated: a reset continues the run,
and a restart sends the calls again. A superseded call is never repeated, since it would count as the latest.
"""

from __future__ import annotations

from holdfast_partition_processor.model.failures import KILLED
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.gathering import MemberPhase
from holdfast_proto.names.identifiers import encode_invocation_id


def restart_refusal(row: Invocation) -> str:
    """Return why the invocation can't be restarted, or an empty string."""
    if row.flow is not None and row.flow.is_batch:
        return "it is the run of a batch; restart the calls of its items, or reset the run to keep its finished steps"
    return _refusal_if_superseded(row)


def _refusal_if_superseded(row: Invocation) -> str:
    held = row.membership
    if held is None or held.phase is not MemberPhase.CANCELLING or row.status is not Status.COMPLETED:
        return ""
    later = encode_invocation_id(held.other)
    return f"it was superseded by {later}, whose work it would overwrite; to run its input anyway, send a new call"


def refusal(row: Invocation) -> str:
    """Return why the invocation can't be reset even with ``force``, or an empty string."""
    if row.membership is None or row.membership.phase is not MemberPhase.IN_BATCH:
        return _refusal_if_superseded(row)
    run = encode_invocation_id(row.membership.other)
    return f"it is an item of the batch {run}, which has the steps; reset that, or send the item again"


def doubts(row: Invocation) -> list[str]:
    if row.flow is None or row.status is not Status.COMPLETED:
        return []
    if row.flow.is_batch:
        return ["the calls of its items have ended and stay so, and their callers may have undone work or sent again"]
    if row.flow.gather is not None and not row.flow.gather.batch:  # An idle gathering keeps no record of later calls.
        return ["it would count as the latest call of its key, and supersede or overwrite any that was made since"]
    if row.membership is not None and row.flow.gather is not None and row.flow.gather.batch and row.failure == KILLED:
        return ["its item would join a new batch, although a batch may have taken it while it was being killed"]
    return []
