"""A subscription on librdkafka's mock broker: each record gets one invocation, whatever happens to its topic."""

from __future__ import annotations

import logging
import re
from contextlib import asynccontextmanager, closing

import pytest

pytest.importorskip("confluent_kafka", reason="installed by make install")
from confluent_kafka import Consumer, KafkaError, Producer

from holdfast_cluster.core.config.kafka_subscription import Handler
from holdfast_cluster.core.metrics import catalog as m
from holdfast_cluster.programs.sources.kafka import bookmarks as kafka_bookmarks
from holdfast_cluster.programs.sources.kafka import broker as kafka_broker
from holdfast_cluster.programs.sources.kafka import group as kafka_group
from holdfast_cluster.programs.sources.kafka import reader as kafka
from holdfast_cluster.programs.sources.kafka.broker import watermarks
from holdfast_cluster.programs.sources.kafka.route import Route, choose_route
from holdfast_cluster.programs.sources.kafka.start_offset import Start, is_bound
from holdfast_proto.admin_pb2 import KafkaBookmark, SyncKafkaBookmarksRequest
from holdfast_proto.names.namespaces import qualify
from tests.cluster.sources.kafka_mock import FETCH, LIST_OFFSETS, OFFSET_COMMIT, OFFSET_FETCH, TOPIC, MockKafka
from tests.cluster.sources.kafka_reading import (
    EARLIEST,
    QUICK,
    Cluster,
    metric,
    problem,
    reading,
    shorten_retries,
    until,
)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    shorten_retries(monkeypatch)


@pytest.fixture
def brokers():
    created = []

    def make(*arguments, **options):
        created.append(MockKafka(*arguments, **options))
        return created[-1]

    yield make
    for broker in created:
        broker.close()


@pytest.fixture
def cluster():
    return Cluster()


async def test_new_records_count_from_the_start_of_the_process(brokers, cluster):
    broker = brokers()
    broker.send("old", 3)
    cluster.registered.clear()
    async with reading(broker, cluster):
        new = broker.send("new", 3)
        cluster.registered.set()
        await cluster.has(new)


async def test_the_start_offset_may_be_a_property_of_the_cluster_and_the_topic_a_pattern(brokers, cluster):
    broker = brokers()
    old = broker.send("old", 3)
    async with reading(broker, cluster, topic="^ord.*", properties=EARLIEST):
        await cluster.has(old)


async def test_a_topic_that_is_created_while_no_process_runs_is_read_from_its_start(brokers, cluster):
    broker = brokers()
    broker.call("topic_set_error", TOPIC.encode(), KafkaError.UNKNOWN_TOPIC_OR_PART)
    async with reading(broker, cluster) as reader:
        await until(lambda: "topic" in problem(reader))
    broker.call("topic_set_error", TOPIC.encode(), 0)
    first = broker.send("first", 3)
    async with reading(broker, cluster):
        await cluster.has(first)


async def test_a_partition_that_was_added_is_read_from_its_start(brokers, cluster):
    broker = brokers(2)
    broker.commit(0, "holdfast:0123")  # the group has read partition 0 only
    added = broker.send("added", 3, partition=1)
    async with reading(broker, cluster):
        await cluster.has(added)


@pytest.mark.parametrize("topic_ids", [True, False])
@pytest.mark.parametrize("count", [2, 5, 9], ids=["shorter", "as long", "longer"])
async def test_a_topic_is_recreated_while_it_is_read(brokers, cluster, count, topic_ids):
    broker = brokers(topic_ids=topic_ids)
    async with reading(broker, cluster):
        old = broker.send("old", 5)
        await until(lambda: broker.committed()[0] == 5)
        broker.recreate()
        await cluster.has(old + broker.send("new", count))


@pytest.mark.parametrize("topic_ids", [True, False])
async def test_a_topic_is_recreated_while_no_process_runs(brokers, cluster, topic_ids):
    broker = brokers(topic_ids=topic_ids)
    async with reading(broker, cluster):
        await cluster.has(old := broker.send("old", 5))
    broker.recreate()
    new = broker.send("new", 9)
    async with reading(broker, cluster):
        await cluster.has(old + new)


