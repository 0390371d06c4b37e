"""Rows of held calls as they lie in the file, for the thread that writes checkpoints: thousands at a time.

The same as encoding each row that `Recipe.rows` gives, at a fraction of the cost: calls with one recipe have the same
rows but for some fields, so these are made column by column, in loops that run in C.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from operator import add, itemgetter
from struct import Struct
from typing import Any

import google_crc32c
import msgspec

from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.recipe import TABLES, Recipe
from holdfast_partition_processor.tables.row_format import CHECKSUM_BYTES

Pairs = list[tuple[bytes, bytes]]
"""Keys and values."""

CALLS_AT_ONCE = 64
"""A loop in C keeps the interpreter to itself, and the event loop waits as long."""

_encode = msgspec.msgpack.Encoder().encode
_ONE_GROUP = b"\x00\x01"  # what keys of a table with one group begin with, see `row_format`
_CHECKSUM = Struct(">I")
assert _CHECKSUM.size == CHECKSUM_BYTES, "as `row_format` has it"


def encoded_rows(calls: Iterable[HeldCall]) -> tuple[dict[str, Pairs], list[bytes]]:
    """What is to be put, by table, and the keys of RUNNING that are to go."""
    by_recipe: defaultdict[Recipe, list[HeldCall]] = defaultdict(list)
    for call in calls:
        by_recipe[call.recipe].append(call)
    found: dict[str, Pairs] = {name: [] for name in TABLES}
    ended: list[bytes] = []
    for recipe, alike in by_recipe.items():
        for start in range(0, len(alike), CALLS_AT_ONCE):
            _add(found, ended, recipe, alike[start : start + CALLS_AT_ONCE])
    return found, ended


def _add(found: dict[str, Pairs], ended: list[bytes], recipe: Recipe, calls: list[HeldCall]) -> None:
    ids = [call.id for call in calls]
    subs = [own[8:] + own[:8] for own in ids]
    groups = [sub.replace(b"\x00", b"\x00\xff") + _ONE_GROUP for sub in subs]
    by_id, by_sub = [_ONE_GROUP + own for own in ids], [_ONE_GROUP + sub for sub in subs]
    journals, times = [call.journal for call in calls], list(zip(*[call.times for call in calls], strict=True))

    def in_groups(sub: bytes, rows: Iterable[Any]) -> Iterator[tuple[bytes, bytes]]:
        return _pairs([group + sub for group in groups], rows)

    entries = [
        in_groups(_index(place), zip(map(itemgetter(place), journals), times[event], strict=True))
        for place, event in enumerate(recipe.came_with)
    ]
    found["journal"] += _in_turn(entries)
    found["invocations"] += _pairs(by_sub, recipe.invocations(calls, times))
    found["completed_commands"] += _in_turn([in_groups(sub, repeat(row, len(ids))) for sub, row in recipe.completed])
    for call, group in zip(calls, groups, strict=True):
        if call.logs:
            keys = [group + _index(number) for number in range(len(call.logs))]
            found["logs"] += _pairs(keys, zip(call.logs, repeat(1)))
    if not recipe.has_ended:
        found["running"] += _pairs(by_id, repeat(b"", len(ids)))
        return
    ended += by_id
    found["output"] += _pairs(by_sub, [call.value for call in calls])
    for after_ms, kind, extra in recipe.timers:
        begins = {at_ms: _ONE_GROUP + (at_ms + after_ms).to_bytes(8, "big") + kind for at_ms in set(times[-1])}
        keys = [begins[at_ms] + own + extra for at_ms, own in zip(times[-1], ids, strict=True)]
        found["timers"] += _pairs(keys, repeat(b"", len(ids)))


def _pairs(keys: list[bytes], rows: Iterable[Any]) -> Iterator[tuple[bytes, bytes]]:
    """As `row_format.encode_value`. A tuple is encoded as the row with these fields is."""
    bodies = list(map(_encode, rows))
    checksums = map(_CHECKSUM.pack, map(google_crc32c.value, map(add, keys, bodies)))
    return zip(keys, map(add, checksums, bodies), strict=True)


def _in_turn(columns: list[Iterator[tuple[bytes, bytes]]]) -> Iterator[tuple[bytes, bytes]]:
    """Call by call, which is the order of their keys."""
    return chain.from_iterable(zip(*columns, strict=True))


def _index(number: int) -> bytes:
    return number.to_bytes(4, "big")
