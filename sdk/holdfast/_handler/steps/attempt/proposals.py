"""Builds what a step proposes: its result or failure, and its details."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from holdfast._calls import wire
from holdfast._handler.capacity.threads import describe
from holdfast._handler.diagnostics.job_errors import report_failed_job
from holdfast._handler.journal import commands
from holdfast._handler.journal.rules import PLACEHOLDER_RULES
from holdfast._handler.journal.size import LARGE_VALUE_BYTES, too_large, warn_of_large_value
from holdfast._handler.steps.attempt.owner import StepOwner
from holdfast._handler.steps.model import at_most_once
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.executor import PROPOSAL_OVERHEAD_BYTES
from holdfast._handler.steps.results.exceptions import exception_metadata
from holdfast._handler.steps.results.result_format import Oversized
from holdfast._sdk_logger import SdkLogger
from holdfast._values.open_types import WARNINGS_MAX, result_of
from holdfast.codec import CodecFailed
from holdfast.errors import InvalidValue, TerminalError
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    HEADER,
    HEADER_BYTES,
    REQUESTED_ACK,
    STEP_DETAILS_BYTES_MAX,
    MessageType,
    encode_frame,
)
from holdfast_proto.version import FINISH_UPGRADE

logger = SdkLogger()
_REMEDY = " Return a value that fits the declared type, such as a dataclass or an id."
_RECORD_GROWTH = 3
"""How many times its size a codec and base64 may add to an error, or to the record of an exception."""
_warned: set[tuple[str, str]] = set()
"""The functions whose placeholders were announced."""


class ProposalWriter:
    """Writes the proposals of one attempt, within its limits on size and under its journal's rules."""

    __slots__ = ("_frame_bytes_max", "_keep_result", "_owner", "_rules", "_value_bytes_max")

    def __init__(
        self,
        owner: StepOwner,
        rules: int,
        frame_bytes_max: int,
        value_bytes_max: int,
        keep_result: Callable[[int, Any, int], None],
    ) -> None:
        """``keep_result`` is `Journal.keep_result`, because the node only acknowledges results."""
        self._owner = owner
        self._rules = rules
        self._frame_bytes_max = frame_bytes_max
        self._value_bytes_max = value_bytes_max
        self._keep_result: Callable[[int, Any, int], None] | None = keep_result

    def stop_keeping_results(self) -> None:
        """Let the node send further results back whole."""
        self._keep_result = None

    def result(self, step: Step, value: Any) -> bytes | TerminalError:
        """Return the frame with the result's bytes. The handler gets the value that a replay would decode from them.

        The function has acted, so a result that can't be stored fails the step for good: a retry would act again.
        """
        try:
            try:
                content, decoded = step.kind.result.write(value, step.function, self._rules, self._value_bytes_max)
            except Exception as refusal:  # noqa: BLE001 - it is raised again, or a placeholder reports it
                content, decoded = _last_resort(step, value, refusal, self._rules, self._value_bytes_max)
            flags = 0 if self._keep_result is None else REQUESTED_ACK
            proposal = commands.proposal_frame(step.completion_id, content, flags)
            if step.invocation.notes is not None or (step.origin is not None and step.origin.has_used_reference):
                proposal = _with_details(proposal, step, "", self._frame_bytes_max)
            self._owner.out.encode_ahead(proposal)
        except Exception as error:  # noqa: BLE001 - serdes, validators, lazy fields and codecs may raise anything
            return at_most_once.unknown_if_only_execution(step, _report_unstorable(step, error))
        if (size := len(content)) > LARGE_VALUE_BYTES:
            what = f"the result of step {step.name!r}"
            warn_of_large_value(self._owner.definition.path, what, size, self._value_bytes_max, step.name)
        if self._keep_result is not None:
            self._keep_result(step.completion_id, decoded, size)
        return proposal

    def failure(
        self, step: Step, failure: TerminalError, raised: BaseException | None = None, stacktrace: str = ""
    ) -> bytes:
        """Return the frame with the step's failure. The arguments are those of a `FinalFailure`."""
        if raised is None or step.has_timed_out:  # The function itself has not failed.
            failure = at_most_once.unknown_if_commit(step, failure)
        proposal = _failure_frame(step, failure, raised, self._frame_bytes_max)
        return _with_details(proposal, step, stacktrace, self._frame_bytes_max)


