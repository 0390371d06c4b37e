"""The log client against a real listener: pipelining, idempotent retries and actionable errors."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc.aio
import pytest

from benchmarks.harness.processes import free_ports
from holdfast._log.nodes import ATTEMPT_SECONDS_MAX
from holdfast.log import (
    BeyondTail,
    Bounds,
    LogClient,
    LogError,
    LogUnavailable,
    ProducerConflict,
    Record,
    SyncLogClient,
    TooLarge,
    Trimmed,
    UnknownLog,
)
from holdfast_log.public import producers as producers_module
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogServicer, add_LogServicer_to_server
from tests.cluster.public_log.site import Site, serving


class Frozen(LogServicer):
    """A node that accepts connections but never responds."""

    async def Tail(self, request: pb.TailRequest, context: Any) -> None:  # type: ignore[override]
        await asyncio.sleep(60)


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with serving(options=PublicLogOptions(record_bytes_max=1_000_000)) as site:
        yield site


@pytest.fixture
async def client(site: Site) -> AsyncIterator[LogClient]:
    async with LogClient(site.address) as client:
        yield client


async def contents(client: LogClient) -> list[bytes]:
    found: list[bytes] = []
    while records := await client.read(len(found)):
        found += [record.value for record in records]
    return found


class TestAppending:
    async def test_sequential_appends_get_consecutive_offsets(self, client: LogClient) -> None:
        assert [await client.append(b"%d" % number) for number in range(5)] == [0, 1, 2, 3, 4]
        assert await client.append_many([b"a", b"b", b"c"]) == range(5, 8)
        assert await client.read(6) == [Record(6, b"b"), Record(7, b"c")]

    async def test_submit_waits_only_while_the_queue_is_full(
        self, client: LogClient, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("holdfast._log.producer.QUEUE_BYTES_MAX", 1_000)
        small, large = await client.submit(b"a"), await client.submit(bytes(2_000))
        assert not small.done()
        last = await client.submit(b"b")
        assert (large.done(), await last) == (True, 2)

    async def test_an_invalid_record_fails_without_affecting_others(self, client: LogClient) -> None:
        appends = [client.append(record) for record in (b"a", "text", b"b")]  # type: ignore[arg-type]
        first, wrong, last = await asyncio.gather(*appends, return_exceptions=True)
        assert (first, str(wrong), last) == (0, "a record must be bytes, not str", 1)
        with pytest.raises(TypeError, match="not list"):
            await client.append_many([b"c", [4]])  # type: ignore[list-item]
        assert await client.append(b"c") == 2

    async def test_many_at_once_travel_together_and_in_order(self, site: Site, client: LogClient) -> None:
        entries = site.node.group(0x8000).last_index
        answers = [await client.submit(b"%d" % number) for number in range(10_000)]
        assert await asyncio.gather(*answers) == list(range(10_000))
        assert await contents(client) == [b"%d" % number for number in range(10_000)]
        assert site.node.group(0x8000).last_index - entries < 100

    async def test_concurrent_clients_get_distinct_offsets(self, site: Site) -> None:
        clients = [LogClient(site.address) for _ in range(4)]
        offsets = await asyncio.gather(*(client.append(b"%d" % n) for n in range(50) for client in clients))
        assert sorted(offsets) == list(range(200))
        for client in clients:
            await client.close()

    async def test_a_record_that_is_too_large_fails_alone(self, client: LogClient) -> None:
        before = asyncio.ensure_future(client.append(b"before"))
        large = asyncio.ensure_future(client.append(b"x" * 1_000_001))
        behind = asyncio.ensure_future(client.append(b"behind"))
        with pytest.raises(TooLarge, match="the limit is 1,000,000") as error:
            await large
        assert error.value.limit == 1_000_000
        assert [await before, await behind] == [0, 1]
        assert await contents(client) == [b"before", b"behind"]

    async def test_a_record_that_grpc_would_refuse_fails_alone(self, client: LogClient) -> None:
        appends = (client.append(record) for record in (b"before", bytes(100_000_000), b"behind"))
        before, large, behind = await asyncio.gather(*appends, return_exceptions=True)
        assert (before, behind, type(large)) == (0, 1, TooLarge)

    async def test_a_batch_over_the_protocol_limits_is_refused_immediately(self, client: LogClient) -> None:
        with pytest.raises(TooLarge, match="33,554,432"):
            await client.append_many([b"x" * (1 << 24)] * 3)
        for count in (0, 65_537):
            with pytest.raises(ValueError, match="takes 1 to 65,536"):
                await client.append_many([b""] * count)

    async def test_an_unknown_log(self, site: Site) -> None:
        async with LogClient(site.address, 9) as client:
            for asked in (client.append(b"x"), client.read(0), client.find_tail(), client.trim(0)):
                with pytest.raises(UnknownLog, match="there are logs 0 to 1"):
                    await asked

    async def test_a_cancelled_append_does_not_affect_others(self, client: LogClient) -> None:
        gone = asyncio.ensure_future(client.append(b"gone"))
        other = asyncio.ensure_future(client.append(b"other"))
        await asyncio.sleep(0)
        gone.cancel()
        assert await other == 1


class Interrupter:
    """Breaks append streams periodically, after the node has accepted requests but before it responds."""

    def __init__(self, site: Site, monkeypatch: pytest.MonkeyPatch, every: int) -> None:
        from holdfast_cluster.core.public_log import append_stream

        self.broken = 0
        taken = 0
        original = append_stream.AppendStream._append
        interrupter = self

        async def append(stream: Any, request: Any) -> None:
            nonlocal taken
            await original(stream, request)
            taken += 1
            if taken % every == 0:
                interrupter.broken += 1
                raise RuntimeError("broken on purpose")

        monkeypatch.setattr(append_stream.AppendStream, "_append", append)


class TestRetries:
    async def test_broken_streams_neither_lose_nor_duplicate_records(
        self, site: Site, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        interrupter = Interrupter(site, monkeypatch, every=7)
        async with LogClient(site.address) as client:
            offsets = []
            for start in range(0, 300, 6):
                offsets += await asyncio.gather(*(client.append(b"%d" % n) for n in range(start, start + 6)))
            assert interrupter.broken > 3
            assert offsets == list(range(300))
            assert await contents(client) == [b"%d" % number for number in range(300)]

    async def test_a_group_stays_together_when_it_is_sent_again(
        self, site: Site, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        Interrupter(site, monkeypatch, every=3)
        async with LogClient(site.address) as client:
            groups = [[b"%d-%d" % (group, n) for n in range(5)] for group in range(40)]
            ranges = await asyncio.gather(*(client.append_many(group) for group in groups))
            found = await contents(client)
            assert len(found) == 200
            for group, place in zip(groups, ranges, strict=True):
                assert found[place.start : place.stop] == group

    async def test_a_node_that_restarts(self) -> None:
        disk, port = SimulatedDisk(), free_ports(1)
        async with serving(disk, port=port) as site:
            client = LogClient(site.address)
            assert await client.append(b"a") == 0
        waiting = asyncio.ensure_future(client.append(b"b"))
        await asyncio.sleep(0.1)
        async with serving(disk, port=port):
            assert await waiting == 1
            assert await contents(client) == [b"a", b"b"]
            await client.close()

    async def test_the_leader_is_found_through_any_node(self) -> None:
        async with serving() as leader, serving() as follower:
            follower.logs.get(0).on_follower(9, "leader")
            follower.addresses["leader"] = leader.address
            async with LogClient([follower.address]) as client:
                assert await client.append(b"a") == 0
                assert await client.find_tail() == Bounds(0, 1)

    async def test_without_a_hint_the_other_addresses_are_tried(self) -> None:
        async with serving() as leader, serving() as follower:
            follower.logs.get(0).on_follower(9, None)
            async with LogClient(["127.0.0.1:1", follower.address, leader.address]) as client:
                assert await client.append(b"a") == 0

    async def test_no_node_at_all(self) -> None:
        async with LogClient("127.0.0.1:1", timeout=0.3) as client:
            for asked in (client.append(b"x"), client.read(0), client.find_tail()):
                with pytest.raises(LogUnavailable, match=r"127\.0\.0\.1:1"):
                    await asked

    async def test_the_client_fails_over_from_a_silent_node(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        """The node is paused or cut off: the connection stays open, but no response arrives."""
        monkeypatch.setattr("holdfast._log.producer.ATTEMPT_SECONDS_MAX", 0.2)

        async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        server = await asyncio.start_server(silent, "127.0.0.1", 0)
        mute = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with LogClient([mute, site.address]) as client:
            assert await client.append(b"a") == 0
        server.close()


class TestProducers:
    async def test_a_named_producer_resumes_where_it_stopped(self, site: Site) -> None:
        async with LogClient(site.address, producer_id="import") as first:
            assert await first.next_sequence() == 0
            await asyncio.gather(*(first.append(b"%d" % number) for number in range(10)))
            assert await first.next_sequence() == 10
        async with LogClient(site.address, producer_id="import") as second:
            assert await second.append(b"10") == 10
            assert await second.next_sequence() == 11

    async def test_an_export_skips_only_records_that_the_log_has(self, site: Site) -> None:
        records = [b"%d" % number for number in range(2_500)]
        async with LogClient(site.address, producer_id="export") as first:
            assert await first.next_sequence(records) == 0
            await first.append_many(records[:2_400])
        async with LogClient(site.address, producer_id="export") as second:
            for other in ([b"other"], [*records[:1_500], b"other"], [*records[:2_399], b"other", b"new"]):
                with pytest.raises(ProducerConflict):
                    await second.next_sequence(other)
            assert await second.next_sequence(rest := iter(records)) == 2_400
            assert await second.append_many([*rest]) == range(2_400, 2_500)

    async def test_two_programs_with_one_producer_name_get_a_conflict(self, site: Site) -> None:
        """At least one of them gets the error.

        The status that ends a stream is lost if the client writes at that moment. That client then takes the name back,
        and the other one gets the error.
        """
        async with (
            LogClient(site.address, producer_id="p") as first,
            LogClient(site.address, producer_id="p") as second,
        ):
            assert await first.append(b"a") == 0
            assert await second.append(b"b") == 1

            async def take_turns() -> None:
                for _ in range(10):
                    await first.append(b"c")
                    await second.append(b"d")

            with pytest.raises(ProducerConflict, match="is another program running"):
                await take_turns()

    async def test_an_unnamed_producer_that_was_forgotten_takes_another_name(
        self, site: Site, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(producers_module, "TEMPORARY_MS", -1)
        async with LogClient(site.address) as first, LogClient(site.address) as second:
            for number in range(3):
                assert await first.append(b"a") == 2 * number
                assert await second.append(b"b") == 2 * number + 1
            assert await contents(first) == [b"a", b"b"] * 3

    async def test_next_sequence_requires_a_named_producer(self, client: LogClient) -> None:
        with pytest.raises(ValueError, match="created with a producer_id"):
            await client.next_sequence()


class TestReading:
    async def test_tail_yields_existing_and_new_records(self, client: LogClient) -> None:
        await client.append_many([b"a", b"b"])
        found: list[Record] = []

        async def follow() -> None:
            async for record in client.tail(1):
                found.append(record)
                if len(found) == 3:
                    return

        following = asyncio.ensure_future(follow())
        await client.append(b"c")
        await client.append(b"d")
        await asyncio.wait_for(following, 10)
        assert found == [Record(1, b"b"), Record(2, b"c"), Record(3, b"d")]

    async def test_tail_survives_a_restart_without_gap_or_repetition(self) -> None:
        disk, port, found = SimulatedDisk(), free_ports(1), list[Record]()
        async with serving(disk, port=port) as site:
            client = LogClient(site.address)

            async def follow() -> None:
                async for record in client.tail(0):
                    found.append(record)
                    if len(found) == 20:
                        return

            following = asyncio.ensure_future(follow())
            for number in range(10):
                await client.append(b"%d" % number)
        async with serving(disk, port=port):
            for number in range(10, 20):
                await client.append(b"%d" % number)
            await asyncio.wait_for(following, 20)
            await client.close()
        assert found == [Record(number, b"%d" % number) for number in range(20)]

    async def test_a_tail_that_was_idle_for_long_survives_a_restart_too(self) -> None:
        disk = SimulatedDisk()
        async with serving(disk) as site:
            port = site.server.port
            client = LogClient(site.address, timeout=1.0)
            following = asyncio.ensure_future(anext(client.tail(0)))
            await asyncio.sleep(1.5)
        async with serving(disk, port=port):
            await client.append(b"at last")
            assert await asyncio.wait_for(following, 20) == Record(0, b"at last")
            await client.close()

    async def test_a_tail_fails_over_from_a_frozen_node(
        self, site: Site, client: LogClient, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("holdfast._log.client.ATTEMPT_SECONDS_MAX", 0.3)
        await client.append(b"a")
        server = grpc.aio.server()
        add_LogServicer_to_server(Frozen(), server)  # type: ignore[abstract]
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        async with LogClient([address, site.address]) as other, LogClient(address, timeout=0.1) as lost:
            assert await asyncio.wait_for(anext(other.tail(0)), 5) == Record(0, b"a")
            with pytest.raises(LogUnavailable, match="does not answer"):
                await asyncio.wait_for(anext(lost.tail(0)), 5)
        await server.stop(None)

    async def test_trimmed_and_future_offsets_are_refused(self, client: LogClient) -> None:
        await client.append_many([b"a", b"b", b"c"])
        assert await client.trim(2) == 2
        with pytest.raises(Trimmed, match="the log starts at 2") as trimmed:
            await client.read(0)
        assert trimmed.value.first_offset == 2
        with pytest.raises(Trimmed):
            await anext(client.tail(1))
        with pytest.raises(BeyondTail) as beyond:
            await client.read(4)
        assert beyond.value.tail_offset == 3
        with pytest.raises(BeyondTail):
            await anext(client.tail(4))
        with pytest.raises(BeyondTail):
            await client.trim(4)
        assert await client.find_tail() == Bounds(2, 3)
        assert await client.read(3) == []


class TestClosing:
    async def test_closing_fails_pending_appends(self, monkeypatch: pytest.MonkeyPatch) -> None:
        client = LogClient("127.0.0.1:1")
        waiting = asyncio.ensure_future(client.append(b"x"))
        await asyncio.sleep(0.05)
        await client.close()
        with pytest.raises(LogUnavailable, match="closed"):
            await waiting
        with pytest.raises(RuntimeError, match="closed"):
            await client.append(b"y")

    async def test_an_internal_error_fails_pending_appends(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        def broken(*_: Any) -> Any:
            raise ZeroDivisionError

        async with LogClient(site.address) as client:
            monkeypatch.setattr("holdfast._log.queue.AppendQueue.next_batch", broken)
            with pytest.raises(ZeroDivisionError):
                await client.append(b"x")


def test_errors_can_be_sent_to_other_processes() -> None:
    import pickle

    errors: Sequence[LogError] = (Trimmed("gone", 5), BeyondTail("not yet", 6), TooLarge("large", 7), UnknownLog("no"))
    for error in errors:
        copied = pickle.loads(pickle.dumps(error))  # noqa: S301 - made here
        assert (type(copied), str(copied), vars(copied)) == (type(error), str(error), vars(error))


class TestSync:
    async def test_from_several_threads(self, site: Site) -> None:
        def work() -> None:
            with SyncLogClient(site.address) as client:
                threads = [threading.Thread(target=lambda: [client.append(b"t") for _ in range(20)]) for _ in range(5)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                assert client.append_many([b"a", b"b"]) == range(100, 102)
                assert client.submit(b"c").result(10) == 102
                assert client.find_tail() == Bounds(0, 103)
                assert [record.value for record in client.read(100)] == [b"a", b"b", b"c"]
                tail = client.tail(101)
                assert [next(tail), next(tail)] == [Record(101, b"b"), Record(102, b"c")]
                tail.close()
                assert client.trim(100) == 100
                with pytest.raises(Trimmed):
                    client.read(0)
                with pytest.raises(ValueError, match="producer_id"):
                    client.next_sequence()

        await asyncio.to_thread(work)


def test_the_attempt_timeout_exceeds_an_election() -> None:
    assert 1.0 <= ATTEMPT_SECONDS_MAX <= 5.0
