"""The direct calls of one function that earlier executions of a step have committed under their positions.

A loop pauses when its rows have moved, and its author then gives the function an identity. The calls that it has made
so far have none, and must not be committed again. So a call with an identity is compared with each of them:

* It is *the same* if the arguments from which its identity is computed are equal.
* It is *another* if its identity contains the key of an argument, and the earlier call had another key there; or if
  the earlier call has turned out to have another identity.
* Otherwise nothing tells, and the invocation pauses again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from holdfast._transactions.calls import Call, Record

_Field = Literal["kind", "key", "value"]
_Index = dict[tuple[str | None, ...], set[str]]


class EarlierCall(NamedTuple):
    reference: str
    position: int
    record: Record


class EarlierCalls:
    """A loop may have made many thousands, so they are searched through indexes."""

    def __init__(self, calls: Sequence[EarlierCall]) -> None:
        self._calls = calls
        self._unrecognized = {each.reference for each in calls}
        self._identities: dict[str, str] = {}  # Of the calls that were recognized, by reference.
        self._indexes: dict[tuple[_Field, tuple[str, ...]], _Index] = {}
        self._by_values: dict[tuple[str, ...], list[EarlierCall]] = {}
        for each in calls:
            self._by_values.setdefault(each.record.values, []).append(each)
        self.telling = {name for each in calls for name in each.record.telling}
        self._positions: dict[tuple[str | None, ...], list[int]] = {}
        for each in calls:
            self._positions.setdefault(self._look_of(each.record), []).append(each.position)

    def _look_of(self, record: Record) -> tuple[str | None, ...]:
        return *record.values, *map(record.contents.get, self.telling)

    def has_moved(self, call: Call, position: int) -> bool:
        """Return whether a call without an identity was committed at a later position, and not at its own."""
        positions = self._positions.get(self._look_of(call.record), [])
        return position not in positions and max(positions, default=0) > position

    def find(self, call: Call) -> str | None:
        """Return the reference of the earlier call that is the same as this one, which has an identity."""
        assert call.identity is not None
        if not self._calls:
            return None
        names = call.identity.sources()
        names += ("(bound)",) * ("(bound)" in call.arguments)
        sources = [call.arguments[name] for name in names]
        if not sources or any(each.is_opaque and not each.is_named_in(call.identity.text) for each in sources):
            return None
        same = {*self._index("value", names).get(_fields_of(call, "value", names), ())}
        if not any(each.has_hidden_data for each in sources):  # Then a record of release 0.5 tells too.
            same.update(each.reference for each in self._by_values.get((call.record.data,), ()))
        if any(self._identities.setdefault(each, call.identity.digest) != call.identity.digest for each in same):
            self._unrecognized |= same  # The identity depends on more than the records have, such as a changed column.
            return None
        self._unrecognized -= same
        return min(same, default=None)

    def may_include(self, call: Call) -> bool:
        """Return whether a call that `find` has not found may be among them nevertheless."""
        assert call.identity is not None
        if not self._unrecognized:
            return False
        names = tuple(each for each in call.identity.sources() if call.arguments[each].is_named_in(call.identity.text))
        kinds = _fields_of(call, "kind", names)
        suspects = [references for each, references in self._index("kind", names).items() if each != kinds]
        suspects.append(self._index("key", names).get(_fields_of(call, "key", names), set()))
        return not all(map(self._unrecognized.isdisjoint, suspects))

    def _index(self, field: _Field, names: tuple[str, ...]) -> _Index:
        """Return the references, by that field of these parameters."""
        if (field, names) not in self._indexes:
            index: _Index = {}
            for each in self._calls:
                stored = each.record.parameters or {}
                key = tuple(getattr(stored[name], field) if name in stored else None for name in names)
                index.setdefault(key, set()).add(each.reference)
            self._indexes[field, names] = index
        return self._indexes[field, names]


def _fields_of(call: Call, field: _Field, names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(getattr(call.arguments[name].digests, field) for name in names)
