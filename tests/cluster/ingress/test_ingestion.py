"""The Ingest RPC, against a fake partition and on a real node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.routing import router
from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.command import Command, Ingest, Invoke
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_partition_processor.model.limits.flow import Limit, LimitRule
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto import protocol_pb2 as protocol
from holdfast_proto.features.events import CODED_HEADER
from holdfast_proto.ingress_pb2_grpc import IngressStub, add_IngressServicer_to_server
from holdfast_proto.notation.text import restore_encoding
from tests.cluster.ingress.fakes import CATALOG, FakePartition
from tests.cluster.real_node import RealNode
from tests.waiting import until

WINDOW = 4


class Partition(FakePartition):
    """A partition that holds each delivery until the test completes or fails it."""

    def __init__(self) -> None:
        super().__init__()
        self.deliveries: list[tuple[Ingest, Callable[[], None], Callable[[], None]]] = []

    def submit(
        self, command: Command, durable: Callable[[], None] | None = None, failed: Callable[[], None] | None = None
    ) -> None:
        super().submit(command)
        assert isinstance(command, Ingest)
        assert durable is not None
        assert failed is not None
        self.deliveries.append((command, durable, failed))

    async def delivered(self, count: int) -> None:
        await until(lambda: len(self.deliveries) >= count)

    @property
    def sequences(self) -> list[int]:
        return [ingest.sequence for ingest, _, _ in self.deliveries]


@asynccontextmanager
async def served(
    partition: Partition, catalog: Callable[[], Catalog] = lambda: CATALOG
) -> AsyncGenerator[tuple[Any, GrpcIngress]]:
    options = IngressOptions(stream_requests_max=WINDOW, body_bytes_max=1_000)
    ingress = Ingress(partition.router(catalog), catalog, lambda: 1_800_000_000_000, options)
    servicer, server = GrpcIngress(ingress), grpc.aio.server()
    add_IngressServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield IngressStub(channel), servicer
    ingress.close()
    await server.stop(0)


def batch(*offsets: int, producer: str = "orders-3", **target: str) -> pb.IngestBatch:
    wanted = pb.Target(**{"service": "greeter", "handler": "greet", **target})
    records = [pb.IngestRecord(offset=offset, target=wanted, body=b"%d" % offset) for offset in offsets]
    return pb.IngestBatch(producer=producer, records=records)


async def refused(stream: Any) -> str:
    """Return the error that ends the stream, skipping the acknowledgements before it."""
    try:
        while await stream.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name}: {error.details()}"
    raise AssertionError("nothing was wrong")


async def test_records_are_acknowledged_when_all_before_them_are_durable_too() -> None:
    partition = Partition()
    async with served(partition) as (stub, _):
        stream = stub.Ingest()
        await stream.write(batch(0, 1, 7))
        await partition.delivered(3)
        (first, first_durable, _), (_, second_durable, _), (last, last_durable, _) = partition.deliveries
        assert isinstance(first.message, Invoke)
        message = protocol.InputCommandMessage.FromString(first.message.input)
        assert (message.value.content, first.message.target.handler) == (b"0", "greet")
        second_durable()
        first_durable()
        assert (await stream.read()).offset == 1
        await stream.done_writing()
        last_durable()
        assert (await stream.read()).offset == 7
        assert await stream.read() is grpc.aio.EOF

        again = stub.Ingest()
        await again.write(batch(7))
        await partition.delivered(4)
        repeated = partition.deliveries[3][0]
        assert (repeated.source, repeated.sequence) == (last.source, last.sequence), "these identify a repeat"
        assert isinstance(repeated.message, Invoke)
        assert isinstance(last.message, Invoke)
        assert repeated.message.id[:PARTITION_KEY_BYTES] == last.message.id[:PARTITION_KEY_BYTES], (
            "a repeat goes to the same partition"
        )


@pytest.mark.parametrize(
    ("sent", "headers", "is_converted"),
    [
        ('"Zoë"'.encode("utf-8-sig"), {}, True),
        ('"Zoë"'.encode("utf-16"), {}, True),
        ('"Zoë"'.encode("latin-1"), {"Content-Type": "application/json; charset=latin1"}, True),
        ('"Zoë"'.encode("latin-1"), {"content-type": "application/json; charset=latin1", CODED_HEADER: "1"}, False),
        ('"Zoë"'.encode("latin-1"), {}, False),
        (b"\0\0\0\0\7\6Ada", {}, False),
    ],
)
async def test_a_record_becomes_plain_json_if_it_is_text(
    sent: bytes, headers: dict[str, str], is_converted: bool
) -> None:
    partition, records = Partition(), batch(0)
    records.records[0].MergeFrom(pb.IngestRecord(body=sent, headers=headers))
    async with served(partition) as (stub, _):
        await stub.Ingest().write(records)
        await partition.delivered(1)
    invoke = partition.deliveries[0][0].message
    assert isinstance(invoke, Invoke)
    message = protocol.InputCommandMessage.FromString(invoke.input)
    assert message.value.content == ('"Zoë"'.encode() if is_converted else sent)
    how = {header.key: header.value for header in message.headers}.get("x-holdfast-body", "")
    assert restore_encoding(message.value.content, how) == sent


async def test_a_record_maps_to_the_same_partition_after_limits_change() -> None:
    rule = {"greeter": LimitRule(Limit(at_once=5))}
    catalogs = [CATALOG, Catalog.of(CATALOG.deployments.values(), limits=rule, version=7)]
    partition = Partition()
    async with served(partition, lambda: catalogs[0]) as (stub, _):
        for sent in (1, 2):
            stream = stub.Ingest()
            await stream.write(batch(1))
            await partition.delivered(sent)
            catalogs.reverse()
    before, again = [ingest.message for ingest, _, _ in partition.deliveries]
    assert isinstance(before, Invoke)
    assert isinstance(again, Invoke)
    assert (before.flow is None, again.flow is None) == (True, False)
    assert again.id[:PARTITION_KEY_BYTES] == before.id[:PARTITION_KEY_BYTES], (
        "another partition would not recognise the repeat"
    )


async def test_a_node_that_is_cut_off_sends_the_producer_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router, "LEADERLESS_SECONDS_MAX", 0.05)
    partition = Partition()
    async with served(partition) as (stub, _):
        partition.several_nodes()
        partition.stop_leading()
        stream = stub.Ingest()
        await stream.write(batch(0, 1))
        error = await asyncio.wait_for(refused(stream), 10)
        assert error.startswith("UNAVAILABLE: this node reaches no leader of partition 0")


async def test_nothing_overtakes_a_record_that_may_be_lost() -> None:
    partition = Partition()
    async with served(partition) as (stub, _):
        stream = stub.Ingest()
        await stream.write(batch(1, 2, 3))
        await partition.delivered(3)
        partition.deliveries[0][1]()
        partition.refuses = NotLeader(0, None)
        for _, _, failed in partition.deliveries[1:]:
            failed()
        await stream.write(batch(4))
        await asyncio.sleep(0.05)
        partition.refuses = None
        await partition.delivered(4)
        partition.deliveries[3][1]()
        await partition.delivered(6)
        assert partition.sequences == [2, 3, 4, 3, 4, 5]


async def test_reading_pauses_while_the_window_of_records_is_full() -> None:
    partition = Partition()
    async with served(partition) as (stub, _):
        stream = stub.Ingest()
        await stream.write(batch(*range(10)))
        await partition.delivered(WINDOW)
        await asyncio.sleep(0.05)
        assert len(partition.deliveries) == WINDOW
        partition.deliveries[0][1]()
        await partition.delivered(WINDOW + 1)


@pytest.mark.parametrize(
    ("wrong", "expected_text"),
    [
        (batch(2, service="nobody"), "NOT_FOUND: record at offset 2: service 'nobody' is not registered"),
        (batch(2, key="k"), "INVALID_ARGUMENT: record at offset 2: "),
        (batch(1), "INVALID_ARGUMENT: offset 1 comes after 1: they must ascend"),
        (batch(2**64 - 1), "INVALID_ARGUMENT: offset 18446744073709551615 is over the limit"),
        (batch(2, producer="another"), "INVALID_ARGUMENT: producer 'another' differs"),
        (batch(2, producer="x" * 257), "INVALID_ARGUMENT: producer must have 1 to 256 bytes, not 257"),
    ],
)
async def test_an_invalid_record_ends_the_stream_after_earlier_ones_are_acknowledged(
    wrong: pb.IngestBatch, expected_text: str
) -> None:
    partition = Partition()
    async with served(partition) as (stub, _):
        stream = stub.Ingest()
        await stream.write(batch(1))
        await stream.write(wrong)
        await partition.delivered(1)
        partition.deliveries[0][1]()
        assert (await stream.read()).offset == 1
        assert (await refused(stream)).startswith(expected_text)
        assert len(partition.deliveries) == 1


async def test_a_stream_ends_without_a_producer_name_or_when_the_node_stops() -> None:
    partition = Partition()
    async with served(partition) as (stub, servicer):
        nameless = stub.Ingest()
        await nameless.write(batch(1, producer=""))
        assert "producer must have 1 to 256 bytes, not 0" in await refused(nameless)
        stream = stub.Ingest()
        await stream.write(batch(1))
        await partition.delivered(1)
        servicer.close()
        partition.deliveries[0][1]()
        assert (await stream.read()).offset == 1
        assert await refused(stream) == "UNAVAILABLE: the node is stopping"


def test_a_repeated_record_runs_once(real: RealNode, key: str) -> None:
    def counted(*offsets: int) -> int:
        target = pb.Target(service="counter", handler="add", key=key)
        records = [pb.IngestRecord(offset=offset, target=target, body=b"1") for offset in offsets]
        with real.stubs() as (ingress, _):
            answers = list(ingress.Ingest(iter([pb.IngestBatch(producer=key, records=records)]), timeout=20))
        assert answers[-1].offset == offsets[-1]
        return int(real.done("call", f"counter/{key}/add", "0"))

    assert counted(*range(100)) == 100
    assert counted(*range(50, 110)) == 110
