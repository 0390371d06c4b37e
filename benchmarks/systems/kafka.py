"""A private Kafka for a benchmark or test: confluent-kafka's mock cluster, listening on 127.0.0.1."""

from __future__ import annotations

from collections.abc import Iterable

from confluent_kafka import Producer


class Broker:
    """A mock broker that lives as long as this object. A topic is created on first use, with four partitions."""

    def __init__(self) -> None:
        self._producer = Producer({"test.mock.num.brokers": 1, "log_level": 2, "linger.ms": 1})
        brokers = self._producer.list_topics(timeout=20).brokers.values()
        self.servers = ",".join(f"{broker.host}:{broker.port}" for broker in brokers)

    def make(self, topic: str) -> None:
        self._producer.list_topics(topic, timeout=20)

    def send(
        self, topic: str, records: Iterable[tuple[str | bytes | None, str | bytes | None]], **options: object
    ) -> None:
        """Produce (key, value) records, and wait until the broker has all of them."""
        for number, (key, value) in enumerate(records):
            self._producer.produce(topic, value, key, **options)
            if number % 10_000 == 9_999:
                self._producer.flush(30)
        assert self._producer.flush(30) == 0, "the mock broker takes them all"
