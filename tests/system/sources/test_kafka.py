"""`holdfast kafka` with real nodes and apps: no record is lost or duplicated, and each key's order is kept."""

from __future__ import annotations

import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness import processes
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.system.harness.site import Site
from tests.system.three_nodes.test_leader_changes import call
from tests.waiting import eventually

confluent_kafka = pytest.importorskip("confluent_kafka", reason="installed by make install")
from benchmarks.systems.kafka import Broker  # noqa: E402 - which needs that

pytestmark = pytest.mark.slow

SHORT_SESSION = '"session.timeout.ms" = 3000, "heartbeat.interval.ms" = 500'
"""The mock broker ignores a member that leaves the group, and waits for its session to time out."""
KEYS = 8
RECORDS = 2_400
SECONDS_MAX = 90.0


def kafka_process(directory: Path, address: str, *options: str, name: str = "kafka") -> Process:
    command = [str(Path(sys.executable).with_name("holdfast")), "kafka", *options, "--address", address]
    return Process(name, command, directory / f"{name}.log")


@pytest.mark.slow(30)
@pytest.mark.long
def test_records_arrive_once_and_in_order_when_processes_are_killed(tmp_path: Path) -> None:
    broker, cluster, port = Broker(), Cluster(tmp_path), processes.free_ports(1)
    broker.make("items")
    (tmp_path / "kafka.toml").write_text(f"""
        clusters.main.bootstrap.servers = "{broker.servers}"
        [[subscriptions]]
        source = "kafka://main/items"
        sink = "service://line/append"
        options = {{ "auto.offset.reset" = "earliest", {SHORT_SESSION} }}
    """)
    endpoint = processes.app_process("tests.app", tmp_path, port)
    everywhere = [prefix + ",".join(cluster.grpc) for prefix in ("ipv4:", "")]  # Each has its own kind of channel.
    config = ("--config", str(tmp_path / "kafka.toml"))
    sources = [kafka_process(tmp_path, everywhere[number], *config, name=f"kafka-{number}") for number in range(2)]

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
                sources[share % 2].check_alive()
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
    """Sends requests to the admin port, as Restate's clients do."""

    def __init__(self, site: Site) -> None:
        self._client = Client([f"127.0.0.1:{site.port + 2}"], time.monotonic() + SECONDS_MAX)

    def __call__(self, method: str, path: str, body: object = None) -> Any:
        response = self._client.request(method, path, body)
        assert response.status < 300, (response.status, response.body)
        return response.json() if response.body else None


def subscribe(admin: Admin, sink: str, refused: str, group: str = "") -> str:
    """Create a subscription and return its id."""
    options = {"auto.offset.reset": "earliest", "group.id": group or refused, "holdfast.refused": refused}
    options |= {"session.timeout.ms": "3000", "heartbeat.interval.ms": "500"}
    request = {"source": "kafka://main/mixed", "sink": f"service://{sink}", "options": options}
    return str(admin("POST", "/subscriptions", request)["id"])


def test_stored_subscriptions_apply_each_policy_for_refused_records(running: Site) -> None:
    broker, admin, client = Broker(), Admin(running), running.client(SECONDS_MAX)
    broker.make("mixed")
    running.start_endpoint("tests.app")
    source = kafka_process(running.directory, f"127.0.0.1:{running.port + 1}", "--metrics", "127.0.0.1:0")

    def call_line(handler: str) -> Any:
        return client.request("POST", f"/line/{handler}", None).json()

    try:
        source.start()
        admin("POST", "/kafka-clusters", {"name": "main", "properties": {"bootstrap.servers": broker.servers}})
        subscribe(admin, "line/append", "skip")
        subscribe(admin, "line/append", "service://letters/dead")
        waits = subscribe(admin, "line/append", "wait")
        subscribe(admin, "letters/headers", "skip", group="headers")
        records = [("a", "1"), (None, "2"), (b"\xff", "3"), ("a", "4")]
        broker.send("mixed", records, partition=0, headers={"colour": b"blue"})
        eventually(lambda: len(call_line("dead/notes")) == 2, "bad records are handed over", SECONDS_MAX)
        assert sorted(call_line("dead/notes")) == ["2: it has no key, and 'line' needs one", "3: its key is not UTF-8"]
        eventually(lambda: len(call_line("headers/notes")) == 4, "a service takes them all", SECONDS_MAX)
        assert sorted(call_line("headers/notes")) == [
            "mixed 0 a blue", "mixed 1 - blue", "mixed 2 \\xff blue", "mixed 3 a blue"
        ]  # fmt: skip
        eventually(lambda: sorted(call_line("a/items")) == [1, 1, 1, 4, 4], "one waits before the last", SECONDS_MAX)
        address = re.search(r"http://(\S+)/metrics", source.log.read_text())
        assert address is not None
        metrics = Client([address[1]], time.monotonic() + SECONDS_MAX)
        waiting = b'holdfast_source_waits{source="kafka://main/mixed"} 1.0'
        eventually(lambda: waiting in metrics.request("GET", "/metrics").body, "the metrics show it", SECONDS_MAX)
        admin("PATCH", f"/subscriptions/{waits}", {"options": {"holdfast.refused": "skip"}})
        eventually(lambda: sorted(call_line("a/items")) == [1, 1, 1, 4, 4, 4], "the edited one goes on", SECONDS_MAX)
        admin("DELETE", f"/subscriptions/{waits}")
        eventually(lambda: source.log.read_text().count("stopped reading") == 2, "it is not read", SECONDS_MAX)
    finally:
        source.kill()
        print(source.log.read_text(errors="replace")[-6000:])


