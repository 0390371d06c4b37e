"""Describes the arguments of a direct call, including the database rows that `digest_of` takes for constants.

A stored row counts by its table and primary key, since the step itself changes its other columns. A row that has no key
yet counts by its unique columns and the rows that it refers to: a repetition may compute the others anew, such as a
salted hash. No ORM is imported here: a row's class has imported it.

These digests are a stored format.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Container, Iterable, Mapping, Sequence, ValuesView
from datetime import date, datetime
from hashlib import blake2b
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from uuid import UUID

from holdfast._handler.sameness.digest import Reducer
from holdfast._handler.sameness.walk import bindings_of, shape_of
from holdfast._transactions.arrays import array_members, is_of, plain_scalar
from holdfast._values.classes.rows import is_row_class, loaded_orm

_DIGEST_BYTES = 10
_TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:")
"""How Django passes a time to SQLite."""


class RowKey(NamedTuple):
    table: str
    values: tuple[str, ...]


class Digests(NamedTuple):
    """What is stored about an argument. Its *key* is the keys of the rows in it, or else the argument itself."""

    kind: str  # The tables of those rows, or else the argument's class.
    key: str
    value: str


class Argument(NamedTuple):
    digests: Digests
    key_texts: list[str]  # Empty unless its key consists of primary keys, or is a value that could be one.
    has_rows: bool
    has_hidden_data: bool  # It has data that `digest_of` does not see.
    is_opaque: bool  # It holds an object that is not wholly compared, so equal digests don't prove it equal.

    def is_named_in(self, text: str) -> bool:
        """Return whether each part of its key occurs in the text as a whole word."""
        found = (re.search(rf"(?<![^\W_]){re.escape(each)}(?![^\W_])", text) for each in self.key_texts)
        return bool(self.key_texts) and all(found)


def describe_argument(value: Any, clock_readings_ms: Container[int] = ()) -> Argument:
    reducer = _RowReducer(clock_readings_ms)
    whole, keys = _digest(reducer.reduce(value)), sorted(reducer.keys)
    if keys:
        digests = Digests(" ".join(sorted({each.table for each in keys})), _digest([*map(tuple, keys)]), whole)
        texts = [text for each in keys for text in each.values]
    else:
        value = plain_scalar(value)
        digests = Digests(type(value).__name__, whole, whole)
        texts = [str(value)] if type(value) in (str, int, UUID, date) and value != "" else []
    return Argument(digests, texts, bool(keys), reducer.has_hidden_data, reducer.is_opaque)


def text_of(identity: Any) -> str:
    """Return a text with the values and primary keys that an identity consists of."""
    if (key := _key_of(identity)) is not None:
        return " ".join(key.values)
    if isinstance(identity, Mapping):
        return text_of([*cast("Mapping[object, object]", identity).values()])
    if isinstance(identity, list | tuple | set | frozenset):
        return " ".join(map(text_of, cast("Iterable[Any]", identity)))
    return str(identity)


def bound_rows(function: Any) -> list[Any]:
    """Return the stored rows that a closure, a partial or a method has besides its arguments."""
    if (bindings := bindings_of(function)) is None:
        return []
    values = *bindings.positional, *(bindings.named or {}).values(), *bindings.variables
    return [each for each in values if _key_of(each) is not None]


def row_content(value: Any) -> Sequence[object] | None:
    """Return a row's key, or else its attributes that no default generates. Return None for any other value."""
    if (key := _key_of(value)) is not None:
        return key
    kind = cast("Any", type(value))
    if is_of(kind, "django.db.models", "Model"):
        generated = {each.attname for each in value._meta.concrete_fields if _is_generated(each)}
    elif is_row_class(kind):
        generated = set[str]()  # SQLAlchemy applies its defaults only when it inserts the row.
    else:
        return None
    return sorted(each for each in value.__dict__.items() if each[0] not in generated and not each[0].startswith("_"))


def _digest(reduced: object) -> str:
    return blake2b(ascii(reduced).encode(), digest_size=_DIGEST_BYTES).hexdigest()


class _RowReducer(Reducer):
    def __init__(self, clock_readings_ms: Container[int]) -> None:
        super().__init__(clock_readings_ms)
        self.keys: list[RowKey] = []
        self.has_hidden_data = False
        self.is_opaque = False

    def reduce_object(self, value: Any) -> object:
        is_leaf = shape_of(type(value)) == "leaf"
        if (key := _key_of(value, value.__class__)) is not None:  # A lazy object claims the class of its row.
            self.keys.append(key)
            self.has_hidden_data |= is_leaf
            return "row", *key
        if not is_leaf:
            return super().reduce_object(value)
        if (scalar := plain_scalar(value)).__class__ is not value.__class__:
            self.has_hidden_data = True
            return self.reduce(scalar)
        if (members := _distinguishing_values(value)) is not None or (members := array_members(value)) is not None:
            self.is_opaque = True
        elif (members := _hidden_members(value)) is None:
            self.is_opaque = True
            attributes: Mapping[str, Any] = getattr(value, "__dict__", {})
            members = {name: each for name, each in [*attributes.items()] if _key_of(each) is not None}
            if not members and (key := _id_of(value)) is not None:
                self.keys.append(key)
                members = key.values
        self.has_hidden_data |= bool(members)
        return "object", self.reduce(members)


