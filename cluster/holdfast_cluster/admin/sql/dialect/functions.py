"""The functions that a statement may call: the types they take and return, and their translation.

A function that is not listed here is refused. Most of SQLite's own accept any type and return NULL or 0 for input that
they can't read, so one is passed through only after its arguments were checked.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import msgspec

from holdfast_cluster.admin.sql.columns import QueryError, Type
from holdfast_cluster.admin.sql.dialect import literals, runtime
from holdfast_cluster.admin.sql.dialect.operators import arithmetic, cast, document, json_member, milliseconds
from holdfast_cluster.admin.sql.dialect.runtime import invoke
from holdfast_cluster.admin.sql.dialect.typed import (
    INTEGERS,
    INTERVALS,
    LISTS,
    NUMBERS,
    Typed,
    comparable,
    condition,
    convert,
    described,
    mismatch,
    quoted,
    unify,
)

ARGUMENTS_MAX = 100
_EXTREME_ARGUMENTS_MAX = 10
"""The translation of ``greatest`` and ``least`` repeats each argument once for every other."""
_TEXT, _INTEGER, _FLOAT, _TIME = Type.TEXT, Type.INTEGER, Type.FLOAT, Type.TIME
_MODIFIER = re.compile(
    r"[+-]?[0-9]{1,9}(\.[0-9]+)? (second|minute|hour|day)s?|[+-]?[0-9]{1,3} (month|year)s?"
    r"|start of (day|month|year)|weekday [0-6]|subsec(ond)?"
)
"""The modifiers of SQLite's time functions that are supported. SQLite returns NULL for one that it can't read."""
_TIME_FORMAT = re.compile(r"(?:[^%]|%[dfFHjmMsSTuwWY%])*+")
_TIME_FORM = "'%Y-%m-%dT%H:%M:%fZ'"


class Arguments(msgspec.Struct, frozen=True):
    """The arguments of one call."""

    function: str
    values: Sequence[Typed]
    now: Typed
    """The time at which the statement started."""
    clauses: Callable[[str], str]
    """For aggregates and window functions: given ``name(arguments``, adds DISTINCT, ORDER BY, FILTER and OVER."""
    has_window: bool = False

    def sql(self, place: int, type: Type) -> str:
        return convert(self.values[place], type, self.function).sql

    def choice(self, place: int, choices: Collection[str]) -> str:
        """Return the choice that the string literal at ``place`` names, in the singular or plural."""
        word = str(self.values[place].literal).lower().removesuffix("s")
        if word not in choices:
            raise QueryError(f"{self.function} takes one of {', '.join(choices)}; got {described(self.values[place])}")
        return word


class Function(msgspec.Struct, frozen=True):
    arguments_min: int
    arguments_max: int
    translate: Callable[[Arguments], Typed]

    def __call__(self, call: Arguments) -> Typed:
        if not self.arguments_min <= len(call.values) <= self.arguments_max:
            counts = " to ".join(map(str, sorted({self.arguments_min, self.arguments_max})))
            raise QueryError(f"{call.function} takes {counts} argument(s), got {len(call.values)}")
        return self.translate(call)


def _plain(target: str | Callable[..., Any], result: Type, *parameters: Type, optional: int = 0) -> Function:
    """Define a function with fixed types. ``target`` names a function of SQLite, or is a function of `runtime`."""

    def translate(call: Arguments) -> Typed:
        arguments = [call.sql(place, parameters[place]) for place in range(len(call.values))]
        sql = f"{target}({', '.join(arguments)})" if isinstance(target, str) else invoke(target, *arguments)
        return Typed(sql, result)

    return Function(len(parameters) - optional, len(parameters), translate)


def _joined(values: Sequence[Typed]) -> str:
    return ", ".join(value.sql for value in values)


# ---------------------------------------------------------------- text and numbers


def _length(call: Arguments) -> Typed:
    value = call.values[0]
    sql = value.sql if value.type is Type.BYTES else call.sql(0, _TEXT)
    return Typed(f"{'octet_length' if call.function == 'octet_length' else 'length'}({sql})", _INTEGER)


def _hex(call: Arguments) -> Typed:
    sql = call.values[0].sql if call.values[0].type is Type.BYTES else call.sql(0, _TEXT)
    return Typed(f"(CASE WHEN {sql} IS NOT NULL THEN hex({sql}) END)", _TEXT)


def _concat(call: Arguments) -> Typed:
    return Typed(f"{call.function}({_joined([cast(value, _TEXT) for value in call.values])})", _TEXT)


def _number(call: Arguments) -> Typed:
    """Return the first argument as a number. Integers and differences of times keep their kind of type."""
    value = call.values[0]
    if value.type is Type.SECONDS:
        return value
    return convert(value, _INTEGER if value.type in INTEGERS else _FLOAT, call.function)


def _round(call: Arguments) -> Typed:
    number = _number(call)
    digits = call.sql(1, _INTEGER) if len(call.values) > 1 else "0"
    return Typed(invoke(runtime.rounded, number.sql, digits), Type.SECONDS if number.type is Type.SECONDS else _FLOAT)


def _same_unit(name: str) -> Function:
    def translate(call: Arguments) -> Typed:
        number = _number(call)
        return Typed(f"{name}({number.sql})", _FLOAT if number.type is _INTEGER and name != "abs" else number.type)

    return Function(1, 1, translate)


def _mathematical(name: str, count: int = 1) -> Function:
    def translate(call: Arguments) -> Typed:
        numbers = [call.sql(place, _FLOAT) for place in range(count)]
        return Typed(invoke(runtime.mathematical, quoted(name), *numbers), _FLOAT)

    return Function(count, count, translate)


# ---------------------------------------------------------------- choices


def _coalesce(call: Arguments) -> Typed:
    values = unify(call.values, call.function)
    return Typed(f"coalesce({_joined(values)}, NULL)", values[0].type)


def _nullif(call: Arguments) -> Typed:
    values = unify(call.values, call.function)
    result = Typed(f"nullif({_joined(values)})", values[0].type)
    return cast(result, Type.DATE) if call.values[0].type is Type.DATE else result


def _iif(call: Arguments) -> Typed:
    values = unify(call.values[1:], call.function)
    return Typed(f"iif({condition(call.values[0], call.function).sql}, {_joined(values)})", values[0].type)


def _extreme(call: Arguments) -> Typed:
    """``greatest`` and ``least`` skip nulls. SQLite's ``max`` and ``min`` of several arguments don't."""
    values = comparable(call.values, call.function)
    if call.function in ("max", "min") or len(values) == 1:
        return Typed(f"{call.function}({_joined(values)})" if values[1:] else values[0].sql, values[0].type)
    # Each argument falls back to any that is not null, which can't change the result.
    filled = ", ".join(f"coalesce({value.sql}, {_joined(values)})" for value in values)
    return Typed(f"{'max' if call.function == 'greatest' else 'min'}({filled})", values[0].type)


# ---------------------------------------------------------------- times


def _date_trunc(call: Arguments) -> Typed:
    unit = call.choice(0, runtime.TRUNCATION_UNITS)
    return Typed(invoke(runtime.truncated, quoted(unit), call.sql(1, _TIME)), _TIME)


def _date_part(call: Arguments) -> Typed:
    if call.values[1].type in INTERVALS:
        call.choice(0, ("epoch",))
        return Typed(call.sql(1, Type.SECONDS), _FLOAT)
    return Typed(invoke(runtime.time_part, quoted(call.choice(0, runtime.TIME_PARTS)), call.sql(1, _TIME)), _FLOAT)


def _date_bin(call: Arguments) -> Typed:
    stride = call.values[0]
    stride_ms = milliseconds(stride) if stride.type in INTERVALS else call.sql(0, Type.DURATION)
    origin = call.sql(2, _TIME) if len(call.values) > 2 else quoted(literals.time_at(0))
    return Typed(invoke(runtime.binned, stride_ms, call.sql(1, _TIME), origin), _TIME)


def _to_timestamp(call: Arguments) -> Typed:
    value = call.values[0]
    if value.type in NUMBERS:
        function = runtime.from_seconds if call.function == "to_timestamp" else runtime.from_milliseconds
        return Typed(invoke(function, value.sql), _TIME)
    return cast(value, _TIME)


def _modified_time(call: Arguments, first: int = 0) -> str:
    """Translate the arguments of one of SQLite's time functions: a time, by default the present, and modifiers."""
    time, *modifiers = call.values[first:] or [call.now]
    if modifiers and modifiers[0].literal == "unixepoch":
        time, modifiers = Typed(invoke(runtime.from_seconds, call.sql(first, _FLOAT)), _TIME), modifiers[1:]
    for modifier in modifiers:
        if not isinstance(modifier.literal, str) or not _MODIFIER.fullmatch(modifier.literal):
            raise QueryError(
                f"{call.function} takes modifiers such as '-1 hour' or 'start of day', got {described(modifier)}"
            )
    time = call.now if time.literal == "now" else time
    return _joined([cast(time, _TIME), *modifiers])


def _sqlite_time(prefix: str, result: Type) -> Function:
    return Function(0, ARGUMENTS_MAX, lambda call: Typed(f"{prefix}{_modified_time(call)})", result))


def _unixepoch(call: Arguments) -> Typed:
    has_fraction = any(value.literal in ("subsec", "subsecond") for value in call.values)
    return Typed(f"unixepoch({_modified_time(call)})", _FLOAT if has_fraction else _INTEGER)


def _strftime(call: Arguments) -> Typed:
    format = call.values[0]
    if not isinstance(format.literal, str) or not _TIME_FORMAT.fullmatch(format.literal):
        raise QueryError(
            f"strftime takes a format with %Y %m %d %H %M %S %f %F %T %j %s %u %w %W, got {described(format)}"
        )
    return Typed(f"strftime({format.sql}, {_modified_time(call, 1)})", _TEXT)


# ---------------------------------------------------------------- JSON


def _of_document(name: str, result: Type, arguments_max: int = 2) -> Function:
    def translate(call: Arguments) -> Typed:
        path = f", {call.sql(1, _TEXT)}" if len(call.values) > 1 else ""
        return Typed(f"{name}({document(call.values[0], call.function)}{path})", result)

    return Function(1, arguments_max, translate)


def _cardinality(call: Arguments) -> Typed:
    if call.values[0].type not in LISTS:
        raise QueryError(f"{call.function} needs a list, got {described(call.values[0])}")
    return Typed(f"json_array_length({call.values[0].sql})", _INTEGER)


SCALARS: dict[str, Function] = {
    "lower": _plain(runtime.lower, _TEXT, _TEXT),
    "upper": _plain(runtime.upper, _TEXT, _TEXT),
    **dict.fromkeys(("length", "char_length", "octet_length"), Function(1, 1, _length)),
    **{name: _plain(name, _TEXT, _TEXT, _TEXT, optional=1) for name in ("trim", "ltrim", "rtrim")},
    "replace": _plain("replace", _TEXT, _TEXT, _TEXT, _TEXT),
    **dict.fromkeys(("substr", "substring"), _plain(runtime.substring, _TEXT, _TEXT, _INTEGER, _INTEGER, optional=1)),
    "left": _plain(runtime.left, _TEXT, _TEXT, _INTEGER),
    "right": _plain(runtime.right, _TEXT, _TEXT, _INTEGER),
    **dict.fromkeys(("strpos", "instr"), _plain("instr", _INTEGER, _TEXT, _TEXT)),
    "starts_with": _plain(runtime.starts_with, Type.BOOL, _TEXT, _TEXT),
    "ends_with": _plain(runtime.ends_with, Type.BOOL, _TEXT, _TEXT),
    "split_part": _plain(runtime.split_part, _TEXT, _TEXT, _TEXT, _INTEGER),
    "concat": Function(1, ARGUMENTS_MAX, _concat),
    "hex": Function(1, 1, _hex),
    **{name: _same_unit(name) for name in ("abs", "floor", "ceil", "ceiling", "trunc")},
    "round": Function(1, 2, _round),
    "mod": Function(2, 2, lambda call: arithmetic("%", *call.values)),
    "power": _mathematical("pow", 2),
    "sqrt": _mathematical("sqrt"),
    "exp": _mathematical("exp"),
    "ln": _mathematical("log"),
    "log10": _mathematical("log10"),
    "random": Function(0, 0, lambda _: Typed(f"((random() & {(1 << 53) - 1}) / {float(1 << 53)})", _FLOAT)),
    "coalesce": Function(1, ARGUMENTS_MAX, _coalesce),
    "ifnull": Function(2, 2, _coalesce),
    "nullif": Function(2, 2, _nullif),
    "iif": Function(3, 3, _iif),
    **dict.fromkeys(("greatest", "least"), Function(1, _EXTREME_ARGUMENTS_MAX, _extreme)),
    **dict.fromkeys(("max", "min"), Function(2, ARGUMENTS_MAX, _extreme)),
    "now": Function(0, 0, lambda call: call.now),
    "date_trunc": Function(2, 2, _date_trunc),
    "date_part": Function(2, 2, _date_part),
    "date_bin": Function(2, 3, _date_bin),
    **dict.fromkeys(("to_timestamp", "to_timestamp_millis"), Function(1, 1, _to_timestamp)),
    "to_unixtime": _plain("unixepoch", _INTEGER, _TIME),
    "unixepoch": Function(0, ARGUMENTS_MAX, _unixepoch),
    "date": _sqlite_time("date(", Type.DATE),
    "datetime": _sqlite_time(f"strftime({_TIME_FORM}, ", _TIME),
    "julianday": _sqlite_time("julianday(", _FLOAT),
    "strftime": Function(1, ARGUMENTS_MAX, _strftime),
    "json_extract": Function(2, 2, lambda call: json_member("->>", *call.values)),
    "json_type": _of_document("json_type", _TEXT),
    "json_valid": _of_document("json_valid", Type.BOOL, 1),
    "json_array_length": _of_document("json_array_length", _INTEGER),
    "cardinality": Function(1, 1, _cardinality),
}

# ---------------------------------------------------------------- aggregates and window functions


def _count(call: Arguments) -> Typed:
    return Typed(call.clauses(f"count({_joined(call.values) or '*'}"), _INTEGER)


def _sum_or_average(call: Arguments) -> Typed:
    """Translate ``sum`` or ``avg``. The sum of booleans counts those that are true, as in SQLite."""
    value = call.values[0]
    if value.type is Type.BOOL:
        value = Typed(value.sql, _INTEGER)
    elif value.type is not Type.DURATION:
        value = _number(call)
    sql = call.clauses(f"{call.function}({value.sql}")
    if value.type is Type.DURATION:
        return Typed(invoke(runtime.to_integer, sql), value.type)
    return Typed(sql, _FLOAT if call.function == "avg" and value.type is _INTEGER else value.type)


def _percentile(call: Arguments) -> Typed:
    number = _number(call)
    fraction = call.sql(1, _FLOAT) if len(call.values) > 1 else "0.5"
    sql = call.clauses(f"percentile_cont({number.sql}, {fraction}")
    return Typed(sql, Type.SECONDS if number.type is Type.SECONDS else _FLOAT)


def _selecting_aggregate(call: Arguments) -> Typed:
    value = call.values[0]
    name = runtime.FirstValue.NAME if call.function == "first_value" and not call.has_window else call.function
    return Typed(call.clauses(f"{name}({value.sql}"), value.type, origin=value.origin)


def _all_or_any(call: Arguments) -> Typed:
    name = "min" if call.function == "bool_and" else "max"
    return Typed(call.clauses(f"{name}({condition(call.values[0], call.function).sql}"), Type.BOOL)


def _string_agg(call: Arguments) -> Typed:
    # SQLite allows DISTINCT only with the default separator, a comma.
    has_separator = len(call.values) > 1 and call.values[1].literal != ","
    separator = f", {call.sql(1, _TEXT)}" if has_separator else ""
    return Typed(call.clauses(f"group_concat({cast(call.values[0], _TEXT).sql}{separator}"), _TEXT)


def _array_agg(call: Arguments) -> Typed:
    value = call.values[0]
    if value.type not in {*NUMBERS, _TEXT, _TIME, Type.DATE, Type.SECONDS, Type.SCALAR}:
        raise mismatch(f"{call.function} collects text, numbers and times, got {described(value)}")
    sql = call.clauses(f"json_group_array({value.sql}")
    return Typed(f"nullif({sql}, '[]')", Type.TEXTS if value.type is _TEXT else Type.LIST)


def _rank(result: Type, count: int = 0) -> Function:
    def translate(call: Arguments) -> Typed:
        return Typed(call.clauses(f"{call.function}({call.sql(0, _INTEGER) if count else ''}"), result)

    return Function(count, count, translate)


def _neighbour(call: Arguments) -> Typed:
    value, *default = unify([call.values[0], *call.values[2:]], call.function)
    distance = call.values[1].literal if len(call.values) > 1 else 1
    if not isinstance(distance, int) or distance < 0:
        raise QueryError(f"the offset of {call.function} must be an integer that is not negative")
    return Typed(call.clauses(f"{call.function}({value.sql}, {distance}, {_joined(default) or 'NULL'}"), value.type)


AGGREGATES: dict[str, Function] = {
    "count": Function(0, 1, _count),
    **dict.fromkeys(("sum", "avg"), Function(1, 1, _sum_or_average)),
    **dict.fromkeys(("min", "max", "first_value"), Function(1, 1, _selecting_aggregate)),
    **dict.fromkeys(("bool_and", "bool_or"), Function(1, 1, _all_or_any)),
    "median": Function(1, 1, _percentile),
    "percentile_cont": Function(2, 2, _percentile),
    "string_agg": Function(2, 2, _string_agg),
    "group_concat": Function(1, 2, _string_agg),
    "array_agg": Function(1, 1, _array_agg),
}
WINDOW_FUNCTIONS: dict[str, Function] = {
    **dict.fromkeys(("row_number", "rank", "dense_rank"), _rank(_INTEGER)),
    **dict.fromkeys(("percent_rank", "cume_dist"), _rank(_FLOAT)),
    "ntile": _rank(_INTEGER, 1),
    **dict.fromkeys(("lag", "lead"), Function(1, 3, _neighbour)),
    "last_value": Function(1, 1, _selecting_aggregate),
}
"""The functions that require OVER. For aggregates it is optional."""
