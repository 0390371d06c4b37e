"""The cluster stores how far each Kafka subscription has read."""

from __future__ import annotations

import pytest

from holdfast_cluster.admin.sources.kafka_bookmarks import BookmarkStore
from holdfast_cluster.admin.sources.kafka_plan import KafkaAdmin
from holdfast_cluster.admin.sources.registry import SourceRegistry
from holdfast_cluster.core.config.kafka_groups import lost_groups
from holdfast_cluster.core.config.kafka_subscription import subscription_of
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import qualify
from tests.cluster.ingress.fakes import CATALOG


async def sync(node, subscription="a", **fields):
    lists = {
        name: [pb.KafkaBookmark(topic="orders", partition=number, offset=offset) for number, offset in given.items()]
        for name, given in fields.items()
    }
    store = BookmarkStore(node.processors, lambda: node.catalog, lambda name: None)
    stored = await store.sync(pb.SyncKafkaBookmarksRequest(subscription=subscription, **lists))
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


def subscription(handler, **options):
    return subscription_of("", "kafka://main/orders", f"service://greeter/{handler}", options)


@pytest.mark.parametrize(
    ("planned", "fields", "waited_ms", "waits"),
    [
        pytest.param([], {}, 60_000, True, id="it has no reader"),
        pytest.param([subscription("old")], {}, 0, False, id="it is in the same file"),
        pytest.param([], {"silent_ms": 1_000}, 4_000, False, id="another process reads it"),
        pytest.param([], {"silent_ms": 4_500}, 4_000, True, id="its reader was killed just before"),
        pytest.param([], {"is_unread": True}, 0, False, id="it has only waited itself"),
    ],
)
def test_a_new_default_group_waits_for_one_that_has_lost_its_subscription(planned, fields, waited_ms, waits):
    others = [pb.KafkaGroup(id=subscription("old").group, source="kafka://main/orders", **fields)]
    assert lost_groups(subscription("new"), planned, others, waited_ms) == others * waits


@pytest.mark.parametrize(("handler", "counts"), [("greet", True), ("removed", False)])
async def test_a_reader_keeps_its_group_only_while_its_handler_is_deployed(node, handler, counts):
    earlier, registry = subscription(handler), SourceRegistry(node.processors, list)
    store = BookmarkStore(node.processors, lambda: CATALOG, registry.silent_ms)
    read = pb.KafkaBookmark(topic="orders", offset=5, route={"sink": str(earlier.sink)})
    await store.sync(pb.SyncKafkaBookmarksRequest(subscription=earlier.name, changed=[read]))
    await registry.report(pb.ReportSourcesRequest(process="reader", sources=[pb.SourceReport(name=earlier.name)]))
    [other] = (await store.sync(pb.SyncKafkaBookmarksRequest(subscription=subscription("new").name))).other_groups
    assert other.HasField("silent_ms") is counts


@pytest.mark.parametrize(
    ("namespace", "name", "kafka_cluster", "waits"),
    [
        ("staging", "kafka://other-name/orders (group.id billing)", "A", True),
        ("staging", "kafka://main/orders (group.id billing)", "B", False),
        ("staging", "kafka://main/refunds (group.id billing)", "A", False),
        ("staging", "kafka://main/orders (group.id audit)", "A", False),
        ("", "kafka://other-name/orders (group.id billing)", "A", False),
    ],
)
async def test_a_group_of_one_topic_and_kafka_belongs_to_one_namespace(node, namespace, name, kafka_cluster, waits):
    async def claim(subscription, kafka_cluster):
        request = pb.SyncKafkaBookmarksRequest(subscription=subscription, kafka_cluster=kafka_cluster)
        return (await store.sync(request)).group_holder

    store = BookmarkStore(node.processors, lambda: node.catalog, lambda name: None)
    first = "kafka://main/orders (group.id billing)"
    assert [await claim(first, "A"), await claim(first, "")] == ["", ""]
    assert [await claim(qualify(namespace, name), kafka_cluster) for _ in range(2)] == [first * waits] * 2
    assert await claim(first, "A") == ""
