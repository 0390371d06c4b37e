"""Steps that run at most once: asking the node before they start, and the failure that reports an unknown outcome.

The node stores a random *token* for the step before it allows the start, and refuses any other token. A token is used
again only if its request got no answer, so a node that is lost at that moment does not make the outcome unknown.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable

from holdfast._calls import wire
from holdfast._handler.journal.rules import UNKNOWN_RULES
from holdfast._handler.steps.model.step import Step
from holdfast.errors import TERMINAL_CODE, OutcomeUnknown, TerminalError, terminal_unknown
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame

_MARK = OutcomeUnknown().metadata
"""The metadata by which the failure is recognised in a journal."""


class StartRefused(Exception):
    """The outcome of an execution that the node did not allow, because the step has started before."""


def may_have_been_cut_off(step: Step, *, follows_crash: bool) -> bool:
    """Return whether a replayed step, which a cancellation keeps from asking to start, must report an unknown outcome.

    A plain cancellation would lead into its fallback. Without a crash, one with a limit was waiting for its permit."""
    if not (step.policy.at_most_once and step.again and step.is_stopping) or step.start_token:
        return False
    return follows_crash or bool(step.failures) or step.policy.limit is None


def request_frame(step: Step) -> bytes:
    """Return the frame that asks to start the step."""
    step.set_start_token(step.start_token or secrets.randbits(64) | 1)
    message = ep.StepStart(step=step.completion_id, token=step.start_token)
    return encode_frame(MessageType.STEP_START, message.SerializeToString())


def withdrawal_frame(completion_id: int) -> bytes:
    """Return the frame that reports that the function was not called after all. The node must have allowed that."""
    return encode_frame(MessageType.STEP_START, ep.StepStart(step=completion_id).SerializeToString())


def token_withdrawal_frame(step: Step) -> bytes:
    """Return the same report for a step whose request may have no answer yet, or may be refused."""
    if step.is_start_allowed:
        return withdrawal_frame(step.completion_id)
    message = ep.StepStart(step=step.completion_id, token=step.start_token, withdrawn=True)
    return encode_frame(MessageType.STEP_START, message.SerializeToString())


def unknown_outcome(step: Step, reason: str) -> TerminalError:
    return _unknown(f"the outcome of step {step.name!r} is unknown: {reason}, and it runs at most once")


def is_unknown(failure: TerminalError) -> bool:
    return _MARK.items() <= failure.metadata.items()


def unknown_if_commit(step: Step, failure: TerminalError) -> TerminalError:
    """Return the error for a step that fails although it may have acted. A saga must not undo its block for that."""
    if not step.is_commit:
        return failure
    return _unknown(f"{failure.message}; it may have acted, so its saga is not undone", failure.code)


def unknown_if_only_execution(step: Step, failure: TerminalError) -> TerminalError:
    """Return the error for a step whose function was called, and that fails in an unforeseen way."""
    if not step.policy.at_most_once or step.invocation.rules < UNKNOWN_RULES:
        return failure
    return _unknown(failure.message, failure.code)


def _unknown(message: str, code: int = TERMINAL_CODE) -> TerminalError:
    return terminal_unknown(OutcomeUnknown(message, code=code))


def decode_failure(
    rebuild: Callable[[pb.Failure], Exception], rules: int, is_once_or_commit: bool, failure: pb.Failure
) -> Exception:
    """Return what a step or a commit raises for its failure. ``rebuild`` decodes the exceptions that it declares.

    Under earlier rules an unknown outcome is also a TerminalError, and other steps raise it only by its recorded class.
    """
    error, is_current = rebuild(failure), rules >= UNKNOWN_RULES
    is_read = (is_current or is_once_or_commit) and not isinstance(error, OutcomeUnknown)
    if is_read and is_unknown(terminal := wire.from_failure(failure)):
        error = OutcomeUnknown(terminal.message, code=terminal.code)
        error.metadata = terminal.metadata
    return terminal_unknown(error) if isinstance(error, OutcomeUnknown) and not is_current else error
