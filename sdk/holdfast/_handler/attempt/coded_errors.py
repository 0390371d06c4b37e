"""Applies the user's codec to the errors in an attempt's frames. Their codes, classes and source locations stay plain.

A node finds the cause of a failure by looking for one message within another. So a message that the attempt has sent or
received before keeps its stored form, also where a later message quotes it.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections import deque

import msgspec
from msgspec.structs import replace

from holdfast._calls.error_texts import (
    class_in,
    class_of_trace,
    decode_text,
    encode_text,
    frames_and_classes,
)
from holdfast._calls.wire import EXCEPTION_KEY
from holdfast.codec import CANNOT_ENCODE, Codec, CodecFailed, decode, encode
from holdfast.errors import OutcomeUnknown
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.encoded_texts import PIECE_START
from holdfast_proto.features.endings import CANCELLED_MESSAGE, DEADLINE_KEY, KILLED_MESSAGE, FailureReport
from holdfast_proto.features.gathering import ItemFailure
from holdfast_proto.features.workers import JOURNAL_MISMATCH, NEWER_FIELD

KNOWN_MESSAGES_MAX = 16
"""A failure usually quotes one of the latest."""
ATTEMPT_MESSAGE_CHARACTERS_MAX = 4_000
"""Nodes keep no more of an attempt's error."""
_PLAIN_MESSAGES = (CANCELLED_MESSAGE, KILLED_MESSAGE)
_PLAIN_CODES = (JOURNAL_MISMATCH, NEWER_FIELD)
"""The SDK writes these errors for operators, about code that does not fit. `FailureReports` omits their values."""
_UNKNOWN_OUTCOME = OutcomeUnknown().metadata.items()


class CodedErrors:
    """The errors of one attempt. The methods change their argument, and raise CodecFailed."""

    __slots__ = ("_codec", "_known")

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._known: deque[tuple[str, str]] = deque(maxlen=KNOWN_MESSAGES_MAX)  # Each message, and its stored form.

    def decode_failure(self, failure: pb.Failure) -> None:
        stored, failure.message = failure.message, decode_text(self._codec, failure.message)
        self._remember(failure.message, stored)
        for item in failure.metadata:
            if item.key != EXCEPTION_KEY:
                item.value = decode_text(self._codec, item.value)

    def decode_exception(self, failure: pb.Failure) -> None:
        """Decode the declared exception of a step, which is a value rather than a text."""
        for item in failure.metadata:
            if item.key == EXCEPTION_KEY and not item.value.startswith("{"):  # Plaintext is a JSON object.
                item.value = decode(self._codec, b64decode(item.value)).decode()

    def encode_exception(self, failure: pb.Failure) -> None:
        for item in failure.metadata:
            if item.key == EXCEPTION_KEY:
                item.value = b64encode(encode(self._codec, item.value.encode())).decode()

    def decoded_report(self, text: str) -> str:
        """Return the header of a failure handler's input with its texts decoded."""
        if PIECE_START not in text:
            return text
        try:
            report = msgspec.json.decode(text, type=FailureReport)
        except msgspec.DecodeError:
            return text  # The handler reports an invalid header when it reads it.
        metadata = {key: decode_text(self._codec, value) for key, value in report.metadata.items()}
        report = replace(report, message=decode_text(self._codec, report.message), metadata=metadata)
        return msgspec.json.encode(report).decode()

    def encode_failure(self, failure: pb.Failure, error_class: str = "") -> None:
        failure.message = self._encoded_message(failure.message, error_class)
        for item in failure.metadata:
            item.value = self._encoded_metadata(item.key, item.value)

    def encode_step_failure(self, proposal: pb.ProposeRunCompletionMessage) -> None:
        details = pb.StepDetails.FromString(proposal.details)
        details.stacktrace = frames_and_classes(details.stacktrace)
        proposal.details = details.SerializeToString()
        try:
            self.encode_failure(proposal.failure, class_of_trace(details.stacktrace))
        except CodecFailed:
            if CANNOT_ENCODE not in proposal.failure.message:
                raise
            self._remember(proposal.failure.message, proposal.failure.message)  # The step has acted, and must end.

    def encode_attempt_error(self, error: pb.ErrorMessage) -> None:
        """This does not raise: if the codec fails, only the error's class is reported."""
        error.stacktrace, error_class = frames_and_classes(error.stacktrace), class_in(error.message)
        if error.code in _PLAIN_CODES or error_class == CodecFailed.__name__:
            return
        try:
            error.message = encode_text(self._codec, error.message[:ATTEMPT_MESSAGE_CHARACTERS_MAX], error_class)
        except CodecFailed as failed:
            error.message = f"{error_class}, whose message is omitted because {failed}"

    def encoded_item(self, failure: ItemFailure) -> ItemFailure:
        metadata = tuple((key, self._encoded_metadata(key, value)) for key, value in failure.metadata)
        return ItemFailure(failure.code, self._encoded_message(failure.message, ""), metadata)

    def decoded_item(self, failure: ItemFailure) -> ItemFailure:
        metadata = tuple((key, decode_text(self._codec, value)) for key, value in failure.metadata)
        return ItemFailure(failure.code, decode_text(self._codec, failure.message), metadata)

    def _encoded_metadata(self, key: str, value: str) -> str:
        is_read_by_nodes = key == DEADLINE_KEY or (key, value) in _UNKNOWN_OUTCOME
        return value if is_read_by_nodes or key == EXCEPTION_KEY else encode_text(self._codec, value)

    def _encoded_message(self, message: str, error_class: str) -> str:
        if message in _PLAIN_MESSAGES:
            return message
        stored = self._around_quotes(message, error_class, sorted(self._known, key=lambda known: -len(known[0])))
        self._remember(message, stored)
        return stored

    def _around_quotes(self, text: str, error_class: str, known: list[tuple[str, str]]) -> str:
        for number, (quote, stored) in enumerate(known):
            before, found, after = text.partition(quote)
            if found:
                shorter = known[number + 1 :]
                start = self._around_quotes(before, error_class, shorter)
                return start + stored + self._around_quotes(after, "", shorter)
        return encode_text(self._codec, text, error_class)

    def _remember(self, message: str, stored: str) -> None:
        if message and (message, stored) not in self._known:
            self._known.append((message, stored))
