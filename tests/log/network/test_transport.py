"""The behaviour that the TCP, gRPC and in-memory transports share, and the gRPC transport's handshake."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
from collections.abc import AsyncIterator, Callable, Sequence

import google_crc32c
import grpc
import pytest
from msgspec.structs import replace

from benchmarks.harness.processes import free_ports
from holdfast_log import Entry, EntryKind
from holdfast_log.network.arrival import STILL_POLLS_MAX
from holdfast_log.network.hello import Hello, outdated_release
from holdfast_log.network.message_codec import encode_batch
from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport import AddressSource, Transport, TransportOptions
from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.network.transport_network import NetworkTransport
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_log.raft.message import Append, Heartbeat
from holdfast_log.runtime.scheduler import LoopScheduler
from holdfast_proto import fabric_pb2, fabric_pb2_grpc
from tests.waiting import until

OPTIONS = TransportOptions(redial_seconds_min=0.01, redial_seconds_max=0.05)
IMPATIENT = replace(OPTIONS, hello_seconds_max=0.1)


class RecordingEvents:
    """Records a transport's events in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.hellos: list[Hello] = []
        self.parcels: list[Parcel] = []
        self.batches: list[int] = []
        self.dropped: list[int] = []
        self.blocked = asyncio.Event()

    def on_connected(self, peer: Hello) -> None:
        self.calls.append(f"connected {peer.node}")
        self.hellos.append(peer)

    def on_disconnected(self, peer: str) -> None:
        self.calls.append(f"disconnected {peer}")

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None:
        assert all(parcel.message.sender == peer for parcel in parcels)
        self.parcels += parcels
        self.batches.append(len(parcels))

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        self.dropped += groups


class Net:
    """Creates transports that know each other, and closes them together."""

    def __init__(self, kind: str) -> None:
        self.memory = MemoryNetwork(LoopScheduler()) if kind == "memory" else None
        self._kind: type[NetworkTransport] = TcpTransport if kind == "tcp" else GrpcTransport
        self._made: dict[str, Transport] = {}
        self._addresses: dict[str, str] = {}

    async def node(
        self, name: str, *, cluster: str = "c", options: TransportOptions = OPTIONS, incarnation: bytes = b"disk"
    ) -> tuple[Transport, RecordingEvents]:
        """Start or restart a node, and connect it with all others."""
        transport: Transport
        if self.memory is not None:
            transport = self.memory.transport(cluster, name)
            self._addresses[name] = name
        else:
            transport = self._kind(cluster, name, options=options, chance=random.Random(1))
            if name not in self._addresses:  # a restarted node reuses its port
                self._addresses[name] = f"127.0.0.1:{free_ports(1)}"
            await transport.listen("127.0.0.1", int(self._addresses[name].rpartition(":")[2]))
        for other, address in self._addresses.items():
            if other != name:
                transport.connect(other, address)
                if other in self._made:
                    self._made[other].connect(name, self._addresses[name])
        self._made[name] = transport
        events = RecordingEvents()
        transport.start(events, incarnation)
        return transport, events

    async def end(self, name: str) -> None:
        await self._made.pop(name).close()

    async def close(self) -> None:
        for transport in self._made.values():
            await transport.close()


@pytest.fixture(params=["memory", "grpc", "tcp"])
async def net(request: pytest.FixtureRequest) -> AsyncIterator[Net]:
    net = Net(request.param)
    yield net
    await net.close()


@pytest.fixture(params=["grpc", "tcp"])
async def real_net(request: pytest.FixtureRequest) -> AsyncIterator[Net]:
    real_net = Net(request.param)
    yield real_net
    await real_net.close()


@pytest.fixture
async def grpc_net() -> AsyncIterator[Net]:
    grpc_net = Net("grpc")
    yield grpc_net
    await grpc_net.close()


def beat(sender: str, to: str, commit: int, group: int = 0) -> Parcel:
    return Parcel(group, Heartbeat(sender, to, 1, commit, 0))


def entries(sender: str, to: str, size: int, group: int = 0) -> Parcel:
    return Parcel(group, Append(sender, to, 1, 0, 0, (Entry(1, 1, EntryKind.NORMAL, bytes(size)),), 0))


