"""A feed delivers its sequence in order despite refused records and broken streams."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any

import pytest

from holdfast.ingress_errors import IngressError
from holdfast_cluster.programs.sources import feed as feeds
from holdfast_cluster.programs.sources.feed import Feed
from holdfast_proto import ingress_pb2 as pb
from tests.cluster.sources.fake_node import Node


async def run_feed(
    node: Node, refused: Any, offsets: Iterable[int], position: int, invalid: Iterable[int] = ()
) -> Feed:
    """Feed these offsets, and return when the feed has reached ``position``."""
    feed = Feed(node, "kafka/1", 0, "orders[0]", refused)
    feed.start()
    try:
        for offset in offsets:
            feed.add(pb.IngestRecord(offset=offset, body=b"%d" % offset), "no key" if offset in invalid else "")
        async with asyncio.timeout(20):
            while feed.position < position:
                feed.moved.clear()
                await feed.moved.wait()
    finally:
        await feed.close()
    return feed


def retry(record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord:
    return record


@pytest.mark.parametrize("invalid", [(), (3, 9)])
async def test_refused_records_can_be_skipped(invalid: tuple[int, ...]) -> None:
    refusals = []

    def skip(record: pb.IngestRecord, error: IngressError) -> None:
        refusals.append((record.offset, error.message))

    node = Node(refused={3, 9} - set(invalid))
    await run_feed(node, skip, range(10), 10, invalid)
    assert node.offsets == [0, 1, 2, 4, 5, 6, 7, 8]
    reason = "no key" if invalid else "not like this"
    assert refusals == [(3, reason), (9, reason)]


async def test_a_refused_record_can_be_replaced() -> None:
    node = Node(refused=[1])
    await run_feed(node, lambda record, _: pb.IngestRecord(offset=record.offset, body=b"instead"), range(3), 3)
    assert [record.body for record in node.accepted] == [b"0", b"instead", b"2"]


async def test_a_retried_record_blocks_later_ones_and_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(feeds, "RETRY_SECONDS_MIN", 0.001)
    caplog.set_level(logging.INFO)
    node = Node(refused=[2])
    tries = []

    def retry_until_accepted(record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord:
        assert node.offsets == [0, 1]
        tries.append(error)
        if len(tries) == 4:
            node.refused.clear()
        return record

    await run_feed(node, retry_until_accepted, range(5), 5)
    assert node.offsets == [0, 1, 2, 3, 4]
    blocked, recovered = (record.getMessage() for record in caplog.records if record.name == feeds.logger.name)
    assert blocked.startswith("orders[0] is blocked: record at offset 2")
    assert blocked.endswith("not like this")
    assert "progress" in recovered


async def test_the_feed_resumes_after_a_broken_stream() -> None:
    node = Node(breaks_after=[3, 2])
    await run_feed(node, retry, range(0, 20, 2), 19)
    assert node.offsets == list(range(0, 20, 2))


async def test_the_load_reaches_one_when_the_window_is_full() -> None:
    feed = Feed(Node(), "kafka/1", 0, "orders[0]", retry)
    feed.add(pb.IngestRecord(offset=0, body=bytes(feeds.OPEN_BYTES_MAX // 2)))
    assert 0.5 < feed.load < 1
    feed.add(pb.IngestRecord(offset=1, body=bytes(feeds.OPEN_BYTES_MAX // 2)))
    assert feed.load > 1


async def test_a_replacement_that_is_too_large_for_grpc_is_refused_without_being_sent(monkeypatch) -> None:
    monkeypatch.setattr(feeds, "FRAME_BYTES_MAX", 50)

    def replace(record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord:
        if error.code == feeds.TOO_LARGE:
            return pb.IngestRecord(offset=record.offset, body=b"small")
        return pb.IngestRecord(offset=record.offset, body=b"large", headers={"own": "x" * 50})

    node = Node()
    await run_feed(node, replace, range(2), 2, invalid=[0])
    assert [record.body for record in node.accepted] == [b"small", b"1"]
