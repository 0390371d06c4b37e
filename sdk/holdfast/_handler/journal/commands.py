"""Encoders for the commands that nearly every handler issues.

They return the same bytes as the generated protobuf classes, which take about three times as long for a nested message
and copy a payload several times.
"""

from __future__ import annotations

from functools import lru_cache

from holdfast_proto.journal.framing import MessageType, pack_header, value_prefix, varint

NAMES_MAX = 4_096
"""Most encoded names of state, or of steps, that are cached."""
_KEY_TAG, _STATE_VALUE_TAG, _VOID_FIELD, _NOTIFICATION_VALUE_TAG = b"\x0a", b"\x1a", b"\x6a\x00", b"\x2a"
_RUN_ID_TAG, _PROPOSAL_ID_TAG, _PROPOSAL_VALUE_TAG = b"\x58", b"\x08", b"\x72"
_PROPOSAL = MessageType.PROPOSE_RUN_COMPLETION

_number = lru_cache(maxsize=4_096)(varint)


@lru_cache(maxsize=NAMES_MAX)
def _key_field(key: bytes) -> bytes:
    return _KEY_TAG + varint(len(key)) + key if key else b""


@lru_cache(maxsize=NAMES_MAX)
def run(completion_id: int, name_field: bytes) -> bytes:
    """Encode a RunCommandMessage from the encoded field with its name."""
    return _RUN_ID_TAG + _number(completion_id) + name_field


def proposal_frame(completion_id: int, content: bytes, flags: int) -> bytes:
    """Encode a whole frame with a ProposeRunCompletionMessage that has a value."""
    size = len(content)
    prefix = _proposal_head(completion_id) + _number(size)
    return pack_header(_PROPOSAL, flags, len(prefix) + size) + prefix + content


@lru_cache(maxsize=4_096)
def _proposal_head(completion_id: int) -> bytes:
    return _PROPOSAL_ID_TAG + varint(completion_id) + _PROPOSAL_VALUE_TAG


def set_state(key: bytes, content: bytes) -> bytes:
    """Encode a SetStateCommandMessage without a time to live."""
    return _key_field(key) + _value_head(_STATE_VALUE_TAG, len(content)) + content


@lru_cache(maxsize=4_096)
def _value_head(tag: bytes, size: int) -> bytes:
    """Return the bytes that precede ``size`` bytes of content in a field of the type Value."""
    return tag + value_prefix(size)[1:]


def get_eager_state(key: bytes, content: bytes | None) -> bytes:
    """Encode a GetEagerStateCommandMessage; ``content`` is None for a key without a value."""
    return _key_field(key) + (_VOID_FIELD if content is None else output(content))


def output(content: bytes) -> bytes:
    """Encode an OutputCommandMessage with a value."""
    return value_prefix(len(content)) + content


def value_notification(content: bytes) -> bytes:
    """Encode a Notification that has a value and no id."""
    return _value_head(_NOTIFICATION_VALUE_TAG, len(content)) + content