async def test_records_after_a_mirrored_offset_are_no_duplicates(brokers, cluster):
    old, new = brokers(), brokers()
    async with reading(old, cluster):
        await cluster.has(before := old.send("before", 20))
    new.send("mirrored", 2)
    new.commit(2, old.committed()[1])
    after = new.send("after", 30)
    async with reading(new, cluster):
        await cluster.has(before + after)


async def test_a_mirror_without_offsets_blocks_the_partition(brokers, cluster):
    old, new = brokers(), brokers()
    new.send("mirrored", 2, timestamp=1_000)
    async with reading(old, cluster):
        await cluster.has(before := old.send("before", 5))
    async with reading(new, cluster) as reader:
        await until(lambda: "--reset-offsets" in problem(reader))
        assert metric(reader, m.SOURCE_WAITS) == [1]
    assert cluster.values == before


async def test_an_offset_beyond_the_end_still_blocks_when_the_log_has_grown_past_it(brokers, cluster):
    broker = brokers()
    broker.send("kept", 2)
    broker.commit(5, "holdfast:0123")
    async with reading(broker, cluster) as reader:
        await until(lambda: "up to offset 5" in problem(reader))
    broker.send("later", 9)
    async with reading(broker, cluster) as reader:
        await until(lambda: "up to offset 5" in problem(reader))
    assert cluster.values == []


async def test_reading_continues_with_the_oldest_record_when_retention_has_passed_it(brokers, cluster):
    broker = brokers()
    broker.commit(1, "holdfast:0123")
    broker.send("gone", 4)
    left = broker.send("left", 3)
    broker.delete_before(4)
    async with reading(broker, cluster) as reader:
        await cluster.has(left)
        assert metric(reader, m.SOURCE_LOST) == [3]