def _id_of(value: Any) -> RowKey | None:
    """Return the key of an object that no ORM describes, such as an ``Account`` with an ``id`` or an ``account_id``."""

    def is_id(name: object) -> bool:
        return str(name).replace("_", "").lower() in ("id", "pk", f"{value.__class__.__name__.lower()}id")

    slots = {name: getattr(value, name, None) for name in getattr(value.__class__, "__slots__", ()) if is_id(name)}
    attributes: dict[Any, Any] = {**getattr(value, "__dict__", {}), **slots}
    ids = [plain_scalar(each) for name, each in attributes.items() if is_id(name)]
    texts = sorted(str(each) for each in ids if isinstance(each, int | str | UUID))
    return RowKey("(object)", tuple(texts)) if texts else None


def _key_of(value: Any, claimed_class: Any = None) -> RowKey | None:
    """Return the key of a row, without a query. Return None for any other value, and for a row without a key."""
    kind: Any = claimed_class or cast("Any", type(value))
    if is_of(kind, "django.db.models", "Model"):
        if value._state.adding and _is_generated(value._meta.pk):
            return None
        table, values = value._meta.db_table, [getattr(value, each.attname) for each in _key_fields(value._meta)]
    elif is_row_class(kind):
        state = loaded_orm().attributes.instance_state(value)
        mapper = state.mapper
        table = getattr(mapper.local_table, "fullname", kind.__name__)
        values = state.identity or [state.dict.get(mapper.get_property_by_column(c).key) for c in mapper.primary_key]
    elif is_of(kind, "sqlalchemy.engine", "Row"):
        table, values = _selected_key(value)
    else:
        return None
    if all(each is None for each in values):
        return None
    return RowKey(
        str(table), tuple(each.hex() if isinstance(each, bytes | memoryview) else str(each) for each in values)
    )


def _selected_key(row: Any) -> tuple[str, list[Any]]:
    """Return the table and primary key of a query's row that has the whole key, and only columns of that table."""
    positions: dict[Any, int] = {
        column: position
        for column, position in getattr(row, "_key_to_index", {}).items()
        if is_of(getattr(column, "table", None).__class__, "sqlalchemy", "Table")
    }
    tables = {column.table for column in positions}
    if len(tables) != 1 or {*positions.values()} != {*range(len(row))}:
        return "", []
    table, values = tables.pop(), {column.name: row[position] for column, position in positions.items()}
    names = [column.name for column in table.primary_key]
    return table.fullname, [values[name] for name in names] if values.keys() >= {*names} else []


def _key_fields(options: Any) -> Sequence[Any]:
    return getattr(options, "pk_fields", None) or [options.pk]


def _is_generated(field: Any) -> bool:
    """Return whether a field of Django may get another value each time that an object is created."""
    return bool(field.has_default() and callable(field.default))


def _distinguishing_values(value: Any) -> Any:
    """Return the unique columns and the references of a row without a key. Return None for any other value."""
    kind = value.__class__
    if is_of(kind, "django.db.models", "Model"):
        fields = [each for each in value._meta.concrete_fields if each.unique or each.is_relation]
        names = [each.attname for each in fields if not _is_generated(each)]
    elif is_row_class(kind):
        mapper = loaded_orm().attributes.instance_state(value).mapper
        names = [name for name, each in mapper.columns.items() if each.foreign_keys or getattr(each, "unique", False)]
        names += mapper.relationships.keys()
    else:
        return None
    return _without_times((name, value.__dict__.get(name)) for name in names)


def _hidden_members(value: Any) -> Any:
    """Return the data in a query, a query's result or a rare container; otherwise None."""
    kind = value.__class__
    if is_of(kind, "django.db.models", "QuerySet"):
        return _query_of(value) if value._result_cache is None else value._result_cache
    if issubclass(kind, Sequence | ValuesView) or is_of(kind, "asyncpg", "Record"):
        return [*value]
    return value.__dict__ if kind is SimpleNamespace else None


def _query_of(queryset: Any) -> list[Any]:
    """Return what selects the rows of a query that has not run. Running it would hand the step stale rows."""
    query = queryset.query.clone()
    try:
        parameters = query.get_compiler(queryset.db).compile(query.where)[1]
    except tuple(getattr(sys.modules["django.core.exceptions"], name) for name in ("EmptyResultSet", "FullResultSet")):
        parameters = ()
    texts = sorted(
        str(int(each) if isinstance(each, int) else each) for each in parameters if isinstance(each, str | int | UUID)
    )
    return [queryset.model._meta.db_table, query.low_mark, [each for each in texts if not _TIME.match(each)]]


def _without_times(values: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """A time is left out because a repetition reads the clock anew, and None so that a model may gain a column."""
    return {name: each for name, each in values if each is not None and not isinstance(each, datetime)}
