"""Reads the frames with which every attempt begins: Start, the input, and the rest of the journal recorded so far."""

from __future__ import annotations

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.phase import Phase
from holdfast._handler.attempt.phases.ready import Ready
from holdfast._handler.journal.errors import ProtocolError
from holdfast._handler.journal.size import LARGE_VALUE_BYTES, WARNING_DIVISOR, warn_of_large_value
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.passed_headers import FOR_COMMIT, SAGA_HEADER
from holdfast_proto.journal.framing import (
    JOURNAL_BYTES_DEFAULT,
    MessageType,
    is_command,
    is_notification,
)
from holdfast_proto.values.readings import READINGS_TAG

SEARCHED_BYTES_MAX = 4_096
"""Searching a longer input for a header takes longer than decoding all its headers."""
_START, _INPUT = int(MessageType.START), int(MessageType.INPUT)
_SAGA_HEADER = SAGA_HEADER.encode()
_parse_start, _parse_input = pb.StartMessage.FromString, pb.InputCommandMessage.FromString


class Loading(Phase):
    """Fills in the invocation and the journal of an attempt."""

    _attempt: Attempt
    _start: pb.StartMessage | None = None
    _entries_left: int = 0

    @property
    def is_new(self) -> bool:
        return True

    def receive(self, code: int, body: bytes) -> bool:
        attempt, start = self._attempt, self._start
        if start is None:
            if code == _START:
                self._start = start = _parse_start(body)
                self._entries_left = start.known_entries
                if self._entries_left < 1:
                    raise ProtocolError(f"{self._entries_left} known entries; expected at least the input")
            elif code == MessageType.MORE_OPEN:
                attempt.opening.MergeFromString(body)
            else:
                raise ProtocolError(f"message type 0x{code:04x} instead of the start message")
            return True
        if not attempt.invocation.raw_id:
            if code != _INPUT:
                raise ProtocolError(f"message type 0x{code:04x} instead of the input as the first entry")
            self._take_input(start, body)
        elif is_command(code) or is_notification(code):
            attempt.journal.load(code, body)
        elif code == MessageType.LIST_ITEMS:
            attempt.journal.completions.receive_list_items(body)
            return True
        else:
            raise ProtocolError(f"message type 0x{code:04x} among the known entries")
        if self._entries_left > 1:
            self._entries_left -= 1
            return True
        size = len(attempt.invocation.body)
        warning_bytes = (attempt.opening.journal_bytes_max or JOURNAL_BYTES_DEFAULT) // WARNING_DIVISOR - size
        attempt.phase = Ready(attempt, warning_bytes, start)
        if size > LARGE_VALUE_BYTES:
            warn_of_large_value(attempt.definition.path, "its input", size, attempt.journal.size_limit.bytes_max)
        return True

    def _take_input(self, start: pb.StartMessage, body: bytes) -> None:
        attempt, message = self._attempt, _parse_input(body)
        invocation, opening = attempt.invocation, attempt.opening
        invocation.raw_id = start.id
        if not invocation.raw_id:
            raise ProtocolError("the start message has no invocation id")
        invocation.random_seed = start.random_seed
        invocation.body = message.value.content
        if len(body) > SEARCHED_BYTES_MAX:  # A message keeps the memory of a cleared field, so it is parsed anew.
            message.value.ClearField("content")
            message = _parse_input(message.SerializeToString())
        invocation.input = message
        # Repeated fields are slow to read, so the bytes are searched first.
        if READINGS_TAG[0] in body and message.readings:
            attempt.journal.create_readings().load(message.readings)
        if len(body) > SEARCHED_BYTES_MAX or body.find(_SAGA_HEADER) >= 0:
            marks = [each.value for each in invocation.raw_headers if each.key == SAGA_HEADER]
            invocation.has_saga_header, invocation.works_for_commit = bool(marks), FOR_COMMIT in marks
        if opening.traceparent:
            invocation.trace_id = opening.traceparent.split("-")[1]
            invocation.has_traceparent = True
        if attempt.environment.telemetry is not None:
            attempt.environment.telemetry.begin(invocation, opening)
