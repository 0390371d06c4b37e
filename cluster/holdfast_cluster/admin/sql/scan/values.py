"""Converts stored values to the values of SQL columns."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from functools import lru_cache

from holdfast_partition_processor.model.ids import partition_key_of
from holdfast_proto.names.identifiers import invocation_id_bytes
from holdfast_proto.values.notes import without_note


def time_text(milliseconds: int) -> str | None:
    """Format a time; 0 means that it is not set."""
    second = _second_text(milliseconds // 1000) if milliseconds else None
    return None if second is None else f"{second}.{milliseconds % 1000:03}Z"


@lru_cache(maxsize=1_024)
def _second_text(seconds: int) -> str | None:
    """Format a second. The cache pays because neighbouring invocations were mostly created in the same second."""
    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}"
    except (OverflowError, ValueError, OSError):
        return None


def id_text(raw: bytes) -> str:
    """Return an id's text without caching it: the ids of a whole table would evict those of running calls."""
    return invocation_id_bytes.__wrapped__(raw).decode()


def signed(number: int) -> int:
    """Convert an unsigned 64-bit number to the signed form that SQLite holds."""
    return number - (1 << 64) if number >= 1 << 63 else number


def utf8_text(value: bytes | None) -> str | None:
    try:
        return None if value is None else without_note(value).decode()
    except UnicodeDecodeError:
        return None


def json_text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def signed_key_of(service: str, key: str) -> int:
    return signed(partition_key_of(service, key))
