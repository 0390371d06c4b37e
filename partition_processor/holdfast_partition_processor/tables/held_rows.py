"""Rows of held calls as they lie in the file, for the thread that writes checkpoints: thousands at a time.

The same as encoding each row that `Recipe.rows` gives, at a fraction of the cost: calls with one recipe have the same
rows but for some fields, so these are made column by column, in loops that run in C.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from operator import add, attrgetter, itemgetter
from struct import Struct
from typing import TypeAlias

import google_crc32c
import msgspec

from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.recipe import Recipe
from holdfast_partition_processor.tables.row_format import CHECKSUM_BYTES, ONE_GROUP

Encoded: TypeAlias = tuple[str, list[bytes], Iterator[bytes]]
"""Some rows of one table: its name, keys and values."""

CALLS_AT_ONCE = 128
"""A loop in C keeps the interpreter to itself, and the event loop waits as long. And so many fit into the processor's
cache: write each part before you ask for the next."""

_encode = msgspec.msgpack.Encoder().encode
_CHECKSUM = Struct(">I")
assert _CHECKSUM.size == CHECKSUM_BYTES, "as `row_format` has it"
_id, _journal, _times, _value, _logs = map(attrgetter, ("id", "journal", "times", "value", "logs"))
_NOTHING = _encode(b"")


def encoded_rows(calls: Iterable[HeldCall]) -> Iterator[Encoded]:
    """What is to be put."""
    by_recipe: defaultdict[Recipe, list[HeldCall]] = defaultdict(list)
    for call in calls:
        by_recipe[call.recipe].append(call)
    for recipe, alike in by_recipe.items():
        for start in range(0, len(alike), CALLS_AT_ONCE):
            yield from _rows_of(recipe, alike[start : start + CALLS_AT_ONCE])


def _rows_of(recipe: Recipe, calls: list[HeldCall]) -> Iterator[Encoded]:
    """Each table's call by call, which is the order of their keys. A tuple is encoded as the row with these fields."""
    ids, all_times = list(map(_id, calls)), list(map(_times, calls))
    subs = [own[8:] + own[:8] for own in ids]
    groups = [sub.replace(b"\x00", b"\x00\xff") + ONE_GROUP for sub in subs]
    by_sub, times = [ONE_GROUP + sub for sub in subs], list(zip(*all_times, strict=True))
    places = [_index(place) for place in range(len(recipe.came_with))]
    appended = chain.from_iterable(zip(*[times[event] for event in recipe.came_with], strict=True))
    entries = zip(chain.from_iterable(map(_journal, calls)), appended, strict=True)
    yield _encoded("journal", [group + place for group in groups for place in places], map(_encode, entries))
    yield _encoded("invocations", by_sub, map(_encode, recipe.invocations(calls, times)))
    if recipe.completed:
        keys = [group + sub for group in groups for sub, _ in recipe.completed]
        yield _encoded("completed_commands", keys, [*map(_encode, map(itemgetter(1), recipe.completed))] * len(ids))
    if any(map(_logs, calls)):
        lines = [(group, *each) for call, group in zip(calls, groups, strict=True) for each in enumerate(call.logs)]
        keys = [group + _index(number) for group, number, _ in lines]
        yield _encoded("logs", keys, [_encode((body, 1)) for _, _, body in lines])
    if not recipe.has_ended:
        yield _encoded("running", [ONE_GROUP + own for own in ids], repeat(_NOTHING, len(ids)))
        return
    yield _encoded("output", by_sub, map(_encode, map(_value, calls)))
    for after_ms, kind, extra in recipe.timers:
        begins = {at_ms: ONE_GROUP + (at_ms + after_ms).to_bytes(8, "big") + kind for at_ms in set(times[-1])}
        keys = [begins[at_ms] + own + extra for at_ms, own in zip(times[-1], ids, strict=True)]
        yield _encoded("timers", keys, repeat(_NOTHING, len(ids)))


def _encoded(table: str, keys: list[bytes], rows: Iterable[bytes]) -> Encoded:
    """As `row_format.encode_value`."""
    bodies = list(rows)
    checksums = map(_CHECKSUM.pack, map(google_crc32c.value, map(add, keys, bodies)))
    return table, keys, map(add, checksums, bodies)


def _index(number: int) -> bytes:
    return number.to_bytes(4, "big")
