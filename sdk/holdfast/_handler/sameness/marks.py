"""Tells steps with the same name apart, so that a replay does not give one of them the result of another.

A Run command carries a *mark* in `IssuedAt.step`. It is the step's ``identity`` option, which replay compares, or else
a checksum of its arguments. Arguments may differ on replay without harm, as a timestamp does. So a different checksum
is a mismatch only when it shows that a step has moved::

    recorded   pay(5)     pay(500)
    replay     pay(500)   pay(5)      pay(500) has taken the place of pay(5), and is recorded in another place

Only data counts. Any other argument, such as a client, counts as a constant. Small arguments are encoded whole, which
takes no loop in Python. Of large ones only a sample is taken, so that the cost does not grow with their size.
The small arguments and fields beside a large one, such as an amount or a reference, are still encoded whole.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from itertools import chain, islice
from types import FunctionType
from typing import Any
from uuid import UUID
from zlib import crc32

from msgspec.msgpack import Encoder

from holdfast._handler.diagnostics.location import caller
from holdfast._handler.sameness.walk import bound_values, field_values, members_of, recorded_shape_of
from holdfast._values.order import sorting_dicts
from holdfast._values.placeholder import Placeholder
from holdfast.errors import InvalidValue, UsageError
from holdfast.serde import ANY
from holdfast_proto.protocol_pb2 import IssuedAt

WHOLE_BYTES_MAX = 2_048
"""Arguments whose encoding is longer are sampled."""
PARTS_MAX = 48
"""Most values in a sample."""
PIECES_MAX = 256
"""Most arguments and fields that are encoded or sampled one by one."""
TEXT_CHARACTERS_MAX = 1_024
"""A longer string enters a sample with its length, its start and its end."""
IDENTITY_CHARACTERS_MAX = 100
"""A longer identity is recorded as its start and a hash."""
_IDENTITY, _ARGUMENTS = b"i", b"a"
_ARGUMENTS_PREFIX = IssuedAt(step=_ARGUMENTS + bytes(4)).SerializeToString()[:-4]
_REFERENCE = re.compile(rb"[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}|sign_1[\w-]+")
_NUMBERS = frozenset((int, float, bool))
_SHOWN_AS_TEXT = (UUID, Decimal, date, time, timedelta)


def identity_field(identity: object) -> bytes:
    """Return the encoded mark for the option ``identity``. Raises UsageError."""
    try:
        with sorting_dicts():
            text = ANY.serialize(identity).decode()
    except InvalidValue as error:
        raise UsageError(f"a step's identity must be plain data, such as a string: {error}, in {caller()}") from None
    if len(text) > IDENTITY_CHARACTERS_MAX:
        text = f"{text[: IDENTITY_CHARACTERS_MAX - 40]}... ({sha256(text.encode()).hexdigest()[:32]})"
    return IssuedAt(step=_IDENTITY + text.encode()).SerializeToString()


def arguments_field(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    references: Container[bytes] | None,
    passed: list[bytes] | None = None,
    in_pieces: bool = False,
) -> bytes:
    """Return the encoded mark for a step without an identity; empty if it has no arguments.

    ``references`` are the UUIDs that the context has generated, in hex; None until it generates one or an awakeable.
    Those and the ids of awakeables count as constants, because they stay in their places when the steps move.
    The UUIDs among the arguments are appended to ``passed``. Without ``in_pieces``, as under earlier rules, one large
    argument can fill the whole sample.
    """
    if type(function) is not FunctionType or function.__closure__ or function.__defaults__:
        args = (*args, *bound_values(function))
    if kwargs:
        args = (*args, *chain.from_iterable(sorted(kwargs.items())))
    if not args:
        return b""
    content: bytes | bytearray
    try:
        content = _SMALL_VALUES.encode(args)
    except Exception:  # noqa: BLE001 - they are large, contain themselves, or hold what can't be encoded or sorted
        content = b" ".join(_pieces_of(args)) if in_pieces else ascii(_sample_of(args)).encode()
    if references is not None:
        content = _REFERENCE.sub(partial(_unless_generated, references, passed), content)
    return _ARGUMENTS_PREFIX + crc32(content).to_bytes(4)


def references_in(content: bytes, references: Container[bytes]) -> list[bytes]:
    """Return those of ``references`` that occur in an encoded value."""
    found = (each.replace(b"-", b"") for each in _REFERENCE.findall(content))
    return [each for each in found if each in references]


def without_references(content: bytes, references: Container[bytes]) -> bytes:
    """Remove ``references`` and the ids of awakeables from an encoded value."""
    return _REFERENCE.sub(partial(_unless_generated, references, None), content)


def _unless_generated(references: Container[bytes], passed: list[bytes] | None, found: re.Match[bytes]) -> bytes:
    text = found[0]
    if (digits := text.replace(b"-", b"")) in references:
        if passed is not None:
            passed.append(digits)
        return b""
    return b"" if text.startswith(b"sign_1") else text


class SmallValueEncoder:
    """Encodes values of up to `WHOLE_BYTES_MAX` bytes, and sorts their sets, whose order differs between processes.

    Sorting reads all of a set or dict, however large. So once a value has been refused, later ones are first measured
    without sorting. That is not done from the start, because it nearly doubles the cost.
    """

    def __init__(self) -> None:
        self._unsorted = Encoder(enc_hook=field_values)
        self._sorted = Encoder(enc_hook=field_values, order="deterministic")
        self._measures_first = False

    def encode(self, value: object) -> bytearray:
        """Raises BufferError for a large value, and the errors of msgspec and of the value's own code."""
        try:
            if self._measures_first:
                _encode_bounded(self._unsorted, value)
            return _encode_bounded(self._sorted, value)
        except Exception:
            self._measures_first = True
            raise


