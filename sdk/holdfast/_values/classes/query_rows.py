"""Rebuilds the rows of queries, whose classes or columns exist only once a query has run."""

from __future__ import annotations

from contextlib import closing
from functools import lru_cache
from importlib import import_module
from operator import itemgetter
from typing import Any, ClassVar

SHAPES_MAX = 1_024


def sqlalchemy_row(parts: list[Any]) -> Any:
    return import_module("sqlalchemy.engine").result_tuple(parts[0])(parts[1])


def sqlite_row(parts: list[Any]) -> Any:
    return import_module("sqlite3").Row(_sqlite_cursor(tuple(parts[0])), tuple(parts[1]))


@lru_cache(maxsize=SHAPES_MAX)
def _sqlite_cursor(names: tuple[str, ...]) -> Any:
    """A row takes the names of its columns only from a cursor."""
    columns = ", ".join('NULL AS "' + name.replace('"', '""') + '"' for name in names)
    with closing(import_module("sqlite3").connect(":memory:")) as connection:
        return connection.execute(f"SELECT {columns}")


class _NamedTuple(tuple[Any, ...]):
    """`collections.namedtuple` would pass recorded names to ``eval``."""

    __slots__ = ()
    _fields: ClassVar[tuple[str, ...]]

    def _asdict(self) -> dict[str, Any]:
        return dict(zip(self._fields, self, strict=True))

    def __repr__(self) -> str:
        members = ", ".join(f"{name}={each!r}" for name, each in self._asdict().items())
        return f"{type(self).__name__}({members})"


def named_tuple(parts: list[Any]) -> Any:
    """Return a stand-in for a named tuple whose class no module holds, as with pandas' ``itertuples``."""
    name, fields = parts
    return _tuple_class(name, tuple(fields))(fields.values())


@lru_cache(maxsize=SHAPES_MAX)
def _tuple_class(name: str, fields: tuple[str, ...]) -> Any:
    members = {field: property(itemgetter(at)) for at, field in enumerate(fields) if not field.startswith("__")}
    return type(name, (_NamedTuple,), {**members, "_fields": fields, "__slots__": ()})
