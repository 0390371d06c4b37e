"""The seam between a node and whatever carries its messages to others.

A transport promises little: what arrives from a peer arrives whole, and it comes from that node of this cluster. It may
be lost, and after a reconnection overtaken; the groups repair that. What one side sends in one turn travels together.
It never blocks and never grows: when a peer does not take what is sent, entries are dropped first (`on_dropped`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Parcel

MIB = 1024 * 1024


class TransportOptions(msgspec.Struct, frozen=True):
    queue_bytes_max: int = 64 * MIB
    """Waiting for one peer. With more, messages with entries are dropped; the largest entry fits in."""

    queue_messages_max: int = 65_536
    """Waiting for one peer, the small ones as well."""

    batch_bytes_max: int = 4 * MIB
    """Sent as one; a single larger message goes by itself."""

    redial_seconds_min: float = 0.05
    redial_seconds_max: float = 0.5
    """How long to wait before a peer is dialled again: doubled each time, with jitter."""

    hello_seconds_max: float = 5.0
    """A connection on which no Hello came is closed."""

    silence_seconds_max: float = 4.0
    """A peer that does not even answer pings is gone. For broken networks: the end of a process is noticed at once."""

    links_silence_seconds_max: float = 1.5
    """The same for what is not for the groups: clients wait meanwhile, though another node may reach the peer. To be
    wrong costs little there, while idle groups elect when a connection ends."""


class TransportEvents(Protocol):
    """What a node is told, on the thread of its loop, never from inside `send`."""

    def on_connected(self, peer: Hello) -> None:
        """Also after each reconnection; the Hello may say that the peer has another disk than before."""

    def on_disconnected(self, peer: str) -> None:
        """At once when the peer's process ends. What was sent last may be lost."""

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None: ...

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        """Messages of these groups to ``peer`` were dropped: it does not keep up."""


class Transport(Protocol):
    @property
    def damaged(self) -> int:
        """How many connections were ended because a message was damaged on its way."""

    def start(self, events: TransportEvents, incarnation: bytes, boot: bytes = b"") -> None:
        """From here on ``events`` is told, and those that `connect` named are dialled."""

    def connect(self, peer: str, address: str) -> None:
        """Keep up a connection with ``peer``. Another address replaces the one before."""

    def forget(self, peer: str) -> None:
        """Close the connection and don't make another."""

    def send(self, peer: str, parcels: Sequence[Parcel]) -> bool:
        """False: ``peer`` is not connected, or does not keep up, and something was dropped."""

    async def close(self) -> None: ...
