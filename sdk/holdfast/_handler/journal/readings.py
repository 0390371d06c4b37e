"""What the first reading of each received value has decided: the shape of a body, and the fields that were generated.

A reading is no command, since adding a default factory would then change the sequence that replay compares. It travels
in `IssuedAt.readings` of the next new command, and a replay finds it by its source, wherever it is. So no command is
stored without the values that it may depend on. A step can begin before its command is stored, and therefore waits
for `Readings.carrier_index`. If the handler blocks without a command, a marker carries the generated values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any

import msgspec

from holdfast._sdk_logger import SdkLogger
from holdfast._values.generated import Part, read_with
from holdfast.codec import CodecFailed
from holdfast.serde import Serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import CODEC_MARK

logger = SdkLogger()
READINGS_MARKER = "(generated values)"
_DIGEST_BYTES = 12


class _Generated(msgspec.Struct, frozen=True, array_like=True):
    """The content of `Reading.generated`."""

    place: str  # Tells apart the values of one source.
    digest: bytes  # Of the received bytes. State changes, and after a reset a call may have another result.
    parts: list[Part]


_decode = msgspec.msgpack.Decoder(_Generated).decode


class Readings:
    """The readings of one invocation. Only its own methods change it."""

    __slots__ = ("_counts", "_parts", "carrier_index", "has_unsent_values", "shapes", "unsent")

    def __init__(self) -> None:
        self._parts: dict[tuple[str, str, bytes], list[Part]] = {}
        self._counts = Counter[tuple[str, bytes]]()
        self.shapes: dict[str, str] = {}
        """By source, the shape in which a body was first read, if the node has not recorded the same."""
        self.unsent: list[pb.Reading] = []
        self.has_unsent_values = False
        self.carrier_index = 0
        """The index of the latest command of this attempt that carries generated values."""

    def load(self, recorded: Iterable[pb.Reading]) -> None:
        """Raises CodecFailed."""
        for reading in recorded:
            if reading.shape:
                self.shapes[reading.source] = reading.shape
            if reading.generated:
                if reading.generated.startswith(CODEC_MARK):
                    raise CodecFailed("the journal has values that were recorded with a codec, but this app has none")
                found = _decode(reading.generated)
                self._parts.setdefault((reading.source, found.place, found.digest), []).extend(found.parts)

    def note_shape(self, source: str, shape: str) -> None:
        self.unsent.append(pb.Reading(source=source, shape=shape))

    def read(self, source: str, place: str | None, data: bytes, serde: Serde[Any]) -> Any:
        """Return the value in ``data`` as it was first read. Without a ``place``, each call is for another message."""
        digest = blake2b(data, digest_size=_DIGEST_BYTES).digest()
        if place is None:
            self._counts[source, digest] += 1
            place = str(self._counts[source, digest])
        key = source, place, digest
        value, parts = read_with(self._parts.get(key, ()), data, serde)
        if parts:
            self._parts.setdefault(key, []).extend(parts)
            generated = msgspec.msgpack.encode(_Generated(place, digest, parts))
            self.unsent.append(pb.Reading(source=source, generated=generated))
            self.has_unsent_values = True
        return value

    def take_field(self, command_index: int, bytes_max: int) -> bytes:
        """Return the encoded field that adds the unsent readings to this command."""
        field = pb.IssuedAt(readings=self.unsent).SerializeToString()
        if len(field) > bytes_max:
            logger.warning(
                "the values that default factories generated for %s take %d bytes, which the journal's entry can't "
                "hold, so a replay generates others. Let the sender give them",
                self.unsent[0].source,
                len(field),
            )
            field = b""
        elif self.has_unsent_values:
            self.carrier_index = command_index
        self.unsent, self.has_unsent_values = [], False
        return field