def _encode_bounded(encoder: Encoder, value: object) -> bytearray:
    buffer = bytearray(WHOLE_BYTES_MAX)
    _view = memoryview(buffer)  # A buffer that has a view can't grow, so the encoder stops early for a large value.
    encoder.encode_into(value, buffer)
    return buffer


_SMALL_VALUES = SmallValueEncoder()


def _pieces_of(args: tuple[Any, ...]) -> Iterator[bytes | bytearray]:
    """Encode each argument by itself. A large record is taken apart likewise, and anything else large is sampled."""
    pending, left = deque(args[:PIECES_MAX]), PIECES_MAX - len(args)
    while pending:
        value = pending.popleft()
        try:
            yield _SMALL_VALUES.encode(value)
            continue
        except Exception:  # noqa: BLE001 - as in `arguments_field`
            shape = recorded_shape_of(type(value))
        members = members_of(value, shape) if shape in ("mapping", "model") else ()
        if not 0 < len(members) <= min(PARTS_MAX, left):
            yield ascii(_sample_of((value,))).encode()
            continue
        left -= len(members)
        if shape == "mapping":
            yield ascii(_sample_of(tuple(key for key, _ in members))).encode()
            members = [member for _, member in members]
        pending += members


def _sample_of(args: tuple[Any, ...]) -> list[object]:
    """Return a part for each of the first `PARTS_MAX` values, depth first. A container's part is its length."""
    sample: list[object] = []
    pending = [*reversed(args[:PARTS_MAX])]
    for _ in range(PARTS_MAX):
        if not pending:
            break
        value = pending.pop()
        kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
        if kind is str or kind is bytes:
            half = TEXT_CHARACTERS_MAX // 2
            sample.append(value if len(value) <= TEXT_CHARACTERS_MAX else (len(value), value[:half], value[-half:]))
        elif kind in _NUMBERS:
            sample.append(hash(value))  # It is the same in every process, and short for an integer of any size.
        elif (shape := recorded_shape_of(kind)) != "leaf":
            members = members_of(value, shape)
            sample.append(len(members))
            flat = chain.from_iterable(members) if shape == "mapping" else members
            pending += reversed([*islice(flat, PARTS_MAX)])
        elif kind is Placeholder:
            sample.append(None)
        elif isinstance(value, Enum):
            sample.append(value.name)
        else:
            sample.append(str(value) if isinstance(value, _SHOWN_AS_TEXT) else None)
    return sample


def has_other_arguments(recorded: bytes, field: bytes) -> bool:
    """Return whether a step's encoded mark shows other arguments than its ``recorded`` command, which may have none."""
    before, now = IssuedAt.FromString(recorded).step, IssuedAt.FromString(field).step
    return before != now and _IDENTITY not in (before[:1], now[:1])


class MovedSteps:
    """The steps of one attempt whose marks differ from the recorded ones."""

    __slots__ = ("_displaced", "_strays")

    def __init__(self) -> None:
        # Both map a name and a mark to the command's index in the journal.
        self._displaced: dict[tuple[str, bytes], int] = {}  # recorded steps whose place another step has taken
        self._strays: dict[tuple[str, bytes], int] = {}  # issued steps that have taken the place of another

    def find_difference(self, name: str, index: int, recorded: bytes | None, field: bytes) -> list[str] | None:
        """Take a step whose encoded mark is not in its ``recorded`` command, which is None for a new command. Return
        the reason if the code does not match the journal, followed by any line that shows values."""
        now = IssuedAt.FromString(field).step
        before = b"" if recorded is None else IssuedAt.FromString(recorded).step
        if recorded is not None and before[:1] != now[:1]:
            return None  # An earlier SDK recorded it, or the code has gained or lost an identity.
        if before.startswith(_IDENTITY):
            values = f"identity: recorded {before[1:].decode(errors='replace')}, now {now[1:].decode()}"
            return ["It was recorded with another identity.", values]
        if (earlier := self._displaced.get((name, now))) is not None:
            return [f"Its arguments are those recorded for command {earlier}, whose result went to another call."]
        if recorded is not None:
            if (earlier := self._strays.get((name, before))) is not None:
                return [f"Its recorded arguments are now those of command {earlier}, which got another call's result."]
            self._displaced[name, before] = self._strays[name, now] = index
        return None
