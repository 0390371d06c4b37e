"""Runs a subscription's reader in the test's process, and sends its records to a model of the cluster."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_cluster.admin.sources.kafka_bookmarks import BookmarkStore
from holdfast_cluster.core.config.kafka_subscription import subscription_of
from holdfast_cluster.programs.sources.kafka import group as kafka_group
from holdfast_cluster.programs.sources.kafka import reader as kafka
from holdfast_cluster.programs.sources.kafka.reader import TopicReader
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import start_new_history
from holdfast_proto.admin_pb2 import KafkaBookmarks
from holdfast_proto.names.namespaces import qualify
from tests.cluster.admin.conftest import MemoryNode
from tests.cluster.sources.fake_node import refusal
from tests.cluster.sources.kafka_mock import TOPIC

EARLIEST = {"auto.offset.reset": "earliest"}
QUICK = {"session.timeout.ms": 3000, "heartbeat.interval.ms": 200, "fetch.wait.max.ms": 20}
QUICK |= {"topic.metadata.refresh.interval.ms": 300}


class Cluster:
    """Drops duplicates as a partition does, and stores bookmarks."""

    def __init__(self, namespace="", beside=None):
        self.namespace = namespace
        self.removes_before_acknowledging = False
        self.records = []
        self.highest = {}
        self.keyed = False
        self.removed = set()
        self.refusals = 0
        self.registered, self.accepting = asyncio.Event(), asyncio.Event()
        self.registered.set()
        self.accepting.set()
        self.has_started = False
        self.history = "first"
        node = MemoryNode()
        self.store = beside.store if beside else BookmarkStore(node.processors, lambda: node.catalog, lambda name: None)
        self._storage = node.processors[0].storage

    def bookmarked(self):
        """Return the offsets of the stored bookmarks."""
        return [bookmark.offset for bookmark in self.bookmarks()]

    def bookmarks(self):
        documents = [KafkaBookmarks.FromString(content) for _, content in self._storage.scan(t.DOCUMENTS, b"")]
        return [bookmark for document in documents for bookmark in document.bookmarks]

    def back_up(self):
        return list(self.records), dict(self.highest), list(self._storage.scan(t.DOCUMENTS, b""))

    def restore(self, backup):
        self.records, self.highest, documents = backup
        for name, content in documents:
            self._storage.put(t.DOCUMENTS, b"", name, content)
        start_new_history(self._storage, 1, 1_000)
        self.history = "restored"

    @property
    def values(self):
        return [record.body.decode() for record in self.records]

    def connection(self):
        return self

    async def is_keyed(self, service, blocker):
        self.has_started = True
        await self.registered.wait()
        return self.keyed

    async def sync_bookmarks(self, request):
        if self.namespace:
            request.subscription = qualify(self.namespace, request.subscription)
        return await self.store.sync(request)

    async def ingest(self, batches, acknowledged):
        async for batch in batches():
            await self.accepting.wait()
            if batch.history not in ("", self.history):
                raise IngressError("the cluster was restored", 412)
            for record in batch.records:
                if record.target.handler == "place" and not record.body:
                    raise refusal(record, "it needs a body", 400)
                if record.target.service in self.removed:
                    self.refusals += 1
                    raise refusal(record, "it is not registered", 404)
                # Each object may be in a partition of its own.
                place = (batch.producer, record.target.service, record.target.key) if self.keyed else batch.producer
                if record.offset > self.highest.get(place, -1):
                    self.highest[place] = record.offset
                    self.records.append(record)
                if self.removes_before_acknowledging:
                    self.removes_before_acknowledging = False
                    self.removed.add(record.target.service)
                    raise Unavailable("the connection broke")
                acknowledged(record.offset, self.history)

    async def has(self, values):
        """Wait for the last value, then check that exactly these have arrived."""
        await until(lambda: values[-1] in self.values, lambda: self.values)
        assert self.values == values


async def until(condition, state=lambda: ""):
    for _ in range(3_000):
        if await asyncio.to_thread(condition):
            return
        await asyncio.sleep(0.02)
    raise AssertionError(f"the condition was not met: {state()}")


@asynccontextmanager
async def reading(broker, cluster, options=None, topic=TOPIC, properties=None, *, sink="shop/place", blocked=False):
    """Run a reader. An option whose value is None is left out. With ``blocked``, it is expected not to start."""
    options = {"group.id": "ledger", **QUICK, **(options or {})}
    options = {name: value for name, value in options.items() if value is not None}
    subscription = subscription_of("", f"kafka://main/{topic}", f"service://{sink}", options)
    reader = TopicReader(
        subscription, {**broker.properties, **(properties or {})}, cluster, options.get("oauth_cb", "")
    )
    cluster.has_started = False
    running = asyncio.ensure_future(reader.run())
    try:
        await until(lambda: (problem(reader) if blocked else cluster.has_started) or running.done())
        yield reader
    finally:
        running.cancel()
        await asyncio.wait([running])
        if not running.cancelled():
            running.result()


def metric(reader, wanted):
    return [reading.value for reading in reader.readings() if reading.metric is wanted]


def problem(reader):
    return reader.progress()[0].problem


def shorten_retries(monkeypatch, seconds=0.1):
    monkeypatch.setattr(kafka, "RESTART_DELAY_SECONDS", seconds)
    for name in ("RETRY_SECONDS", "COMMIT_INTERVAL_SECONDS", "BLOCKED_RETRY_SECONDS"):
        monkeypatch.setattr(kafka_group, name, seconds)