def connected(*sides: tuple[RecordingEvents, int]) -> Callable[[], bool]:
    """Return a condition that each side has seen at least the given number of connections."""
    return lambda: all(sum(call.startswith("connected") for call in events.calls) >= count for events, count in sides)


async def test_messages_travel_both_ways_in_order_and_batched(net: Net) -> None:
    a, at_a = await net.node("a", incarnation=b"disk of a")
    b, at_b = await net.node("b", incarnation=b"disk of b")
    await until(connected((at_a, 1), (at_b, 1)))
    assert [(hello.node, hello.incarnation) for hello in at_b.hellos] == [("a", b"disk of a")]
    assert [(hello.node, hello.incarnation) for hello in at_a.hellos] == [("b", b"disk of b")]
    sent = [beat("a", "b", number, number % 7) for number in range(100)]
    a.send("b", sent[:50])
    a.send("b", sent[50:])
    b.send("a", [beat("b", "a", 5)])
    await until(lambda: len(at_b.parcels) == 100 and len(at_a.parcels) == 1)
    assert at_b.parcels == sent
    assert at_a.parcels == [beat("b", "a", 5)]
    assert len(at_b.batches) <= 2


async def test_each_pair_of_several_nodes_is_connected(net: Net) -> None:
    nodes = {name: await net.node(name) for name in "dbac"}
    await until(connected(*((events, 3) for _, events in nodes.values())))
    for name, (transport, _) in nodes.items():
        for other in nodes:
            if other != name:
                transport.send(other, [beat(name, other, 1)])
    await until(lambda: all(len(events.parcels) == 3 for _, events in nodes.values()))
    assert {name: sorted(p.message.sender for p in events.parcels) for name, (_, events) in nodes.items()} == {
        name: sorted(set(nodes) - {name}) for name in nodes
    }


@pytest.mark.parametrize(("survivor", "victim"), [("a", "b"), ("b", "a")])
async def test_a_closed_node_is_noticed_immediately_and_reconnected_after_a_restart(
    net: Net, survivor: str, victim: str
) -> None:
    transport, events = await net.node(survivor)
    _, before = await net.node(victim)
    await until(connected((events, 1), (before, 1)))
    started = asyncio.get_running_loop().time()
    await net.end(victim)
    await until(lambda: f"disconnected {victim}" in events.calls)
    assert asyncio.get_running_loop().time() - started < OPTIONS.silence_seconds_max / 2, "not by the silence limit"
    transport.send(victim, [beat(survivor, victim, 1)])  # dropped without an error
    _, after = await net.node(victim)
    await until(connected((events, 2), (after, 1)))
    transport.send(victim, [beat(survivor, victim, 2)])
    await until(lambda: bool(after.parcels))
    assert after.parcels == [beat(survivor, victim, 2)]


async def test_a_node_of_another_cluster_is_refused(net: Net) -> None:
    a, at_a = await net.node("a", cluster="one")
    _, at_b = await net.node("b", cluster="another")
    a.send("b", [beat("a", "b", 1)])
    await asyncio.sleep(0.15)
    assert at_a.calls == at_b.calls == []


async def test_forget_closes_the_connection_for_good(net: Net) -> None:
    a, at_a = await net.node("a")
    _, at_b = await net.node("b")
    await until(connected((at_a, 1), (at_b, 1)))
    a.forget("b")
    await until(lambda: "disconnected a" in at_b.calls)
    await asyncio.sleep(0.1)
    assert at_b.calls == ["connected a", "disconnected a"]


# ------------------------------------------------------------ real transports only


