"""Relays a worker's session over the links between nodes, when the worker can't reach the session's node itself.

::

    worker ── gRPC ──▶ load balancer ──▶ any node ── Tunnel over Links ──▶ the wanted node ─▶ WorkerSession

Messages pass through unparsed. Each direction of a tunnel has a window, so a slow worker fills neither the relaying
node's memory nor the link that forwarded requests share.

Nodes also tell each other which workers they have. A worker that has reached a linked node can reach this one through
it, so a leader waits for that worker before it concludes that nobody has an invocation's steps; see also `roster_wait`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence

import msgspec

from holdfast_cluster.admin.workers.roster_wait import RosterWait
from holdfast_cluster.core.routing.links import Channel, Links
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions

WINDOW_BYTES = 2 * 1024 * 1024
"""A sender pauses while this many bytes are unacknowledged. Its last message may overdraw the window."""
ROSTER_SECONDS = 0.7
"""How often a node that has workers names them to the others. One that has just lost a worker must hear of it before
it stops expecting that worker, which may be one tick short of `RETURN_SECONDS`.
"""
ROSTER_VALID_SECONDS = 2.5


class _Message(msgspec.Struct, frozen=True, array_like=True):
    number: int
    from_relay: bool
    """Whether the sender is the relaying node, which numbers its tunnels."""


class _Open(_Message, frozen=True, tag=1):
    version: str
    worker: str


class _Data(_Message, frozen=True, tag=2):
    data: bytes


class _Consumed(_Message, frozen=True, tag=3):
    size: int


class _Close(_Message, frozen=True, tag=4):
    reason: str


class _Roster(msgspec.Struct, frozen=True, array_like=True, tag=5):
    workers: dict[str, list[str]]  # by the address of their version


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Open | _Data | _Consumed | _Close | _Roster).decode

_Key = tuple[str, int, bool]
"""The other node, the tunnel's number, and whether this node is the relaying one."""


class Tunnel:
    """One end of a relayed session. Its owner sets the three callbacks."""

    def __init__(self, links: Links, key: _Key, tunnels: dict[_Key, Tunnel]) -> None:
        self.on_data: Callable[[bytes], None]
        self.on_writable: Callable[[], None]
        self.on_closed: Callable[[str], None]
        self._links = links
        self._key = key
        self._node, self._number, self._is_relay = key
        self._tunnels = tunnels
        self._unacknowledged = 0
        self._consumed = 0
        tunnels[key] = self

    @property
    def is_open(self) -> bool:
        return self._tunnels.get(self._key) is self

    @property
    def is_writable(self) -> bool:
        return self._unacknowledged < WINDOW_BYTES and self.is_open

    def send(self, data: bytes) -> None:
        self._unacknowledged += len(data)
        self._send(_Data(self._number, self._is_relay, data))

    def consumed(self, size: int) -> None:
        """Record that ``size`` received bytes have left this node's buffers."""
        self._consumed += size
        if 2 * self._consumed >= WINDOW_BYTES:
            size, self._consumed = self._consumed, 0
            self._send(_Consumed(self._number, self._is_relay, size))

    def close(self, reason: str) -> None:
        """End the tunnel at both ends."""
        if self.is_open:
            del self._tunnels[self._key]
            # If this message is lost, the other end closes because it receives no more heartbeats.
            self._links.send(self._node, Channel.WORKERS, [_encode(_Close(self._number, self._is_relay, reason))])
            self.on_closed(reason)

    def receive(self, message: _Data | _Consumed | _Close) -> None:
        if isinstance(message, _Data):
            self.on_data(message.data)
        elif isinstance(message, _Consumed):
            self._unacknowledged -= message.size
            self.on_writable()
        else:
            self.close(message.reason)

    def _send(self, message: _Message) -> None:
        if self.is_open and not self._links.send(self._node, Channel.WORKERS, [_encode(message)]):
            self.close(f"the link between {self._links.node} and {self._node} is down or full")


class Relay:
    """Opens tunnels to other nodes, and turns theirs into sessions. Implements `LinkReceiver`."""

    def __init__(self, links: Links, sessions: EndpointSessions, wait: RosterWait) -> None:
        self._links = links
        self._sessions = sessions
        self._wait = wait
        sessions.awaits_rosters = wait.is_pending
        self._numbers = itertools.count(1)
        self._tunnels: dict[_Key, Tunnel] = {}
        links.listen(Channel.WORKERS, self)
        self._send_roster()

    def _send_roster(self) -> None:
        if self._sessions.is_stopping:
            return
        asyncio.get_running_loop().call_later(ROSTER_SECONDS, self._send_roster)
        if (roster := self._roster()).workers:
            payload = _encode(roster)
            for node in list(self._links.connected):
                self._links.send(node, Channel.WORKERS, [payload])

    def _roster(self) -> _Roster:
        pools = self._sessions.worker_pools
        return _Roster({address: names for address, pool in pools.items() if (names := pool.responsive_workers())})

    def _read_roster(self, roster: _Roster) -> None:
        for address, names in roster.workers.items():
            if (pool := self._sessions.worker_pools.get(address)) is not None:
                pool.expect_workers(names, ROSTER_VALID_SECONDS)

    def reaches(self, node: str) -> bool:
        return node in self._links.connected

    def open(self, node: str, version: str, worker: str) -> Tunnel | None:
        """Start a session of ``worker`` with ``node``, or return None if that node can't be reached."""
        number = next(self._numbers)
        if not self._links.send(node, Channel.WORKERS, [_encode(_Open(number, True, version, worker))]):
            return None
        return Tunnel(self._links, (node, number, True), self._tunnels)

    def on_connected(self, node: str) -> None:
        """Send the roster even if it is empty, because ``node`` may be waiting for it."""
        self._wait.linked(node)
        self._links.send(node, Channel.WORKERS, [_encode(self._roster())])

    def on_disconnected(self, node: str) -> None:
        self._wait.unlinked(node)
        for key, tunnel in list(self._tunnels.items()):
            if key[0] == node:
                tunnel.close(f"the link between {self._links.node} and {node} was lost")

    def on_messages(self, node: str, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            message = _decode(payload)
            if isinstance(message, _Roster):
                self._read_roster(message)
                self._wait.heard(node)
                continue
            key = (node, message.number, not message.from_relay)
            if isinstance(message, _Open):
                self._accept(Tunnel(self._links, key, self._tunnels), node, message)
            elif (tunnel := self._tunnels.get(key)) is not None:
                tunnel.receive(message)

    def _accept(self, tunnel: Tunnel, relay: str, opening: _Open) -> None:
        loop = asyncio.get_running_loop()

        def wake() -> None:
            loop.call_soon(flush)

        def flush() -> None:
            while tunnel.is_writable and (message := session.take()) is not None:
                tunnel.send(message)
            if session.ended is not None:
                tunnel.close(session.ended)

        def receive(data: bytes) -> None:
            session.receive(data)
            tunnel.consumed(len(data))

        session = self._sessions.workers_of(opening.version).accept(opening.worker, relay, wake)
        tunnel.on_data, tunnel.on_writable, tunnel.on_closed = receive, flush, session.end
        flush()
