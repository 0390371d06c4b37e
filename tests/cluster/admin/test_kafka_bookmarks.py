"""The cluster stores how far each Kafka subscription has read."""

from __future__ import annotations

from holdfast_cluster.admin.sources.kafka_bookmarks import BookmarkStore
from holdfast_cluster.admin.sources.kafka_plan import KafkaAdmin
from holdfast_proto import admin_pb2 as pb


async def sync(node, subscription="a", **fields):
    lists = {
        name: [pb.KafkaBookmark(topic="orders", partition=number, offset=offset) for number, offset in given.items()]
        for name, given in fields.items()
    }
    stored = await BookmarkStore(node.processors).sync(pb.SyncKafkaBookmarksRequest(subscription=subscription, **lists))
    return {each.partition: each.offset for each in stored.bookmarks}


async def test_only_the_first_request_decides_where_a_subscription_begins(node):
    assert await sync(node, initial={0: 5}) == {0: 5}
    assert await sync(node, initial={0: 9, 1: 9}) == {0: 5}
    assert await sync(node, "began without a topic") == {}
    assert await sync(node, "began without a topic", initial={0: 9}) == {}
    assert node.partitions[0].applied_index == 2


async def test_processes_change_only_their_own_partitions(node):
    await sync(node, initial={0: 5, 1: 5})
    await sync(node, changed={0: 7})
    assert await sync(node, changed={2: 1}) == {0: 7, 1: 5, 2: 1}
    assert KafkaAdmin(node.processors, lambda: node.catalog).plan() == pb.KafkaPlan()