async def test_the_refusal_is_logged_once_with_its_reason(real_net: Net, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    await real_net.node("a", cluster="one")
    await real_net.node("b", cluster="another")

    def refusals() -> list[str]:
        return [record.getMessage() for record in caplog.records if "belongs to cluster" in record.getMessage()]

    await until(lambda: bool(refusals()))
    await asyncio.sleep(0.3)  # the node redials several times
    assert len(refusals()) == 1
    assert "node 'a' belongs to cluster 'one', this node (b) to 'another'" in refusals()[0]


async def test_closing_ends_a_dial_whose_cancellation_grpcio_replaces_by_the_calls_error(monkeypatch) -> None:
    dials = []

    async def fail_when_cancelled(peer: str, address: str) -> None:
        dials.append(peer)
        assert len(dials) == 1
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ConnectionError("the peer has refused the hello") from None

    transport = GrpcTransport("c", "a", options=OPTIONS)
    monkeypatch.setattr(transport, "_open", fail_when_cancelled)
    transport.connect("b", "127.0.0.1:1")
    transport.start(RecordingEvents(), b"disk")
    await until(lambda: bool(dials))
    await transport.close()
    assert dials == ["b"]


async def test_a_large_entry_is_delivered(real_net: Net) -> None:
    a, at_a = await real_net.node("a", options=TransportOptions())
    b, at_b = await real_net.node("b", options=TransportOptions())
    await until(connected((at_a, 1), (at_b, 1)))
    a.send("b", [entries("a", "b", 40 * 1024 * 1024), beat("a", "b", 1)])
    await until(lambda: len(at_b.parcels) == 2)
    assert at_b.parcels[0] == beat("a", "b", 1), "the heartbeat does not wait for the entry"
    assert message_size(at_b.parcels[1]) == 40 * 1024 * 1024
    assert a.patience_seconds > 0
    assert b.patience_seconds > 0


async def test_an_announced_large_value_makes_the_peers_patient(real_net: Net) -> None:
    a, at_a = await real_net.node("a")
    b, at_b = await real_net.node("b")
    await until(connected((at_a, 1), (at_b, 1)))
    a.announce(1_000)
    assert a.patience_seconds == 0
    await until(lambda: a.announce(30 << 20) or b.patience_seconds > 0)
    assert not at_b.parcels


def message_size(parcel: Parcel) -> int:
    assert isinstance(parcel.message, Append)
    return sum(len(entry.payload) for entry in parcel.message.entries)


async def test_memory_for_a_peer_that_does_not_read_is_bounded_by_the_queue(grpc_net: Net) -> None:
    """Once the stream is full, entries are dropped and reported, while heartbeats are still queued."""
    options = TransportOptions(queue_bytes_max=4 << 20, queue_messages_max=500, batch_bytes_max=1 << 20)
    a, at_a = await grpc_net.node("a", options=options)
    port = await unresponsive_node(grpc_net, "b")
    a.connect("b", f"127.0.0.1:{port}")
    await until(connected((at_a, 1)))
    for _ in range(50):
        a.send("b", [entries("a", "b", 1 << 20, group=6)])
        await asyncio.sleep(0)
    await until(lambda: 6 in at_a.dropped)
    connection = a._connections["b"]  # type: ignore[attr-defined]
    assert connection.queue.bytes <= 4 << 20
    for _ in range(5):
        a.send("b", [beat("a", "b", 1, group=number) for number in range(200)])
    await until(lambda: 199 in at_a.dropped)
    assert len(connection.queue) <= 500


async def unresponsive_node(net: Net, name: str) -> int:
    """Start a server that completes the handshake and then neither reads nor writes. Return its port."""

    class Deaf(fabric_pb2_grpc.FabricServicer):
        async def Connect(self, _: object, context: grpc.aio.ServicerContext) -> None:  # type: ignore[override, type-arg]
            await context.read()
            hello = fabric_pb2.Hello(protocol=1, cluster="c", node=name, incarnation=b"disk")
            await context.write(fabric_pb2.Batch(hello=hello))
            await asyncio.sleep(60)

    server = grpc.aio.server()
    fabric_pb2_grpc.add_FabricServicer_to_server(Deaf(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    net._made[name] = Stopping(server)  # type: ignore[assignment]
    return port


class Stopping:
    def __init__(self, server: grpc.aio.Server) -> None:
        self._server = server

    def connect(self, peer: str, address: str) -> None: ...

    async def close(self) -> None:
        await self._server.stop(grace=None)


HELLO = fabric_pb2.Hello(protocol=1, cluster="c", node="a", incarnation=b"disk")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"cluster": "other"}, "belongs to cluster 'other', this node (m) to 'c'"),
        ({"protocol": 9}, "uses protocol 9, this node (m) uses 1"),
        ({"node": "m"}, "there are two nodes with the name 'm'"),
        ({"node": "z"}, "node 'm' dials 'z', not the other way round"),
        ({"incarnation": b""}, "did not identify itself"),
        ({"node": ""}, "did not identify itself"),
    ],
)
async def test_an_invalid_hello_is_refused_with_the_reason(
    grpc_net: Net, change: dict[str, object], words: str
) -> None:
    _, at_m = await grpc_net.node("m")
    hello = fabric_pb2.Hello()
    hello.CopyFrom(HELLO)
    for name, value in change.items():
        setattr(hello, name, value)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await exchange(grpc_net, fabric_pb2.Batch(hello=hello))
    assert words in (refused.value.details() or "")
    assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert at_m.calls == []


