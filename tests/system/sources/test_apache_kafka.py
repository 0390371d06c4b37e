"""The reader on a real Kafka broker, for what the mock broker does not have or only imitates."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from base64 import urlsafe_b64encode
from contextlib import closing
from pathlib import Path
from secrets import token_hex
from types import SimpleNamespace

import pytest

pytest.importorskip("confluent_kafka", reason="installed by make install")
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from cryptography.hazmat.primitives import serialization

from benchmarks.systems.apache_kafka import SECONDS_MAX, ApacheKafka
from holdfast_cluster.core.metrics import catalog as m
from holdfast_proto.admin_pb2 import QueryRequest
from tests.cluster.security.certificates import Authority
from tests.cluster.sources.kafka_reading import EARLIEST, Cluster, metric, problem, reading, shorten_retries, until
from tests.system.sources.test_kafka import kafka_process
from tests.tools import tool
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SECURE = "listener.name.secure"
MODULES = "org.apache.kafka.common.security"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def kafka(tmp_path_factory, authority):
    directory, files = tmp_path_factory.mktemp("kafka"), authority.files("127.0.0.1")
    key = serialization.load_pem_private_key(Path(files.key).read_bytes(), None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (directory / "keystore.pem").write_bytes(key + Path(files.certificate).read_bytes())
    properties = {
        f"{SECURE}.ssl.keystore.type": "PEM",
        f"{SECURE}.ssl.keystore.location": directory / "keystore.pem",
        f"{SECURE}.sasl.enabled.mechanisms": "SCRAM-SHA-512,OAUTHBEARER",
        f"{SECURE}.scram-sha-512.sasl.jaas.config": f"{MODULES}.scram.ScramLoginModule required;",
        # Without a validator of its own, the broker accepts unsigned tokens until they expire.
        f"{SECURE}.oauthbearer.sasl.jaas.config": f"{MODULES}.oauthbearer.OAuthBearerLoginModule required;",
        "connections.max.reauth.ms": 3_600_000,
        "log.cleaner.backoff.ms": 300,
        "log.initial.task.delay.ms": 0,
        "log.retention.check.interval.ms": 500,
    }
    with ApacheKafka(
        directory, tool("java"), tool("kafka"), secure_protocol="SASL_SSL", properties=properties
    ) as kafka:
        yield kafka


class Topic:
    """A topic with one partition, a consumer group of the same name, and the cluster that gets its records."""

    def __init__(self, kafka, config=None):
        self.kafka, self.name, self.cluster = kafka, f"topic-{token_hex(4)}", Cluster()
        kafka.make(self.name, config=config)

    def send(self, prefix, count, **options):
        """Write the values prefix0, prefix1, and so on, each with its number as the key, and return them."""
        values = [f"{prefix}{number}" for number in range(count)]
        self.kafka.send(self.name, [(str(number), value) for number, value in enumerate(values)], **options)
        return values

    def reading(self, options=None):
        options = {"group.id": self.name, "fetch.wait.max.ms": 200, **EARLIEST, **(options or {})}
        options |= {"topic.metadata.refresh.interval.ms": None}
        return reading(self.kafka, self.cluster, options, self.name)

    def first_value(self):
        with closing(Consumer({**self.kafka.properties, **EARLIEST, "group.id": "onlooker"})) as consumer:
            consumer.assign([TopicPartition(self.name, 0, 0)])
            return consumer.poll(SECONDS_MAX).value().decode()

    def reset_offsets(self, offset):
        self.kafka.run(
            "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
            *("--bootstrap-server", self.kafka.servers, "--group", self.name, "--topic", self.name),
            *("--reset-offsets", "--to-offset", str(offset), "--execute"),
        )

    def transactional_producer(self):
        producer = Producer({**self.kafka.properties, "transactional.id": self.name})
        producer.init_transactions(SECONDS_MAX)
        return producer

    def begin(self, producer, *values):
        producer.begin_transaction()
        for value in values:
            producer.produce(self.name, value)
        assert producer.flush(SECONDS_MAX) == 0


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    shorten_retries(monkeypatch, 0.5)


@pytest.fixture
def tls(kafka, authority):
    return {
        "bootstrap.servers": kafka.secure_servers,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": authority.file,
    }


async def test_a_record_beyond_the_limit_of_librdkafka_is_refused_like_any_large_one(kafka):
    topic = Topic(kafka, {"max.message.bytes": "104000000"})
    producer = Producer({**kafka.properties, "message.max.bytes": 104_000_000})
    for value in (bytes(101_000_000), b"behind"):
        producer.produce(topic.name, value)
        assert producer.flush(SECONDS_MAX) == 0
    async with topic.reading({"holdfast.refused": "service://letters/dead", "fetch.max.bytes": 2_000_000}):
        await topic.cluster.has(["", "behind"])
    assert topic.cluster.records[0].headers["holdfast.omitted"] == "value"


async def test_only_committed_transactions_start_invocations(kafka):
    topic = Topic(kafka)
    producer = topic.transactional_producer()
    topic.begin(producer, "committed")
    producer.commit_transaction(SECONDS_MAX)
    topic.begin(producer, "aborted")
    async with topic.reading():
        await topic.cluster.has(["committed"])
    producer.abort_transaction(SECONDS_MAX)
    topic.begin(producer, "open at the start")
    async with topic.reading() as reader:
        await until(lambda: metric(reader, m.SOURCE_LAG))
        producer.commit_transaction(SECONDS_MAX)
        await topic.cluster.has(["committed", "open at the start"])
        await until(lambda: metric(reader, m.SOURCE_LAG) == [0])


async def test_reading_continues_when_compaction_has_removed_the_last_record_read(kafka):
    topic = Topic(kafka, {"cleanup.policy": "compact", "segment.ms": "60000", "min.cleanable.dirty.ratio": "0"})
    an_hour_ago = int(time.time() - 3_600) * 1_000
    async with topic.reading():
        await topic.cluster.has(read := topic.send("read", 3, timestamp=an_hour_ago))
    topic.send("replaced", 3, timestamp=an_hour_ago)
    kept = topic.send("kept", 3, timestamp=an_hour_ago) + topic.send("in a new segment", 1)
    await until(lambda: topic.first_value() == kept[0])
    async with topic.reading() as reader:
        await topic.cluster.has(read + kept)
        assert metric(reader, m.SOURCE_LOST) == [0]


@pytest.mark.long
async def test_records_that_retention_has_deleted_are_counted(kafka):
    topic = Topic(kafka, {"retention.ms": "-1", "retention.bytes": "1", "segment.ms": "60000"})
    an_hour_ago = int(time.time() - 3_600) * 1_000
    async with topic.reading():
        await topic.cluster.has(read := topic.send("read", 2, timestamp=an_hour_ago))
    topic.send("deleted", 4, timestamp=an_hour_ago)
    kept = topic.send("in a new segment", 2)
    await until(lambda: topic.first_value() == kept[0])
    async with topic.reading() as reader:
        await topic.cluster.has(read + kept)
        assert metric(reader, m.SOURCE_LOST) == [4]


@pytest.mark.long
async def test_kafkas_command_resets_the_offsets(kafka):
    topic = Topic(kafka)
    async with topic.reading():
        await topic.cluster.has(read := topic.send("read", 4))
    topic.reset_offsets(2)
    async with topic.reading():
        await topic.cluster.has(read + read[2:] + topic.send("later", 1))


async def test_tls_with_scram_works_and_each_failure_names_its_cause(kafka, tls, tmp_path):
    user = UserScramCredentialUpsertion("ada", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), b"right")
    kafka.admin.alter_user_scram_credentials([user])["ada"].result()
    topic, scram = Topic(kafka), {"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": "ada", "sasl.password": "right"}
    async with topic.reading(tls | scram):
        await topic.cluster.has(topic.send("record", 2))
    for mistake, cause in [
        ({"sasl.password": "wrong"}, "invalid credentials"),
        ({"sasl.mechanism": "PLAIN"}, "Unsupported SASL mechanism"),
        ({"ssl.ca.location": Authority(tmp_path).file}, "certificate verify failed"),
    ]:
        async with topic.reading(tls | scram | mistake) as reader:
            await until(lambda cause=cause: cause in problem(reader), lambda: problem(reader))


def unsigned_token(seconds):
    expiry = int(time.time()) + seconds
    parts = ({"alg": "none"}, {"sub": "ada", "exp": expiry})
    return "".join(urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts), expiry


@pytest.mark.long
async def test_a_callback_renews_tokens_and_its_failure_is_named(kafka, tls, monkeypatch):
    topic, outage = Topic(kafka), []

    def token(config):
        if outage:
            raise ConnectionError("the provider is down")
        return unsigned_token(int(config))

    monkeypatch.setitem(sys.modules, "provider", SimpleNamespace(token=token))
    oauth = {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": "provider:token", "sasl.oauthbearer.config": "8"}
    async with topic.reading(tls | oauth) as reader:
        await topic.cluster.has(before := topic.send("before", 2))
        outage.append(True)
        await until(lambda: "the provider is down" in problem(reader), lambda: problem(reader))
        await asyncio.sleep(8)  # All tokens expire.
        outage.clear()
        await topic.cluster.has(before + topic.send("after", 2))
        await until(lambda: not problem(reader), lambda: problem(reader))


@pytest.mark.long
def test_the_command_finds_a_callback_beside_its_file_and_a_prefixed_value_is_explained(kafka, tls, running):
    topic, config = Topic(kafka), running.directory / "kafka.toml"
    config.with_name("msk.py").write_text(f"def token(config):\n    return {unsigned_token(3_600)!r}\n")
    properties = {**tls, **EARLIEST, "sasl.mechanism": "OAUTHBEARER", "oauth_cb": "msk:token"}
    lines = ["[clusters.main]", *(f'"{name}" = "{value}"' for name, value in properties.items())]
    lines += ["[[subscriptions]]", f'source = "kafka://main/{topic.name}"', 'sink = "service://line/append"']
    config.write_text("\n".join(lines))
    running.start_endpoint("tests.app")
    kafka.send(topic.name, [("ada", b"\0\0\0\0\x071"), ("ada", "2")])
    reader = kafka_process(running.directory, running.address, "--config", str(config))
    reader.start()
    try:
        eventually(lambda: running.call("/line/ada/items") == [2], "the records are handled", SECONDS_MAX, reader)
    finally:
        reader.kill()
        print(reader.log.read_text())
    with running.admin() as admin:
        failures = admin.Query(QueryRequest(statement="SELECT completion_failure FROM sys_invocation"), timeout=60)
    assert b"prefix (schema id 7)" in failures.SerializeToString()


@pytest.mark.long
async def test_a_topic_is_recreated_while_a_group_of_the_new_protocol_reads_it(kafka):
    topic = Topic(kafka)
    async with topic.reading({"group.protocol": "consumer", "session.timeout.ms": None, "heartbeat.interval.ms": None}):
        await topic.cluster.has(old := topic.send("old", 3))
        kafka.admin.delete_topics([topic.name])[topic.name].result()
        kafka.make(topic.name)
        await topic.cluster.has(old + topic.send("new", 5))


@pytest.mark.long
async def test_a_truncated_log_blocks_its_partition_even_if_it_has_grown_again(kafka):
    """The broker loses the ends of its files, as in a power failure. Only one of the readers runs meanwhile."""
    topics = shorter, regrown, with_gap, watched = [Topic(kafka) for _ in range(4)]
    untouched, sizes = Topic(kafka), {}
    for topic in (*topics, untouched):
        read = topic.send("kept", 2)
        [segment] = (kafka.data(0) / f"{topic.name}-0").glob("*.log")
        sizes[topic] = segment, segment.stat().st_size
        read += topic.send("lost", 3)
        async with topic.reading():
            await topic.cluster.has(read)

    async def is_blocked(reader):
        await until(lambda: "up to offset 5" in problem(reader), lambda: problem(reader))

    async with watched.reading() as reader:
        await until(lambda: metric(reader, m.SOURCE_LAG))
        kafka.brokers[0].kill()
        for topic in topics:
            os.truncate(*sizes[topic])
        kafka.brokers[0].start()
        await asyncio.to_thread(kafka.wait_until_in_sync)
        watched.send("new", 6)
        await is_blocked(reader)
    new = regrown.send("new", 6)
    producer = with_gap.transactional_producer()
    with_gap.begin(producer, "first", "second")
    producer.commit_transaction(SECONDS_MAX)  # Its marker gets the offset of the last record that was read.
    with_gap.begin(producer, "third")
    producer.commit_transaction(SECONDS_MAX)
    for topic in (shorter, regrown, with_gap):
        async with topic.reading() as reader:
            await is_blocked(reader)
    assert [topic.cluster.values for topic in topics] == [read] * 4
    regrown.reset_offsets(2)
    async with regrown.reading():
        await regrown.cluster.has(read + new)
    async with untouched.reading():
        await untouched.cluster.has(read + untouched.send("new", 1))


@pytest.mark.long
async def test_setting_the_offset_ends_the_wait_for_a_removed_service(kafka):
    topic = Topic(kafka)
    cluster, options = topic.cluster, {"group.id": topic.name, **EARLIEST}
    cluster.keyed = cluster.removes_before_acknowledging = True
    async with topic.reading():
        sent = topic.send("sent", 3)
        await until(lambda: cluster.refusals)
    async with reading(kafka, cluster, options, topic.name, sink="store/place") as reader:
        await until(lambda: "--reset-offsets" in problem(reader))
    topic.reset_offsets(1)
    async with reading(kafka, cluster, options, topic.name, sink="store/place"):
        await cluster.has(sent)
    async with reading(kafka, Cluster("staging", beside=cluster), options, topic.name, blocked=True) as reader:
        assert "another namespace" in problem(reader)
