"""The usual commands of held calls, applied column by column: a step, or an end that concerns no other invocation.

It comes to the same as `Event.happen` for each call in its turn. Each function does all of its command or, when one
call is unusual, nothing; then `holding` goes through them one by one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from operator import attrgetter
from typing import Any, TypeVar

import msgspec
from google.protobuf.message import Message

from holdfast_partition_processor.lane.event import (
    EXCLUSIVE,
    Event,
    completion_head,
    number_of_run,
    object_of,
    output_head,
    run_entry,
)
from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.recipe import Recipe
from holdfast_partition_processor.machine import limits, reads, virtual_object
from holdfast_partition_processor.machine.entries import STATE_WRITES
from holdfast_partition_processor.machine.frames import validate_all
from holdfast_partition_processor.machine.many import Frames
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import EndMany, HandlerType, StepMany
from holdfast_proto.blocks import COMMANDS_BYTES_MAX
from holdfast_proto.framing import HEADER, MessageType

K = TypeVar("K", bound=Hashable)
After = Callable[[Recipe, Event], Recipe | None]
"""Where an event leads to. None: out of the lane."""

_STATE = frozenset({*STATE_WRITES, MessageType.GET_EAGER_STATE, MessageType.GET_EAGER_STATE_KEYS})
assert COMMANDS_BYTES_MAX <= reads.KEPT_BYTES_MAX, "so what is read here only stands in the journal"
_id, _recipe, _target, _flow = map(attrgetter, ("id", "recipe", "target", "flow"))
_code, _body = attrgetter("type"), attrgetter("body")


class _Writer(msgspec.Struct, gc=False):
    """All that `STATE_WRITES` need of an invocation."""

    object: bytes


class _Ending(msgspec.Struct):
    """Calls that have gone the same way, and end alike."""

    recipe: Recipe
    calls: Sequence[HeldCall]
    values: Sequence[bytes]
    did: Sequence[Frames]
    messages: list[list[Message]]
    """For each of their commands, what it says of each call."""
    objects: list[bytes]
    """That they hold."""


def step(turn: Turn, command: StepMany, calls: list[HeldCall], after: After) -> bool:
    """False: nothing was done."""
    if command.did:
        return False
    ways = list(zip(map(_recipe, calls), command.numbers, command.runs, strict=True))
    leads: dict[tuple[Recipe, int, bytes], tuple[Recipe, bytes]] = {}
    for way in dict.fromkeys(ways):
        recipe, number, run = way
        is_valid = number and number_of_run(run) == number
        following = after(recipe, Event(command.deployment, number=number, run=run)) if is_valid else None
        if following is None:
            return False
        leads[way] = following, run_entry(run)
    heads = map(completion_head, command.numbers, map(len, command.outcomes))
    for call, (following, entry), head, outcome in zip(
        calls, map(leads.__getitem__, ways), heads, command.outcomes, strict=True
    ):
        call.recipe = following
        call.journal += entry, head + outcome
    _note_time(calls, turn.now_ms)
    return True


def end(
    turn: Turn, rows: t.ManyRows, command: EndMany, calls: list[HeldCall], after: After
) -> list[tuple[Recipe, list[bytes]]]:
    """Of calls that did no more than read and write state before. Returns their ids by recipe; none: nothing was
    done."""
    did = command.did or [()] * len(calls)
    codes = [tuple(map(_code, frames)) for frames in did] if command.did else did
    endings: list[_Ending] = []
    for (recipe, its_codes), columns in _alike(
        list(zip(map(_recipe, calls), codes, strict=True)), calls, command.values, did
    ):
        ending = _ending(command.deployment, recipe, its_codes, after, *columns)
        if ending is None:
            return []
        endings.append(ending)
    objects = [group for ending in endings for group in ending.objects]
    if objects and virtual_object.are_waited_for(rows, objects):
        return []
    flows = list(filter(None, map(_flow, calls)))
    if flows and not limits.leave_together(turn, rows, flows):
        return []
    for ending in endings:
        _end(turn, ending)
    if objects:
        virtual_object.leave_together(rows, objects)
    _note_time(calls, turn.now_ms)
    return [(ending.recipe, list(map(_id, ending.calls))) for ending in endings]


def _ending(
    deployment: str, recipe: Recipe, codes: tuple[Any, ...], after: After, calls: Sequence[HeldCall],
    values: Sequence[bytes], did: Sequence[Frames],
) -> _Ending | None:  # fmt: skip
    kind = calls[0].target.type
    messages = _messages(codes, did, kind) if codes else []
    if messages is None or calls[0].sinks:
        return None
    ended = after(recipe, Event(deployment, did[0], tuple([column[0] for column in messages]), value=b""))
    if ended is None:
        return None
    objects = list(map(object_of, map(_target, calls))) if kind is EXCLUSIVE else []
    return _Ending(ended, calls, values, did, messages, objects)


def _messages(codes: tuple[int, ...], did: Sequence[Frames], kind: HandlerType) -> list[list[Message]] | None:
    """As `event.read`, if all of it is about state."""
    if not _STATE.issuperset(codes):
        return None
    messages, size = [], 0
    for code, frames in zip(codes, zip(*did, strict=True), strict=True):
        bodies = list(map(_body, frames))
        size += max(map(len, bodies))
        column = validate_all(code, bodies, kind) if size <= COMMANDS_BYTES_MAX else None
        if column is None:
            return None
        messages.append(column)
    return messages


def _end(turn: Turn, ending: _Ending) -> None:
    recipe, pack = ending.recipe, HEADER.pack
    writers: list[Any] = list(map(_Writer, ending.objects))
    entries = []
    for frames, messages in zip(zip(*ending.did, strict=True), ending.messages, strict=True):
        code = frames[0].type
        entries.append([pack(code, 0, len(body)) + body for body in map(_body, frames)])
        if write := STATE_WRITES.get(code):
            for writer, message in zip(writers, messages, strict=True):
                write(turn, writer, message)
    entries.append([output_head(len(value)) + value for value in ending.values])
    for call, value, more in zip(ending.calls, ending.values, zip(*entries, strict=True), strict=True):
        call.recipe, call.value = recipe, value
        call.journal += more


def _note_time(calls: list[HeldCall], now_ms: int) -> None:
    """Those that have come along together share their times."""
    before: tuple[int, ...] = ()
    times = before
    for call in calls:
        if call.times is not before:
            before = call.times
            times = (*before, now_ms)
        call.times = times


def _alike(ways: list[K], *columns: Sequence[Any]) -> Iterator[tuple[K, Sequence[Sequence[Any]]]]:
    """Each way, with that part of the columns which goes it."""
    if ways.count(ways[0]) == len(ways):
        yield ways[0], columns
        return
    places: defaultdict[K, list[int]] = defaultdict(list)
    for place, way in enumerate(ways):
        places[way].append(place)
    for way, some in places.items():
        yield way, [list(map(column.__getitem__, some)) for column in columns]
