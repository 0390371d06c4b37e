"""Recognizes the prefix that the serializers of a schema registry put before a Kafka record's key or value."""

from __future__ import annotations

PREFIX_BYTES = 5
"""A zero byte, and the schema's id in four bytes. Protobuf's prefix goes on with message indexes, which stay."""
STRIP_OPTION = "holdfast.strip_schema_prefix"


def has_schema_prefix(data: bytes) -> bool:
    """Return whether the data looks prefixed. Other binary data may too, so only an option can have it removed."""
    return len(data) >= PREFIX_BYTES and data[0] == 0


def without_schema_prefix(data: bytes) -> bytes:
    return data[PREFIX_BYTES:] if has_schema_prefix(data) else data


def schema_prefix_hint(data: bytes) -> str:
    """Return a clause for the end of an error about the data, or "" if the data has no prefix."""
    schema_id = int.from_bytes(data[1:PREFIX_BYTES], "big")
    if not (has_schema_prefix(data) and schema_id):  # A small 64-bit number starts with five zeros.
        return ""
    return (
        f"; it seems to start with a schema registry's prefix (schema id {schema_id}), see the option {STRIP_OPTION} "
        "in docs/integrations/kafka.md#avro-protobuf-and-schema-registries"
    )
