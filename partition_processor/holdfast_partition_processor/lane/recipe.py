"""Which rows a held call has: recorded once from the state machine, and then made for each call that went the same way.

::

    begin ──▶ Recipe ──a step──▶ Recipe ──set state, end──▶ Recipe
                │
                └──end──▶ Recipe                 each is recorded when the first call gets there

Calls that went the same way have the same rows, but for ids, times, values and sizes. Nobody writes down a second time
what the rows are: the ordinary functions run for an example, which has tables for itself (`Recorder`), with marks
instead of times. Then the example goes the way of the lane, and whatever is not the same, its own rows or those of
others, makes such calls `NotPlain`: they go the ordinary way. So a new feature that reads, writes or does something for
each invocation takes them out of the lane by itself, until somebody teaches the lane.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from functools import partial
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from holdfast_partition_processor.lane.event import Event, Like, Told, input_entry, takes_object
from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.recorder import Key, NotPlain, Recorder
from holdfast_partition_processor.machine import limits
from holdfast_partition_processor.machine.calls import apply_invoke
from holdfast_partition_processor.machine.entries import CALLS
from holdfast_partition_processor.machine.notification import completion
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import FORMAT_VERSION, Invoke, ResponseSink
from holdfast_partition_processor.model.invocation import Invocation, Logged, Status
from holdfast_partition_processor.model.tables import LoggedLines, Table

logger = logging.getLogger(__name__)

EVENTS_MAX = 100
"""In the life of a call in the lane."""
ENTRIES_MAX = 100
"""Of its journal. To record a way takes long when it has many, and there is one for each number of messages sent."""
WAYS_MAX = 300
"""That calls of one kind may go, and that are known from one point."""
RETENTION_MS_MAX = 1 << 42
"""Longer ones are cut off somewhere, which can't be seen from an example."""
_EXAMPLE, _CALLER = bytes(range(0xA1, 0xB9)), bytes(range(0xC1, 0xD9))
_NONE: Any = None  # an example stands with its recipe, not the other way round
_INDEX, _TIME = 5 << 50, 6 << 50
"""Marks. That of an event is _TIME and its number."""
_INDICES = [number.to_bytes(4, "big") for number in range(ENTRIES_MAX + 4)]
_TIMER_TAIL = 4
_OWN = ("id", "target", "by_id", "sinks", "flow", "idempotency_key")
"""Fields of its row that a held call has itself."""
_DONE = frozenset(
    {a.StartAttempt, a.EffectsStored, a.ForwardNotifications, a.InvocationCompleted, a.InvocationTimed, a.SetTimer}
)
"""Actions that the leader's lane knows how to do without."""

TABLES = frozenset(
    table.name for table in (t.INVOCATIONS, t.JOURNAL, t.COMPLETED_COMMANDS, t.RUNNING, t.OUTPUT, t.TIMERS, t.LOGS)
)
"""Those in which a held call has rows."""

Row = tuple[Table[Any], bytes, bytes, Any]
"""Table, group, sub, and the row; None: there is none any more."""


class Timer(NamedTuple):
    after_ms: int
    """The end of the call."""
    kind: bytes
    extra: bytes