async def test_a_connection_without_a_hello_is_closed(grpc_net: Net) -> None:
    _, at_m = await grpc_net.node("m", options=IMPATIENT)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await exchange(grpc_net, None)
    assert "no hello was received" in (refused.value.details() or "")
    assert at_m.calls == []


async def test_garbage_after_the_hello_closes_only_that_connection(grpc_net: Net) -> None:
    _, at_m = await grpc_net.node("m")
    garbage = fabric_pb2.Batch(messages=[fabric_pb2.GroupMessage(group=3)])
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await exchange(grpc_net, fabric_pb2.Batch(hello=HELLO), sealed(garbage))
    assert "a kind that this release does not know" in (refused.value.details() or "")
    await until(lambda: at_m.calls == ["connected a", "disconnected a"])
    a, at_a = await grpc_net.node("a")
    await until(connected((at_a, 1)))
    a.send("m", [beat("a", "m", 1)])
    await until(lambda: len(at_m.parcels) == 1)


def sealed(batch: fabric_pb2.Batch) -> fabric_pb2.Batch:
    content = batch.SerializeToString()
    return fabric_pb2.Batch(sealed=content, checksum=google_crc32c.value(content))


async def exchange(net: Net, *batches: fabric_pb2.Batch | None) -> None:
    """Send ``batches`` to node m from a raw client, and read until m ends the stream."""
    async with grpc.aio.insecure_channel(net._addresses["m"]) as channel:
        call = fabric_pb2_grpc.FabricStub(channel).Connect()
        for batch in batches:
            if batch is not None:
                await call.write(batch)
        while await call.read() is not grpc.aio.EOF:
            pass
        assert await call.code() is grpc.StatusCode.OK


async def test_a_node_that_dials_again_replaces_its_old_connection(grpc_net: Net) -> None:
    """The old connection may be half open, if this side has not noticed that the peer's machine lost power."""
    _, at_m = await grpc_net.node("m")
    async with (
        grpc.aio.insecure_channel(grpc_net._addresses["m"]) as first,
        grpc.aio.insecure_channel(grpc_net._addresses["m"], options=[("grpc.use_local_subchannel_pool", 1)]) as second,
    ):
        for number, channel in enumerate((first, second), 1):
            call = fabric_pb2_grpc.FabricStub(channel).Connect()
            await call.write(fabric_pb2.Batch(hello=HELLO))
            await call.read()
            await until(connected((at_m, number)))
        assert at_m.calls == ["connected a", "disconnected a", "connected a"]
        await call.write(sealed(encode_batch([beat("a", "m", 1)])))
        await until(lambda: len(at_m.parcels) == 1)


async def test_listening_on_a_used_port_raises(real_net: Net) -> None:
    await real_net.node("a")
    port = int(real_net._addresses["a"].rpartition(":")[2])
    with pytest.raises(OSError, match=f"can't listen on 127.0.0.1:{port} for other nodes"):
        await real_net._kind("c", "b").listen("127.0.0.1", port)


