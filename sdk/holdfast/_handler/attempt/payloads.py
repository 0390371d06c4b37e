"""Applies the user's codec between an attempt and its session.

Inside the attempt all values are plaintext, so replay compares plaintext. This costs an extra parse of each frame, and
is only used when a codec is configured.

The output, its failure and emitted items are encoded only if the caller used the codec too (`CODED_HEADER`), or is a
schedule.

A codec may enlarge a value beyond its limit. Large values are therefore encoded where they are made, where the handler
can still be told.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, run_coroutine_threadsafe
from collections.abc import Callable
from threading import get_ident
from typing import Any

from google.protobuf.message import Message

from holdfast._calls.error_texts import class_of_trace, frames_and_classes
from holdfast._calls.repeated_keys import coded_digests, seals_differ
from holdfast._calls.wire import utf8_safe
from holdfast._handler.attempt.coded_errors import CodedErrors
from holdfast._handler.attempt.sent_seals import SentSeals
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import CODED_ERROR_RULES, SEAL_RULES
from holdfast._handler.journal.size import UNMEASURED_BYTES_MAX
from holdfast.codec import CODED_HEADER, Codec, CodecFailed, decode, encode
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.features.endings import FAILURE_HEADER
from holdfast_proto.features.gathering import Item, ItemResult, pack, unpack_items, unpack_results
from holdfast_proto.features.refusals import OTHER_INPUT_MESSAGE
from holdfast_proto.features.workflow_messages import START_HEADER, start_body, start_text
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType, encode_frame, is_notification
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES, TRAITS, WITH_HEADERS
from holdfast_proto.names.identifiers import SCHEDULE_HEADER
from holdfast_proto.values.readings import READINGS_TAG

CODEC_WAIT_SECONDS_MAX = 60.0
"""How long a thread waits for an event loop that may have stopped."""
_EVENT_BYTES_MAX = events.VALUE_BYTES_MAX + events.CODEC_BYTES_MAX
_VALUE = "value"
_PAYLOADS: dict[int, str] = {
    **{code: traits.payload_field for code, traits in TRAITS.items() if traits.payload_field},
    MessageType.PROPOSE_RUN_COMPLETION: _VALUE,
}
"""By frame type, the field that carries the user's data, as a `Value`, as bytes or as repeated bytes."""
_FAILURES: dict[int, str] = {
    code: field.name
    for code, kind in COMMAND_MESSAGES.items()
    for field in kind.DESCRIPTOR.fields
    if field.message_type is pb.Failure.DESCRIPTOR
}
"""By the type of a command, the field that carries a failure in place of the value."""

Convert = Callable[[Codec, bytes], bytes]


