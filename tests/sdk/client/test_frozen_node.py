"""A client leaves a frozen node within ten seconds, with pings that the nodes of all releases accept."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

import pytest

from holdfast import Client
from holdfast._client import channels, ingress
from holdfast._client.links import Link
from holdfast._log import nodes
from tests.app import greet, nap
from tests.sdk.client.listed_order import use_listed_order

RELEASED_PING_INTERVAL_MS_MIN = 5_000


class Front:
    """A port that leads to the node. Once it is frozen it still accepts connections, as a stopped process's does."""

    def __init__(self, port):
        self._port = port
        self.is_frozen = False
        self.connections = 0

    @asynccontextmanager
    async def client(self):
        """Yield a client that is connected through this port, and also knows the node's own."""
        with closing(await asyncio.start_server(self._accept, "127.0.0.1", 0)) as server:
            async with Client(f"ipv4:127.0.0.1:{server.sockets[0].getsockname()[1]},127.0.0.1:{self._port}") as client:
                yield client

    async def _accept(self, reader, writer):
        self.connections += 1
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._carry(reader, far_writer), self._carry(far_reader, writer))

    async def _carry(self, source, sink):
        with closing(sink), suppress(ConnectionError):
            while data := await source.read(65_536):
                if not self.is_frozen:
                    sink.write(data)


@pytest.fixture(params=["grpcio", "forked"])
def channel(request, monkeypatch):
    monkeypatch.setattr(channels, "can_use_grpcio", lambda: request.param == "grpcio")


@pytest.fixture(autouse=True)
def connecting_through_the_front(monkeypatch):
    use_listed_order(monkeypatch)
    monkeypatch.setattr(ingress, "CONNECT_SECONDS_MAX", 60)  # Many clients connect at once, and the machine may stall.


async def seconds_to_leave(site, kind, idle_seconds):
    """The time is counted in ticks, which leave out the machine's stalls."""
    front = Front(site.port + 1)
    async with front.client() as client:
        handle = await client.send(greet, "Ada")
        requests = {"call": lambda: client.call(greet, "Ada"), "send": lambda: client.send(greet, "Ada")}
        request = requests.get(kind.removeprefix("first "), handle.result)
        if not kind.startswith("first "):
            await asyncio.sleep(0.5)
            await request()
        await asyncio.sleep(idle_seconds)
        front.is_frozen, links, ticks = True, client._connection._links, 0
        frozen, running = links.current, asyncio.ensure_future(request())
        while links.current is frozen and not running.done():
            await asyncio.sleep(0.1)
            ticks += 1
        await running
        return ticks / 10


@pytest.mark.slow(15)
@pytest.mark.sampled(2)
async def test_each_kind_of_request_leaves_a_frozen_node_within_ten_seconds(site, channel):
    kinds = ("call", "send", "result", "first call", "first send", "first result")
    cases = [(kind, idle_seconds) for kind in kinds for idle_seconds in (0, 5.5)]
    seconds = await asyncio.gather(*(seconds_to_leave(site, *case) for case in cases))
    assert max(seconds) < 10, dict(zip(cases, seconds, strict=True))


@pytest.mark.slow(10)
async def test_a_wait_leaves_even_if_its_channel_shows_the_loss_late(site, monkeypatch):
    stale, actual = [True], Link.are_waits_connected.fget
    monkeypatch.setattr(Link, "are_waits_connected", property(lambda link: stale.pop() if stale else actual(link)))
    assert await seconds_to_leave(site, "result", idle_seconds=0) < 10


@pytest.mark.parametrize("options", [ingress.CHANNEL_OPTIONS, nodes.CHANNEL_OPTIONS], ids=["calls", "logs"])
def test_pings_are_no_more_frequent_than_released_nodes_allow(options):
    assert dict(options)["grpc.keepalive_time_ms"] > RELEASED_PING_INTERVAL_MS_MIN


@pytest.mark.long
@pytest.mark.slow(50)
async def test_a_node_keeps_the_connection_of_a_client_that_only_pings(site, channel):
    front = Front(site.port + 1)
    async with front.client() as client:
        await client.call(greet, "Ada")
        link = client._connection._links.current
        assert await client.call(nap, 50, timeout=120) == "rested"
        assert (client._connection._links.current, front.connections) == (link, 1)