def test_resetting_the_offsets_processes_a_topic_again(running: Site) -> None:
    broker, client = Broker(), running.client(SECONDS_MAX)
    running.start_endpoint("tests.app")
    (running.directory / "kafka.toml").write_text(f"""
        clusters.main.bootstrap.servers = "{broker.servers}"
        [[subscriptions]]
        source = "kafka://main/again"
        sink = "service://line/append"
        options = {{ "auto.offset.reset" = "earliest", "group.id" = "ledger", {SHORT_SESSION} }}
    """)
    options = ("--config", str(running.directory / "kafka.toml"))
    source = kafka_process(running.directory, f"127.0.0.1:{running.port + 1}", *options)

    def items() -> Any:
        return client.request("POST", "/line/a/items", None).json()

    try:
        source.start()
        eventually(lambda: "is blocked: " in source.log.read_text(), "the missing topic is reported", SECONDS_MAX)
        broker.send("again", [("a", str(number)) for number in range(3)])
        eventually(lambda: items() == [0, 1, 2], "they are handled", SECONDS_MAX)
        source.stop()
        source.start()
        broker.send("again", [("a", "3")])
        eventually(lambda: items() == [0, 1, 2, 3], "it resumes at its offset", SECONDS_MAX)
        source.stop()
        reset_offsets(broker.servers, "ledger", "again")
        source.start()
        eventually(lambda: items() == [0, 1, 2, 3, 0, 1, 2, 3], "they are handled again", SECONDS_MAX)
    finally:
        source.kill()
        print(source.log.read_text(errors="replace")[-6000:])


@pytest.mark.long
def test_readers_of_the_previous_release_and_of_this_one_continue_each_other(running: Site) -> None:
    broker, client = Broker(), running.client(600)
    broker.make("mixed")
    running.start_endpoint("tests.app")
    (running.directory / "kafka.toml").write_text(f"""
        clusters.main.bootstrap.servers = "{broker.servers}"
        [[subscriptions]]
        source = "kafka://main/mixed"
        sink = "service://line/append"
        options = {{ "auto.offset.reset" = "earliest", {SHORT_SESSION} }}
    """)
    options = ("--config", str(running.directory / "kafka.toml"))
    source = kafka_process(running.directory, f"127.0.0.1:{running.port + 1}", *options)

    def items() -> Any:
        return client.request("POST", "/line/a/items", None).json()

    try:
        for number, end in enumerate([source.stop, source.stop, source.kill, source.kill, source.stop]):
            source.environment = {} if number % 2 else environment_of(PREVIOUS, running.directory)
            broker.send("mixed", [("a", str(number))])
            source.start()
            eventually(lambda number=number: number in items(), "the next record", SECONDS_MAX)
            end()
        assert items() == list(range(5))
    finally:
        source.kill()
        print(source.log.read_text(errors="replace")[-6000:])


def reset_offsets(servers: str, group: str, topic: str) -> None:
    """Reset the group's offsets to 0, as kafka-consumer-groups does."""
    settings = {"bootstrap.servers": servers, "group.id": group, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer({**settings, "enable.auto.commit": False, "session.timeout.ms": 3000})
    consumer.subscribe([topic])
    eventually(lambda: consumer.poll(0.1) is not None or consumer.assignment(), "only members may commit", SECONDS_MAX)
    offsets = [confluent_kafka.TopicPartition(topic, each.partition, 0) for each in consumer.assignment()]
    consumer.commit(offsets=offsets, asynchronous=False)
    consumer.close()
