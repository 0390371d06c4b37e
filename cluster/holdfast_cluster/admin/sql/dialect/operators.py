"""Translates arithmetic, pattern matching, JSON access and CAST on operands that are already typed."""

from __future__ import annotations

import json

from holdfast_cluster.admin.sql.columns import QueryError, Type
from holdfast_cluster.admin.sql.dialect import literals, runtime
from holdfast_cluster.admin.sql.dialect.runtime import invoke
from holdfast_cluster.admin.sql.dialect.typed import (
    INTEGERS,
    INTERVALS,
    LISTS,
    NUMBERS,
    TIMES,
    Typed,
    boolean_text,
    convert,
    described,
    duration,
    mismatch,
    number_literal,
    quoted,
    text_literal,
)

CAST_TYPES = {
    name: type
    for names, type in (
        ("text varchar string", Type.TEXT),
        ("integer int bigint smallint int4 int8", Type.INTEGER),
        ("double float real float8 numeric decimal", Type.FLOAT),
        ("boolean bool", Type.BOOL),
        ("timestamp timestamptz", Type.TIME),
        ("date", Type.DATE),
        ("interval", Type.DURATION),
        ("json jsonb", Type.JSON),
        ("bytea blob", Type.BYTES),
    )
    for name in names.split()
}
_TEXTUAL = (Type.TEXT, Type.SCALAR)

# ---------------------------------------------------------------- arithmetic


def arithmetic(operator: str, left: Typed, right: Typed) -> Typed:
    types = {left.type, right.type}
    result: Typed | None
    if Type.NULL in types:
        result = Typed("NULL", Type.NULL)
    elif types & TIMES:
        result = _with_times(operator, left, right)
    elif types & INTERVALS:
        result = _with_intervals(operator, left, right)
    elif left.type is Type.KEY and right.type in INTEGERS and operator in "/%":
        function = runtime.key_quotient if operator == "/" else runtime.key_remainder
        result = Typed(invoke(function, left.sql, _divisor(right)), Type.INTEGER)
    else:
        result = _with_numbers(operator, _numeric(left), _numeric(right))
    if result is None:
        raise mismatch(f"{described(left)} {operator} {described(right)} is not defined", left, right)
    return result


def _numeric(value: Typed) -> Typed:
    if isinstance(value.literal, str):
        return number_literal(literals.read_number(value.literal))
    return convert(value, Type.FLOAT, "arithmetic") if value.type is Type.SCALAR else value


def _divisor(value: Typed) -> str:
    return value.sql if value.literal else invoke(runtime.divisor, value.sql)


def _with_numbers(operator: str, left: Typed, right: Typed) -> Typed | None:
    types = {left.type, right.type}
    if not types <= NUMBERS:
        return None
    second = _divisor(right) if operator in "/%" else right.sql
    if types <= INTEGERS:
        return Typed(invoke(runtime.exact, f"{left.sql} {operator} {second}"), Type.INTEGER)
    if operator == "%":
        return Typed(invoke(runtime.mathematical, "'fmod'", left.sql, second), Type.FLOAT)
    first = f"CAST({left.sql} AS REAL)" if operator == "/" else left.sql
    return Typed(invoke(runtime.finite, f"{first} {operator} {second}"), Type.FLOAT)


def _with_times(operator: str, left: Typed, right: Typed) -> Typed | None:
    if operator == "+" and left.type not in TIMES:
        left, right = right, left
    if isinstance(left.literal, str):
        left = convert(left, right.type, operator)
    if isinstance(right.literal, str):
        right = duration(right.literal) if operator == "+" else convert(right, left.type, operator)
    if left.type not in TIMES or operator not in "+-":
        return None
    if right.type in INTERVALS:
        return shift(left, months=0, milliseconds_sql=f"{operator}{milliseconds(right)}")
    if left.type is Type.DATE and right.type in INTEGERS:
        return Typed(invoke(runtime.days_later, left.sql, f"{operator}{right.sql}"), Type.DATE)
    if operator == "+" or right.type not in TIMES:
        return None
    seconds = f"round(unixepoch({left.sql}, 'subsec') - unixepoch({right.sql}, 'subsec'), 3)"
    if left.type is right.type is Type.DATE:
        return Typed(f"(CAST({seconds} AS INTEGER) / 86400)", Type.INTEGER)
    return Typed(seconds, Type.SECONDS)


