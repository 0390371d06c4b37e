"""Builds the proposals of steps that fail or have details, and the errors for results that can't be proposed."""

from __future__ import annotations

from holdfast._handler.steps.exceptions import exception_metadata
from holdfast._handler.steps.notes import StepNotes
from holdfast._handler.steps.step import Step
from holdfast._values import wire
from holdfast.errors import TerminalError, UsageError
from holdfast.serde import type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import (
    HEADER,
    HEADER_BYTES,
    STEP_DETAILS_BYTES_MAX,
    MessageType,
    encode_frame,
)


def failure_frame(step: Step, failure: TerminalError, raised: BaseException | None) -> bytes:
    """Encode the step's failure, with the exception that it ``raised`` if the step declares that."""
    proposal = pb.ProposeRunCompletionMessage(result_completion_id=step.completion_id, failure=wire.to_failure(failure))
    if raised is not None:
        proposal.failure.metadata.extend(exception_metadata(step.policy.raises, raised, failure))
    return encode_frame(MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString())


def with_details(proposal: bytes, notes: StepNotes | None, stacktrace: str, frame_bytes_max: int) -> bytes:
    """Add a step's details to its proposal, if they fit beside the result."""
    message = pb.StepDetails(details=() if notes is None else notes.details.values(), stacktrace=stacktrace)
    if message.ByteSize() > STEP_DETAILS_BYTES_MAX:
        message.stacktrace = ""
    if not (details := message.SerializeToString()):
        return proposal
    code, flags, size = HEADER.unpack_from(proposal)
    field = pb.ProposeRunCompletionMessage(details=details).SerializeToString()
    if size + len(field) > frame_bytes_max:
        return proposal
    return encode_frame(code, proposal[HEADER_BYTES:] + field, flags)


def oversized_result(step: Step, size: int, bytes_max: int) -> TerminalError:
    message = (
        f"result of step {step.name!r} has {size:,} bytes, the limit is {bytes_max:,} "
        "(step_result_bytes_max of the endpoint): store it elsewhere, and return a reference"
    )
    return TerminalError(message, code=413)


def misdeclared_result(step: Step, value: object, problem: str, hides_values: bool) -> UsageError:
    kind = type(value).__name__
    shown = kind if hides_values else f"{repr(value)[: wire.SHOWN_CHARACTERS_MAX]} ({kind})"
    return UsageError(
        f"step {step.name!r} returned {shown}, but declares {type_name(step.kind.serde)}: {problem}. "
        "Nothing is recorded: fix the function or its type hint, and the step runs again"
    )
