"""Typed SQL expressions, and the rules by which two types meet.

A `Typed` is SQL for SQLite together with the type of its values. Two values are compared or combined only after both
were converted to one type, so SQLite's own rules for mixed types (any number is less than any text) never apply. As
in PostgreSQL, a string literal takes the type of the value that it meets, and must be readable as that type.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from holdfast_cluster.admin.sql.columns import QueryError, Type
from holdfast_cluster.admin.sql.dialect import literals, runtime
from holdfast_cluster.admin.sql.dialect.literals import MIDNIGHT, shown
from holdfast_cluster.admin.sql.dialect.runtime import invoke
from holdfast_cluster.admin.sql.enumerations import ENUMERATIONS

INTEGERS = frozenset({Type.U32, Type.U64, Type.INTEGER})
NUMBERS = INTEGERS | {Type.FLOAT}
TIMES = frozenset({Type.TIME, Type.DATE})
INTERVALS = frozenset({Type.DURATION, Type.SECONDS})
LISTS = frozenset({Type.TEXTS, Type.U32S, Type.LIST})

PLAUSIBLE_TIMES_MS = range(10**12, 10**13)
"""The years 2001 to 2286. Seconds since 1970, years, and dates such as 20260131 are all outside this range."""

_WIDER_TYPES = (
    (INTEGERS, Type.INTEGER),
    (INTEGERS | {Type.KEY}, Type.KEY),
    (NUMBERS | {Type.KEY, Type.SCALAR}, Type.FLOAT),
    (TIMES, Type.TIME),
    (INTERVALS, Type.SECONDS),
    (NUMBERS | {Type.SECONDS, Type.SCALAR}, Type.SECONDS),
    (frozenset({Type.SCALAR, Type.TEXT}), Type.TEXT),
    (frozenset({Type.SCALAR, Type.BOOL}), Type.BOOL),
)
"""Sets of types that may meet, each with the type that they are converted to. The first that fits is used."""
_FROM_NUMBER_LITERALS = frozenset({Type.TIME, Type.BOOL, Type.DURATION})
_STATUS_ADVICE = {"failed": "completion_result = 'failure'", "succeeded": "completion_result = 'success'"}


class Typed(msgspec.Struct, frozen=True):
    sql: str
    """Safe to use as an operand: a name, a literal, a call, or enclosed in parentheses."""
    type: Type
    literal: str | int | float | None = None
    """The value of a string or number literal, which may still be read as another type."""
    origin: tuple[str, str] | None = None
    """The table and column whose values these are, also when they come through a subquery."""
    nullable: bool = True
    text_sql: str | None = None
    """For a value taken from JSON: SQL for the text exactly as the document has it."""
    attribute: tuple[str, str] | None = None
    """For ``attributes ->> 'name'``: SQL for the invocation's id, and the name."""
    id_sql: str | None = None
    """For the column ``attributes`` of a table in FROM: SQL for the id in the same row."""
    filter_sql: str | None = None
    """For a condition: a faster form that is true for the same rows, but may be false where this one is NULL."""


NULL = Typed("NULL", Type.NULL)


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def text_literal(text: str) -> Typed:
    return Typed(quoted(text), Type.TEXT, text)


def number_literal(number: float) -> Typed:
    if isinstance(number, int) and number in runtime.INTEGERS:
        return Typed(f"({number})" if number < 0 else str(number), Type.INTEGER, number)
    if isinstance(number, int) and 0 < number < 1 << 64:
        return Typed(quoted(runtime.key_text(number)), Type.KEY, number)
    return Typed(f"({float(number)!r})", Type.FLOAT, float(number))


def boolean(value: bool) -> Typed:
    return Typed("TRUE" if value else "FALSE", Type.BOOL)


def described(value: Typed) -> str:
    """Describe a value and its type for an error message."""
    if value.literal is not None:
        return f"{shown(value.literal)} ({value.type.label})"
    return value.type.label if value.origin is None else f"{value.origin[1]} ({value.type.label})"


