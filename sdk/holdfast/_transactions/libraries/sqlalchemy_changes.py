"""Reads from a SQLAlchemy session which rows its user has changed, for the warning in `left_changes`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from holdfast._transactions.calls import Record
from holdfast._transactions.left_changes import UNNAMED, CallersChanges, Changes, Left, LeftChanges, Row

_LEFT: WeakKeyDictionary[Any, tuple[ref[Any], LeftChanges]] = WeakKeyDictionary()
"""For each session in which a call has failed: the transaction of the latest failure, and what is left in it."""
_FLUSHED: WeakKeyDictionary[Any, Changes] = WeakKeyDictionary()
"""The attributes that each transaction has flushed, which a session forgets. Any query may flush."""
_WATCHED: WeakSet[Any] = WeakSet()


class SessionChanges(CallersChanges):
    """The uncommitted changes that a call finds in a blocking session. Create it before the session is flushed."""

    def __init__(self, session: Any, *, has_written: bool) -> None:
        self._session, self._root = session, session.get_transaction()
        _watch(session)
        self._flushed: Changes = {} if self._root is None else dict(_FLUSHED.get(self._root, {}))
        self._savepoints = _savepoints(session)
        innermost = session.get_nested_transaction() or self._root
        flushed = [state for kind in ("_new", "_dirty", "_deleted") for state in getattr(innermost, kind, ())]
        unflushed = _unflushed(session)
        self._states = dict.fromkeys(flushed if has_written else (), frozenset[str]()) | unflushed
        # After a failure, the only write may be its fence.
        self.is_unnamed = has_written and not self._states and self.left is None
        # An assignment of the same value counts here, since a repeated loop finds its first rows done.
        self.models = {each.class_.__name__ for each in (*self._states, *_states_of(session.dirty))}
        if has_written and not self._states:
            self.models.add(UNNAMED.model)
        left = self.left or LeftChanges()
        left.note_write(_by_row(unflushed))
        # After the flush, the session lists a row as changed even if it has only got the same value.
        same = {each: frozenset[str]() for each in _states_of(session.dirty) if each not in self._states}
        self._left_before = {**dict.fromkeys(_by_row(same)), **left.rows}

    @property
    def left(self) -> LeftChanges | None:
        found = _LEFT.get(self._session)
        return found[1] if found and found[0]() is self._root else None

    def leave(self, step: str, call: Record, models: set[str]) -> None:
        changes = {UNNAMED: frozenset[str]()} if self.is_unnamed else _by_row(self._states)
        rows = {
            row: Left(step, call, each or self._flushed.get(row, each), self._savepoints)
            for row, each in changes.items()
            if row.model in models
        }
        # The function's own writes were rolled back, so they have dealt with nothing.
        _LEFT[self._session] = ref(self._root), LeftChanges({**rows, **self._left_before})


def _watch(session: Any) -> None:
    from sqlalchemy import event

    if session not in _WATCHED:
        _WATCHED.add(session)
        event.listen(session, "after_flush", _note_flush)
        event.listen(session, "after_soft_rollback", _note_rollback)


def _note_flush(session: Any, _: object) -> None:
    changes, flushed = _by_row(_unflushed(session)), _FLUSHED.setdefault(session.get_transaction(), {})
    flushed.update({row: names | flushed.get(row, names) for row, names in changes.items() if names})
    if (found := _LEFT.get(session)) and found[0]() is not None:
        found[1].note_write(changes)


def _note_rollback(session: Any, transaction: Any) -> None:
    if found := _LEFT.get(session):
        found[1].note_rollback(ref(transaction))


def _savepoints(session: Any) -> tuple[object, ...]:
    """The references are weak, because a transaction would keep its session in `_LEFT` for good."""
    found: list[object] = []
    transaction = session.get_nested_transaction()
    while transaction is not None and transaction.nested:
        found.append(ref(transaction))
        transaction = transaction.parent
    return tuple(found)


def _states_of(objects: Iterable[Any]) -> list[Any]:
    from sqlalchemy.orm.attributes import instance_state

    return [instance_state(each) for each in objects]


def _unflushed(session: Any) -> dict[Any, frozenset[str]]:
    """Return the changed attributes for the state of each object. This loads nothing."""
    found = dict.fromkeys(_states_of([*session.new, *session.deleted]), frozenset[str]())
    for state in _states_of(session.dirty):
        assigned = [key for key in state.committed_state if key in state.attrs]
        if changed := frozenset(key for key in assigned if state.attrs[key].history.has_changes()):
            found[state] = changed
    return found


def _by_row(states: dict[Any, frozenset[str]]) -> Changes:
    """A new object has its key only after a flush."""
    return {Row(state.class_.__name__, state.key): each for state, each in states.items()}
