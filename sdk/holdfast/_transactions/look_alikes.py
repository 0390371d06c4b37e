"""Notices a loop whose calls differ only inside objects that have no key, such as unsaved rows.

The attributes of such an object, its *content*, don't count in a call's record: a repetition may compute them anew,
like a client's token or a salted hash. But once two calls of one execution look alike and differ in the content of a
parameter, that parameter is *telling*: nothing else distinguishes the loop's items. A stored result then belongs to a
call only if that content is the same too.

A single call proves nothing, since another item can't be told from the same item with a new salt.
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


class LookAlikes:
    """What one execution of a step knows about the direct calls of one function that has no identity."""

    def __init__(self) -> None:
        self.telling: set[str] = set()
        self._changed: set[str] = set()  # The parameters whose content differed when a call got a stored result.
        self._first: dict[tuple[str, ...], dict[str, str]] = {}  # By `Record.values`, the first call's contents.
        self._previous: dict[str, tuple[object, str]] = {}  # By parameter, the latest object and its content.

    @property
    def are_mixed_up(self) -> bool:
        """Whether a call may have got the stored result of another item."""
        return not self.telling.isdisjoint(self._changed)

    def with_contents(self, call: Call, data: Mapping[str, Any]) -> Call:
        """An object that is passed again and again is no item of the loop, however it changes meanwhile."""
        contents: dict[str, str] = {}
        for name, value in data.items():
            if call.arguments[name].is_opaque:
                previous = self._previous.get(name)
                contents[name] = previous[1] if previous and previous[0] is value else _content_of(value)
                self._previous[name] = value, contents[name]
        return call._replace(record=replace(call.record, contents=contents)) if contents else call

    def compared(self, call: Call) -> Call:
        """Compare a call with the execution's earlier ones, and return it with what that has shown."""
        record = call.record
        self.telling |= record.other_contents(self._first.setdefault(record.values, record.contents))
        return call._replace(record=replace(record, telling=sorted(self.telling)))

    def note_stored(self, record: Record, stored: Record) -> None:
        self._changed |= record.other_contents(stored.contents)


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
    parts: Any = state if type(state) is tuple else (state,)  # With slots, it is a pair of dicts.
    return sorted((each for part in parts if part for each in [*part.items()]), key=lambda each: str(each[0]))
