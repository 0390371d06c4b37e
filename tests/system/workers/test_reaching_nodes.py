"""A worker holds a session with every node: through a relay if it must, and as nodes join and fail."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from contextlib import suppress

import pytest

from benchmarks.harness.cluster import Cluster
from holdfast import Client, Context, Endpoint
from holdfast._serving.worker import membership
from holdfast._serving.worker.dialer import Dialer
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.workers.helpers import check_reads_are_reported, labelled, listed, soon, worker
from tests.shared_nodes import shared
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = Cluster(tmp_path_factory.mktemp("reaching"))
    try:
        made.start()
        yield shared(made, made.grpc[0])
    finally:
        made.close()
        print(made.logs())
    assert not any("Traceback" in node.log.read_text() for node in made.nodes)


def node_of(cluster, number):
    return RealNode(cluster.directory, cluster.nodes[number], grpc=cluster.ports[number] + 1)


async def has_sessions(node, version, names):
    (found,) = await soon(lambda: [each for each in listed(node, version) if each["nodes"] == names], f"{names}")
    return found


async def copy(reader, writer):
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        pass  # The other direction has closed the connection.
    finally:
        writer.close()


async def test_sessions_are_relayed_behind_a_tcp_balancer_that_always_chooses_the_same_node(cluster, monkeypatch):
    node, service = node_of(cluster, 0), labelled("relayed", "a")

    @service.handler
    async def echo(ctx: Context, text: str) -> str:
        return await ctx.run(lambda: text, name="copy")

    async def forward(reader, writer):
        upstream = await asyncio.open_connection("127.0.0.1", node.grpc)
        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    async def connect_through_firewall(dialer, target, seconds_max, connect=Dialer.connect):
        if target != balancer:
            raise ConnectionRefusedError
        return await connect(dialer, target, seconds_max)

    monkeypatch.setattr(Dialer, "connect", connect_through_firewall)
    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy:
        balancer = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with worker(node, "relayed", service, connect=balancer) as endpoint, Client(node.address) as client:
            assert (await has_sessions(node, "relayed", cluster.names))["relayed_nodes"] == cluster.names[1:]
            await check_reads_are_reported(endpoint)
            texts = [f"{number:x}" * 2_500_000 for number in range(12)]  # Each exceeds a tunnel's window.
            calls = (client.call(echo, text, idempotency_key=text[0]) for text in texts)
            is_intact = await asyncio.gather(*calls) == texts
            assert is_intact
        await soon(lambda: not listed(node, "relayed"), "the relayed sessions end with the worker")


async def test_a_starting_worker_takes_no_work_while_it_is_still_connecting_to_a_node(cluster, monkeypatch):
    """That node could become the leader, and would not find the worker's steps."""
    node, go = node_of(cluster, 0), asyncio.Event()
    # A worker waits only for the nodes that its seed reaches, and in a new cluster these may not be all yet.
    async with worker(node, "earlier", labelled("earlier", "a")) as earlier:
        await until(lambda: earlier._servicer._membership.reachable == set(cluster.names))

    async def connect_slowly(dialer, target, seconds_max, connect=Dialer.connect):
        if target == cluster.grpc[2]:
            await go.wait()
        return await connect(dialer, target, seconds_max)

    monkeypatch.setattr(Dialer, "connect", connect_slowly)
    monkeypatch.setattr("holdfast._serving.worker.connector.START_SECONDS_MAX", 1000)
    monkeypatch.setattr("holdfast._serving.worker.connector.HEAD_START_SECONDS", 1000)
    monkeypatch.setattr("holdfast.endpoint.ADMISSION_SECONDS_MAX", 0)
    endpoint = Endpoint([labelled("starting", "a")], version="starting", connect=node.address)
    async with endpoint.running():
        await until(lambda: sum(session.ready for session in endpoint._servicer._sessions) == 2)
        assert (await asyncio.to_thread(listed, node, "starting"), endpoint.is_ready) == ([], False)
        go.set()
        await has_sessions(node, "starting", cluster.names)
        assert endpoint.is_ready


@pytest.fixture
def blocked(monkeypatch):
    """The addresses that workers can't reach."""
    addresses = set()

    async def connect_through_firewall(dialer, target, seconds_max, connect=Dialer.connect):
        if target in addresses:
            raise ConnectionRefusedError
        return await connect(dialer, target, seconds_max)

    monkeypatch.setattr(Dialer, "connect", connect_through_firewall)
    return addresses


async def test_a_relayed_session_becomes_direct_without_interrupting_its_steps(cluster, blocked):
    node, service, begun, go = node_of(cluster, 0), labelled("rerouted", "a"), [], asyncio.Event()

    async def wait(number: int) -> None:
        begun.append(number)
        await go.wait()

    @service.handler
    async def work(ctx: Context, number: int) -> None:
        await ctx.run(wait, number)

    blocked.update(cluster.grpc[1:])
    async with worker(node, "rerouted", service), Client(node.address) as client:
        assert (await has_sessions(node, "rerouted", cluster.names))["relayed_nodes"] == cluster.names[1:]
        calls = asyncio.gather(*(client.call(work, number, idempotency_key=str(number)) for number in range(16)))
        await until(lambda: len(begun) == 16)
        blocked.clear()
        await soon(lambda: not listed(node, "rerouted")[0].get("relayed_nodes"), "all sessions are direct")
        go.set()
        await calls
        assert len(begun) == 16
        await until(lambda: all("has ended: it has drained" in each.log.read_text() for each in cluster.nodes[1:]))