class AttemptPayloads:
    """Decodes the incoming frames of one attempt, and encodes its outgoing frames."""

    __slots__ = (
        "_ahead",
        "_codec",
        "_coded_items",
        "_encodes_output",
        "_errors",
        "_is_batch",
        "_journal",
        "_loop",
        "_output",
        "_sent",
        "_thread",
    )

    def __init__(self, codec: Codec, is_batch: bool, loop: AbstractEventLoop, thread: int, journal: Journal) -> None:
        """The codec is called only on ``loop``, which runs in the thread with the id ``thread``."""
        self._codec = codec
        self._errors = CodedErrors(codec)
        self._sent = SentSeals()
        self._journal = journal
        self._loop = loop
        self._thread = thread
        self._is_batch = is_batch
        self._ahead: dict[int, tuple[bytes, bytes]] = {}  # By its id, a frame that is to be sent, and its encoding.
        self._output: tuple[bytes, bytes] | None = None  # Likewise for an Output that was offered.
        self._encodes_output = False
        self._coded_items: list[bool] | None = None  # For the run of a batch, which of its results to encode.

    def decode(self, code: int, body: bytes) -> bytes:
        """Return a frame's body with its values decoded. Raises CodecFailed, DecodeError."""
        codec = self._codec
        if code == MessageType.START:
            start = pb.StartMessage.FromString(body)
            for entry in start.state_map:
                entry.value = decode(codec, entry.value)
            return start.SerializeToString()
        if is_notification(code):
            notification = pb.Notification.FromString(body)
            self._sent.note_notification(notification)
            if notification.seals and seals_differ(codec, notification.seals):
                refusal = pb.Failure(code=422, message=OTHER_INPUT_MESSAGE)
                return pb.Notification(completion_id=notification.completion_id, failure=refusal).SerializeToString()
            try:
                _convert(notification, _VALUE, codec, decode)
            except CodecFailed as error:
                if not notification.HasField("update"):
                    raise
                notification.failure.message = utf8_safe(str(error))  # The run rejects it, and goes on.
            if notification.HasField("failure"):
                self._errors.decode_failure(notification.failure)
                if code == MessageType.RUN_COMPLETION:
                    self._errors.decode_exception(notification.failure)
            return notification.SerializeToString()
        if code == MessageType.LIST_ITEMS:
            items = ep.ListItems.FromString(body)
            _convert(items, "values", codec, decode)
            return items.SerializeToString()
        if code == MessageType.STATE_PAGE:
            page = ep.StatePage.FromString(body)
            _convert(page, "values", codec, decode)
            return page.SerializeToString()
        body = _convert_readings(code, body, codec, decode)
        if code == MessageType.RUN:
            return _convert_step_mark(body, codec, decode)
        if code not in _PAYLOADS:
            return body
        message = COMMAND_MESSAGES[code].FromString(body)
        _convert(message, _PAYLOADS[code], codec, decode)
        if code in _FAILURES and message.HasField(_FAILURES[code]):
            self._errors.decode_failure(getattr(message, _FAILURES[code]))
        if isinstance(message, pb.InputCommandMessage):
            message.update_verdicts = decode(codec, message.update_verdicts)
            for header in message.headers:
                if header.key == FAILURE_HEADER:
                    header.value = self._errors.decoded_report(header.value)
        if self._is_batch:
            self._decode_batch(message)
        if code in WITH_HEADERS or code == MessageType.INPUT:
            _convert_start(message, codec, decode)
            self._sent.note_command(message)
            coded = _take_header(message)
            self._encodes_output |= code == MessageType.INPUT and (coded or _is_scheduled(message))
        return message.SerializeToString()

    def decode_value(self, value: bytes) -> bytes:
        """Decode a value that came with Open. Raises CodecFailed."""
        return decode(self._codec, value)

    def encode(self, frames: list[bytes]) -> list[bytes]:
        """Return the frames with their values encoded. Raises CodecFailed."""
        return [self._encode(frame) for frame in frames]

    def encode_ahead(self, frame: bytes, bytes_max: int) -> int:
        """Encode a frame now, so that sending it can't fail, and return the size of its body. If that exceeds
        ``bytes_max``, the frame must not be sent. Raises CodecFailed."""
        encoded = self._encode(frame)
        if (size := len(encoded) - HEADER_BYTES) <= bytes_max:
            self._ahead[id(frame)] = frame, encoded
        return size

    def exceeded_limit(self, frame: bytes, bytes_max: int, is_sent: bool = False) -> int:
        """Implement `FrameEncoder`, for any thread."""
        if (encoded := self._on_loop(self._encode, frame)) is None:
            return 0
        if len(encoded) - HEADER_BYTES > bytes_max:
            return bytes_max
        if HEADER.unpack_from(frame)[0] == MessageType.PUBLISH_EVENT:
            event = pb.PublishEventCommandMessage.FromString(encoded[HEADER_BYTES:])
            if len(event.value.content) > _EVENT_BYTES_MAX:
                return _EVENT_BYTES_MAX
        if is_sent:
            self._ahead[id(frame)] = frame, encoded
        return 0

    def encoded_size(self, value: bytes) -> int:
        """Return the size of what the codec makes of a large value, or a small one's own. Any thread may ask."""
        if len(value) <= UNMEASURED_BYTES_MAX:
            return len(value)
        return len(self._on_loop(lambda data: encode(self._codec, data), value) or value)

    def item_exceeds(self, item: bytes, bytes_max: int) -> bool:
        """Return whether the codec makes an item of the invocation's stream larger than ``bytes_max``."""
        return self._encodes_output and self.encoded_size(item) > bytes_max

    def _on_loop(self, convert: Callable[[bytes], bytes], data: bytes) -> bytes | None:
        """Return None if the codec fails, which is reported when the data is sent, or if the loop has stopped."""

        async def converted() -> bytes:
            return convert(data)

        try:
            if get_ident() == self._thread:
                return convert(data)
            if self._loop.is_closed():
                return None
            return run_coroutine_threadsafe(converted(), self._loop).result(CODEC_WAIT_SECONDS_MAX)
        except (CodecFailed, TimeoutError):
            return None

    def encode_output(self, frame: bytes) -> bytes:
        """Encode an Output frame for an offer, and keep the encoding for that frame itself. Raises CodecFailed."""
        self._output = frame, self._encode(frame)
        return self._output[1]

    def _encode(self, frame: bytes) -> bytes:
        if self._output is not None and self._output[0] == frame:
            return self._output[1]
        if self._ahead and (ahead := self._ahead.pop(id(frame), None)):
            return ahead[1]
        code, flags, _ = HEADER.unpack_from(frame)
        if READINGS_TAG in frame:
            frame = encode_frame(code, _convert_readings(code, frame[HEADER_BYTES:], self._codec, encode), flags)
        if code == MessageType.ITEMS and self._encodes_output:
            items = ep.Items.FromString(frame[HEADER_BYTES:])
            items.values[:] = [encode(self._codec, value) for value in items.values]
            return encode_frame(code, items.SerializeToString())
        if code == MessageType.STEP_PROGRESS:
            progress = ep.StepProgress.FromString(frame[HEADER_BYTES:])
            progress.value = encode(self._codec, progress.value)
            if progress.increments.values:
                progress.increments.values[:] = [encode(self._codec, value) for value in progress.increments.values]
            return encode_frame(code, progress.SerializeToString())
        if code == MessageType.RUN:
            return encode_frame(code, _convert_step_mark(frame[HEADER_BYTES:], self._codec, encode), flags)
        if code == MessageType.ATTACH_INVOCATION:
            attach = pb.AttachInvocationCommandMessage.FromString(frame[HEADER_BYTES:])
            attach.seal = self._sent.seal_for(attach)
            return encode_frame(code, attach.SerializeToString(), flags) if attach.seal else frame
        if code == MessageType.CHECKPOINT:
            checkpoint = ep.Checkpoint.FromString(frame[HEADER_BYTES:])
            checkpoint.input = encode(self._codec, checkpoint.input)
            checkpoint.update_verdicts = encode(self._codec, checkpoint.update_verdicts)
            return encode_frame(code, checkpoint.SerializeToString())
        if self._journal.rules >= CODED_ERROR_RULES:
            frame = self._with_encoded_errors(code, frame, flags)
        if code not in _PAYLOADS or (code == MessageType.OUTPUT and not self._encodes_output):
            return frame
        kind = pb.ProposeRunCompletionMessage if code == MessageType.PROPOSE_RUN_COMPLETION else COMMAND_MESSAGES[code]
        message = kind.FromString(frame[HEADER_BYTES:])
        if isinstance(message, pb.ProposeRunCompletionMessage) and message.HasField("failure"):
            self._errors.encode_exception(message.failure)
            if self._journal.rules >= CODED_ERROR_RULES:
                self._errors.encode_step_failure(message)
            return encode_frame(code, message.SerializeToString(), flags)
        if isinstance(message, pb.AnswerUpdateCommandMessage) and message.plaintext:
            return frame
        if not (isinstance(message, pb.OutputCommandMessage) and self._convert_results(message, encode)):
            _convert(message, _PAYLOADS[code], self._codec, encode)
        if code in WITH_HEADERS:
            _convert_start(message, self._codec, encode)
            headers: Any = getattr(message, "headers")  # noqa: B009 - a field of only some messages
            headers.add(key=CODED_HEADER, value=self._coded_header(message))
            self._sent.note_command(message)
        return encode_frame(code, message.SerializeToString(), flags)

    def _coded_header(self, message: Any) -> str:
        """Return the value of `CODED_HEADER`. A call's digest moves into it, encoded."""
        if not (digest := getattr(message, "sorted_digest", b"")):
            return "1"
        message.sorted_digest = b""
        return coded_digests(self._codec, digest) if self._journal.rules >= SEAL_RULES else "1"

    def _with_encoded_errors(self, code: int, frame: bytes, flags: int) -> bytes:
        """Return the frame with the error of an attempt, of a step's execution or in a command encoded."""
        if code == MessageType.ERROR:
            return encode_frame(code, self._encoded_error(frame[HEADER_BYTES:]), flags)
        if code == MessageType.STEP_REPORT:
            report = ep.StepReport.FromString(frame[HEADER_BYTES:])
            report.error = report.error and self._encoded_error(report.error)
            return encode_frame(code, report.SerializeToString(), flags)
        if code not in _FAILURES:
            return frame
        command: Any = COMMAND_MESSAGES[code].FromString(frame[HEADER_BYTES:])
        if not command.HasField(_FAILURES[code]) or getattr(command, "plaintext", False):
            return frame
        extra = pb.IssuedAt.FromString(frame[HEADER_BYTES:])
        command.DiscardUnknownFields()
        extra.DiscardUnknownFields()
        extra.stacktrace = frames_and_classes(extra.stacktrace)
        if code != MessageType.OUTPUT or self._encodes_output:
            self._errors.encode_failure(getattr(command, _FAILURES[code]), class_of_trace(extra.stacktrace))
        return encode_frame(code, command.SerializeToString() + extra.SerializeToString(), flags)

    def _encoded_error(self, body: bytes) -> bytes:
        error = pb.ErrorMessage.FromString(body)
        self._errors.encode_attempt_error(error)
        return error.SerializeToString()

    def _decode_batch(self, message: Message) -> None:
        if isinstance(message, pb.InputCommandMessage) and (batch := unpack_items(message.value.content)):
            self._coded_items = [item.is_coded for item in batch]
            self._encodes_output = any(self._coded_items)
            message.value.content = pack(
                [Item(_decoded_if_possible(self._codec, item.body), seed=item.seed) for item in batch]
            )
        elif isinstance(message, pb.OutputCommandMessage):
            self._convert_results(message, decode)

    def _convert_results(self, output: pb.OutputCommandMessage, convert: Convert) -> bool:
        """Convert a batch's results one by one, as the node passes each to its caller. Return whether it has any."""
        results = unpack_results(output.value.content)
        if results is None or self._coded_items is None or len(results) != len(self._coded_items):
            return False
        output.value.content = pack([
            self._converted_result(result, convert) if is_coded else result
            for result, is_coded in zip(results, self._coded_items, strict=True)
        ])  # fmt: skip
        return True

    def _converted_result(self, result: ItemResult, convert: Convert) -> ItemResult:
        if isinstance(result, bytes):
            return convert(self._codec, result)
        if convert is decode:
            return self._errors.decoded_item(result)
        return self._errors.encoded_item(result) if self._journal.rules >= CODED_ERROR_RULES else result


