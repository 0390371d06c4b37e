"""An in-memory network with fault injection, which replaces the real transport in tests and simulation.

It runs on the scheduler's time. For each message, ``fate`` returns the delays after which it arrives: none, one or
several. Messages can thus be lost, reordered and duplicated, which happens on a real network only when a connection
breaks. A link can also have a bandwidth (`NarrowLink`).

A `Parcel` is a message with the number of its Raft group. In the handshake (`Hello`), ``incarnation`` identifies a
node's write-ahead log, and ``boot`` its process starts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from holdfast_log.network.hello import Hello, HelloRefused, check_hello
from holdfast_log.network.message_codec import carries_bulk, decode_batch, encode_batch, message_bytes
from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport import AddressSource, TransportEvents, TransportOptions
from holdfast_log.runtime.scheduler import Scheduler

Fate = Callable[[str, str, Parcel], Sequence[float]]
"""Given sender, receiver and message, returns the delay of each copy that arrives."""

Link = tuple[str, str]


def at_once(sender: str, to: str, parcel: Parcel) -> Sequence[float]:
    return (0.0,)


class NarrowLink(msgspec.Struct):
    """One direction of a connection that sends one message after another, from a queue as bounded as a real one."""

    bytes_per_second: float
    queue_bytes_max: int = TransportOptions().queue_bytes_max
    sent_bytes: int = 0
    _free_at: float = 0.0
    has_delivered: bool = False  # since the last `poll_arrival`

    def put(self, parcel: Parcel, now: float) -> float | None:
        """Queue ``parcel`` and return the seconds until its last byte has left, or None if it is dropped."""
        size, queued = message_bytes(parcel.message), self._queued_bytes(now)
        if queued and queued + size > self.queue_bytes_max and carries_bulk(parcel.message):
            return None
        self.sent_bytes += size
        self._free_at = max(self._free_at, now) + size / self.bytes_per_second
        return self._free_at - now

    def poll_arrival(self, now: float) -> bool:
        """Like `Arrival.poll`."""
        has_delivered, self.has_delivered = self.has_delivered, False
        return self._free_at > now and not has_delivered

    def clear(self, now: float) -> None:
        """Discard the queue of a connection that has ended."""
        self.sent_bytes -= self._queued_bytes(now)
        self._free_at = now

    def _queued_bytes(self, now: float) -> int:
        return int(max(0.0, self._free_at - now) * self.bytes_per_second)


class MemoryNetwork:
    def __init__(self, scheduler: Scheduler, *, notice_seconds: float = 0.0) -> None:
        """``notice_seconds`` is how long a node takes to notice a new or lost connection."""
        self.fate: Fate = at_once
        self.through_codec: Callable[[], bool] = lambda: False
        """Returns whether to encode and decode the next message as a real transport would, to exercise the codec."""
        self.narrow: dict[Link, NarrowLink] = {}
        """The links with a limited bandwidth. The delays of ``fate`` begin when a message has left."""
        self.sent = 0
        self._scheduler = scheduler
        self._notice_seconds = notice_seconds
        self._nodes: dict[str, MemoryTransport] = {}
        self._silent: set[Link] = set()
        self._broken: set[frozenset[str]] = set()
        self._connections: dict[frozenset[str], int] = {}  # numbered, so that messages don't outlive their connection
        self._connected = 0

    def transport(self, cluster: str, node: str) -> MemoryTransport:
        """Return the transport for a starting node, which replaces any earlier node of that name."""
        return MemoryTransport(self, cluster, node)

    # ------------------------------------------------------------ fault injection

    def cut(self, *links: Link) -> None:
        """Silently drop all messages from the first node of each link to the second."""
        self._silent.update(links)

    def isolate(self, node: str) -> None:
        """Cut all links from and to ``node``."""
        for other in self._nodes:
            self.cut((node, other), (other, node))

    def disconnect(self, one: str, other: str) -> None:
        """Close the connection, which both nodes notice, and prevent reconnection until `heal`."""
        pair = frozenset((one, other))
        self._broken.add(pair)
        self._end(pair)

    def reconnect(self, one: str, other: str) -> None:
        """Undo `disconnect` for one pair of nodes."""
        self._broken.discard(frozenset((one, other)))
        self.connect(one, other)

    def heal(self) -> None:
        """Restore all links and reopen the closed connections."""
        self._silent.clear()
        self._broken.clear()
        for node in list(self._nodes):
            self._connect_all(node)

    def crash(self, node: str, *, noticed: bool = True) -> None:
        """End the node's process. If not ``noticed``, its machine failed and the peers see no disconnection."""
        transport = self._nodes.pop(node, None)
        if transport is not None:
            transport.events = None
            for pair in [pair for pair in self._connections if node in pair]:
                self._end(pair, noticed=noticed)

    # ------------------------------------------------------------ for the transports

    def join(self, transport: MemoryTransport) -> None:
        self.crash(transport.node)  # a restart closes the previous process's connections
        self._nodes[transport.node] = transport
        self._connect_all(transport.node)

    def connect(self, one: str, other: str) -> None:
        """Connect two nodes, provided that each has the other as a peer."""
        pair = frozenset((one, other))
        first, second = self._nodes.get(one), self._nodes.get(other)
        if first is None or second is None or pair in self._connections or pair in self._broken:
            return
        if other not in first.peers or one not in second.peers:
            return
        if any([first.refuses(second), second.refuses(first)]):  # a list, so that both sides record their refusal
            return
        self._connected += 1
        self._connections[pair] = self._connected
        for own, theirs in ((first, second), (second, first)):
            self._notify(own, lambda events, theirs=theirs: events.on_connected(theirs.hello))  # type: ignore[misc]

    def end(self, one: str, other: str) -> None:
        self._end(frozenset((one, other)))

    def carry(self, sender: str, to: str, parcels: Sequence[Parcel]) -> bool:
        connection = self._connections.get(frozenset((sender, to)))
        if connection is None:
            return False
        self.sent += len(parcels)
        if (sender, to) in self._silent:
            return True
        arrivals: dict[float, list[Parcel]] = {}
        link, dropped = self.narrow.get((sender, to)), []
        for parcel in parcels:
            queued_seconds = 0.0 if link is None else link.put(parcel, self._scheduler.now())
            if queued_seconds is None:
                dropped.append(parcel.group)
                continue
            if self.through_codec():
                [parcel] = decode_batch(encode_batch([parcel]), sender, to)
            for seconds in self.fate(sender, to, parcel):
                arrivals.setdefault(queued_seconds + seconds, []).append(parcel)
        for seconds, together in arrivals.items():
            self._deliver(connection, sender, to, together, seconds)
        if dropped:
            self._notify(self._nodes[sender], lambda events: events.on_dropped(to, dropped))
        return not dropped

    def poll_slow_senders(self, to: str) -> list[str]:
        links = (link for link in self.narrow if link[1] == to and link not in self._silent)
        return [link[0] for link in links if self.narrow[link].poll_arrival(self._scheduler.now())]

    def _deliver(self, connection: int, sender: str, to: str, parcels: list[Parcel], seconds: float) -> None:
        def arrive() -> None:
            receiver = self._nodes.get(to)
            same_connection = self._connections.get(frozenset((sender, to))) == connection
            if (
                receiver is not None
                and receiver.events is not None
                and same_connection
                and (sender, to) not in self._silent
            ):
                if (link := self.narrow.get((sender, to))) is not None:
                    link.has_delivered = True
                receiver.events.on_messages(sender, parcels)

        self._scheduler.call_later(seconds + self._notice_seconds, arrive)

    def _connect_all(self, node: str) -> None:
        for other in list(self._nodes):
            if other != node:
                self.connect(node, other)

    def _end(self, pair: frozenset[str], *, noticed: bool = True) -> None:
        if self._connections.pop(pair, None) is None:
            return
        one, other = sorted(pair)
        for own, theirs in ((one, other), (other, one)):
            if (link := self.narrow.get((own, theirs))) is not None:
                link.clear(self._scheduler.now())
            transport = self._nodes.get(own)
            if transport is not None and noticed:
                self._notify(transport, lambda events, theirs=theirs: events.on_disconnected(theirs))  # type: ignore[misc]

    def _notify(self, transport: MemoryTransport, what: Callable[[TransportEvents], None]) -> None:
        def notify() -> None:
            if transport.events is not None:
                what(transport.events)

        self._scheduler.call_later(self._notice_seconds, notify)