def mismatch(problem: str, *values: Typed) -> QueryError:
    """Return the error for values of the wrong types, with advice on what to write instead."""
    types = {value.type for value in values}
    if types & TIMES and types & (NUMBERS | INTERVALS):
        advice = "times go with times and INTERVAL '1 hour'; to_timestamp(seconds) and unixepoch(time) convert"
    elif Type.DURATION in types:
        advice = "write a duration as INTERVAL '1 hour'"
    elif Type.JSON in types:
        advice = "use ->> instead of -> to get a value that can be compared"
    elif types & LISTS:
        advice = "search a list with 'value' = ANY(list)"
    else:
        advice = "convert with CAST(value AS type)"
    return QueryError(f"{problem}; {advice}")


# ---------------------------------------------------------------- conversion


def convert(value: Typed, to: Type, user: str) -> Typed:
    """Convert implicitly, which never changes what a value means. ``user`` names the construct in error messages."""
    if value.type is to:
        return value
    if isinstance(value.literal, str):
        converted = _from_string(value.literal, to)
        return converted if converted.type is to else convert(converted, to, user)
    sql = _from_number(value.literal, to) if value.literal is not None and to in _FROM_NUMBER_LITERALS else None
    sql = sql or _converted(value, to)
    if sql is None:
        raise mismatch(f"{user} needs {to.label}, got {described(value)}", value, Typed("", to))
    return Typed(sql, to, value.literal if to in NUMBERS else None)


def _converted(value: Typed, to: Type) -> str | None:
    source, sql = value.type, value.sql
    if source is Type.NULL or (source in INTEGERS and to is Type.INTEGER):
        return sql
    if source in NUMBERS and to in (Type.FLOAT, Type.SECONDS):
        return sql
    if source in INTEGERS and to is Type.KEY:
        return invoke(runtime.key_text, sql)
    match source, to:
        case Type.KEY, Type.FLOAT:
            return f"CAST({sql} AS REAL)"
        case Type.DATE, Type.TIME:
            return f"({sql} || '{MIDNIGHT}')"
        case Type.DURATION, Type.SECONDS:
            return f"({sql} / 1000.0)"
        case Type.SECONDS, Type.FLOAT:
            return sql
        case Type.SCALAR, Type.TEXT:
            return value.text_sql or invoke(runtime.scalar_text, sql)
        case Type.SCALAR, Type.FLOAT | Type.SECONDS:
            return invoke(runtime.to_number, sql)
        case Type.SCALAR, Type.BOOL:
            return invoke(literals.read_boolean, invoke(runtime.scalar_text, sql))
    return None


def _from_string(text: str, to: Type) -> Typed:
    if to is Type.TIME:
        return Typed(quoted(literals.read_time(text)), to)
    if to is Type.DATE:
        if not literals.read_time(text).endswith(MIDNIGHT):
            raise QueryError(f"{shown(text)} has a time of day, but meets a date; write the date alone")
        return Typed(quoted(literals.read_time(text)[:10]), to)
    if to in INTERVALS:
        return duration(text)
    if to in INTEGERS or to is Type.KEY:
        number = number_literal(literals.read_integer(text))
        return msgspec.structs.replace(number, type=to) if to in INTEGERS and number.type in INTEGERS else number
    if to is Type.FLOAT:
        return number_literal(literals.read_number(text))
    if to is Type.BOOL:
        return boolean(literals.read_boolean(text))
    if to is Type.BYTES:
        return Typed(f"x'{literals.read_bytes(text).hex()}'", to)
    raise mismatch(f"{shown(text)} can't be used as {to.label}", Typed("", to))


def _from_number(number: str | float, to: Type) -> str | None:
    if to is Type.BOOL:
        return boolean(number == 1).sql if number in (0, 1) else None
    if to is Type.DURATION:
        return "0" if number == 0 else None
    if isinstance(number, int) and (number == 0 or number in PLAUSIBLE_TIMES_MS):
        return quoted(literals.time_at(number))
    raise QueryError(
        f"{number} is not a time: a number must be milliseconds since 1970, after the year 2001; "
        "write '2026-01-31 08:00' or to_timestamp(seconds)"
    )


