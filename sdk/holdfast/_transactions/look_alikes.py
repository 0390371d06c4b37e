"""Notices a loop whose calls differ only inside objects that have no key, such as unsaved rows.

The attributes of such an object, its *content*, don't count in a call's record: a repetition may compute them anew,
like a client's token or a salted hash. So other content is a mix-up only with further evidence:

* The content to which a stored result belongs turns up in another call that looks alike, and would be written twice.
* The parameter is a row, and *telling*: two calls of one execution have differed in nothing but its content.

Any other object may be a client, whose new token can't be told from another item.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from enum import Enum
from hashlib import blake2b
from itertools import islice
from typing import Any, cast

from msgspec.structs import replace

from holdfast._handler.sameness.digest import SHOWN_AS_TEXT, Reducer
from holdfast._transactions.arguments import row_content
from holdfast._transactions.calls import Call, Record

VALUES_MAX = 1_000
"""Of one argument, nearest first. A client may lead to much of the process's memory."""
_SCALARS = (str, bytes, int, float, type(None), Enum, *SHOWN_AS_TEXT)
_READERS: dict[type, Callable[[Any], Iterable[object]]] = {
    dict: vars(dict)["items"],
    list: vars(list)["__iter__"],
    tuple: vars(tuple)["__iter__"],
}
_Item = tuple[tuple[str, ...], str, str]
"""A call's `Record.values`, with one parameter and its content."""


class LookAlikes:
    """What one execution of a step knows about the direct calls of one function that has no identity."""

    def __init__(self) -> None:
        self.telling: set[str] = set()
        self._rows: set[str] = set()  # The parameters that have been given a row.
        self._displaced: set[_Item] = set()  # Their stored results went to calls with other contents.
        self._unmatched: set[_Item] = set()  # They were passed, and have not got a stored result of their own.
        self._changed: set[str] = set()  # The parameters of the displaced items.
        self._first: dict[tuple[str, ...], dict[str, str]] = {}  # By `Record.values`, the first call's contents.
        self._previous: dict[str, tuple[object, str]] = {}  # By parameter, the latest object and its content.

    @property
    def are_mixed_up(self) -> bool:
        """Whether a call may have got the stored result of another item."""
        return bool(self.telling & self._changed & self._rows or self._displaced & self._unmatched)

    def with_contents(self, call: Call, data: Mapping[str, Any]) -> Call:
        """An object that is passed again and again is no item of the loop, however it changes meanwhile."""
        contents: dict[str, str] = {}
        for name, value in data.items():
            if call.arguments[name].is_opaque:
                previous = self._previous.get(name)
                contents[name] = previous[1] if previous and previous[0] is value else _content_of(value)
                self._previous[name] = value, contents[name]
                if row_content(value) is not None:
                    self._rows.add(name)
        return call._replace(record=replace(call.record, contents=contents)) if contents else call

    def compared(self, call: Call) -> Call:
        """Compare a call with the execution's earlier ones, and return it with what that has shown."""
        record = call.record
        self._unmatched |= _items_of(record)
        self.telling |= record.other_contents(self._first.setdefault(record.values, record.contents))
        return call._replace(record=replace(record, telling=sorted(self.telling)))

    def note_stored(self, record: Record, stored: Record) -> None:
        self._changed |= record.other_contents(stored.contents)
        self._displaced |= _items_of(stored) - _items_of(record)
        self._unmatched -= _items_of(stored) & _items_of(record)


def _items_of(record: Record) -> set[_Item]:
    return {(record.values, name, content) for name, content in record.contents.items()}


def _content_of(argument: object) -> str:
    """Return a digest of the plain values in an argument, except times. It is stored, and so must not change."""
    reducer, found = Reducer(()), list[object]()
    waiting, room = deque([argument]), VALUES_MAX
    while waiting:
        kind = type(value := waiting.popleft())
        if issubclass(kind, _SCALARS):
            found.append(None if issubclass(kind, datetime) else reducer.reduce(value))
        else:
            members = [*islice(_members_of(value), room)]
            found.append((kind.__name__, len(members)))
            waiting += members
            room -= len(members)
    return blake2b(ascii(found).encode(), digest_size=10).hexdigest()


def _members_of(value: Any) -> Iterable[object]:
    """No method of the value's own class runs, since that of a lazy container might send a request."""
    kind = cast("Any", type(value))
    for container, read in _READERS.items():
        if issubclass(kind, container):
            return read(value)
    if kind in (set, frozenset):
        return sorted(str(each) for each in value.copy() if isinstance(each, _SCALARS))
    if (content := row_content(value)) is not None:
        return content
    state: Any = None if issubclass(kind, type) else object.__getstate__(value)
    parts: Any = state if state.__class__ is tuple else (state,)  # With slots, it is a pair of dicts.
    items: list[tuple[object, object]] = [each for part in parts if part for each in [*part.items()]]
    items.sort(key=lambda each: str(each[0]))
    return items