class Recipe:
    """For calls that have come to the same point."""

    def __init__(self, example: HeldCall, ordinary: Recorder, held: Recorder, ways: list[Recipe]) -> None:
        """``example`` got there in two ways. Raises NotPlain."""
        self._example = example
        self._recorded = ordinary
        self._after: dict[Like, Recipe | None] = {}
        self._ways = ways
        self.absent: list[Key] = [key for key in ordinary.absent if key not in held.absent]
        """Rows of others that do not exist. While that is so, calls go like this."""
        if len(example.journal) > ENTRIES_MAX:
            raise NotPlain("its journal is too long")
        rows, sub = ordinary.own, t.sortable_id(_EXAMPLE)
        entries = [rows.get(("journal", sub, _INDICES[place])) for place in range(len(example.journal))]
        if None in entries:
            raise NotPlain("its journal is not kept")
        self.came_with = [entry.appended_ms - _TIME for entry in entries if entry is not None]
        """For each entry of the journal the event."""
        self._invocation: Invocation = rows["invocations", b"", sub]
        self.has_ended = self._invocation.status is Status.COMPLETED
        now_ms = _TIME + len(example.times) - 1
        due = sorted(key for name, _, key in rows if name == "timers")
        self.timers = [
            Timer(int.from_bytes(key[:8], "big") - now_ms, key[8:9], key[-_TIMER_TAIL:]) for key in due
        ]  # fmt: skip
        values = {name: getattr(self._invocation, name) for name in self._invocation.__struct_fields__}
        self._times = {name: value for name, value in values.items() if type(value) is int and value >= _INDEX}
        """Fields with a mark. Nearly all others are the same for all."""
        self._same = {name: repeat(value.value if isinstance(value, Enum) else value) for name, value in values.items()}
        self.completed = sorted((sub, row) for (name, _, sub), row in rows.items() if name == "completed_commands")
        made = {(table.name, group, sub): row for table, group, sub, row in self.rows(example) if row is not None}
        if made != rows or held.others != ordinary.others:
            lists = (made, rows), (held.others, ordinary.others)
            different = {
                key[0] for one, two in lists for key in one.keys() | two.keys() if one.get(key) != two.get(key)
            }
            raise NotPlain(f"the lane does not know what such a call has in {', '.join(sorted(different))}")
        ways.append(self)

    # ------------------------------------------------------------ recording

    @staticmethod
    def of(command: Invoke) -> Recipe | None:
        """For calls that have just begun like this one. None: the lane is not for them."""
        if not 0 <= max(command.completion_retention_ms, command.journal_retention_ms) < RETENTION_MS_MAX:
            return None
        target = command.target if command.target.key is None else replace(command.target, key="k")
        sink = None if command.sink is None else ResponseSink(_CALLER, 1, command.sink.notification, 1)
        by_id = _CALLER if command.by_id else b""
        key = None if command.idempotency_key is None else "key"
        invoke = replace(
            command, id=_EXAMPLE, target=target, input=b"i", by_id=by_id, sink=sink, idempotency_key=key, request=0
        )
        example = HeldCall(
            _EXAMPLE, target, _NONE, _INDEX, (_TIME,), (input_entry(b"i"),), command.flow, by_id,
            () if sink is None else (sink,), key,
        )  # fmt: skip
        return _recorded(example, _TIME, Recorder(_EXAMPLE), lambda turn: apply_invoke(turn, invoke), _begin, [])

    @property
    def is_half_full(self) -> bool:
        """So many ways are known that there may soon be no room for others."""
        return len(self._ways) > WAYS_MAX // 2

    def after(self, event: Event | Told) -> Recipe | None:
        """Where ``event`` leads to. None: out of the lane."""
        like = event.like
        try:
            return self._after[like]
        except KeyError:
            if len(self._after) >= WAYS_MAX:
                return None
        found = self._after[like] = self._record(event)
        return found

    def _record(self, event: Event | Told) -> Recipe | None:
        example = copy.copy(self._example)
        if len(self._ways) >= WAYS_MAX or len(example.times) > EVENTS_MAX or self.has_ended:
            return None
        if isinstance(event, Told):
            event = replace(event, body=completion(event.number, b"o", None))
        else:
            if len(example.journal) + sum([1 + (frame.type in CALLS) for frame in event.did]) > ENTRIES_MAX:
                return None  # as below, without the work
            event = replace(event, outcome=b"o", value=None if event.value is None else b"v")
        at_ms = _TIME + len(example.times)
        apply = partial(event.apply, invocation_id=_EXAMPLE, incarnation=_INDEX)
        return _recorded(example, at_ms, self._recorded, apply, event.happen, self._ways)

    # ------------------------------------------------------------ rows

    def rows(self, call: HeldCall, only: str | None = None) -> Iterator[Row]:
        """Of all tables, or of ``only`` one."""
        own = call.id
        sub = own[8:] + own[:8]
        if only is None or only == "invocations" or only == "journal":
            size = 0
            for place, (raw, at_ms) in enumerate(self.journal(call)):
                size += len(raw)
                yield t.JOURNAL, sub, _INDICES[place], t.Frame(raw, at_ms)
            yield t.INVOCATIONS, b"", sub, self.invocation(call, size)
            if only is not None:
                return
        for number, lines in enumerate(call.logs):
            yield t.LOGS, sub, _INDICES[number], LoggedLines(lines, 1)
        if self.has_ended:
            yield t.RUNNING, b"", own, None
            yield t.OUTPUT, b"", sub, call.value
            for due in self.due(call):
                yield t.TIMERS, b"", due, b""
        else:
            yield t.RUNNING, b"", own, b""
        for key, row in self.completed:
            yield t.COMPLETED_COMMANDS, sub, key, row

    def journal(self, call: HeldCall) -> Iterator[tuple[bytes, int]]:
        """Each entry, and when it came."""
        times = call.times
        return zip(call.journal, [times[number] for number in self.came_with], strict=True)

    def invocation(self, call: HeldCall, journal_bytes: int) -> Invocation:
        marked = self._times.items()
        times = {name: call.index if mark < _TIME else call.times[mark - _TIME] for name, mark in marked}
        logged = _logged(call) if call.logs else None
        row = self._invocation
        return replace(
            row, id=call.id, target=call.target, by_id=call.by_id, sinks=call.sinks if row.sinks else (),
            journal_bytes=journal_bytes, logged=logged, flow=call.flow, idempotency_key=call.idempotency_key, **times,
        )  # fmt: skip

    def invocations(self, calls: Sequence[HeldCall], times: Sequence[Sequence[int]]) -> Iterator[tuple[Any, ...]]:
        """The fields of `invocation` of each, column by column. ``times``: for each event, those of all calls."""
        columns: dict[str, Iterable[Any]] = {name: map(attrgetter(name), calls) for name in _OWN}
        columns["journal_bytes"] = [sum(map(len, call.journal)) for call in calls]
        columns["logged"] = [_logged(call) if call.logs else None for call in calls]
        if not self._invocation.sinks:
            del columns["sinks"]
        for name, mark in self._times.items():
            columns[name] = map(attrgetter("index"), calls) if mark < _TIME else times[mark - _TIME]
        return zip(*[columns.get(name, same) for name, same in self._same.items()], strict=False)

    def due(self, call: HeldCall) -> list[bytes]:
        """Keys of its timers."""
        ended_ms = call.times[-1]
        return [
            (ended_ms + after_ms).to_bytes(8, "big") + kind + call.id + extra for after_ms, kind, extra in self.timers
        ]