async def test_fetched_records_are_delivered_when_retention_passes_a_paused_reader(brokers, cluster, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.programs.sources.feed.OPEN_RECORDS_MAX", 3)
    monkeypatch.setattr(kafka, "FULL_FEED_SECONDS_MAX", 0.0)
    paused, pause = [], kafka_group.GroupMember.pause
    monkeypatch.setattr(kafka_group.GroupMember, "pause", lambda *arguments: paused.append(pause(*arguments)))
    broker = brokers()
    cluster.accepting.clear()
    async with reading(broker, cluster) as reader:
        fetched = broker.send("fetched", 3)
        await until(lambda: paused)
        broker.send("gone", 4)
        left = broker.send("left", 2)
        broker.delete_before(7)
        cluster.accepting.set()
        await cluster.has(fetched + left)
        assert metric(reader, m.SOURCE_LOST) == [4]


@pytest.mark.parametrize(
    ("request_type", "error"),
    [
        (OFFSET_COMMIT, KafkaError.REBALANCE_IN_PROGRESS),
        (OFFSET_COMMIT, KafkaError.GROUP_AUTHORIZATION_FAILED),
        (OFFSET_FETCH, KafkaError.GROUP_AUTHORIZATION_FAILED),
        (LIST_OFFSETS, KafkaError.TOPIC_AUTHORIZATION_FAILED),
        (FETCH, KafkaError.TOPIC_AUTHORIZATION_FAILED),
        (FETCH, KafkaError.OFFSET_OUT_OF_RANGE),
    ],
)
async def test_an_error_after_an_assignment_only_delays_the_partition(brokers, cluster, request_type, error):
    broker = brokers()
    values = broker.send("record", 3)
    broker.fail(request_type, error, error, error)
    async with reading(broker, cluster, EARLIEST) as reader:
        await cluster.has(values)
        await until(lambda: not problem(reader), lambda: problem(reader))


@pytest.mark.parametrize("answered", [0, 1])
def test_one_failed_query_does_not_make_a_partition_look_empty(brokers, answered):
    broker = brokers()
    broker.send("record", 3)
    with closing(Consumer({**broker.properties, "group.id": "ledger"})) as consumer:
        metadata, tp = consumer.list_topics(TOPIC, timeout=20), (TOPIC, 0)
        for _ in range(30):  # librdkafka's own query lost the error only if both answers arrived together.
            broker.fail(LIST_OFFSETS, *[KafkaError.NO_ERROR] * answered, KafkaError.TOPIC_AUTHORIZATION_FAILED)
            assert watermarks(consumer, metadata, [tp])[tp].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
            assert watermarks(consumer, metadata, [tp]) == {tp: (0, 3)}


async def test_a_sequence_of_an_earlier_release_continues_and_then_gets_a_name_for_its_log(brokers, cluster):
    broker = brokers()
    values = broker.send("record", 9)
    broker.commit(3, "holdfast:0123")
    cluster.highest["kafka/holdfast:0123"] = 5  # the process was killed before it committed these
    async with reading(broker, cluster):
        await until(lambda: is_bound(broker.committed()[1]))
        await cluster.has(values[6:] + broker.send("more", 2))


async def test_transaction_markers_are_not_lag(brokers, cluster):
    broker = brokers()
    producer = Producer({**broker.properties, "transactional.id": "shop"})
    producer.init_transactions(20)
    async with reading(broker, cluster) as reader:
        for value in ("a", "b"):
            producer.begin_transaction()
            producer.produce(TOPIC, value)
            producer.commit_transaction(20)
        await cluster.has(["a", "b"])
        await until(lambda: broker.committed()[0] == 4 and metric(reader, m.SOURCE_LAG) == [0])
        await until(lambda: reader.progress()[0].lag() == 0)
    assert [record.offset for record in cluster.records] == [0, 2]


async def test_tombstones_binary_keys_and_copied_headers_reach_the_handler_for_refused_records(brokers, cluster):
    broker, cluster.keyed = brokers(), True
    copied = {"holdfast.refused": "earlier", "Kafka.Offset": "77", "kafka.key": "earlier"}
    broker.produce(
        {"key": "a", "value": None},
        {"key": b"\x00\xff", "value": "binary"},
        {"value": "republished", "headers": copied},
    )
    broker.produce_with_header_name(b"\xff", b"a", b"odd header")
    broker.send("last", 1, key="a")
    async with reading(broker, cluster, {**EARLIEST, "holdfast.refused": "service://letters/dead"}):
        await cluster.has(["", "binary", "republished", "odd header", "last0"])
    tombstone, binary, republished, _, last = (dict(record.headers) for record in cluster.records)
    assert [record.target.handler for record in cluster.records] == [*["dead"] * 4, "place"]
    assert (tombstone["kafka.tombstone"], binary["kafka.key.base64"]) == ("true", "AP8=")
    assert (republished["kafka.offset"], "kafka.key" in republished) == ("2", False)
    assert last.keys().isdisjoint(("kafka.tombstone", "kafka.key.base64"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{**QUICK, "partition.assignment.strategy": "range"}, {"group.protocol": "consumer"}],
    ids=["eager", "consumer protocol"],
)
async def test_a_second_process_takes_over_partitions_without_loss_or_duplicates(
    brokers, cluster, options, monkeypatch
):
    for name in ("session.timeout.ms", "heartbeat.interval.ms"):
        monkeypatch.delitem(QUICK, name)  # the consumer protocol refuses them
    broker, sent = brokers(2), []
    broker.call("set_group_consumer_heartbeat_interval_ms", 200)

    async def send(prefix):
        sent.extend(broker.send(f"{prefix}-a", 20) + broker.send(f"{prefix}-b", 20, partition=1))

    async with reading(broker, cluster, options):
        await send("first")
        await until(lambda: cluster.records)
        async with reading(broker, cluster, options) as second:
            await send("second")
            await until(lambda: not second.progress()[0].standby)
            await send("third")
        await send("fourth")
        await until(lambda: set(cluster.values) == set(sent))
    assert sorted(cluster.values) == sorted(sent)


@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "idle"])
async def test_a_reader_that_lives_through_a_restore_sends_the_lost_records_again(
    brokers, cluster, monkeypatch, is_busy
):
    monkeypatch.setattr(kafka_bookmarks, "SAVE_INTERVAL_SECONDS", 0.05)
    broker = brokers()
    async with reading(broker, cluster):
        kept = broker.send("kept", 3)
        await until(lambda: cluster.bookmarked() == [3])
        backup = cluster.back_up()
        lost = broker.send("lost", 3)
        await until(lambda: cluster.bookmarked() == [6])
        producers = set(cluster.highest)
        cluster.restore(backup)
        await cluster.has(kept + lost + (broker.send("later", 3) if is_busy else []))
    assert set(cluster.highest) == producers, "the records keep their references"


