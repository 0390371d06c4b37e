"""A sequence reaches the cluster whole, whatever some of its records are like."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any

import pytest

from holdfast.ingress_errors import IngressError
from holdfast_cluster.sources import feed as feeds
from holdfast_cluster.sources.feed import Feed
from holdfast_proto import ingress_pb2 as pb
from tests.cluster.sources.node import Node


async def fed(node: Node, refused: Any, offsets: Iterable[int], position: int, unfit: Iterable[int] = ()) -> Feed:
    """Until ``position``."""
    feed = Feed(node, "kafka/1", 0, "orders[0]", refused)
    feed.begin()
    try:
        for offset in offsets:
            feed.add(pb.IngestRecord(offset=offset, body=b"%d" % offset), "no key" if offset in unfit else "")
        async with asyncio.timeout(20):
            while feed.position < position:
                feed.moved.clear()
                await feed.moved.wait()
    finally:
        await feed.close()
    return feed


def waits(record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord:
    return record


@pytest.mark.parametrize("unfit", [(), (3, 9)])
async def test_refused_records_are_passed_over(unfit: tuple[int, ...]) -> None:
    told = []

    def skip(record: pb.IngestRecord, error: IngressError) -> None:
        told.append((record.offset, error.message))

    node = Node(refused={3, 9} - set(unfit))
    await fed(node, skip, range(10), 10, unfit)
    assert node.offsets == [0, 1, 2, 4, 5, 6, 7, 8]
    why = "no key" if unfit else "not like this"
    assert told == [(3, why), (9, why)]


async def test_another_takes_the_place_of_a_refused_one() -> None:
    node = Node(refused=[1])
    await fed(node, lambda record, _: pb.IngestRecord(offset=record.offset, body=b"instead"), range(3), 3)
    assert [record.body for record in node.taken] == [b"0", b"instead", b"2"]


async def test_what_waits_holds_up_all_behind_it_and_is_said_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(feeds, "PAUSE_SECONDS_MIN", 0.001)
    caplog.set_level(logging.INFO)
    node = Node(refused=[2])
    tries = []

    def until_it_is_taken(record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord:
        assert node.offsets == [0, 1]
        tries.append(error)
        if len(tries) == 4:
            node.refused.clear()
        return record

    await fed(node, until_it_is_taken, range(5), 5)
    assert node.offsets == [0, 1, 2, 3, 4]
    assert caplog.messages == [
        "orders[0] waits: record at offset 2 is refused: not like this", "orders[0] goes on"
    ]  # fmt: skip


async def test_a_stream_that_broke_is_gone_on_with(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(lost=[3, 2])
    await fed(node, waits, range(0, 20, 2), 19)
    assert node.offsets == list(range(0, 20, 2))


async def test_it_says_when_it_is_full() -> None:
    feed = Feed(Node(), "kafka/1", 0, "orders[0]", waits)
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
    await fed(node, replace, range(2), 2, unfit=[0])
    assert [record.body for record in node.taken] == [b"small", b"1"]
