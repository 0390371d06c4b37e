"""`holdfast kafka` beside real nodes and apps: no record lost, none doubled, those of a key in their order."""

from __future__ import annotations

import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from examples.demo import processes
from examples.demo.client import Client
from examples.demo.cluster import Cluster
from examples.demo.processes import Process
from tests.system.site import Site
from tests.system.test_leader_changes import call
from tests.waiting import eventually

confluent_kafka = pytest.importorskip("confluent_kafka", reason="make install brings it")
from benchmarks.systems.kafka import Broker  # noqa: E402 - which needs that

pytestmark = pytest.mark.slow

SOON = '"session.timeout.ms" = 3000, "heartbeat.interval.ms" = 500'
"""The mock broker does not hear a member say goodbye: it waits until its session is over."""
KEYS = 8
RECORDS = 2_400
SECONDS_MAX = 90.0


def kafka_process(directory: Path, address: str, *options: str, name: str = "kafka") -> Process:
    command = [str(Path(sys.executable).with_name("holdfast")), "kafka", *options, "--address", address]
    return Process(name, command, directory / f"{name}.log")


@pytest.mark.slow(30)
def test_records_come_once_and_in_order_whoever_is_killed(tmp_path: Path) -> None:
    broker, cluster, port = Broker(), Cluster(tmp_path), processes.free_ports(1)
    broker.make("items")
    (tmp_path / "kafka.toml").write_text(f"""
        clusters.main.bootstrap.servers = "{broker.servers}"
        [[subscriptions]]
        source = "kafka://main/items"
        sink = "service://line/append"
        options = {{ "auto.offset.reset" = "earliest", {SOON} }}
    """)
    endpoint = processes.app_process("tests.app", tmp_path, port)
    everywhere = "ipv4:" + ",".join(cluster.grpc)
    config = ("--config", str(tmp_path / "kafka.toml"))
    sources = [kafka_process(tmp_path, everywhere, *config, name=f"kafka-{number}") for number in range(2)]

    def arrived() -> int:
        return sum(len(items) for items in lines())

    def lines() -> list[list[int]]:
        return [call(cluster.http[0], f"/line/key-{key}/items", None)[1] for key in range(KEYS)]

    try:
        endpoint.start()
        cluster.start()
        processes.register(cluster.grpc[0], f"127.0.0.1:{port}")
        for source in sources:
            source.start()
        for share in range(4):
            first = share * RECORDS // 4
            broker.send("items", ((f"key-{n % KEYS}", str(n)) for n in range(first, first + RECORDS // 4)))
            eventually(lambda first=first: arrived() > first, "some more records", SECONDS_MAX)
            if share == 1:
                victim = cluster.leader_of_most()
                cluster.nodes[victim].kill()
                cluster.nodes[victim].start()
                cluster.wait_until_ready([victim])
            else:
                sources[share % 2].kill()
                sources[share % 2].start()
        eventually(lambda: arrived() >= RECORDS, "all records", SECONDS_MAX)
        assert lines() == [list(range(key, RECORDS, KEYS)) for key in range(KEYS)]
    finally:
        for source in sources:
            source.kill()
            print(source.log.read_text(errors="replace")[-4000:])
        cluster.close()
        endpoint.kill()
        print(cluster.logs())


class Admin:
    """The admin port, as Restate's clients talk to it."""

    def __init__(self, site: Site) -> None:
        self._client = Client([f"127.0.0.1:{site.port + 2}"], time.monotonic() + SECONDS_MAX)

    def __call__(self, method: str, path: str, body: object = None) -> Any:
        answer = self._client.request(method, path, body)
        assert answer.status < 300, (answer.status, answer.body)
        return answer.json() if answer.body else None


def subscribed(admin: Admin, sink: str, refused: str, group: str = "") -> str:
    """Gives the id."""
    options = {"auto.offset.reset": "earliest", "group.id": group or refused, "holdfast.refused": refused}
    wish = {"source": "kafka://main/mixed", "sink": f"service://{sink}", "options": options}
    return str(admin("POST", "/subscriptions", wish)["id"])


def test_the_cluster_keeps_subscriptions_and_bad_records_have_a_way_out(running: Site) -> None:
    broker, admin, client = Broker(), Admin(running), running.client(SECONDS_MAX)
    broker.make("mixed")
    running.start_endpoint("tests.app")
    source = kafka_process(running.directory, f"127.0.0.1:{running.port + 1}", "--metrics", "127.0.0.1:0")

    def heard(handler: str) -> Any:
        return client.request("POST", f"/line/{handler}", None).json()

    try:
        source.start()
        admin("POST", "/kafka-clusters", {"name": "main", "properties": {"bootstrap.servers": broker.servers}})
        subscribed(admin, "line/append", "skip")
        subscribed(admin, "line/append", "service://letters/dead")
        waits = subscribed(admin, "line/append", "wait")
        subscribed(admin, "letters/headers", "skip", group="headers")
        records = [("a", "1"), (None, "2"), (b"\xff", "3"), ("a", "4")]
        broker.send("mixed", records, partition=0, headers={"colour": b"blue"})
        eventually(lambda: len(heard("dead/notes")) == 2, "bad records are handed over", SECONDS_MAX)
        assert sorted(heard("dead/notes")) == ["2: it has no key, and 'line' needs one", "3: its key is not UTF-8"]
        eventually(lambda: len(heard("headers/notes")) == 4, "a service takes them all", SECONDS_MAX)
        assert sorted(heard("headers/notes")) == [
            "mixed 0 a blue", "mixed 1 - blue", "mixed 2 \\xff blue", "mixed 3 a blue"
        ]  # fmt: skip
        eventually(lambda: sorted(heard("a/items")) == [1, 1, 1, 4, 4], "one waits before the last", SECONDS_MAX)
        where = re.search(r"http://(\S+)/metrics", source.log.read_text())
        assert where is not None
        page = Client([where[1]], time.monotonic() + SECONDS_MAX).request("GET", "/metrics").body.decode()
        assert 'holdfast_source_waits{source="kafka://main/mixed"} 1.0' in page
        admin("DELETE", f"/subscriptions/{waits}")
        eventually(lambda: "is not read any more" in source.log.read_text(), "it is not read", SECONDS_MAX)
    finally:
        source.kill()
        print(source.log.read_text(errors="replace")[-6000:])


def test_an_operator_has_a_topic_handled_again(running: Site) -> None:
    broker, client = Broker(), running.client(SECONDS_MAX)
    running.start_endpoint("tests.app")
    (running.directory / "kafka.toml").write_text(f"""
        clusters.main.bootstrap.servers = "{broker.servers}"
        [[subscriptions]]
        source = "kafka://main/again"
        sink = "service://line/append"
        options = {{ "auto.offset.reset" = "earliest", "group.id" = "ledger", {SOON} }}
    """)
    options = ("--config", str(running.directory / "kafka.toml"))
    source = kafka_process(running.directory, f"127.0.0.1:{running.port + 1}", *options)

    def items() -> Any:
        return client.request("POST", "/line/a/items", None).json()

    try:
        source.start()
        eventually(lambda: "waits: " in source.log.read_text(), "it misses the topic", SECONDS_MAX)
        broker.send("again", [("a", str(number)) for number in range(3)])
        eventually(lambda: items() == [0, 1, 2], "they are handled", SECONDS_MAX)
        source.stop()
        source.start()
        broker.send("again", [("a", "3")])
        eventually(lambda: items() == [0, 1, 2, 3], "it goes on where it was", SECONDS_MAX)
        source.stop()
        set_back(broker.servers, "ledger", "again")
        source.start()
        eventually(lambda: items() == [0, 1, 2, 3, 0, 1, 2, 3], "they are handled again", SECONDS_MAX)
    finally:
        source.kill()
        print(source.log.read_text(errors="replace")[-6000:])


def set_back(servers: str, group: str, topic: str) -> None:
    """As kafka-consumer-groups does."""
    settings = {"bootstrap.servers": servers, "group.id": group, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer({**settings, "enable.auto.commit": False, "session.timeout.ms": 3000})
    consumer.subscribe([topic])
    eventually(lambda: consumer.poll(0.1) is not None or consumer.assignment(), "only members may commit", SECONDS_MAX)
    offsets = [confluent_kafka.TopicPartition(topic, each.partition, 0) for each in consumer.assignment()]
    consumer.commit(offsets=offsets, asynchronous=False)
    consumer.close()