@pytest.mark.parametrize("kept_records", [0, 3])
async def test_a_reader_that_starts_after_a_restore_sends_the_lost_records_again(brokers, cluster, kept_records):
    broker = brokers()
    broker.send("old", 2)
    cluster.registered.clear()
    async with reading(broker, cluster):
        backup = cluster.back_up()  # It has only the initial bookmark.
        kept = broker.send("kept", kept_records) if kept_records else []
        if kept:
            cluster.registered.set()
            await cluster.has(kept)
            await until(lambda: cluster.bookmarked() == [5])
            backup = cluster.back_up()
        cluster.registered.set()
        lost = broker.send("lost", 3)
        await cluster.has(kept + lost)
    cluster.restore(backup)
    async with reading(broker, cluster):
        await cluster.has(kept + lost)


async def test_progress_from_before_a_restore_does_not_replace_the_restored_bookmarks(cluster):
    bookmarks = kafka_bookmarks.Bookmarks("orders", cluster.sync_bookmarks)
    bookmarks.initial = ()
    await bookmarks.save({(TOPIC, 0): KafkaBookmark(topic=TOPIC, offset=3)})
    cluster.restore(cluster.back_up())
    await bookmarks.save({(TOPIC, 0): KafkaBookmark(topic=TOPIC, offset=6)})
    assert (bookmarks.is_restored, cluster.bookmarked()) == (True, [3])


async def test_offsets_are_asked_for_in_batches_by_a_consumer_that_does_not_fetch(brokers, cluster, monkeypatch):
    queries, fetchers = [], []

    class Watched(Consumer):
        def offsets_for_times(self, partitions, timeout):
            queries.append((self, len(partitions)))
            return super().offsets_for_times(partitions, timeout)

        def incremental_assign(self, partitions):
            fetchers.append(self)
            super().incremental_assign(partitions)

    monkeypatch.setattr(kafka_broker, "Consumer", Watched)
    async with reading(brokers(16), cluster) as reader:
        await until(lambda: metric(reader, m.SOURCE_LAG) == [0] * 16)
    assert [count for _, count in queries[:3]] == [16] * 3
    assert fetchers
    assert not any(consumer in fetchers for consumer, _ in queries)


