"""Builds the Notification frames of a journal, and their keys in the COMPLETED_COMMANDS table.

A notification is a *completion* (the result of a command, identified by its completion id) or a *signal* (a message
from outside, identified by index or name). COMPLETED_COMMANDS maps each key to the notification's journal index.

A *sub key* is the part of a row's key that follows the invocation's id.
"""

from __future__ import annotations

from functools import lru_cache

from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.tables import number_key
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import value_prefix, varint

UNKNOWN_FAILURE = 500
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


def completion(completion_id: int, value: bytes | None, failure: Failure | None) -> bytes:
    """Return the body of a completion. With neither a value nor a failure, the result is void."""
    if failure is not None:
        return pb.Notification(completion_id=completion_id, failure=failure_message(failure)).SerializeToString()
    if value is None:
        return _ID_TAG + varint(completion_id) + _VOID
    return value_completion_prefix(completion_id, len(value)) + value


def value_completion_prefix(completion_id: int, size: int) -> bytes:
    """Return the bytes of a completion that precede its value. Protobuf would copy the value four times."""
    return _id_and_value_tag(completion_id) + value_prefix(size)[1:]


@lru_cache(maxsize=1_024)
def _id_and_value_tag(completion_id: int) -> bytes:
    return _ID_TAG + varint(completion_id) + _VALUE_TAG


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


_NAMED = b"named "


def named_signal_key(name: str) -> bytes:
    return _NAMED + name.encode()


def name_of_signal(key: bytes) -> str | None:
    """Return the name in a signal's key, or None if the signal is addressed by index."""
    return key.removeprefix(_NAMED).decode() if key.startswith(_NAMED) else None


def sent_key(sent_id: bytes) -> bytes:
    """Return the key that deduplicates a signal with this `NotifySignal.sent_id`."""
    return b"sent " + sent_id
