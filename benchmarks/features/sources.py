"""Measures how fast Kafka records and outbox rows reach handlers, compared with one-way calls between handlers.

Starts a node, an app, `holdfast kafka` and `holdfast outbox` as separate processes, with fdatasync on, and the mock
broker of confluent-kafka in this process. All cases deliver the same number of calls to the same object keys:

sends     one-way calls from handlers, until the last one is handled, as in bulk.py
kafka     records that are written at once, until the last one is handled; the target is 70 % of the rate of sends
outbox    the same for rows that are written to SQLite in one transaction

With --kafka-jars, the broker is Apache Kafka instead of the mock, and there are two more rows:

reader's CPU     the CPU time of `holdfast kafka` for each record
plain consumer   confluent-kafka reads and decodes as many records, and commits after each batch; it stores nothing
"""

from __future__ import annotations

import argparse
import json
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.bulk import call, take
from benchmarks.bulk import KEYS, SECONDS_MAX, SENDS_PER_HANDLER, Bench
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from benchmarks.systems.apache_kafka import ApacheKafka
from benchmarks.systems.kafka import Broker
from holdfast import outbox

TOPIC = "numbers"
WARM = 1_000
PARTITIONS = 4
"""As many as a topic of the mock broker has."""
BATCH_RECORDS = 1_000


class Sources:
    def __init__(self, cluster: Cluster, app: Process, broker: Broker | ApacheKafka) -> None:
        directory = cluster.directory
        self._client = Client([f"127.0.0.1:{cluster.ports[0]}"], time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        self.bench = Bench(cluster, app)
        self._broker = broker
        config = directory / "kafka.toml"
        config.write_text(
            f'clusters.main."bootstrap.servers" = "{self._broker.servers}"\n'
            f'[[subscriptions]]\nsource = "kafka://main/{TOPIC}"\nsink = "service://sink/take"\n'
            'options = { "auto.offset.reset" = "earliest" }\n'
        )
        command = [str(Path(sys.executable).with_name("holdfast")), "kafka", "--config", str(config)]
        self.kafka = Process("kafka", [*command, "--address", cluster.grpc[0]], directory / "kafka.log")
        self._database = directory / "shop.db"
        with sqlite3.connect(self._database) as db:
            db.executescript(outbox.schema("sqlite"))
        command = [command[0], "outbox", str(self._database), "--address", cluster.grpc[0]]
        self.outbox = Process("outbox", command, directory / "outbox.log")
        self._handled = 0

    def kafka_rate(self, count: int) -> tuple[float, str]:
        started = time.perf_counter()
        self._records(count)
        return count / (time.perf_counter() - started), "records/s"

    def plain_rate(self, count: int) -> float:
        """Read the topic from its start. The first batch, which includes connecting, is not measured."""
        settings = {"bootstrap.servers": self._broker.servers, "group.id": "plain", "enable.auto.commit": False}
        with closing(Consumer({**settings, "fetch.wait.max.ms": 10, "fetch.queue.backoff.ms": 10})) as consumer:
            consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
            consumer.consume(WARM, SECONDS_MAX)
            consumer.commit(asynchronous=False)
            started, total = time.perf_counter(), 0
            while total < count:  # Each value is 1.
                total += sum(json.loads(each.value() or b"") for each in consumer.consume(BATCH_RECORDS, SECONDS_MAX))
                consumer.commit(asynchronous=False)
            return count / (time.perf_counter() - started)

    def outbox_rate(self, count: int) -> tuple[float, str]:
        started = time.perf_counter()
        self._rows(count)
        return count / (time.perf_counter() - started), "rows/s"

    def rows(self, options: argparse.Namespace) -> Iterator[Row]:
        measured, count = self.bench.measured, options.records
        try:
            self.warm_up()
            for _ in range(options.rounds):
                sends = measured("sends", count, target="", work=self.sends_rate)
                yield sends
                before = cpu_seconds(self.kafka.pid)
                yield measured("kafka", count, f">= {0.7 * sends.value:,.0f}/s", self.kafka_rate)
                if options.kafka_jars:
                    yield Row("reader's CPU", count, (cpu_seconds(self.kafka.pid) - before) * 1e6 / count, "us/record")
                    yield Row("plain consumer", count, self.plain_rate(count), "records/s")
                yield measured("outbox", count, target="", work=self.outbox_rate)
        finally:
            self.kafka.stop()
            self.outbox.stop()

    def warm_up(self) -> None:
        self.kafka.start()
        self.outbox.start()
        self._records(WARM)
        self._rows(WARM)

    def _rows(self, count: int) -> None:
        with sqlite3.connect(self._database, timeout=60) as db:
            for number in range(count):
                outbox.send(db, take[f"key-{number % KEYS}"], 1)
        self.wait_for(count)

    def _records(self, count: int) -> None:
        self._broker.send(TOPIC, ((f"key-{number % KEYS}", b"1") for number in range(count)))
        self.wait_for(count)

    def wait_for(self, more: int) -> None:
        self._handled += more
        call(self._client, "drained", self._handled)

    def sends_rate(self, count: int) -> tuple[float, str]:
        self._handled += count
        return self.bench.sends(count, self._handled)


def rows(cluster: Cluster, app: Process, options: argparse.Namespace) -> Iterator[Row]:
    with ExitStack() as stack:
        broker: Broker | ApacheKafka
        if options.kafka_jars:
            kafka = ApacheKafka(cluster.directory / "kafka", options.java, options.kafka_jars.resolve())
            broker = stack.enter_context(kafka)
            kafka.make(TOPIC, PARTITIONS)
        else:
            broker = Broker()
            broker.make(TOPIC)
        yield from Sources(cluster, app, broker).rows(options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--records", type=int, default=20_000, metavar="N", help=f"a multiple of {SENDS_PER_HANDLER}")
    parser.add_argument("--rounds", type=int, default=2, metavar="N")
    parser.add_argument(
        "--kafka-jars", type=Path, metavar="FOLDER", help="Apache Kafka's jars, as `make tools` installs"
    )
    parser.add_argument("--java", default="java", metavar="PROGRAM", help="runs them: a name or an absolute path")
    options = parser.parse_args()
    show_rows(
        "sources",
        "benchmarks.apps.bulk",
        lambda cluster, app: rows(cluster, app, options),
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