async def test_the_lag_of_a_paused_partition_follows_its_log(brokers, cluster, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.programs.sources.feed.OPEN_RECORDS_MAX", 3)
    monkeypatch.setattr(kafka, "FULL_FEED_SECONDS_MAX", 0.0)
    monkeypatch.setattr(kafka_group, "PROBE_INTERVAL_SECONDS", 0.1)
    broker, cluster.keyed = brokers(), True
    async with reading(broker, cluster) as reader:
        for lag in (5, 10, 15):
            broker.send("keyless", 5)
            await until(lambda lag=lag: metric(reader, m.SOURCE_LAG) == [lag])


def warnings_about_groups(caplog):
    return [
        each.message for each in caplog.records if each.levelno == logging.WARNING and '"group.id" =' in each.message
    ]


@pytest.mark.parametrize("continues", [True, False])
async def test_a_renamed_handler_waits_until_it_gets_one_of_the_groups_that_it_names(
    brokers, cluster, caplog, continues
):
    broker = brokers()
    async with reading(broker, cluster, {"group.id": None}):
        await cluster.has(read := broker.send("read", 2))
    between = broker.send("between", 2)
    for _ in range(2):  # A restart is no decision.
        async with reading(broker, cluster, {"group.id": None}, sink="shop/buy", blocked=True) as reader:
            earlier, new = re.findall(r'"group.id" = "(.*?)"', problem(reader))
            assert not cluster.has_started
    later = broker.send("later", 2)
    caplog.clear()
    async with reading(broker, cluster, {"group.id": earlier if continues else new}, sink="shop/buy"):
        await cluster.has(read + between * continues + later)
    assert not warnings_about_groups(caplog)


async def test_the_group_of_a_cluster_is_not_used_and_a_warning_says_so(brokers, cluster, caplog):
    broker = brokers()
    async with reading(broker, cluster, {"group.id": None}, properties={"group.id": "billing"}):
        await cluster.has(broker.send("new", 1))
    [warning] = warnings_about_groups(caplog)
    assert '"group.id" = "billing"' in warning
    assert broker.committed("holdfast-orders-shop-place")[0] == 1


@asynccontextmanager
async def killed_before_it_commits(broker, cluster):
    with pytest.MonkeyPatch.context() as patch:
        for method in ("_commit", "_release"):
            patch.setattr(kafka_group.GroupMember, method, lambda *arguments: None)
        async with reading(broker, cluster):
            yield


def services(cluster):
    return [record.target.service for record in cluster.records]


@pytest.mark.parametrize("restarts", [False, True], ids=["at once", "after a reader that sent nothing"])
async def test_another_service_takes_over_behind_the_records_of_a_killed_reader(brokers, cluster, restarts):
    broker, cluster.keyed = brokers(), True
    async with killed_before_it_commits(broker, cluster):
        await cluster.has(sent := broker.send("sent", 3, key="ada"))
    later = []
    if restarts:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kafka_group.GroupMember, "_emit_events", lambda *arguments: None)
            async with reading(broker, cluster, sink="store/place") as reader:
                await until(lambda: metric(reader, m.SOURCE_LAG))
        later = broker.send("meanwhile", 2, key="ada")
    async with reading(broker, cluster, sink="store/place") as reader:
        await until(lambda: metric(reader, m.SOURCE_LAG))
        later += broker.send("later", 2, key="ada")
        await cluster.has(sent + later)
    assert services(cluster) == ["shop"] * 3 + ["store"] * len(later)


async def test_no_record_is_sent_before_its_route_is_stored(brokers, cluster, monkeypatch):
    monkeypatch.setattr(kafka, "RETRY_SECONDS", 0.2)
    broker, sent_at_refusals, exchange = brokers(), [], kafka_bookmarks.Bookmarks.exchange

    async def failing(bookmarks, own):
        if own and len(sent_at_refusals) < 4:
            return sent_at_refusals.append(len(cluster.records))
        return await exchange(bookmarks, own)

    monkeypatch.setattr(kafka_bookmarks.Bookmarks, "exchange", failing)
    async with reading(broker, cluster):
        await cluster.has(broker.send("record", 1))
    assert sent_at_refusals == [0] * 4


async def test_a_former_reader_does_not_replace_the_bookmark_of_its_successor(cluster):
    bookmarks = kafka_bookmarks.Bookmarks("orders", cluster.sync_bookmarks)
    bookmarks.initial = ()
    for generation, offset, expected in [(2, 5, 5), (1, 4, 5), (2, 6, 6)]:
        await bookmarks.save({(TOPIC, 0): KafkaBookmark(topic=TOPIC, offset=offset, generation=generation)})
        assert cluster.bookmarked() == [expected]


