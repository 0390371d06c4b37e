"""Messages between nodes beside those of the log: requests for partitions that others lead, coordination.

::

    send(node, channel, payloads) ─▶ connections of their own ─▶ on_messages(node, payloads) of who listens there

What is sent to a node arrives whole, once and in order, until the connection ends: then what was sent last may be lost,
and everybody is told. No payload is looked at here. A `Transport` carries them, a second one beside that of the groups:
so nothing large holds up a heartbeat, and `MemoryNetwork` stands in for the network in tests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import ParamSpec, Protocol

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import LINK_TERM, LinkMessage, Parcel
from holdfast_log.network.transport import Transport

P = ParamSpec("P")


class Channel(IntEnum):
    REQUESTS = 1
    COORDINATION = 2
    ADMINISTRATION = 3


class LinkReceiver(Protocol):
    """Called on the event loop's thread, never from inside `Links.send`."""

    def on_connected(self, node: str) -> None: ...
    def on_disconnected(self, node: str) -> None: ...
    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None: ...


class Links:
    """Implements `TransportEvents`."""

    def __init__(self, transport: Transport, node: str) -> None:
        self.node = node
        self.connected: set[str] = set()
        self._transport = transport
        self._receivers: dict[int, LinkReceiver] = {}

    def begin(self, incarnation: bytes) -> None:
        """From here on there are connections. ``incarnation`` is that of the node's journal."""
        self._transport.start(self, incarnation)

    def connect(self, node: str, address: str) -> None:
        """Keep up a connection with ``node``, from now on at this address."""
        self._transport.connect(node, address)

    def forget(self, node: str) -> None:
        self._transport.forget(node)

    def listen(self, channel: Channel, receiver: LinkReceiver) -> None:
        """``receiver`` is told at once of who is connected already."""
        assert channel not in self._receivers, f"somebody listens on {channel.name} already"
        self._receivers[channel] = receiver
        for node in self.connected:
            receiver.on_connected(node)

    def send(self, node: str, channel: Channel, payloads: Sequence[bytes]) -> bool:
        """All of them or none. False: ``node`` is not connected, or so much waits for it (64 MiB) that it must be taken
        to be stuck."""
        if node not in self.connected:
            return False  # also when it is, but nobody was told yet
        message = LinkMessage(self.node, node, LINK_TERM, tuple(payloads))
        return self._transport.send(node, [Parcel(channel, message)])

    async def close(self) -> None:
        await self._transport.close()

    # ------------------------------------------------------------ TransportEvents

    def on_connected(self, peer: Hello) -> None:
        self.connected.add(peer.node)
        for receiver in self._receivers.values():
            self._guard(receiver.on_connected, peer.node)

    def on_disconnected(self, peer: str) -> None:
        self.connected.discard(peer)
        for receiver in self._receivers.values():
            self._guard(receiver.on_disconnected, peer)

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None:
        for channel, message in parcels:
            receiver = self._receivers.get(channel)
            if receiver is not None and isinstance(message, LinkMessage):
                self._guard(receiver.on_messages, peer, message.payloads)

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        """`send` has said so."""

    def _guard(self, callback: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            callback(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - reported; the other receivers and the connection go on
            context = {"message": "a message of another node could not be handled", "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)