def _decoded_if_possible(codec: Codec, item: bytes) -> bytes:
    try:
        return decode(codec, item)
    except CodecFailed:
        return item  # It is left out of the batch, and its own call reports the error.


def _convert(message: Message, field: str, codec: Codec, convert: Convert) -> None:
    payload: Any = getattr(message, field)
    if isinstance(payload, bytes):
        setattr(message, field, convert(codec, payload))
    elif not isinstance(payload, pb.Value):
        payload[:] = [convert(codec, value) for value in payload]
    elif message.HasField(field):
        payload.content = convert(codec, payload.content)


def _convert_start(message: Any, codec: Codec, convert: Convert) -> None:
    for header in message.headers:
        if header.key == START_HEADER:
            header.value = start_text(convert(codec, start_body(header.value)))


def _convert_step_mark(body: bytes, codec: Codec, convert: Convert) -> bytes:
    """Even a checksum would give away an argument that has few possible values, such as an amount."""
    extra = pb.IssuedAt.FromString(body)
    if not (extra.step or extra.arguments):
        return body
    command = pb.RunCommandMessage.FromString(body)
    command.DiscardUnknownFields()
    extra.DiscardUnknownFields()
    if extra.step:
        extra.step = convert(codec, extra.step)
    if extra.arguments:
        extra.arguments = convert(codec, extra.arguments)
    if extra.texts:
        extra.texts = convert(codec, extra.texts)
    return command.SerializeToString() + extra.SerializeToString()


def _convert_readings(code: int, body: bytes, codec: Codec, convert: Convert) -> bytes:
    if code not in COMMAND_MESSAGES or READINGS_TAG not in body:
        return body
    command: Any = COMMAND_MESSAGES[code].FromString(body)
    extra = pb.IssuedAt() if code == MessageType.INPUT else pb.IssuedAt.FromString(body)
    for reading in command.readings if code == MessageType.INPUT else extra.readings:
        if reading.generated:
            reading.generated = convert(codec, reading.generated)
    command.DiscardUnknownFields()
    extra.DiscardUnknownFields()
    return b"".join((command.SerializeToString(), extra.SerializeToString()))


def _is_scheduled(message: Any) -> bool:
    """Return whether an input is that of a schedule's run, which has no caller that would need a plaintext result."""
    return any(header.key == SCHEDULE_HEADER for header in message.headers)


def _take_header(message: Any) -> bool:
    """Remove the codec's marker header, which handlers must not see. Return whether it was present."""
    kept = [header for header in message.headers if header.key != CODED_HEADER]
    found = len(kept) < len(message.headers)
    if found:
        del message.headers[:]
        message.headers.extend(kept)
    return found