@pytest.mark.parametrize("stops", ["killed", "in order"])
async def test_an_edit_waits_for_a_removed_service_that_may_have_its_records(brokers, cluster, stops):
    broker, cluster.keyed = brokers(), True
    if stops == "killed":
        async with killed_before_it_commits(broker, cluster):
            await cluster.has(sent := broker.send("sent", 3, key="ada"))
            cluster.removed.add("shop")
    else:
        cluster.removes_before_acknowledging = True
        async with reading(broker, cluster):
            sent = broker.send("sent", 1, key="ada")
            await until(lambda: cluster.refusals > 1)
    for sink in ("shop/place", "store/place"):  # A restart without the edit proves nothing either.
        async with reading(broker, cluster, sink=sink):
            await until(lambda before=cluster.refusals: cluster.refusals > before + 1)
    async with reading(broker, cluster, sink="store/place") as reader:
        await until(lambda: "Deploy that again" in problem(reader))
        later = broker.send("later", 2, key="ada")
        cluster.removed.clear()
        await cluster.has(sent + later)
    assert services(cluster) == ["shop"] * len(sent) + ["store"] * 2


async def test_an_edit_does_not_wait_for_a_service_that_was_removed_before_its_records(brokers, cluster, monkeypatch):
    monkeypatch.setattr(kafka_bookmarks, "SAVE_INTERVAL_SECONDS", 0.1)
    broker, cluster.keyed = brokers(), True
    async with killed_before_it_commits(broker, cluster):
        await until(lambda: broker.committed()[0] == 0)
        cluster.removed.add("shop")
        waiting = broker.send("waiting", 3, key="ada")
        await until(lambda: any(each.HasField("missing_at") for each in cluster.bookmarks()))
    async with reading(broker, cluster, sink="store/place"):
        await cluster.has(waiting)
    assert services(cluster) == ["store"] * 3


async def test_a_schema_prefix_is_named_and_only_the_option_removes_it(brokers, cluster, caplog):
    broker, cluster.keyed = brokers(), True
    readable, binary = b"\0\0\0\0\x07", b"\0\0\x01\x86\xa1"
    async with reading(broker, cluster) as reader:
        broker.produce(*({"key": prefix + b"ada", "value": prefix + b"5"} for prefix in (readable, binary, b"")))
        await until(lambda: "schema id 100001" in problem(reader), lambda: problem(reader))
    assert "schema id 7" in caplog.text
    async with reading(broker, cluster, {"holdfast.strip_schema_prefix": ["key", "value"]}):
        await until(lambda: len(cluster.records) == 3)
    calls = [(record.target.key.encode(), record.body) for record in cluster.records]
    assert calls == [(readable + b"ada", readable + b"5"), (b"ada", b"5"), (b"ada", b"5")]


@pytest.mark.parametrize(("service", "strips_value"), [("ledger", True), ("other", False)])
def test_a_handover_strips_values_as_its_handler_expects(service, strips_value):
    earlier = Route(Handler("ledger", "book"), keyed=True, refused="wait", strips_key=False, strips_value=False)
    wanted = Route(Handler(service, "book"), keyed=True, refused="wait", strips_key=True, strips_value=True)
    route, _ = choose_route(wanted, Start(3, "a"), KafkaBookmark(sequence="a", route=earlier.encode()), end=9)
    assert (route.placement, route.strips_value) == (earlier.placement, strips_value)


async def test_the_groups_of_another_namespace_are_not_named(cluster):
    async def others(namespace, group):
        name = qualify(namespace, f"kafka://main/orders (group.id {group})")
        request = SyncKafkaBookmarksRequest(subscription=name, initial=[KafkaBookmark(topic=TOPIC, initial=True)])
        return [each.id for each in (await cluster.sync_bookmarks(request)).other_groups]

    assert [await others("staging", "a"), await others("", "b"), await others("staging", "c")] == [[], [], ["a"]]


async def test_a_second_namespace_waits_for_a_group_until_the_first_has_released_it(brokers, cluster, monkeypatch):
    monkeypatch.setattr(kafka, "RETRY_SECONDS", 0.1)
    broker, staging = brokers(), Cluster("staging", beside=cluster)
    async with reading(broker, cluster) as holder:
        await cluster.has(first := broker.send("first", 2))
    async with reading(broker, staging, blocked=True) as reader:
        assert f"holdfast sources forget '{holder.subscription.name}'" in problem(reader)
        async with reading(broker, cluster):
            await cluster.has(first + broker.send("second", 2))
        await cluster.store.release_group(holder.subscription.name)
        await staging.has(broker.send("moved", 2))
