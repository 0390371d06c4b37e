"""Notices that changed code gets other random values than those with which a step was recorded.

The values of ``ctx.uuid()`` and ``ctx.random`` follow from their position. So once a handler has drawn any, each of its
steps carries `IssuedAt.draws`::

    | checksum u32 | words drawn so far u32 | checksum of the first UUID that no earlier command got u32 |

The first checksum covers the generators' positions and all UUIDs among the arguments. It can differ without harm, as
when a step has stored a UUID in an object that the next one gets. So it is compared only where doubt is a reason to
stop: before a move, in an offline replay, and after a reset.

Every replay compares the other two numbers, which don't differ for unchanged code. They are left out once a step has
drawn one of the handler's values, such as a named reference, because no replay repeats that draw. Calls and state need
no such field: replay compares their values.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from struct import Struct
from typing import Any, Protocol
from zlib import crc32

from holdfast._handler.journal.rules import STEP_REFERENCE_RULES
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast_proto.protocol_pb2 import IssuedAt

CHECKSUM_BYTES = 4
_FIELD = Struct(">III")
_PREFIX = IssuedAt(draws=bytes(_FIELD.size)).SerializeToString()[: -_FIELD.size]
_WORD_BITS = 32
_FLOAT_WORDS = 2


class DrawingJournal(Protocol):
    """What a generator needs from a `Journal`."""

    rules: int

    def note_draw(self) -> None: ...


class CountingRandom(Random):
    """Gives the values of `Random`, all of whose methods draw through these two, and counts the words that they use.

    A step that was handed this generator gets values of its own."""

    def __init__(self, seed: int | str, journal: DrawingJournal) -> None:
        super().__init__(seed)
        self._journal = journal
        self.words = 0

    def random(self) -> float:
        if (draws := STEP_DRAWS.get()) is not None and self._journal.rules >= STEP_REFERENCE_RULES:
            return draws.generator.random()
        self._count(_FLOAT_WORDS)
        return super().random()

    def getrandbits(self, k: int, /) -> int:
        if (draws := STEP_DRAWS.get()) is not None and self._journal.rules >= STEP_REFERENCE_RULES:
            return draws.generator.getrandbits(k)
        bits = super().getrandbits(k)
        self._count((k + _WORD_BITS - 1) // _WORD_BITS)
        return bits

    def _count(self, words: int) -> None:
        self.words += words
        self._journal.note_draw()

    def __reduce__(self) -> tuple[Any, ...]:
        return Random, (), self.getstate()


def draws_field(
    generators: Sequence[CountingRandom], passed: Sequence[bytes], unused: Sequence[bytes], has_stray_draws: bool
) -> bytes:
    """Return the encoded field for a step that gets the UUIDs ``passed``, of which no command has got ``unused``."""
    positions = [generator.getstate()[1][-1] for generator in generators]
    checksum = crc32(ascii(positions).encode() + b"".join(dict.fromkeys(passed)))
    if has_stray_draws:
        return IssuedAt(draws=checksum.to_bytes(CHECKSUM_BYTES)).SerializeToString()
    words = sum([generator.words for generator in set(generators)])  # A task may share that of the main task.
    return _PREFIX + _FIELD.pack(checksum, words % 2**32, crc32(unused[0]) if unused else 0)


def may_have_shifted(recorded: bytes, field: bytes) -> bool:
    """Return whether a step's encoded field has another checksum than its recorded command."""
    before = IssuedAt.FromString(recorded).draws[:CHECKSUM_BYTES]
    return bool(before) and before != IssuedAt.FromString(field).draws[:CHECKSUM_BYTES]


def has_shifted(recorded: bytes, field: bytes, passed: Sequence[bytes]) -> bool:
    """Return whether a step follows more or fewer draws than were recorded, or gets a UUID in place of another."""
    if _PREFIX not in recorded or (field.startswith(_PREFIX) and field in recorded):
        return False  # Nearly all steps end here, without being parsed.
    before, now = IssuedAt.FromString(recorded).draws, IssuedAt.FromString(field).draws or bytes(_FIELD.size)
    if not len(before) == len(now) == _FIELD.size:
        return False
    (_, words_before, first_before), (_, words, first) = _FIELD.unpack(before), _FIELD.unpack(now)
    if words_before and words != words_before:
        return True
    return bool(first_before and first) and first_before not in map(crc32, passed)
