"""The copy of a handler's object on which its steps work, and the edits in it that are not recorded yet.

::

    the handler's object ── refresh ──▶ working copy ── note ──▶ pending edits ── commit ──▶ a step's record
             ▲                                ▲                       │ discard                    │
             │                                └───────────────────────┘                            │
             └───────────────────────────── the handler applies it ────────────────────────────────┘

A *writer* is any object that stands for one execution of a step. The *committed* content of a part is what the
handler's part will hold once it has applied all records so far, so the paths in a record refer to that content.

If parallel steps set the same number, each counts with its difference. So ``balance -= 30`` can be undone, or left out
of another step's record, although that step has subtracted from the result.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, chain, filterfalse
from operator import is_
from typing import Any

from msgspec import Struct

from holdfast import InvalidValue
from holdfast._values.classes.encoding import is_secret
from holdfast._values.classes.handles import is_from_library, is_resource
from holdfast._values.classes.rows import is_row_class
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._recording.values import AGENT_RULES, encode, warn_once
from holdfast.agents._shared_data.aliases import AliasWriter, occurrences
from holdfast.agents._shared_data.changes import (
    NUMBERS,
    Change,
    Changes,
    differences,
    merge,
    moved_keys,
    perform,
    target_of,
)
from holdfast.agents._shared_data.data import (
    Copier,
    Snapshot,
    are_clients,
    batches,
    content_of,
    fill,
    is_data,
    is_object,
    is_shared_client,
    is_tuple,
    keep_unrecorded,
    leaves,
    parts_among,
    values_in,
)

_SCALARS = (str, bytes, int, float, type(None))


@dataclass(eq=False, slots=True)
class _Edit:
    part: Any
    change: Change
    writers: set[object]
    """Those that may have made it. The first of them that commits records it."""
    previous: Any = None
    """The number that it has replaced with another number, or None."""
    is_committed: bool = False

    def replaces(self, earlier: _Edit) -> bool:
        if earlier.part is not self.part or self.change[0] in ("extend", "members", "move"):
            return False
        if self.previous is not None and earlier.previous is not None:
            return False
        return bool(self.change[0] == "replace" or self.change[1] == earlier.change[1])


class WorkingCopy:
    """A deep copy of the data in an object. Only the event loop calls its methods, while threads may change `value`."""

    def __init__(self, original: Any, roots: list[Any], opaque: tuple[type, ...]) -> None:
        """``roots`` are the outermost parts of ``original``."""
        self._original = original
        self._opaque = opaque
        self._copier = Copier(opaque)
        self._originals, self._twins = Snapshot(), Snapshot()
        self._sources: dict[int, Any] = {}  # the original of each twin
        self._copy(roots)
        self.value: Any = self._copier.twin_of(original)
        self._pending: list[_Edit] = []
        self._recorded_for: set[object] = set()  # the writers that may have made an edit which another has recorded
        self._committed: dict[int, tuple[Any, Any]] = {}  # each part that steps have changed, and its content
        self._added = Snapshot()  # the parts that steps have put in
        self._adding_edits: dict[int, _Edit] = {}  # by the id of such a part

    @property
    def size(self) -> int:
        """The number of parts."""
        return len(self._twins.contents)

    def uncopied(self) -> list[Any]:
        """Return the values that it shares with the original, such as files and tables, without the opaque ones."""
        parts = self._twins.contents | self._added.contents
        found: list[Any] = []
        level = [self.value, *chain.from_iterable(map(values_in, parts.values()))]
        while kinds := {kind for kind in {*map(type, level)} if not issubclass(kind, (*_SCALARS, *self._opaque))}:
            others = [each for each in level if type(each) in kinds and id(each) not in parts]
            found += filterfalse(is_tuple, others)
            level = [*chain.from_iterable(filter(is_tuple, others))]
        return found

    def has_edits_of(self, writer: object) -> bool:
        return any(writer in edit.writers for edit in self._pending)

    def refresh(self, is_idle: bool) -> bool:
        """Take over what has changed in the handler's object. Parts that steps have changed follow only if
        ``is_idle``, which means that no step runs and no record is on its way.

        Return False if a part has become a handle, such as a pool that was empty. Only a new copy would share it."""
        changed = self._originals.changed()
        stale = [part for part in changed if not are_clients(part if isinstance(part, list | deque) else ())]
        is_usable = len(stale) == len(changed)
        if is_idle and not is_usable:
            return False
        if is_idle:
            stale += [self._sources[key] for key in self._committed if key in self._sources]
            self._committed, self._added, self._adding_edits = {}, Snapshot(), {}
        for part in stale:
            twin = self._copier.twins[id(part)]
            if id(twin) not in self._committed:
                content = content_of(part)
                self._originals.update(part, content)
                self._copy(parts_among(values_in(content), self._opaque))
                self._fill(twin, self._copier.content_of_twin(content), is_idle)
        return is_usable

    def note(self, writers_so_far: Callable[[], Collection[object]]) -> None:
        """Find the changes since the last call. ``writers_so_far`` returns those that may have made them."""
        for snapshot in (self._added, self._twins):
            for part in snapshot.changed():
                before, after = snapshot.contents[id(part)], content_of(part)
                writers = writers_so_far()
                adding = self._adding_edits.get(id(part))
                if adding is not None and not adding.is_committed:  # Its value includes this change.
                    adding.writers.update(writers)
                    self._watch(list(values_in(after)), adding)
                else:
                    self._committed.setdefault(id(part), (part, before.copy()))
                    found: list[Any] = list(differences(before, after))
                    if type(after) is list and found and found[0][0] == "set" and self._is_ahead(part):
                        found = [["replace", [], list(after)]]  # Its indexes may differ in the committed content.
                    for change in (*found, *self._moves(part, before, after)):
                        self._pending.append(edit := _Edit(part, change, set(writers), _previous(before, change)))
                        self._watch(_values_of(change), edit)
                snapshot.update(part, after)

    def commit(self, writer: object) -> Changes:
        """Return the record of a writer's edits. Raises InvalidValue if a value can't be recorded."""
        own = [edit for edit in self._pending if writer in edit.writers]
        self._recorded_for = self._recorded_for.union(*(edit.writers for edit in own)) - {writer}
        if not own:
            return []
        net = self._net(own)
        values = [edit.change[2] for edit in net]
        counts = occurrences(values, self._opaque, self._is_held)
        paths = self._paths({id(edit.part) for edit in net}.union(filter(self._is_held, counts)))
        aliases = AliasWriter(counts, paths, self._opaque)
        # Inner parts come first, because a change of an outer one may move them.
        placed = sorted((edit for edit in net if id(edit.part) in paths), key=lambda edit: -len(paths[id(edit.part)]))
        written = {edit: aliases.write(edit.change[2]) for edit in placed}
        recorded = {edit for edit in placed if self._is_recorded(edit, written[edit], paths[id(edit.part)])}
        for edit in own:
            edit.is_committed = True
            content = self._committed[id(edit.part)][1]
            self._perform(content, edit)
            if edit.previous is not None:
                written[edit] = content[edit.change[1][0]]
        changes: list[Change] = [["aliases", [], aliases.targets]] if aliases.targets and recorded else []
        for edit in placed:
            operation, key, value = edit.change
            path = [*paths[id(edit.part)], *key]
            if edit in recorded:
                changes.append([operation, path, written[edit]])
            else:
                keep_unrecorded(_values_of(edit.change), self._opaque, self._twins.contents)
                with suppress(LookupError, TypeError):  # The part is in a record that the handler has yet to apply.
                    if (target := target_of(self._original, [operation, path, value])) is not edit.part:
                        perform(target, [operation, path, value])
        later: list[_Edit] = []
        for edit in reversed(self._pending[:]):
            if edit.is_committed:
                later.append(edit)
            elif any(each.replaces(edit) for each in later):
                edit.writers.clear()
        self._pending = [edit for edit in self._pending if edit.writers and not edit.is_committed]
        return [secrets.token_hex(8), *changes] if changes else []

    def discard(self, writer: object) -> bool:
        """Undo the edits that only this writer can have made. Return whether one that it may have made stays."""
        stays = writer in self._recorded_for or any(edit.writers > {writer} for edit in self._pending)
        self._recorded_for.discard(writer)
        for edit in self._pending:
            edit.writers.discard(writer)
        undone = {id(edit.part) for edit in self._pending if not edit.writers}
        self._pending = [edit for edit in self._pending if edit.writers]
        for key in undone:
            part, committed = self._committed[key]
            content = committed.copy()
            for edit in self._pending:
                if edit.part is part:
                    self._perform(content, edit)
            self._fill(part, content)
        return stays

    def _net(self, edits: list[_Edit]) -> list[_Edit]:
        """Sum up the edits of each part, so that a record has no value which was there only for a while."""
        by_part: dict[int, list[_Edit]] = {}
        for edit in edits:
            by_part.setdefault(id(edit.part), []).append(edit)
        net: list[_Edit] = []
        for key, own in by_part.items():
            part, before = self._committed[key]
            if len(own) == 1 or is_row_class(part.__class__):  # What a row has yet to save depends on each edit.
                net += own
                continue
            after = before.copy()
            for edit in own:
                self._perform(after, edit)
            changes = (*differences(before, after), *self._moves(part, before, after))
            net += (_Edit(part, change, set()) for change in changes)
        return net

    @staticmethod
    def _moves(part: Any, before: Any, after: Any) -> list[Change]:
        keeps_order = isinstance(part, dict) and not began_on_earlier_sdk(AGENT_RULES)
        return [["move", [], keys]] if keeps_order and (keys := moved_keys(before, after)) else []

    def _copy(self, roots: list[Any]) -> None:
        for originals, twins in self._copier.copy_parts(roots):
            self._originals.add(originals)
            self._twins.add(twins)
            self._sources.update(zip(map(id, twins.parts), originals.parts, strict=True))

    def _fill(self, part: Any, content: Any, is_idle: bool = False) -> None:
        """Give a part this content. What a thread has changed since `note` stays, and the next `note` finds it."""
        snapshot = self._snapshot_of(part)
        if is_idle:
            fill(part, content)
        else:
            merge(part, snapshot.contents[id(part)], content)
        snapshot.update(part, content)

    def _snapshot_of(self, part: Any) -> Snapshot:
        return self._twins if id(part) in self._twins.contents else self._added

    def _watch(self, values: list[Any], edit: _Edit) -> None:
        roots = [part for part in parts_among(values, self._opaque) if id(part) not in self._added.contents]
        for batch in batches(roots, self._opaque, self._twins.contents):
            self._added.add(batch)
            self._adding_edits.update(dict.fromkeys(map(id, batch.parts), edit))

    def _is_ahead(self, part: Any) -> bool:
        """Return whether a list differs from its committed content."""
        committed, now = self._committed[id(part)][1], self._snapshot_of(part).contents[id(part)]
        return len(committed) != len(now) or not all(map(is_, committed, now))

    def _is_held(self, key: int) -> bool:
        """Return whether the part with this id is, or has been, in the committed contents."""
        return key in self._twins.contents or (key in self._adding_edits and self._adding_edits[key].is_committed)

    @staticmethod
    def _perform(content: Any, edit: _Edit) -> None:
        operation, key, value = edit.change
        if edit.previous is not None and type(now := content.get(key[0], 0)) in NUMBERS and now != edit.previous:
            with suppress(TypeError):  # A Decimal and a float can't be added.
                value = now + (value - edit.previous)
        perform(content, [operation, key, value])

    def _paths(self, wanted: set[int]) -> dict[int, list[Any]]:
        """Return the path to each of these parts that the committed contents still hold."""
        paths: dict[int, list[Any]] = {id(self.value): []}
        waiting, missing = deque([self.value]), wanted - {id(self.value)}
        while waiting and missing:
            content = self._committed_content(owner := waiting.popleft())
            for key, each in content.items() if type(content) is dict else enumerate(content):
                is_known = id(each) in self._twins.contents or id(each) in self._added.contents or is_tuple(each)
                if type(content) is not set and is_known and id(each) not in paths:
                    paths[id(each)] = [*paths[id(owner)], key]
                    missing.discard(id(each))
                    waiting.append(each)
        return paths

    def _committed_content(self, owner: Any) -> Any:
        if id(owner) in self._committed:
            return self._committed[id(owner)][1]
        return owner if is_tuple(owner) else self._snapshot_of(owner).contents[id(owner)]

    def _is_recorded(self, edit: _Edit, written: Any, path: list[Any]) -> bool:
        """Return False for a change that stays in the process. Raises InvalidValue."""
        owners = [*accumulate(path, lambda owner, step: self._committed_content(owner)[step], initial=self.value)]
        if any(map(is_shared_client, owners)):
            return False
        recorded = [path, edit.change[1], written]
        with suppress(InvalidValue):
            encode(recorded, exact=True, basic=True)
            return True
        if self._is_handle(edit, owners):
            return False
        may_stay = self._may_stay_in_process(edit, owners)
        try:
            encode(recorded, basic=may_stay)
        except InvalidValue as error:
            place = ".".join(map(str, [*path, *edit.change[1]])) or "the items"
            problem = (
                f"{error}. The change is to `{place}` in a {type(self.value).__qualname__}; keep secrets and the state "
                "of a client in a subclass of contextlib.AbstractContextManager, which is neither copied nor recorded"
            )
            if not may_stay:
                raise InvalidValue(problem) from None
            warn_once(f"a replay will lack a tool's change: {problem}")
            return False
        return True

    def _is_handle(self, edit: _Edit, owners: list[Any]) -> bool:
        """Return whether a value that can't be recorded is a handle, a cached value or a library's state."""
        operation, key, value = edit.change
        if operation == "set" and (
            isinstance(getattr(edit.part.__class__, str(key[0]), None), cached_property)
            or (is_resource(value) and (are_clients([value]) or not is_object(value)))
        ):
            return True
        if not (objects := _objects_among(owners)):
            return False
        if any(is_from_library(each.__class__) for each in objects):
            return True
        if operation != "set":
            return are_clients(value)
        is_handle = (
            hasattr(value, "__dict__") and not is_secret(value.__class__) and not parts_among([value], self._opaque)
        )
        return is_handle or (edit.part is objects[-1] and any(map(is_resource, leaves(value, self._opaque))))

    def _may_stay_in_process(self, edit: _Edit, owners: list[Any]) -> bool:
        """Return whether a change sets a secret or a client, or is in a part that release 0.4 did not look into."""
        operation, _, value = edit.change
        if operation == "set" and (is_resource(value) or any(map(is_secret, map(type, leaves(value, self._opaque))))):
            return True
        return bool(_objects_among(owners)) or any(isinstance(each, deque | tuple | Struct) for each in owners)


def _objects_among(owners: list[Any]) -> list[Any]:
    return [each for each in owners if is_object(each) or not is_data(type(each), ())]


def _values_of(change: Change) -> list[Any]:
    return change[2] if change[0] in ("extend", "replace") else [change[2]]


def _previous(before: Any, change: Change) -> Any:
    operation, key, value = change
    is_number = operation == "set" and type(before) is dict and type(value) in NUMBERS
    return before.get(key[0], 0) if is_number and type(before.get(key[0], 0)) in NUMBERS else None
