"""Turns the columns of an outbox row into a record for the cluster, or finds the reason why that is impossible.

Apps in any language write these rows, and SQLite stores any type in any column, so nothing about a value is assumed.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from holdfast_proto import ingress_pb2 as pb

NAME_CHARACTERS_MAX = 1_024
"""Longest service or handler name. Names of unregistered ones are kept in memory and are part of queries."""

_HEADERS = msgspec.json.Decoder(dict[str, str] | None)


class InvalidRow(Exception):
    """The message goes into the row's ``refused`` column."""


def record_of(columns: Sequence[object]) -> pb.IngestRecord:
    """Return the record, without an offset, for service, handler, key, body, data and headers. Raises InvalidRow."""
    service, handler, key, body, data, headers = columns
    target = pb.Target(
        service=_name("service", service),
        handler=_name("handler", handler),
        key=None if key is None else _text("key", key),
    )
    return pb.IngestRecord(target=target, body=_payload(body, data), headers=_headers(headers))


def _text(column: str, value: object) -> str:
    if not isinstance(value, bytes):
        return str(value)
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        raise InvalidRow(f"its {column} is not valid UTF-8 at byte {error.start}") from None


def _name(column: str, value: object) -> str:
    name = "" if value is None else _text(column, value)
    if not (0 < len(name) <= NAME_CHARACTERS_MAX and name.isprintable()):
        raise InvalidRow(f"its {column} must have 1 to {NAME_CHARACTERS_MAX} printable characters")
    return name


def _payload(body: object, data: object) -> bytes:
    """Return a row's payload. An empty value counts as NULL, as many database libraries write it for an unset field."""
    text = b"" if body is None else _text("body", body).encode()
    if data is None or data == b"":
        return text
    if text:
        raise InvalidRow("it has both body and data; set one of them to NULL")
    return data if isinstance(data, bytes) else str(data).encode()


def _headers(value: object) -> dict[str, str] | None:
    try:
        return _HEADERS.decode(_text("headers", value)) if value else None
    except msgspec.DecodeError as error:
        raise InvalidRow(f'its headers are not of the form {{"name": "value"}}: {error}') from None
