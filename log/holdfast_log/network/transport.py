"""The interface between a node and the transport that carries its messages.

A transport guarantees only that a message arrives intact and comes from the named node of this cluster. Messages may be
lost, and reordered across a reconnection; the groups recover from that. Heartbeats, and the messages of other groups,
may pass a large message. Otherwise those sent in one loop iteration travel together. A transport never blocks and its
queues are bounded: when a peer falls behind, entries are dropped first (`on_dropped`).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Protocol

import msgspec

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Parcel

MIB = 1024 * 1024


class TransportOptions(msgspec.Struct, frozen=True):
    queue_bytes_max: int = 64 * MIB
    """Bytes queued for one peer, above which messages with entries are dropped. The largest entry fits."""

    fragmented_bytes_max: int = 256 * MIB
    """The same for the messages that are sent in `fragments`. Several of the largest entries fit, because dropping one
    would only get it sent again.
    """

    queue_messages_max: int = 65_536
    """Messages of any size queued for one peer."""

    batch_bytes_max: int = 4 * MIB
    """Largest Batch; a single larger message is sent alone."""

    redial_seconds_min: float = 0.05
    redial_seconds_max: float = 0.5
    """Bounds of the delay before a peer is dialled again. It doubles with each failure, with jitter."""

    hello_seconds_max: float = 5.0
    """A connection is closed if no Hello arrives within this time."""

    silence_seconds_max: float = 4.0
    """A connection is closed if the peer sends nothing, not even pings, for this long. This detects network failures; a
    process that exits is noticed immediately.
    """

    links_silence_seconds_max: float = 1.5
    """The silence limit for node links. It is shorter because clients wait meanwhile, although another node may reach
    the peer. A false alarm is cheap there, whereas a closed Raft connection makes idle groups hold elections.
    """


class AddressSource(Enum):
    """Where a peer's address comes from. Any source may be out of date, so none takes precedence."""

    SETTINGS = auto()
    METADATA = auto()
    """What the peer has published to the cluster. It can't be corrected while the nodes don't reach each other."""
    HELLO = auto()
    """What the peer said when it connected with this node or another."""


class TransportEvents(Protocol):
    """Callbacks of a transport. They run on the event loop's thread, and never from inside `send`."""

    def on_connected(self, peer: Hello) -> None:
        """Handle a connection or reconnection. The Hello may show that the peer has a different disk than before."""

    def on_disconnected(self, peer: str) -> None:
        """Handle a lost connection, immediately if the peer's process exited. The latest messages may be lost."""

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None: ...

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        """Handle messages of ``groups`` having been dropped because ``peer`` is too slow."""


class Transport(Protocol):
    @property
    def damaged(self) -> int:
        """Number of connections that were closed because a message was damaged in transit."""

    @property
    def patience_seconds(self) -> float:
        """How much longer than usual a connected peer may be silent now; see `patience`."""

    def poll_slow_senders(self) -> list[str]:
        """Return the peers from which only parts of a message have arrived lately. Call this once for each tick."""

    def start(self, events: TransportEvents, incarnation: bytes, boot: bytes = b"") -> None:
        """Start reporting to ``events`` and dialling the peers that were passed to `connect`."""

    def connect(self, peer: str, address: str, source: AddressSource = AddressSource.METADATA) -> None:
        """Maintain a connection with ``peer``. The address replaces the previous one from the same source."""

    def forget(self, peer: str) -> None:
        """Close the connection with ``peer`` and stop dialling it."""

    def send(self, peer: str, parcels: Sequence[Parcel]) -> bool:
        """Queue ``parcels``. Return False if any was dropped because ``peer`` is disconnected or too slow."""

    def announce(self, size: int) -> None:
        """Tell the peers at once that this node is about to process ``size`` bytes, if that is much; see `patience`."""

    async def close(self) -> None: ...