def duration(text: str) -> Typed:
    months, milliseconds = literals.read_interval(text)
    if months:
        raise QueryError("an INTERVAL of months or years has no fixed length; it can only be added to a time")
    return Typed(f"({runtime.exact(milliseconds)})", Type.DURATION)


def common_type(values: Sequence[Typed], user: str) -> Type:
    """Return the type to which all ``values`` are converted when they meet in ``user``, such as "CASE"."""
    present = [value for value in values if value.type is not Type.NULL]
    fixed = [value for value in present if not isinstance(value.literal, str)]
    types = {value.type for value in fixed}
    if types <= {Type.SCALAR} and len(fixed) < len(present):
        return Type.TEXT
    if len(types) <= 1:
        return types.pop() if types else Type.NULL
    computed = {value.type for value in fixed if value.literal is None}
    if len(computed) == 1 and computed <= _FROM_NUMBER_LITERALS:
        return computed.pop()
    for allowed, wider in _WIDER_TYPES:
        if types <= allowed:
            return wider
    examples = list({value.type: value for value in fixed}.values())
    raise mismatch(f"{user} can't combine {' with '.join(map(described, examples))}", *examples)


def unify(values: Sequence[Typed], user: str) -> list[Typed]:
    to = common_type(values, user)
    to = Type.INTEGER if to in INTEGERS and any(value.type is not to for value in values) else to
    return [convert(value, to, user) for value in values]


def condition(value: Typed, user: str) -> Typed:
    if value.type not in (Type.BOOL, Type.NULL, Type.SCALAR) and value.literal not in (0, 1):
        raise QueryError(f"{user} needs a condition that is true or false, got {described(value)}")
    return convert(value, Type.BOOL, user)


# ---------------------------------------------------------------- comparison


def comparable(values: Sequence[Typed], operator: str) -> list[Typed]:
    """Convert the operands of a comparison, or the value and the list of IN, to one type."""
    if operator in ("=", "<>", "is", "in"):
        values = _for_equality(values)
    values = unify(values, operator.upper())
    if values[0].type is Type.JSON:
        raise mismatch("JSON can't be compared", values[0])
    return values


def _for_equality(values: Sequence[Typed]) -> Sequence[Typed]:
    """Equality is defined in some cases where order is not: digits as text equal the number that they spell."""
    subjects = [value for value in values if value.literal is None]
    if len(subjects) == 1 and subjects[0].origin is not None and subjects[0].type is Type.TEXT:
        values = [text_literal(str(value.literal)) if isinstance(value.literal, int) else value for value in values]
        _check_enumeration(subjects[0].origin, values)
    types = {value.type for value in values}
    if Type.SCALAR not in types:
        return values
    if types <= NUMBERS | {Type.SCALAR, Type.NULL} and types & NUMBERS:
        return [
            Typed(invoke(runtime.number_if_digits, value.sql), Type.FLOAT) if value.type is Type.SCALAR else value
            for value in values
        ]
    return [_as_json_text(value) for value in values]


def _as_json_text(value: Typed) -> Typed:
    if value.type is Type.SCALAR:
        return convert(value, Type.TEXT, "=")
    if value.type is Type.BOOL:
        return Typed(boolean_text(value), Type.TEXT)
    return value if value.literal is None else text_literal(runtime.scalar_text(value.literal))


def boolean_text(value: Typed) -> str:
    return f"(CASE {value.sql} WHEN 1 THEN 'true' WHEN 0 THEN 'false' END)"


def _check_enumeration(origin: tuple[str, str], values: Sequence[Typed]) -> None:
    """Refuse a value that the column never has: ``=`` would select no row, and ``<>`` every row."""
    known = ENUMERATIONS.get(origin)
    if known is None:
        return
    for value in values:
        if isinstance(value.literal, str) and re.sub(r" [0-9]{1,10}\Z", " N", value.literal) not in known:
            advice = _STATUS_ADVICE.get(value.literal) if origin[1] == "status" else None
            raise QueryError(
                f"{origin[0]}.{origin[1]} is never {shown(value.literal)}; "
                + (f"write {advice}" if advice else f"its values are {', '.join(map(quoted, known))}")
            )