def shift(time: Typed, months: int, milliseconds_sql: str) -> Typed:
    start = convert(time, Type.TIME, "adding an INTERVAL")
    return Typed(invoke(runtime.shifted, start.sql, str(months), milliseconds_sql), Type.TIME)


def milliseconds(interval: Typed) -> str:
    return interval.sql if interval.type is Type.DURATION else invoke(runtime.to_integer, f"{interval.sql} * 1000")


def _with_intervals(operator: str, left: Typed, right: Typed) -> Typed | None:
    """Translate arithmetic on intervals. A difference of two times also counts as a number of seconds; a duration does
    not, because it has no unit.
    """
    if operator in "+-":
        left, right = (duration(each.literal) if isinstance(each.literal, str) else each for each in (left, right))
    types = {left.type, right.type}
    are_both = types <= INTERVALS
    if not types <= INTERVALS | NUMBERS or (are_both and operator == "*"):
        return None
    is_scaled = operator == "*" or (operator == "/" and left.type in INTERVALS)
    if Type.DURATION in types and not are_both and not is_scaled:
        return None
    unit = Type.SECONDS if Type.SECONDS in types else Type.DURATION
    operands = [convert(value, unit, operator) if value.type in INTERVALS else value for value in (left, right)]
    result = _with_numbers(operator, *(Typed(value.sql, Type.FLOAT) for value in operands))
    assert result is not None, "both operands are numbers"
    if operator == "/" and right.type in INTERVALS:
        return result
    return Typed(invoke(runtime.to_integer, result.sql) if unit is Type.DURATION else result.sql, unit)


def negate(value: Typed) -> Typed:
    if isinstance(value.literal, int | float):
        return number_literal(-value.literal)
    return arithmetic("*", number_literal(-1), value)


# ---------------------------------------------------------------- text


def concatenate(left: Typed, right: Typed) -> Typed:
    types = {left.type, right.type}
    if types.isdisjoint((*_TEXTUAL, Type.NULL)) or types & {*LISTS, Type.BYTES, Type.JSON}:
        raise mismatch(f"|| joins text, got {described(left)} and {described(right)}", left, right)
    return Typed(f"({cast(left, Type.TEXT).sql} || {cast(right, Type.TEXT).sql})", Type.TEXT)


def like(operator: str, value: Typed, pattern: Typed, escape: Typed | None = None) -> Typed:
    """LIKE, ILIKE or GLOB. A list is matched as its JSON text."""
    user = operator.upper()
    text = value.sql if value.type in LISTS else convert(value, Type.TEXT, user).sql
    pattern = convert(pattern, Type.TEXT, user)
    if operator == "glob":
        return Typed(f"({text} GLOB {pattern.sql})", Type.BOOL)
    character = "\\" if escape is None else escape.literal
    if not isinstance(character, str) or len(character) > 1 or character.isalpha():
        raise QueryError("ESCAPE takes a string of one character that is not a letter, or '' for none")
    if isinstance(pattern.literal, str):
        pattern_sql = quoted(runtime.like_pattern(pattern.literal, character))
    else:
        pattern_sql = invoke(runtime.like_pattern, pattern.sql, quoted(character))
    if operator == "ilike":
        text, pattern_sql = invoke(runtime.fold, text), invoke(runtime.fold, pattern_sql)
    return Typed(f"({text} LIKE {pattern_sql}{f' ESCAPE {quoted(character)}' if character else ''})", Type.BOOL)


# ---------------------------------------------------------------- JSON


def document(value: Typed, user: str) -> str:
    """SQL for the JSON text of a value."""
    return value.sql if value.type in LISTS or value.type is Type.JSON else convert(value, Type.TEXT, user).sql


