"""The copy of a handler's object on which its steps work, and the edits in it that are not recorded yet.

::

    the handler's object ── refresh ──▶ working copy ── note ──▶ pending edits ── commit ──▶ a step's record
             ▲                                ▲                       │ discard                    │
             │                                └───────────────────────┘                            │
             └───────────────────────────── the handler applies it ────────────────────────────────┘

A *writer* is any object that stands for one execution of a step. The *committed* content of a part is what the
handler's part will hold once it has applied all records so far, so the paths in a record refer to that content.
Each part that steps have changed has a `History`, which tells their edits apart.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import secrets
from collections import ChainMap, deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, chain, filterfalse, pairwise
from typing import Any, NamedTuple

from msgspec import Struct

from holdfast import InvalidValue
from holdfast._values.classes.encoding import is_secret
from holdfast._values.classes.handles import is_from_library, is_resource
from holdfast.agents._recording.values import encode, warn_once
from holdfast.agents._shared_data.aliases import AliasWriter, occurrences
from holdfast.agents._shared_data.changes import Change, Changes, merge, perform, target_of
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
from holdfast.agents._shared_data.history import Edit, History, ListHistory

_SCALARS = (str, bytes, int, float, type(None))


class _Difference(NamedTuple):
    """A change in a record, with a path that starts at its part."""

    part: Any
    change: Change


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
        self._pending: list[Edit] = []
        self._recorded_for: set[object] = set()  # the writers that may have made an edit which another has recorded
        self._histories: dict[int, History] = {}  # by the id of each part that steps have changed
        self._added = Snapshot()  # the parts that steps have put in
        self._recorded: set[int] = set()  # the ids of those that a record has had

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
            stale += [self._sources[key] for key in self._histories if key in self._sources]
            self._histories, self._added, self._recorded = {}, Snapshot(), set()
        for part in stale:
            twin = self._copier.twins[id(part)]
            if id(twin) not in self._histories:
                content = content_of(part)
                self._originals.update(part, content)
                self._copy(parts_among(values_in(content), self._opaque))
                self._fill(twin, self._copier.content_of_twin(content), is_idle)
        return is_usable

    def note(self, writers_so_far: Callable[[], Collection[object]]) -> None:
        """Find the changes since the last call. ``writers_so_far`` returns those that may have made them."""
        new_parts: dict[int, Collection[object]] = {}
        for snapshot in (self._added, self._twins):
            for part in snapshot.changed():
                before, after = snapshot.contents[id(part)], content_of(part)
                writers = writers_so_far()
                self._note(self._history_of(part), before, after, writers)
                snapshot.update(part, after)
                if not self._is_held(id(part)):
                    new_parts[id(part)] = writers
        for key, path in self._paths(set(new_parts), self._latest_content).items():
            if key in new_parts:
                self._depend_on(path, new_parts[key])

    def commit(self, writer: object) -> Changes:
        """Return the record of a writer's edits. Raises InvalidValue if a value can't be recorded."""
        own = {edit for edit in self._pending if writer in edit.writers or writer in edit.dependents}
        others = (edit.writers for edit in own if not edit.is_neutral)
        self._recorded_for = self._recorded_for.union(*others) - {writer}
        if not own:
            return []
        previews = {key: each.preview(own) for key, each in self._histories.items() if not own.isdisjoint(each.edits)}
        net = [_Difference(self._histories[key].part, each) for key, (_, found) in previews.items() for each in found]
        unfinished = set(self._pending) - own
        contents = {
            key: previews[key][0] if key in previews else history.committed
            for key, history in self._histories.items()
            if not unfinished.isdisjoint(history.edits)
        }
        changes = self._record(net, contents)
        for edit in own:
            edit.is_committed = True
        self._pending = [edit for edit in self._pending if not edit.is_committed]
        for key, (content, _) in previews.items():
            (history := self._histories[key]).committed = content
            if key not in contents:
                history.restart(self._latest_content(history.part))
        return [secrets.token_hex(8), *changes] if changes else []

    def discard(self, writer: object) -> bool:
        """Undo the edits that only this writer can have made. Return whether one that it may have made stays, or
        another writer may have computed a value from one."""
        stays = writer in self._recorded_for
        self._recorded_for.discard(writer)
        for edit in self._pending:
            if writer in edit.writers and not edit.is_neutral:
                stays |= bool((edit.writers | edit.dependents) - {writer})
            edit.writers.discard(writer)
            edit.dependents.discard(writer)
        undone = {edit for edit in self._pending if not (edit.writers or edit.dependents)}
        self._pending = [edit for edit in self._pending if edit not in undone]
        for history in self._histories.values() if undone else ():
            if not undone.isdisjoint(history.edits):
                stays |= history.is_built_on(undone)
                self._fill(history.part, history.undo(undone))
        return stays

    def _history_of(self, part: Any) -> History:
        if id(part) not in self._histories:
            content = self._latest_content(part)
            self._histories[id(part)] = (ListHistory if type(content) is list else History)(part, content)
        return self._histories[id(part)]

    def _note(self, history: History, before: Any, after: Any, writers: Collection[object]) -> None:
        edits = history.note(before, after, writers)
        self._pending += edits
        sets = [edit for edit in edits if edit.change[0] == "set"]
        self._watch([edit.change[2] for edit in sets])
        for edit in sets:
            edit.is_neutral = type(edit.change[2]) in (list, dict, set) and not edit.change[2]

    def _depend_on(self, path: list[Any], writers: Collection[object]) -> None:
        """Keep the edits that have put in the part at this path for the writers that have changed it."""
        parts = [*accumulate(path, lambda owner, step: self._latest_content(owner)[step], initial=self.value)]
        for inner, owner in pairwise(reversed(parts)):
            if self._is_held(id(inner)):
                return
            for edit in self._histories[id(owner)].edits if id(owner) in self._histories else ():
                if edit.change[2] is inner:
                    edit.dependents.update(writers)

    def _record(self, net: list[_Difference], contents: dict[int, Any]) -> list[Change]:
        """Return the changes of a record. It has ``contents`` for the parts in which other edits are pending."""
        counts = occurrences([each.change[2] for each in net], self._opaque, self._is_held, contents)
        wanted = {id(each.part) for each in net}.union(filter(self._is_held, counts))
        paths = self._paths(wanted, self._committed_content)
        # Inner parts come first, because a change of an outer one may move them.
        placed = sorted((each for each in net if id(each.part) in paths), key=lambda each: -len(paths[id(each.part)]))
        counts = occurrences([each.change[2] for each in placed], self._opaque, paths.__contains__, contents)
        aliases = AliasWriter(counts, paths, self._opaque, contents)
        written = [aliases.write(each.change[2]) for each in placed]
        is_recorded = [self._is_recorded(each, written[at], paths[id(each.part)]) for at, each in enumerate(placed)]
        changes: list[Change] = [["aliases", [], aliases.targets]] if aliases.targets and any(is_recorded) else []
        for at, (part, (operation, key, value)) in enumerate(placed):
            path = [*paths[id(part)], *key]
            if is_recorded[at]:
                changes.append([operation, path, written[at]])
            else:
                keep_unrecorded(
                    value if operation in ("extend", "replace") else [value], self._opaque, self._twins.contents
                )
                with suppress(LookupError, TypeError):  # The part is in a record that the handler has yet to apply.
                    if (target := target_of(self._original, [operation, path, value])) is not part:
                        perform(target, [operation, path, value])
        self._recorded.update(filter(self._added.contents.__contains__, counts))  # The id of another may be reused.
        return changes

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

    def _watch(self, values: list[Any]) -> None:
        known = ChainMap(self._twins.contents, self._added.contents)
        for batch in batches(parts_among(values, self._opaque), self._opaque, known):
            self._added.add(batch)

    def _is_known(self, part: Any) -> bool:
        return id(part) in self._twins.contents or id(part) in self._added.contents

    def _is_held(self, key: int) -> bool:
        """Return whether the part with this id is, or has been, in the committed contents."""
        return key in self._twins.contents or key in self._recorded

    def _paths(self, wanted: set[int], read: Callable[[Any], Any]) -> dict[int, list[Any]]:
        """Return the path to each of these parts that the contents hold which ``read`` returns."""
        paths: dict[int, list[Any]] = {id(self.value): []}
        waiting, missing = deque([self.value]), wanted - {id(self.value)}
        while waiting and missing:
            content = read(owner := waiting.popleft())
            for key, each in content.items() if type(content) is dict else enumerate(content):
                if type(content) is not set and (self._is_known(each) or is_tuple(each)) and id(each) not in paths:
                    paths[id(each)] = [*paths[id(owner)], key]
                    missing.discard(id(each))
                    waiting.append(each)
        return paths

    def _committed_content(self, owner: Any) -> Any:
        return self._histories[id(owner)].committed if id(owner) in self._histories else self._latest_content(owner)

    def _latest_content(self, owner: Any) -> Any:
        return owner if is_tuple(owner) else self._snapshot_of(owner).contents[id(owner)]

    def _is_recorded(self, edit: _Difference, written: Any, path: list[Any]) -> bool:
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

    def _is_handle(self, edit: _Difference, owners: list[Any]) -> bool:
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

    def _may_stay_in_process(self, edit: _Difference, owners: list[Any]) -> bool:
        """Return whether a change sets a secret or a client, or is in a part that release 0.4 did not look into."""
        operation, _, value = edit.change
        if operation == "set" and (is_resource(value) or any(map(is_secret, map(type, leaves(value, self._opaque))))):
            return True
        return bool(_objects_among(owners)) or any(isinstance(each, deque | tuple | Struct) for each in owners)


def _objects_among(owners: list[Any]) -> list[Any]:
    return [each for each in owners if is_object(each) or not is_data(type(each), ())]
