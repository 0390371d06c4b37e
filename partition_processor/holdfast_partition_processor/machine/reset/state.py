"""What a reset means for the state of a workflow or a virtual object.

A workflow's run is the only writer of its state, and so is a paused handler, which still holds its object. The writes
that a reset drops are then rolled back. An object whose handler has ended may have served other calls since, so its
state stays as it is, and the reset has doubts if the handler would go on from an outdated value or change one twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto.journal.framing import MessageType as M

_NAMES_SHOWN_MAX = 5


@dataclass(frozen=True)
class Value:
    source: Entry | None
    """The entry that has the value, which is not kept in memory. None if the name has no value."""
    until_ms: int = 0
    """When it expires; 0 for never."""

    @property
    def content(self) -> bytes | None:
        return None if self.source is None else bytes(self.source.message.value.content)


@dataclass(frozen=True)
class StatePlan:
    restored: dict[bytes, Value] = field(default_factory=dict)
    doubts: tuple[str, ...] = ()


_ABSENT = Value(None)


def plan_state(storage: t.TableReader, run: RecordedRun, cut: int, now_ms: int) -> StatePlan:
    row = run.row
    is_workflow = row.target.type is HandlerType.WORKFLOW_RUN
    if not is_workflow and row.target.type is not HandlerType.EXCLUSIVE:
        return StatePlan()
    group = t.object_group(row.target.service, row.target.key or "")
    at_cut: dict[bytes, Value] = {}
    written: dict[bytes, Value] = {}  # After the cut.
    kept_reads: dict[bytes, None] = {}
    dropped_reads: set[bytes] = set()
    for index, name, value, is_write in _accesses(run, cut):
        if is_write:
            (at_cut if index < cut else written)[name] = value
        elif name not in written:
            at_cut.setdefault(name, value)
            if index < cut:
                kept_reads[name] = None
            else:
                dropped_reads.add(name)

    def current(name: bytes) -> bytes | None:
        return t.state_value(storage.get(t.STATE, group, name), now_ms)

    doubts: list[str] = []
    restored: dict[bytes, Value] = {}
    if lists := [each.message.key for each in run.commands if each.index >= cut and each.code in _LIST_CHANGES]:
        doubts.append(f"its changes to the list {_names(lists)} stay, and would be made again")
    if is_workflow or row.status is Status.PAUSED:
        initial = _ABSENT if is_workflow and not row.checkpoints else None
        for name, last in written.items():
            before = at_cut.get(name, initial)
            if before is not None and current(name) == last.content:  # Otherwise an operator has edited it.
                restored[name] = before
        return StatePlan(restored, tuple(doubts))
    if outdated := [name for name in kept_reads if current(name) != at_cut[name].content]:
        doubts.append(f"it would go on from an outdated value of the state {_names(outdated)}")
    elif kept_reads and (lock := storage.get(t.LOCKS, b"", group)) is not None and lock.has_calls:
        doubts.append(f"other calls of its object come first, and may change the state {_names(list(kept_reads))}")
    if twice := [name for name in written if name in dropped_reads and name not in kept_reads]:
        doubts.append(f"its changes to the state {_names(twice)} stay, so it may skip work or make them again")
    return StatePlan(restored, tuple(doubts))


_LIST_CHANGES = frozenset({M.APPEND_LIST, M.TRIM_LIST})
_ACCESSES = (M.SET_STATE, M.CLEAR_STATE, M.CLEAR_ALL_STATE, M.GET_EAGER_STATE, M.GET_LAZY_STATE)


def _accesses(run: RecordedRun, cut: int) -> Iterator[tuple[int, bytes, Value, bool]]:
    """Yield the index, name and value of each read and write, and whether it is a write.

    Clearing all state counts as clearing each name that is known by then. Clearing a name again on the same side of the
    cut would change nothing, so it is left out."""
    known: dict[bytes, None] = {}
    uncleared: dict[bytes, None] = {}
    last_clear = 0
    for command in run.with_code(*_ACCESSES):
        message = command.message
        if command.code == M.CLEAR_ALL_STATE:
            names = known if last_clear < cut <= command.index else uncleared
            yield from ((command.index, name, _ABSENT, True) for name in names)
            uncleared, last_clear = {}, command.index
            continue
        if command.code == M.SET_STATE:
            until_ms = t.clamp_time(command.frame.appended_ms + message.kept_ms) if message.kept_ms else 0
            yield command.index, message.key, Value(command, until_ms), True
        elif command.code == M.CLEAR_STATE:
            yield command.index, message.key, _ABSENT, True
        elif (value := _value_read(run, command)) is not None:
            yield command.index, message.key, value, False
        else:
            continue
        known[message.key] = uncleared[message.key] = None


def _value_read(run: RecordedRun, command: Entry) -> Value | None:
    found = command if command.code == M.GET_EAGER_STATE else None
    if command.code == M.GET_LAZY_STATE:
        found = run.result_of(command)
    if found is None or found.message.dropped_bytes:
        return None
    return Value(found) if found.message.HasField("value") else _ABSENT


def _names(names: list[bytes]) -> str:
    return ", ".join(repr(name.decode(errors="replace")[:80]) for name in list(dict.fromkeys(names))[:_NAMES_SHOWN_MAX])