def json_member(operator: str, value: Typed, key: Typed) -> Typed:
    """``->`` and ``->>``. The key is a name, an index, or a path that starts with ``$``."""
    is_name = isinstance(key.literal, str) and not key.literal.startswith(("$.", "$[")) and key.literal != "$"
    if is_name:
        path = quoted(f"$.{json.dumps(key.literal, ensure_ascii=False)}")
    elif isinstance(key.literal, int):
        path = quoted(f"$[{'#' if key.literal < 0 else ''}{key.literal}]")
    else:
        path = key.sql if key.type in INTEGERS else convert(key, Type.TEXT, operator).sql
    member = f"({document(value, operator)} -> {path})"
    if operator == "->":
        return Typed(member, Type.JSON)
    scalar = invoke(runtime.json_scalar, member)
    if value.origin is None or value.origin[1] != "attributes":
        return Typed(scalar, Type.SCALAR, text_sql=invoke(runtime.json_text, member))
    # The text of an attribute is the one that --attribute and sys_attributes use: 12, not 12.0.
    return Typed(scalar, Type.SCALAR, attribute=(value.id_sql, str(key.literal)) if is_name and value.id_sql else None)


# ---------------------------------------------------------------- CAST


def cast_type(name: str) -> Type:
    if name not in CAST_TYPES:
        raise QueryError(f"CAST to {name} is not supported; the types are {', '.join(CAST_TYPES)}")
    return CAST_TYPES[name]


def cast(value: Typed, to: Type) -> Typed:
    if isinstance(value.literal, str) and to is Type.DATE:
        value = text_literal(literals.read_date(value.literal))
    if value.type in (to, Type.NULL) or (isinstance(value.literal, str) and to is not Type.JSON):
        return Typed(convert(value, to, "CAST").sql, to)
    if value.type is Type.SCALAR:
        return cast(convert(value, Type.TEXT, "CAST"), to)
    sql = _from_text(value.sql, to) if value.type is Type.TEXT else _from_other(value, to)
    if sql is None:
        problem = f"{described(value)} can't be cast to {to.label}"
        raise mismatch(problem, value, Typed("", to)) if {value.type, to} & TIMES else QueryError(problem)
    return Typed(sql, to)


def _from_text(sql: str, to: Type) -> str | None:
    match to:
        case Type.INTEGER:
            return invoke(runtime.to_integer, sql)
        case Type.FLOAT:
            return invoke(runtime.to_number, sql)
        case Type.BOOL:
            return invoke(literals.read_boolean, sql)
        case Type.TIME:
            return invoke(literals.read_time, sql)
        case Type.DATE:
            return invoke(literals.read_date, sql)
        case Type.BYTES:
            return invoke(literals.read_bytes, sql)
        case Type.JSON:
            return f"json({sql})"
    return None


def _from_other(value: Typed, to: Type) -> str | None:
    sql = value.sql
    source = Type.INTEGER if value.type in INTEGERS else Type.JSON if value.type in LISTS else value.type
    match source, to:
        case (Type.TIME | Type.DATE | Type.JSON, Type.TEXT) | (Type.JSON, Type.JSON):
            return sql
        case (Type.INTEGER | Type.BOOL, Type.INTEGER) | (Type.INTEGER | Type.SECONDS, Type.FLOAT):
            return sql
        case Type.INTEGER, Type.TEXT:
            return f"CAST({sql} AS TEXT)"
        case Type.FLOAT | Type.SECONDS, Type.TEXT:
            return invoke(runtime.scalar_text, sql)
        case Type.KEY, Type.TEXT:
            return invoke(runtime.key_digits, sql)
        case Type.BOOL, Type.TEXT:
            return boolean_text(value)
        case Type.BYTES, Type.TEXT:
            return invoke(runtime.utf8, sql)
        case Type.FLOAT | Type.SECONDS | Type.KEY, Type.INTEGER:
            return invoke(runtime.to_integer, sql)
        case Type.INTEGER, Type.BOOL:
            return f"({sql} <> 0)"
        case Type.TIME, Type.DATE:
            return f"substr({sql}, 1, 10)"
        case Type.SECONDS, Type.DURATION:
            return milliseconds(value)
        case (Type.KEY, Type.FLOAT) | (Type.DATE, Type.TIME):
            return convert(value, to, "CAST").sql
    return None