class Firewall:
    """A proxy in front of one port. From `block` on, it refuses connections or silently drops their traffic."""

    def __init__(self, port):
        self._port, self._fault, self._writers = port, "", []

    def block(self, fault):
        self._fault = fault
        if fault == "refuses":
            self.server.close()
            for writer in self._writers:
                writer.transport.abort()

    async def start(self):
        self.server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        return f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def _forward(self, reader, writer):
        responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers += [writer, requests]
        await asyncio.gather(self._copy(reader, requests, "drops-requests"), self._copy(responses, writer, "drops"))

    async def _copy(self, reader, writer, one_way_fault):
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if self._fault not in ("drops", one_way_fault):
                    writer.write(data)
        if not self._fault:
            writer.close()


@pytest.mark.parametrize("fault", ["refuses", "drops", pytest.param("drops-requests", marks=pytest.mark.long)])
@pytest.mark.long
async def test_a_leader_that_the_worker_can_no_longer_reach_is_served_through_a_peer(cluster, monkeypatch, fault):
    """The worker was given only that node's address, and none of its timeouts ends the session."""
    node, service, begun, go = node_of(cluster, 0), labelled(fault.replace("-", "_"), "a"), [], asyncio.Event()
    firewall = Firewall(node.grpc)
    address = await firewall.start()

    async def wait(number: int) -> None:
        begun.append(number)
        await go.wait()

    @service.handler
    async def work(ctx: Context, number: int) -> None:
        await ctx.run(wait, number)

    async def connect_through_firewall(dialer, target, seconds_max, connect=Dialer.connect):
        return await connect(dialer, address if target == cluster.grpc[0] else target, seconds_max)

    def call(numbers):
        return asyncio.gather(*(client.call(work, number, idempotency_key=str(number)) for number in numbers))

    monkeypatch.setattr(Dialer, "connect", connect_through_firewall)
    monkeypatch.setattr("holdfast._serving.worker.dialer.KEEPALIVE_SECONDS", 1000)
    for name in ("LOST_TICKS", "HELLO_TICKS"):
        monkeypatch.setattr(f"holdfast._serving.worker.connector.{name}", 1000)
    async with worker(node, fault, service) as endpoint, Client(node.address) as client:
        try:
            await until(lambda: sorted(endpoint._servicer._working) == cluster.names)
            running = call(range(16))
            await until(lambda: len(begun) == 16)
            firewall.block(fault)
            go.set()
            await asyncio.wait_for(asyncio.gather(running, call(range(16, 32))), 60)
            await until(lambda: f"version {fault} is up, relayed by" in cluster.nodes[0].log.read_text())
        finally:
            firewall.block("refuses")
    assert sorted(begun) == list(range(32))


@pytest.mark.long
async def test_a_worker_leaves_a_relay_that_has_frozen(cluster, blocked):
    node = node_of(cluster, 0)
    blocked.add(cluster.grpc[0])
    async with worker(node, "thawed", labelled("thawed", "a"), connect=",".join(cluster.grpc[1:])):
        await has_sessions(node, "thawed", cluster.names)
        os.kill(cluster.nodes[1].pid, signal.SIGSTOP)
        try:
            frozen_at = time.monotonic()
            await until(lambda: "thawed is up, relayed by node-3" in cluster.nodes[0].log.read_text())
            assert time.monotonic() - frozen_at < 20
        finally:
            os.kill(cluster.nodes[1].pid, signal.SIGCONT)


@pytest.mark.long
async def test_a_worker_finds_a_new_node_after_the_one_that_it_was_given_is_lost(cluster, monkeypatch):
    monkeypatch.setattr(membership, "POLL_SECONDS", 0.1)
    node = node_of(cluster, 0)
    async with worker(node, "direct", labelled("direct", "a"), connect=cluster.grpc[2]):
        await has_sessions(node, "direct", cluster.names)
        cluster.nodes[2].kill()
        try:
            await soon(lambda: node.cli("cluster", "add", "node-4").code == 0, "node-4 is admitted")
            cluster.add()
            await has_sessions(node, "direct", ["node-1", "node-2", "node-4"])
            async with Client(node.address) as client:
                calls = (client.options(idempotency_key=str(key)).call_by_name("direct", "who") for key in range(16))
                assert set(await asyncio.gather(*calls)) == {"a"}
        finally:
            cluster.nodes[2].start()
        await has_sessions(node, "direct", cluster.names)


@pytest.mark.long
async def test_a_worker_reaches_every_process_of_a_server(tmp_path):
    node = await asyncio.to_thread(start_node, tmp_path, "--processes", "2")
    try:
        async with worker(node, "processes", labelled("processes", "a")), Client(node.address) as client:
            calls = (client.options(idempotency_key=str(key)).call_by_name("processes", "who") for key in range(16))
            assert set(await asyncio.gather(*calls)) == {"a"}
            await soon(lambda: [len(each["nodes"]) for each in listed(node, "processes")] == [2], "two sessions")
    finally:
        await asyncio.to_thread(node.process.stop)