def _failure_frame(step: Step, failure: TerminalError, raised: BaseException | None, frame_bytes_max: int) -> bytes:
    """Encode the step's failure, with the exception that it ``raised`` if the step declares that.

    A failure whose metadata is too large is replaced with a 413."""
    proposal = pb.ProposeRunCompletionMessage(result_completion_id=step.completion_id, failure=wire.to_failure(failure))
    room = frame_bytes_max - PROPOSAL_OVERHEAD_BYTES
    if step.invocation.has_codec:
        room -= _RECORD_GROWTH * proposal.ByteSize()
    if raised is not None:
        records = list(exception_metadata(step.policy.raises, raised, failure))
        proposal.failure.metadata.extend(records)
        room -= _RECORD_GROWTH * sum(record.ByteSize() for record in records)
    if (size := proposal.ByteSize()) > room:
        refusal = too_large(f"the error of step {step.name!r}", size, frame_bytes_max, step.invocation.rules)
        if at_most_once.is_unknown(failure):
            refusal = at_most_once.unknown_if_only_execution(step, refusal)
        proposal.failure.CopyFrom(wire.to_failure(refusal))
    return encode_frame(MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString())


def _with_details(proposal: bytes, step: Step, stacktrace: str, frame_bytes_max: int) -> bytes:
    """Add a step's details to its proposal, if they fit beside the result."""
    notes = step.notes
    message = pb.StepDetails(
        details=() if notes is None else notes.details.values(),
        stacktrace=stacktrace,
        used_own_reference=step.origin is not None and step.origin.has_used_reference,
    )
    if message.ByteSize() > STEP_DETAILS_BYTES_MAX:
        message.stacktrace = ""
    if not (details := message.SerializeToString()):
        return proposal
    code, flags, size = HEADER.unpack_from(proposal)
    field = pb.ProposeRunCompletionMessage(details=details).SerializeToString()
    if size + len(field) > frame_bytes_max:
        return proposal
    return encode_frame(code, proposal[HEADER_BYTES:] + field, flags)


def _last_resort(step: Step, value: Any, refusal: Exception, rules: int, bytes_max: int) -> tuple[bytes, Any]:
    """Return the bytes of a refused result with placeholders, and what the handler reads from them.

    Raises Oversized, or the ``refusal`` if it stands."""
    what = f"result of step {step.name!r}"
    try:
        written = (
            None if isinstance(refusal, Oversized) else step.kind.result.write_with_placeholders(value, what, rules)
        )
    except Exception as error:  # The value raises even when it is asked what it is.
        raise refusal from error
    if written is None:
        raise refusal
    size = len(written[0])
    if rules < PLACEHOLDER_RULES:
        if size <= bytes_max:  # The advice is only logged, because a handler may compare the failure's message.
            logger.warning(
                "%s (%s): step %r fails for its result, because the invocation follows the rules of an earlier "
                "release. After %s, and once all workers of this version have this SDK, new invocations get a "
                "placeholder instead, and fail only if they use it",
                step.invocation.path,
                step.invocation.id,
                step.name,
                FINISH_UPGRADE,
            )
        raise refusal
    if size > bytes_max:
        raise Oversized(size, bytes_max)
    if (function := (describe(step.function), result_of(step.function))) not in _warned and len(_warned) < WARNINGS_MAX:
        _warned.add(function)
        logger.warning(
            "%s: %s. The step has succeeded, and the handler gets a placeholder for that part, which raises this error "
            "when it is used. Return only what the handler needs, or None",
            step.invocation.path,
            wire.unserialisable(what, refusal).message.rstrip("."),
        )
    return written


def _report_unstorable(step: Step, error: Exception) -> TerminalError:
    """Log that the result of a step can't be stored, and return the step's failure."""
    what = f"result of step {step.name!r}"
    if isinstance(error, Oversized):
        failure, remedy = TerminalError(f"{what} {error}", code=413), ""
    else:
        failure = wire.unserialisable(what, error)
        remedy = " Fix the codec." if isinstance(error, CodecFailed) else _REMEDY
    if report_failed_job(step.invocation, failure, cause=error, remedy=remedy):
        return failure
    logger.error(
        "%s (%s): %s.%s The function has run and is not retried; the step fails",
        step.invocation.path,
        step.invocation.id,
        failure.message.rstrip("."),
        remedy,
        exc_info=None if isinstance(error, InvalidValue | Oversized) else error,
    )
    return failure
