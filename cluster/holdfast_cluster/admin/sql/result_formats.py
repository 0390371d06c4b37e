"""Encodes a query result as JSON or as an Arrow IPC stream, with the same types as Restate's responses."""

from __future__ import annotations

import io
import json
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
import nanoarrow as na
from nanoarrow.ipc import StreamWriter

from holdfast_cluster.admin.sql.columns import Column, Result, Type, Value
from holdfast_cluster.admin.sql.dialect.literals import DAY_MS, MIDNIGHT, milliseconds_of


def as_json(result: Result, missing: dict[int, str]) -> bytes:
    """Encode a result as JSON objects. ``missing`` maps each unreachable partition to the reason, and is omitted if
    empty.
    """
    names = [column.name for column in result.columns]
    answer: dict[str, Any] = {"rows": [dict(zip(names, row, strict=True)) for row in _values(result)]}
    if missing:
        answer["missing"] = [{"partition": number, "reason": reason} for number, reason in sorted(missing.items())]
    return msgspec.json.encode(answer)


def as_lists(result: Result) -> bytes:
    """Encode a result as a JSON list of rows, without column names."""
    return msgspec.json.encode(list(_values(result)))


def _values(result: Result) -> Iterator[list[Any]]:
    written = [_IN_JSON.get(column.type, _json_value) for column in result.columns]
    for row in result.rows:
        yield [None if value is None else write(value) for write, value in zip(written, row, strict=True)]


def _json_value(value: Any) -> Any:
    """Return the value unchanged, except that bytes, which JSON lacks, become hexadecimal."""
    return value.hex() if type(value) is bytes else value


def _duration(milliseconds: int) -> str:
    return f"PT{milliseconds / 1000:.15g}S"


_IN_JSON: dict[Type, Callable[[Any], Any]] = {
    Type.BOOL: bool,
    Type.KEY: int,
    Type.DURATION: _duration,
    Type.U32S: json.loads,
    Type.TEXTS: json.loads,
    Type.LIST: json.loads,
}

# ---------------------------------------------------------------- Arrow


def as_arrow(result: Result) -> bytes:
    arrays = [_array(column, [row[place] for row in result.rows]) for place, column in enumerate(result.columns)]
    schema = na.struct({column.name: array.schema for column, array in zip(result.columns, arrays, strict=True)})
    batch = na.c_array_from_buffers(schema, len(result.rows), [None], children=arrays, validation_level="none")
    target = io.BytesIO()
    with StreamWriter.from_writable(target) as writer:
        writer.write_stream(batch)
    return target.getvalue()


def _array(column: Column, values: list[Any]) -> Any:
    match column.type:
        case Type.TEXT | Type.JSON | Type.LIST:
            return na.c_array(values, na.large_string())
        case Type.INTEGER:
            return na.c_array(values, na.int64())
        case Type.FLOAT | Type.SECONDS:
            return na.c_array(values, na.float64())
        case Type.SCALAR | Type.NULL:
            return _array_of_computed(values)
        case Type.DATE:
            days = [None if value is None else milliseconds_of(value + MIDNIGHT) // DAY_MS for value in values]
            return na.c_array(days, na.date32())
        case Type.BYTES:
            return na.c_array(values, na.large_binary())
        case Type.U32:
            return na.c_array(values, na.uint32())
        case Type.U64 | Type.KEY:
            return na.c_array([None if value is None else int(value) % (1 << 64) for value in values], na.uint64())
        case Type.BOOL:
            return na.c_array([None if value is None else bool(value) for value in values], na.bool_())
        case Type.TIME:
            moments = [None if value is None else milliseconds_of(value) for value in values]
            return na.c_array(moments, na.timestamp("ms", timezone="+00:00"))
        case Type.DURATION:
            return na.c_array(values, na.duration("ms"))
        case Type.U32S:
            return _lists(values, na.uint32())
        case Type.TEXTS:
            return _lists(values, na.large_string())


def _array_of_computed(values: list[Value]) -> Any:
    kinds = {type(value) for value in values if value is not None}
    if kinds <= {int, bool}:
        return na.c_array(values, na.int64())
    if kinds <= {int, bool, float}:
        return na.c_array(values, na.float64())
    if kinds == {bytes}:
        return na.c_array(values, na.large_binary())
    texts = [value if value is None or type(value) is str else str(_json_value(value)) for value in values]
    return na.c_array(texts, na.large_string())


def _lists(values: Sequence[str | None], item: Any) -> Any:
    """Build an Arrow list array from values that are JSON lists."""
    lists = [None if value is None else json.loads(value) for value in values]
    ends = array("i", [0])
    for value in lists:
        ends.append(ends[-1] + len(value or ()))
    validity = bytearray((len(lists) + 7) // 8)
    for place, value in enumerate(lists):
        if value is not None:
            validity[place // 8] |= 1 << place % 8
    items = na.c_array([one for value in lists for one in value or ()], item)
    return na.c_array_from_buffers(na.list_(item), len(lists), [bytes(validity), ends.tobytes()], children=[items])
