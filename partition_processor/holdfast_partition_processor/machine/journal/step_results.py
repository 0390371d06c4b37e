"""Converts the outcome that an endpoint proposes for a step into the frame that completes the step in the journal.

The conversion is part of the frame's validation. The leader does it while the bytes are fresh in the CPU's cache, and
`apply` then stores the frame without reading it.
"""

from __future__ import annotations

import msgspec

from holdfast_partition_processor.machine.journal.notification import value_completion_prefix
from holdfast_partition_processor.model.frame_body import InvalidFrame, check_length, decode
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import STEP_DETAILS_BYTES_MAX, MessageType, pack_header

_NAME = "ProposeRunCompletion"
_RUN_COMPLETION = int(MessageType.RUN_COMPLETION)


class StepResult(msgspec.Struct, frozen=True, gc=False):
    """The value or failure of the step with the completion id ``step``, as a whole RunCompletion frame."""

    step: int
    frame: bytes


def parse(body: bytes) -> StepResult:
    """Parse the body of a ProposeRunCompletion frame. Raises InvalidFrame."""
    proposal = decode(pb.ProposeRunCompletionMessage, _NAME, body)
    step, value, suffix = proposal.result_completion_id, proposal.value, b""
    if value or proposal.HasField("value"):
        prefix = value_completion_prefix(step, len(value))
    elif proposal.HasField("failure"):
        prefix = pb.Notification(completion_id=step, failure=proposal.failure).SerializeToString()
    else:
        raise InvalidFrame(f"{_NAME}: neither value nor failure is set")
    if details := proposal.details:
        check_length(_NAME, "the field details", len(details), STEP_DETAILS_BYTES_MAX)
        suffix = pb.Notification(details=details).SerializeToString()
    header = pack_header(_RUN_COMPLETION, 0, len(prefix) + len(value) + len(suffix))
    return StepResult(step, b"".join((header, prefix, value, suffix)))
