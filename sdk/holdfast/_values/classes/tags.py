"""Looks up the tag under which a class is recorded. `holdfast._values.classes.table` has the tags."""

from __future__ import annotations

from collections.abc import Callable
from enum import Flag, auto
from typing import Any, NamedTuple

from holdfast._values.changes import cached_by_class
from holdfast._values.dates import standard_date_class

Convert = Callable[[Any], Any]


class Records(Flag):
    """The kinds of records in which a tag is written. Every reader knows all tags."""

    STEP = auto()
    AGENT = auto()
    BASIC = auto()
    """An agent's record without tables, arrays and the like. Journals before `TABLE_RULES` have no other."""


class _Row(NamedTuple):
    tag: str
    write: Convert
    records: Records


class Tags:
    """A table of classes, each with its tag, and with functions to and from simpler values."""

    def __init__(self) -> None:
        self._exact: dict[type | str, _Row] = {}
        self._bases: dict[str, _Row] = {}
        self.readers: dict[str, Convert] = {}

    def register(
        self, kind: type | str, tag: str, write: Convert, read: Convert, records: Records = Records.STEP | Records.AGENT
    ) -> None:
        """Record instances of exactly this class as ``write(value)``.

        Give the class of an optional package as its `library_name`, so that the package need not be imported.
        """
        self._exact[kind] = _Row(tag, write, records)
        self.readers[tag] = read

    def register_base(self, name: str, tag: str, write: Convert, read: Convert) -> None:
        """Like `register`, for the class with this `library_name` and all its subclasses."""
        self._bases[name] = _Row(tag, write, Records.STEP | Records.AGENT)
        self.readers[tag] = read

    def writer(self, kind: Any, records: Records) -> _Row | None:
        exact = self._exact.get(kind) or self._exact.get(library_name(kind))
        row = exact or next(filter(None, map(self._bases.get, map(library_name, kind.__mro__))), None)
        return row if row is not None and records in row.records else None


@cached_by_class
def library_name(kind: Any) -> str:
    """Return a name such as "pandas.Series". Packages move their classes between their own modules."""
    kind = standard_date_class(kind) or kind
    return f"{str(kind.__module__).partition('.')[0]}.{kind.__name__}"
