"""Builds the Notification frames of a journal, and their keys in the COMPLETED_COMMANDS table.

A notification is a *completion* (the result of a command, identified by its completion id) or a *signal* (a message
from outside, identified by index or name). COMPLETED_COMMANDS maps each key to the notification's journal index.

A *sub key* is the part of a row's key that follows the invocation's id.
"""

from __future__ import annotations

from functools import lru_cache

from holdfast_partition_processor.model.cluster.release import OVERSIZED_RESULTS_FORMAT, size_failure
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.tables import number_key
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    FRAME_BYTES_MAX,
    HEADER,
    HEADER_BYTES,
    MessageType,
    encode_frame,
    is_notification,
    value_prefix,
    varint,
)

UNKNOWN_FAILURE = 500
RAW_BYTES_MAX = HEADER_BYTES + FRAME_BYTES_MAX
"""The largest frame, with its header, that an app accepts."""
COMPLETION_KEY_BYTES = 4
completion_key = number_key
"""Return the sub key of a completion id. The keys of signals start with a letter and have other lengths."""
_ID_TAG = pb.Notification(completion_id=1).SerializeToString()[:1]
_VOID = pb.Notification(void=pb.Void()).SerializeToString()
_VALUE_TAG = pb.Notification(value=pb.Value()).SerializeToString()[:1]


def failure_of(message: pb.Failure) -> Failure:
    """Convert a protobuf failure to the stored form."""
    metadata = tuple((item.key, item.value) for item in message.metadata)
    return Failure(message.code or UNKNOWN_FAILURE, message.message, metadata)


def failure_message(failure: Failure) -> pb.Failure:
    """Convert a stored failure to the protobuf form."""
    metadata = [pb.FailureMetadata(key=key, value=value) for key, value in failure.metadata]
    code = failure.code if 0 < failure.code < 2**32 else UNKNOWN_FAILURE
    return pb.Failure(code=code, message=failure.message, metadata=metadata)


def completion(completion_id: int, value: bytes | None, failure: Failure | None, declaration: str = "") -> bytes:
    """Return the body of a completion. With neither a value nor a failure, the result is void."""
    if failure is not None:
        return pb.Notification(completion_id=completion_id, failure=failure_message(failure)).SerializeToString()
    if value is None:
        return _ID_TAG + varint(completion_id) + _VOID
    if declaration:
        declared = pb.Value(content=value, declaration=declaration)
        return pb.Notification(completion_id=completion_id, value=declared).SerializeToString()
    return value_completion_prefix(completion_id, len(value)) + value


def value_completion_prefix(completion_id: int, size: int) -> bytes:
    """Return the bytes of a completion that precede its value. Protobuf would copy the value four times."""
    return _id_and_value_tag(completion_id) + value_prefix(size)[1:]


@lru_cache(maxsize=1_024)
def _id_and_value_tag(completion_id: int) -> bytes:
    return _ID_TAG + varint(completion_id) + _VALUE_TAG


def as_size_failure(raw: bytes) -> bytes:
    """Return the frame that replaces a notification beyond `RAW_BYTES_MAX`, and raises 413 where that is awaited."""
    code, found = HEADER.unpack_from(raw)[0], pb.Notification.FromString(raw[HEADER_BYTES:])
    if code == MessageType.GET_LAZY_STATE_KEYS_COMPLETION:
        problem = f"the names of this key's state exceed {FRAME_BYTES_MAX:,} bytes, so they can't be listed"
        failure = Failure(413, f"{problem}; spread the values over more keys")
    else:
        problem = f"the result has {len(raw) - HEADER_BYTES:,} bytes with its framing, the limit is {FRAME_BYTES_MAX:,}"
        failure = size_failure(problem, OVERSIZED_RESULTS_FORMAT)
    refusal = pb.Notification(failure=failure_message(failure))
    if (field := found.WhichOneof("id")) is not None:
        setattr(refusal, field, getattr(found, field))
    if found.HasField("standing_work"):
        refusal.standing_work = found.standing_work
    return encode_frame(code, refusal.SerializeToString())


def as_sendable(raw: bytes) -> bytes:
    """Return a journal's entry as an app is sent it.

    Formats before `OVERSIZED_RESULTS_FORMAT` store notifications of any size. Holdfast's SDK has never accepted one
    beyond the limit, so no handler has seen the value that the failure replaces.
    """
    is_oversized = len(raw) > RAW_BYTES_MAX and is_notification(HEADER.unpack_from(raw)[0])
    return as_size_failure(raw) if is_oversized else raw


def key_of(notification: pb.Notification) -> bytes:
    """Return the sub key of any notification in COMPLETED_COMMANDS."""
    match notification.WhichOneof("id"):
        case "signal_id":
            return signal_key(notification.signal_id)
        case "signal_name":
            return named_signal_key(notification.signal_name)
        case _:
            return completion_key(notification.completion_id)


def is_completion(key: bytes) -> bool:
    """Return whether a key in COMPLETED_COMMANDS belongs to a completion rather than a signal."""
    return len(key) == COMPLETION_KEY_BYTES


def signal_key(index: int) -> bytes:
    return b"s" + index.to_bytes(4, "big")


def later_answer_key(index: int) -> bytes:
    """Return the key of the latest answer to an awakeable that had one already. It wakes no handler."""
    return b"later " + signal_key(index)


_NAMED = b"named "


def named_signal_key(name: str) -> bytes:
    return _NAMED + name.encode()


def promise_key(name: str) -> bytes:
    """Return the key of an `Expected` value of a promise. No notification has it."""
    return b"promise " + name.encode()


def name_of_signal(key: bytes) -> str | None:
    """Return the name in a signal's key, or None if the signal is addressed by index."""
    return key.removeprefix(_NAMED).decode() if key.startswith(_NAMED) else None


def sent_key(sent_id: bytes) -> bytes:
    """Return the key that deduplicates a signal with this `NotifySignal.sent_id`."""
    return b"sent " + sent_id