async def test_a_refused_newcomer_logs_the_reason(real_net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """This holds even if the member had connected to it before it knew the cluster's membership."""
    caplog.set_level(logging.WARNING)
    member, at_member = await real_net.node("a", options=replace(OPTIONS, silence_seconds_max=0.4))
    assert isinstance(member, NetworkTransport)
    refused: list[str] = []
    member.refusal = lambda node: f"node {node} is no member" if node in refused else ""
    newcomer, at_newcomer = await real_net.node("m")
    assert isinstance(newcomer, NetworkTransport)
    newcomer.newcomer = True
    await until(connected((at_member, 1), (at_newcomer, 1)))
    refused.append("m")
    await until(lambda: any("node a at " in line and "node m is no member" in line for line in caplog.messages))
    refused.clear()
    await until(lambda: at_newcomer.calls.count("connected a") == 2)


@pytest.mark.parametrize("right", AddressSource)
async def test_one_right_address_is_enough_although_the_others_never_respond(
    real_net: Net, right: AddressSource
) -> None:
    a, at_a = await real_net.node("a", options=replace(OPTIONS, hello_seconds_max=3_600))
    await real_net.node("b")
    a.forget("b")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for source in AddressSource:
            address = real_net._addresses["b"] if source is right else f"127.0.0.1:{silent.getsockname()[1]}"
            a.connect("b", address, source)
        await until(connected((at_a, 1)))


async def test_dialling_an_address_that_another_node_has_taken_over_ends_no_connection(
    real_net: Net, caplog: pytest.LogCaptureFixture
) -> None:
    a, _ = await real_net.node("a")
    _, at_b = await real_net.node("b")
    await until(connected((at_b, 1)))
    a.connect("c", real_net._addresses["b"])
    await until(lambda: "dialled node 'c' but reached node 'b'" in caplog.text)
    assert at_b.calls == ["connected a"]


@pytest.mark.parametrize("old_name", ["a", "z"], ids=["it dials", "it is dialled"])
async def test_a_refused_process_stays_out_until_its_node_restarts(
    real_net: Net, old_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    m, at_m = await real_net.node("m")
    m.format = 1
    old, at_old = await real_net.node(old_name)
    await until(connected((at_m, 1)))
    m.refuse_process(first := m.peers[old_name])
    await until(lambda: len(at_old.hellos) > 2 or outdated_release(old_name) in old.dial_failures(), 20)
    assert (m.outdated, m.peers, len(at_m.hellos)) == ({old_name: outdated_release(old_name)}, {}, 1)
    logged = [each for each in caplog.messages if "runs a release" in each and not each.startswith("node m at ")]
    assert logged == [outdated_release(old_name)]
    old._hello = replace(old._hello, boot=b"restarted")
    await until(connected((at_m, 2)))
    m.refuse_process(first)
    assert (m.outdated, list(m.peers)) == ({}, [old_name])


async def test_a_large_message_travels_in_pieces(grpc_net: Net) -> None:
    b, at_b = await grpc_net.node("b")
    a, at_a = await grpc_net.node("a")
    await until(connected((at_a, 1), (at_b, 1)))
    a.send("b", [entries("a", "b", 1_000_000)])
    await until(lambda: at_b.parcels)
    assert b._connections["a"]._stream.arrived > 15


async def test_a_peer_is_a_slow_sender_only_while_parts_of_its_message_keep_arriving(real_net: Net) -> None:
    without_pings = replace(OPTIONS, silence_seconds_max=3600)
    a, at_a = await real_net.node("a", options=without_pings)
    b, at_b = await real_net.node("b", options=without_pings)
    await until(connected((at_a, 1), (at_b, 1)))
    sending, receiving = a._connections["b"]._stream, b._connections["a"]._stream

    async def send(**fields):
        before = receiving.arrived
        sending.write(fabric_pb2.Batch(**fields))
        await sending.written()
        await until(lambda: receiving.arrived > before)

    await send()
    assert [b.poll_slow_senders() for _ in range(2)] == [[], []]
    await send(fragment={"content": b"x", "size": 10})
    assert [b.poll_slow_senders() for _ in range(STILL_POLLS_MAX + 1)] == [["a"]] * STILL_POLLS_MAX + [[]]
    await send()
    await send(fragment={"content": b"x"})
    assert [b.poll_slow_senders() for _ in range(2)] == [[], ["a"]]