def _logged(call: HeldCall) -> Logged:
    return Logged(0, len(call.logs), sum(map(len, call.logs)))


def _begin(turn: Turn, call: HeldCall) -> None:
    """As `holding` does it."""
    if call.flow is not None:
        limits.take_all(turn, call.flow)
    takes_object(turn, call.target, call.id)


def _recorded(
    example: HeldCall,
    at_ms: int,
    before: Recorder,
    apply: Callable[[Turn], None],
    happen: Callable[[Turn, HeldCall], None],
    ways: list[Recipe],
) -> Recipe | None:
    """What is there when the example has gone on, by ``apply`` the ordinary way, and by ``happen`` that of the lane."""
    ordinary, held = before.copy(), before.copy(own=False)
    try:
        turn = Turn(ordinary, 0, 1, _INDEX, at_ms, FORMAT_VERSION)
        apply(turn)
        if not _DONE.issuperset(map(type, turn.actions)):
            raise NotPlain("it leads to something else")
        of_lane = Turn(held, 0, 1, _INDEX, at_ms, FORMAT_VERSION)
        happen(of_lane, example)
        if turn.queue != of_lane.queue:
            raise NotPlain("it sends something else")
        return Recipe(example, ordinary, held, ways)
    except NotPlain:
        return None
    except Exception:  # a mistake of the lane's may cost speed, but must not stop the partition
        logger.exception("calls of %s/%s go the ordinary way", example.target.service, example.target.handler)
        return None
