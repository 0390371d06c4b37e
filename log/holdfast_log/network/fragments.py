"""Sends large payloads in fragments, so that other messages can pass them and no copy of one blocks the event loop.

::

    queued   | Append of group 1, 30 MB | Append of 1 | Heartbeat of 1 | Append of 2 |
    sent     Heartbeat of 1, Append of 2 · fragment · fragment · … · the Append without its payload · Append of 1

One message is fragmented at a time, so the receiver needs only one buffer. Within a group only heartbeats and their
replies pass it: they depend on no earlier message, whereas an Append that arrived early would be rejected.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from holdfast_log.network.message_codec import BadMessage, carries_bulk, decode_batch, encode_batch, message_bytes
from holdfast_log.network.messages import Content, LinkMessage, Parcel
from holdfast_log.network.patience import Patience
from holdfast_log.raft.message import Append, Heartbeat, HeartbeatReply
from holdfast_proto import fabric_pb2 as pb

FRAGMENT_BYTES = 256 * 1024
"""Small enough to stay in the processor's cache while protobuf, the checksum and the socket copy it."""
WHOLE_BYTES_MAX = 1024 * 1024
"""A larger payload is sent in fragments."""


class FragmentQueue:
    """The large messages for one peer, and those that must stay behind them. It is bounded like a `SendQueue`."""

    def __init__(self, bytes_max: int, messages_max: int, patience: Patience) -> None:
        self._patience = patience
        self._bytes_max = bytes_max
        self._messages_max = messages_max
        self._bytes = 0
        self.waiting: deque[tuple[Parcel, int]] = deque()
        """The parcels, each with its size."""
        self._groups = Counter[int]()  # The number of waiting parcels of each group.
        self._first: Iterator[pb.Batch] | None = None  # The remaining Batches of the first parcel.

    def claims(self, parcel: Parcel, size: int) -> bool:
        """Return whether a parcel with this `message_bytes` belongs into this queue."""
        if parcel.group in self._groups:
            return type(parcel.message) not in (Heartbeat, HeartbeatReply)
        return size > WHOLE_BYTES_MAX and any(len(each) > WHOLE_BYTES_MAX for each in _payloads(parcel.message))

    def put(self, parcel: Parcel) -> bool:
        """Queue a parcel. Return False if it is refused."""
        size = message_bytes(parcel.message)
        is_full = self._bytes + size > self._bytes_max and self.waiting and carries_bulk(parcel.message)
        if is_full or len(self.waiting) >= self._messages_max:
            return False
        self.waiting.append((parcel, size))
        self._groups[parcel.group] += 1
        self._bytes += size
        return True

    def take(self) -> pb.Batch:
        """Remove and return the next Batch. The queue must not be empty."""
        parcel, size = self.waiting[0]
        self._first = self._first or _batches(parcel, self._patience)
        batch = next(self._first)
        if batch.messages:
            self._first = None
            self.waiting.popleft()
            self._bytes -= size
            self._groups[parcel.group] -= 1
            if not self._groups[parcel.group]:
                del self._groups[parcel.group]
        return batch


def _batches(parcel: Parcel, patience: Patience) -> Iterator[pb.Batch]:
    """Yield the fragments of the parcel's large payloads, and then the parcel without them."""
    payloads, fragmented = list(_payloads(parcel.message)), []
    for position, payload in enumerate(payloads):
        if len(payload) > WHOLE_BYTES_MAX:
            patience.add(len(payload))
            for start in range(0, len(payload), FRAGMENT_BYTES):
                batch = pb.Batch()
                batch.fragment.content = payload[start : start + FRAGMENT_BYTES]
                batch.fragment.size = 0 if start else len(payload)
                yield batch
            fragmented.append(position)
            payloads[position] = b""
    batch = encode_batch([_with_payloads(parcel, payloads) if fragmented else parcel])
    batch.fragmented.extend(fragmented)
    yield batch


class Reassembly:
    """Collects the fragments that one connection receives, up to ``bytes_max`` for one message."""

    def __init__(self, sender: str, to: str, bytes_max: int, patience: Patience) -> None:
        self._patience = patience
        self._sender = sender
        self._to = to
        self._bytes_max = bytes_max
        self._bytes = 0  # The announced size of the next message's payloads.
        self._missing = 0  # What the current payload lacks.
        self._fragments: list[bytes] = []
        self._payloads: list[bytes] = []

    def receive(self, batch: pb.Batch) -> list[Parcel]:
        """Return the complete messages in ``batch``. Raises BadMessage."""
        parcels = decode_batch(batch, self._sender, self._to)
        if not parcels:
            if batch.HasField("fragment"):
                self._add(batch.fragment)
            elif batch.announced_bytes:
                self._patience.add(batch.announced_bytes)
        elif batch.fragmented:
            parcels[0] = self._complete(parcels[0], batch.fragmented)
        return parcels

    def _add(self, fragment: pb.Fragment) -> None:
        content = fragment.content
        if not self._missing:
            self._missing = fragment.size
            self._bytes += fragment.size
            self._patience.add(fragment.size)
        if self._bytes > self._bytes_max:
            raise BadMessage(f"node {self._sender} sends a message of {self._bytes} bytes, over {self._bytes_max}")
        if not 0 < len(content) <= self._missing:
            raise BadMessage(f"node {self._sender} sent a fragment that does not fit its payload")
        self._fragments.append(content)
        self._missing -= len(content)
        if not self._missing:
            self._payloads.append(b"".join(self._fragments))
            self._fragments = []

    def _complete(self, parcel: Parcel, positions: Sequence[int]) -> Parcel:
        payloads = list(_payloads(parcel.message))
        if self._fragments or len(positions) != len(self._payloads) or max(positions) >= len(payloads):
            raise BadMessage(f"node {self._sender} sent a message that does not fit the fragments before it")
        for position, payload in zip(positions, self._payloads, strict=True):
            payloads[position] = payload
        self._payloads, self._bytes = [], 0
        return _with_payloads(parcel, payloads)


def _payloads(message: Content) -> Sequence[bytes]:
    if type(message) is Append:
        return [entry.payload for entry in message.entries]
    return message.payloads if type(message) is LinkMessage else ()


def _with_payloads(parcel: Parcel, payloads: list[bytes]) -> Parcel:
    message = parcel.message
    if type(message) is Append:
        entries = (replace(entry, payload=payload) for entry, payload in zip(message.entries, payloads, strict=True))
        return Parcel(parcel.group, replace(message, entries=tuple(entries)))
    return Parcel(parcel.group, replace(message, payloads=tuple(payloads)))