class MemoryTransport:
    """Implements `Transport`."""

    damaged = 0
    patience_seconds = 0.0

    def __init__(self, network: MemoryNetwork, cluster: str, node: str) -> None:
        self.node = node
        self.hello = Hello(cluster, node, b"")
        self.peers: dict[str, str] = {}
        self.events: TransportEvents | None = None
        self.refusal = ""
        """The reason for which this node last refused a peer."""
        self._network = network

    def refuses(self, other: MemoryTransport) -> bool:
        try:
            check_hello(self.hello, other.hello, expected=other.node)
        except HelloRefused as refusal:
            self.refusal = str(refusal)
            return True
        return False

    def start(self, events: TransportEvents, incarnation: bytes, boot: bytes = b"") -> None:
        self.events = events
        self.hello = replace(self.hello, incarnation=incarnation, boot=boot)
        self._network.join(self)

    def connect(self, peer: str, address: str, source: AddressSource = AddressSource.METADATA) -> None:
        self.peers[peer] = address
        self._network.connect(self.node, peer)

    def forget(self, peer: str) -> None:
        self.peers.pop(peer, None)
        self._network.end(self.node, peer)

    def poll_slow_senders(self) -> list[str]:
        return self._network.poll_slow_senders(self.node)

    def announce(self, size: int) -> None:
        """Do nothing, since processing takes no time here."""

    def send(self, peer: str, parcels: Sequence[Parcel]) -> bool:
        return self._network.carry(self.node, peer, parcels)

    async def close(self) -> None:
        if self.events is not None:
            self._network.crash(self.node)
