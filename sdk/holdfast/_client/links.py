"""Decides which node gets a client's requests.

A *link* is the client's connections to one address. New requests use the *current* link. The client opens another

* when the current link's connection is lost; requests wait for the new link;
* when the node can't serve a request, as when it is cut off from the others;
* every few minutes, so that added and restarted nodes get their share.

Even with one address that helps, since a load balancer chooses a node for each connection. A replaced link stays open
until its requests have ended. Calls to a key follow those that are in flight, so a change does not reorder them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import grpc
import grpc.aio

from holdfast._client.addresses import RANDOM, Address, candidates, host_names
from holdfast._client.call_stream import CallStreams
from holdfast._client.channels import Channels, authorized
from holdfast._client.connection import NotConnected
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.ingress_pb2_grpc import IngressStub
from holdfast_proto.network.connect_failures import SILENT, Cause, cause_of, describe_causes
from holdfast_proto.network.dialling import first_connection
from holdfast_proto.network.resolver import wait_for_names
from holdfast_proto.system.back_off import BackOff

if TYPE_CHECKING:
    from holdfast_proto.admin_pb2_grpc import AdminAsyncStub
    from holdfast_proto.ingress_pb2_grpc import IngressAsyncStub  # known to the type checker only

WAITING_MAX = 500
"""Maximum number of waiting requests on one connection. A node accepts somewhat more, and reads none beyond that."""
LINKS_MAX = 8
"""While long waits keep this many links open, the client takes turns among them instead of opening another."""
FAILED_MAX = 32
"""How many failed addresses are remembered. Those behind a DNS name may change without end."""
REBALANCE_SECONDS = (300.0, 900.0)
"""The range of the time after which a client chooses again. Clients that started together should not move together."""
LEAVE_SECONDS_MIN = 0.25
"""The least time between two departures, which limits new connections while no node can serve."""
MOVE_SECONDS_MAX = 1.0
"""How long a retry waits for the next link, before it tries the current one again."""
SILENT_SECONDS = 1.0
"""After this time, an attempt's silence replaces the cause of the address's previous failure."""
PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 1.0
READY = grpc.ChannelConnectivity.READY

Key = tuple[str, str]
"""A service, and the key of one of its objects or workflows."""


@dataclass(slots=True)
class _WaitChannel:
    """A separate channel for requests that may wait for days. Short requests must not queue behind them, because the
    awaited result may depend on one, such as a signal.
    """

    channel: grpc.aio.Channel
    stub: IngressAsyncStub
    waiting: int = 0


class Link:
    """The channels and call streams to one address."""

    def __init__(
        self, address: Address, channel: grpc.aio.Channel, channels: Channels, suggested: Callable[[bytes], None]
    ) -> None:
        self.address = address
        self.stub: IngressAsyncStub = IngressStub(authorized(channel, channels.credentials))
        self.streams = CallStreams(self.stub, suggested, channels.credentials.current_token)
        self.requests = 0  # Those in flight, as counted by `Links`.
        self.has_cut_wait = False  # Whether a wait has failed while its channel seemed connected; see `Links.moved`.
        self._channel = channel
        self._channels = channels
        self._wait_channels: list[_WaitChannel] = []

    @cached_property
    def admin(self) -> AdminAsyncStub:
        stub: AdminAsyncStub = AdminStub(authorized(self._channel, self._channels.credentials))
        return stub

    @property
    def is_connected(self) -> bool:
        return self._channel.get_state() is READY

    @property
    def are_waits_connected(self) -> bool:
        """Only channels with requests send pings, so these may be the first to notice that the node has vanished."""
        return all(each.channel.get_state() is READY for each in self._wait_channels)

    @contextmanager
    def wait_stub(self) -> Generator[IngressAsyncStub]:
        """Lend the stub of a `_WaitChannel` that has capacity, opening another one if necessary."""
        for entry in self._wait_channels:
            if entry.waiting < WAITING_MAX:
                break
        else:
            channel = self._channels.open(self.address)
            entry = _WaitChannel(channel, IngressStub(authorized(channel, self._channels.credentials)))
            self._wait_channels.append(entry)
        entry.waiting += 1
        try:
            yield entry.stub
        finally:
            entry.waiting -= 1

    async def close(self) -> None:
        await self.streams.close()
        for entry in self._wait_channels:
            await entry.channel.close()
        await self._channel.close()


@dataclass(slots=True)
class _KeyCalls:
    """The number of calls to one key that are in flight, and the link that the next one must use, if any."""

    link: Link | None = None
    count: int = 0


class NoAnswer(Exception):
    """No address has answered in time. The time began after ``look_up_seconds``. ``causes`` may be empty."""

    def __init__(self, look_up_seconds: float, causes: str) -> None:
        super().__init__(look_up_seconds, causes)
        self.causes = causes
        self.look_up_seconds = look_up_seconds


class Links:
    """The links of one client on one event loop."""

    def __init__(self, channels: Channels, suggested: Callable[[bytes], None]) -> None:
        """``suggested`` receives the partition keys that nodes suggest."""
        self._channels = channels
        self._suggested = suggested
        self._loop = asyncio.get_running_loop()
        self._links: list[Link] = []  # The last is the current link.
        self._keys: dict[Key, _KeyCalls] = {}
        self._failed: list[Address] = []  # Since the last rebalancing, oldest first.
        self._causes: dict[str, Cause] = {}  # Why each address has failed, since the last connection was made.
        self._moving: asyncio.Task[None] | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._waiting = 0  # Requests that wait for a connection.
        self._is_lost = True  # Whether requests must wait for the next link.
        self._rebalance_at = self._may_leave_at = 0.0

    @property
    def current(self) -> Link:
        """It exists once `connect` has succeeded."""
        return self._links[-1]

    @property
    def is_connected(self) -> bool:
        return not self._is_lost and self.current.is_connected

    async def connect(self, seconds: float) -> None:
        """Wait until the current link is connected. Raises NoAnswer if no address has answered within ``seconds``."""
        if not self._is_lost:
            if self._links[-1].is_connected:
                if self._loop.time() >= self._rebalance_at:
                    self._failed.clear()
                    self._move()
                return
            self._is_lost = True
            self._note_failure(self.current.address)
            self.current.streams.retire()  # Their node may be stopping.
        self._waiting += 1
        try:
            moving = self._move()
            started_at = self._loop.time()
            await wait_for_names(host_names(self._channels.target), moving)
            look_up_seconds = self._loop.time() - started_at
            deadline = self._loop.time() + seconds
            while self._is_lost:
                await asyncio.wait([moving], timeout=deadline - self._loop.time())
                if not moving.done():
                    raise NoAnswer(look_up_seconds, describe_causes(self._causes))
                if moving.cancelled():
                    raise RuntimeError("this client is closed")
                moving.result()
                if self._is_lost:
                    moving = self._move()
        except asyncio.CancelledError as cancelled:  # If the caller's time has run out, its error names the causes.
            raise cancelled from NotConnected(describe_causes(self._causes))
        finally:
            self._waiting -= 1

    def take(self, key: Key | None = None) -> Link:
        """Return the link for a request, which stays open until `release`."""
        link = self._links[-1]
        if key is not None:
            calls = self._keys.get(key) or self._keys.setdefault(key, _KeyCalls())
            if calls.link is not link and calls.link is not None and calls.link.requests and calls.link.is_connected:
                link = calls.link
            calls.link = link
            calls.count += 1
        link.requests += 1
        return link

    def release(self, link: Link, key: Key | None = None) -> None:
        if key is not None:
            calls = self._keys[key]
            calls.count -= 1
            if not calls.count:
                del self._keys[key]
        link.requests -= 1
        if link is not self._links[-1]:
            self._close_if_unused(link)

    @contextmanager
    def lent(self, key: Key | None = None) -> Generator[Link]:
        link = self.take(key)
        try:
            yield link
        finally:
            self.release(link, key)

    def leave(self, link: Link, key: Key | None = None) -> None:
        """Look for another node, because that of ``link`` could not serve a request for ``key``."""
        if key is not None and (calls := self._keys.get(key)) is not None and calls.link is link:
            calls.link = None
        if link is self.current and self._loop.time() >= self._may_leave_at:
            self._may_leave_at = self._loop.time() + LEAVE_SECONDS_MIN
            self._note_failure(link.address)
            self._move()

    async def moved(self) -> None:
        """Give a move that is under way time to finish, before a retry.

        grpcio may fail a wait before its channel shows that the connection is lost, so that is checked again here."""
        if self._links and self.current.has_cut_wait:
            self.current.has_cut_wait = False
            if not self.current.are_waits_connected:
                self.leave(self.current)
        if self._moving is not None and not self._moving.done():
            await asyncio.wait([self._moving], timeout=MOVE_SECONDS_MAX)

    async def close(self) -> None:
        self._may_leave_at = float("inf")
        if self._moving is not None:
            self._moving.cancel()
            await asyncio.wait([self._moving])
        for link in list(self._links):
            link.has_cut_wait = False
            await link.close()
        await asyncio.gather(*self._closing)

    def _note_failure(self, address: Address) -> None:
        self._failed = [*(each for each in self._failed if each != address), address][-FAILED_MAX:]

    def _move(self) -> asyncio.Task[None]:
        """Start to replace the current link, unless that is under way."""
        if self._moving is None or self._moving.done():
            self._rebalance_at = self._loop.time() + RANDOM.uniform(*REBALANCE_SECONDS)
            self._moving = asyncio.create_task(self._replace_link(), name="holdfast client connects")
        return self._moving

    async def _replace_link(self) -> None:
        link = next((each for each in self._links[:-1] if each.is_connected), None)
        if link is not None and len(self._links) >= LINKS_MAX:
            self._links.remove(link)
            link.streams.retire()  # A proxy may choose another node for a new stream.
        else:
            try:
                link = await first_connection(self._addresses(), self._open, Link.close)
            except OSError:  # The current link stays. A request that needs another starts over, and reports a failure.
                return
        self._links.append(link)
        self._is_lost = False
        self._causes.clear()
        if len(self._links) > 1:
            self._close_if_unused(self._links[-2])

    async def _addresses(self) -> AsyncGenerator[Address]:
        """Yield the addresses to try, for a few rounds and then for as long as requests wait."""
        back_off = BackOff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        while self._waiting or back_off.seconds < PAUSE_SECONDS_MAX:
            async with aclosing(candidates(self._channels.target, self._failed)) as addresses:
                async for address in addresses:
                    yield address
            await asyncio.sleep(back_off.next_pause(RANDOM.uniform(0.5, 1.0)))
        raise ConnectionError("no address has answered")  # This also ends the attempts at silent addresses.

    async def _open(self, address: Address) -> Link:
        self._note_cause(address, self._causes.get(str(address), SILENT))
        silence = self._loop.call_later(SILENT_SECONDS, self._note_cause, address, SILENT)
        try:
            return Link(address, await self._channels.connect(address), self._channels, self._suggested)
        except OSError as error:
            self._note_cause(address, cause_of(error, has_tls=self._channels.is_secure))
            raise
        finally:
            silence.cancel()

    def _note_cause(self, address: Address, cause: Cause) -> None:
        self._causes[str(address)] = cause
        if len(self._causes) > FAILED_MAX:
            del self._causes[next(iter(self._causes))]

    def _close_if_unused(self, link: Link) -> None:
        if not link.requests:
            self._links.remove(link)
            closing = self._loop.create_task(link.close(), name="holdfast client closes a link")
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
