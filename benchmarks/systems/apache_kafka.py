"""Apache Kafka for a benchmark or test: KRaft brokers on 127.0.0.1, started from their jars."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from secrets import token_hex
from typing import Any

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from benchmarks.harness.processes import Process, free_ports

SECONDS_MAX = 240.0
"""Limit for a start or a request. A start takes ten seconds, but minutes on a busy machine."""
JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto", "-Xms256m", "-Xmx768m")
"""The optimising compiler would cost a short-lived broker more CPU than it saves."""
LISTENERS = ("PLAINTEXT", "SECURE", "CONTROLLER")


class ApacheKafka:
    """A context manager that starts the brokers, and kills them on exit. Each broker is a controller too.

    `servers` need no sign-in. `secure_servers` belong to the listener SECURE, which speaks ``secure_protocol`` and is
    configured by the ``properties`` that start with ``listener.name.secure.``.
    """

    def __init__(
        self,
        directory: Path,
        java: str | Path,
        jars: str | Path,
        *,
        brokers: int = 1,
        secure_protocol: str = "PLAINTEXT",
        properties: Mapping[str, object] | None = None,
        jvm_options: Sequence[str] = (),
    ) -> None:
        self._directory = directory
        self._java = [str(java), *JVM_OPTIONS, *jvm_options, "-cp", f"{jars}/*"]
        self._first_port = free_ports(brokers * len(LISTENERS))
        self._numbers = range(brokers)
        self.servers = ",".join(self._address(number, "PLAINTEXT") for number in self._numbers)
        self.secure_servers = ",".join(self._address(number, "SECURE") for number in self._numbers)
        self.properties: dict[str, Any] = {
            "bootstrap.servers": self.servers,
            "log_level": "0",
            "enable.metrics.push": "false",
            "reconnect.backoff.max.ms": "1000",
        }
        """The properties of a client of `servers`."""
        self.brokers: list[Process] = []
        directory.mkdir(parents=True, exist_ok=True)
        for number in self._numbers:
            settings = {**self._settings(number, secure_protocol), **(properties or {})}
            self._file(number).write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
            command = [*self._java, "kafka.Kafka", str(self._file(number))]
            self.brokers.append(Process(f"broker-{number}", command, directory / f"broker-{number}.log", cwd=directory))

    def __enter__(self) -> ApacheKafka:
        cluster_id = token_hex(11)[:21] + "A"  # 16 bytes in base64, and never with a leading hyphen
        for number in self._numbers:
            self.run("kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", str(self._file(number)))
        self.admin = AdminClient(self.properties)
        try:
            for broker in self.brokers:
                broker.start()
            self.wait_until_in_sync()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        for broker in self.brokers:
            broker.kill()
        del self.admin  # It would keep trying to connect to ports that others may get.

    def data(self, number: int) -> Path:
        return self._directory / f"broker-{number}"

    def run(self, main_class: str, *arguments: str) -> str:
        """Run one of Kafka's commands, and return its output."""
        command = [*self._java, main_class, *arguments]
        done = subprocess.run(
            command, cwd=self._directory, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
        )
        if done.returncode:
            raise RuntimeError(f"{main_class} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        return done.stdout

    def make(self, topic: str, partitions: int = 1, config: Mapping[str, str] | None = None) -> None:
        """Create a topic with a replica on each broker."""
        new = NewTopic(topic, partitions, len(self.brokers), config=dict(config or {}))
        self.admin.create_topics([new], request_timeout=SECONDS_MAX)[topic].result()
        self._wait(lambda metadata: topic in metadata.topics)

    def send(
        self, topic: str, records: Iterable[tuple[str | bytes | None, str | bytes | None]], **options: Any
    ) -> None:
        """Produce (key, value) records once and in order, and wait until all are acknowledged."""
        failures: list[object] = []
        producer = Producer({**self.properties, "enable.idempotence": True, "delivery.report.only.error": True})
        producer.list_topics(topic, timeout=SECONDS_MAX)
        for number, (key, value) in enumerate(records, 1):
            producer.produce(topic, value, key, on_delivery=lambda error, _: failures.append(error), **options)
            if number % 50_000 == 0:  # The producer's queue holds 100,000.
                producer.flush(SECONDS_MAX)
        if producer.flush(SECONDS_MAX) or failures:
            raise RuntimeError(f"Kafka has not acknowledged all records: {failures[:3]}")

    def stop(self, number: int) -> None:
        """Stop a broker as an operator does, so that it hands over its partitions."""
        self.brokers[number].end(signal.SIGTERM, SECONDS_MAX)

    def wait_until_in_sync(self) -> None:
        """Wait until all brokers are up, and all replicas have caught up."""

        def is_in_sync(metadata: Any) -> bool:
            partitions = [each for topic in metadata.topics.values() for each in topic.partitions.values()]
            are_complete = all(each.leader >= 0 and len(each.isrs) == len(each.replicas) for each in partitions)
            return are_complete and len(metadata.brokers) == len(self.brokers)

        self._wait(is_in_sync)

    def _wait(self, holds: Callable[[Any], bool]) -> None:
        deadline, problem = time.monotonic() + SECONDS_MAX, "its metadata is incomplete"
        while time.monotonic() < deadline:
            for broker in self.brokers:
                broker.check_alive()
            try:
                if holds(self.admin.list_topics(timeout=2)):
                    return
            except KafkaException as error:
                problem = str(error)
            time.sleep(0.2)
        raise RuntimeError(f"Kafka did not get ready: {problem}; see {self.brokers[0].log}")

    def _file(self, number: int) -> Path:
        return self._directory / f"broker-{number}.properties"

    def _address(self, number: int, listener: str) -> str:
        return f"127.0.0.1:{self._first_port + number * len(LISTENERS) + LISTENERS.index(listener)}"

    def _settings(self, number: int, secure_protocol: str) -> dict[str, object]:
        replicas = len(self._numbers)
        return {
            "process.roles": "broker,controller",
            "node.id": number,
            "log.dirs": self.data(number),
            "listeners": ",".join(f"{name}://{self._address(number, name)}" for name in LISTENERS),
            "listener.security.protocol.map": f"PLAINTEXT:PLAINTEXT,SECURE:{secure_protocol},CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name": "PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{n}@{self._address(n, 'CONTROLLER')}" for n in self._numbers),
            "initial.broker.registration.timeout.ms": int(SECONDS_MAX * 1000),
            "auto.create.topics.enable": "false",
            "min.insync.replicas": replicas // 2 + 1,
            "offsets.topic.num.partitions": 1,
            "offsets.topic.replication.factor": replicas,
            "transaction.state.log.num.partitions": 1,
            "transaction.state.log.replication.factor": replicas,
            "transaction.state.log.min.isr": replicas // 2 + 1,
            "group.initial.rebalance.delay.ms": 0,
            "group.min.session.timeout.ms": 1000,
            "log.cleaner.dedupe.buffer.size": 4 * 1024 * 1024,
        }
