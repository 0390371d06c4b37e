"""librdkafka's mock broker with its fault injection, which the Python binding does not expose."""

from __future__ import annotations

import ctypes
from contextlib import closing
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

TOPIC = "orders"
OFFSET_COMMIT, OFFSET_FETCH, LIST_OFFSETS, FETCH = 8, 9, 2, 1


def _library() -> ctypes.CDLL:
    package = Path(confluent_kafka.__file__).parent
    paths = [*package.with_name("confluent_kafka.libs").glob("librdkafka*"), *package.glob(".dylibs/librdkafka*")]
    if not paths:
        pytest.skip("needs a wheel of confluent-kafka, which includes librdkafka")
    library = ctypes.CDLL(str(paths[0]))
    if not hasattr(library, "rd_kafka_mock_topic_delete"):
        pytest.skip("the mock broker of this confluent-kafka can't delete topics")
    for name in ("conf_new", "new", "mock_cluster_new"):
        getattr(library, f"rd_kafka_{name}").restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    return library


class MockKafka:
    """One broker on 127.0.0.1. Without ``topic_ids`` it names no controller, so that clients can't describe topics."""

    def __init__(self, partitions: int = 1, *, topic_ids: bool = True) -> None:
        library = self._library = _library()
        config, error = ctypes.c_void_p(library.rd_kafka_conf_new()), ctypes.create_string_buffer(200)
        library.rd_kafka_conf_set(config, b"log_level", b"0", error, len(error))
        self._handle = ctypes.c_void_p(library.rd_kafka_new(0, config, error, len(error)))
        self._mock = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(self._handle, 1))
        servers = library.rd_kafka_mock_cluster_bootstraps(self._mock).decode()
        self.properties = {"bootstrap.servers": servers, "log_level": "0", "enable.metrics.push": "false"}
        self.call("group_initial_rebalance_delay_ms", 0)
        if topic_ids:
            self.call("set_controller_id", 1)
        self.call("topic_create", TOPIC.encode(), partitions, 1)

    def close(self) -> None:
        self._library.rd_kafka_mock_cluster_destroy(self._mock)
        self._library.rd_kafka_destroy(self._handle)

    def call(self, function: str, *arguments: object) -> None:
        getattr(self._library, f"rd_kafka_mock_{function}")(self._mock, *arguments)

    def recreate(self, partitions: int = 1) -> None:
        self.call("topic_delete", TOPIC.encode())
        self.call("topic_create", TOPIC.encode(), partitions, 1)

    def delete_before(self, offset: int) -> None:
        self.call("partition_delete_records", TOPIC.encode(), 0, ctypes.c_int64(offset))

    def fail(self, request: int, *errors: int) -> None:
        """Answer the next requests of this type with these errors."""
        codes = (ctypes.c_int * len(errors))(*errors)
        self.call("push_request_errors_array", request, ctypes.c_size_t(len(errors)), codes)

    def send(self, prefix: str, count: int, partition: int = 0, **options: object) -> list[str]:
        """Write the values prefix0, prefix1, and so on, and return them."""
        values = [f"{prefix}{number}" for number in range(count)]
        self.produce(*({"value": value, "partition": partition, **options} for value in values))
        return values

    def produce(self, *records: dict[str, object]) -> None:
        producer = Producer(self.properties)
        for record in records:
            producer.produce(TOPIC, **record)
        assert producer.flush(20) == 0

    def produce_with_header_name(self, name: bytes, key: bytes, value: bytes) -> None:
        """Write one record through the C library, because the Python producer only sends UTF-8 header names."""
        size = ctypes.c_size_t
        self._library.rd_kafka_brokers_add(self._handle, self.properties["bootstrap.servers"].encode())
        # Each field starts with its rd_kafka_vtype_t: topic, value, key, flags (copy), header, end.
        fields = (1, TOPIC.encode(), 4, value, size(len(value)), 5, key, size(len(key)), 7, 2, 9, name, b"", size(0), 0)
        assert self._library.rd_kafka_producev(self._handle, *fields) == 0
        assert self._library.rd_kafka_flush(self._handle, 20_000) == 0

    def committed(self, group: str = "ledger") -> tuple[int, str]:
        with closing(Consumer({**self.properties, "group.id": group})) as consumer:
            [found] = consumer.committed([TopicPartition(TOPIC, 0)], timeout=20)
        return found.offset, found.metadata or ""

    def commit(self, offset: int, metadata: str, group: str = "ledger") -> None:
        """Set the offset of partition 0. The mock allows that only for a group that has never had members."""
        with closing(Consumer({**self.properties, "group.id": group})) as consumer:
            consumer.commit(offsets=[TopicPartition(TOPIC, 0, offset, metadata)], asynchronous=False)
