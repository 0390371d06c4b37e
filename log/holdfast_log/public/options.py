"""The limits of public logs."""

from __future__ import annotations

import msgspec

MIB = 1024 * 1024

PRODUCER_ID_BYTES_MAX = 64
REQUEST_RECORDS_MAX = 65_536
"""Records per append. They share one entry, which is applied in a single loop iteration."""
REQUEST_BYTES_MAX = 32 * MIB
"""Bytes of records per append. With the entry's own fields this stays below PAYLOAD_BYTES_MAX."""


class PublicLogOptions(msgspec.Struct, frozen=True):
    record_bytes_max: int = 8 * MIB
    """A larger record is refused."""

    entry_bytes: int = MIB
    """Requests are batched into one entry up to this size; a larger request gets an entry of its own."""

    waiting_bytes_soft: int = 8 * MIB
    """Append streams are not read while more than this many bytes wait to be proposed."""

    waiting_bytes_max: int = 64 * MIB
    """Appends are refused (Overloaded) while more than this many bytes wait to be proposed."""

    recent_bytes: int = 8 * MIB
    """Bytes of a log's latest entries that are cached in memory for readers."""

    read_bytes: int = MIB
    """Bytes per response to a reader, unless a single record is larger, and per read from the WAL."""

    def __post_init__(self) -> None:
        if not 1 <= self.record_bytes_max <= REQUEST_BYTES_MAX:
            raise ValueError(f"record_bytes_max must be 1 to {REQUEST_BYTES_MAX}, not {self.record_bytes_max}")
