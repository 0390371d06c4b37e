"""Stores how far each Kafka subscription has read, as a document of partition 0.

A bookmark outlives the consumer group's offset; `programs.sources.kafka` uses it to choose where to resume.

The members of a group divide a topic's records between them. So the first namespace that reads a topic in a group
*holds* that group, until an operator releases it. A stopped reader keeps it, or a restart would give its records away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import sha256

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.core.config.kafka_subscription import join_name, parse_handler, split_name
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import HISTORY_START
from holdfast_partition_processor.model.command import PutDocument
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import local_name, namespace_of, qualify
from holdfast_proto.notation.text import Unreadable

DOCUMENT_BYTES_MAX = 2 * 1024 * 1024
"""Limit for the bookmarks of one subscription; enough for about 10,000 partitions."""
_PREFIX = "kafka/bookmarks/"


class BookmarkStore:
    """Reads and updates the bookmarks (read positions) of Kafka subscriptions, on the leader of partition 0."""

    def __init__(
        self,
        processors: Mapping[int, PartitionProcessor],
        catalog: Callable[[], Catalog],
        silent_ms: Callable[[str], int | None],
    ) -> None:
        """``silent_ms`` is `SourceRegistry.silent_ms`."""
        self._processors = processors
        self._catalog = catalog
        self._silent_ms = silent_ms
        self._lock = asyncio.Lock()

    async def sync(self, request: pb.SyncKafkaBookmarksRequest) -> pb.KafkaBookmarks:
        """Apply the request's changes and return all bookmarks of its subscription. Raises AdminError."""
        if not request.subscription:
            raise InvalidRequest("subscription is empty")
        name = _document_name(request.subscription)
        async with self._lock:
            processor = self._processors[CATALOG_PARTITION]
            stored = processor.storage.get(t.DOCUMENTS, b"", name.encode())
            history = processor.storage.get(t.META, b"", HISTORY_START) or 0
            known = request.initial if stored is None else _bookmarks_in(stored, history)
            if request.HasField("history") and request.history != history:
                # Its reader has not noticed the restore yet, and reports progress that the cluster may have lost.
                return pb.KafkaBookmarks(subscription=request.subscription, history=history)
            by_place = {(each.topic, each.partition): each for each in known}
            for each in request.changed:
                place = each.topic, each.partition
                if each.generation >= by_place.get(place, each).generation:
                    by_place[place] = each
            result = pb.KafkaBookmarks(subscription=request.subscription, bookmarks=by_place.values(), history=history)
            result.kafka_cluster, holder = pb.KafkaBookmarks.FromString(stored or b"").kafka_cluster, ""
            if request.kafka_cluster not in ("", result.kafka_cluster):
                holder = _group_holder(processor, result, request.kafka_cluster)
                result.kafka_cluster = "" if holder else request.kafka_cluster
            content = result.SerializeToString()
            if len(content) > DOCUMENT_BYTES_MAX:
                raise InvalidRequest(f"the bookmarks have {len(content):,} bytes, the limit is {DOCUMENT_BYTES_MAX:,}")
            if content != stored:
                await submit_command(processor, lambda number: PutDocument(name, content, number))
            if not request.HasField("history") and all(each.initial for each in result.bookmarks):
                topics = (each.topic for each in result.bookmarks)
                result.other_groups.extend(other_groups(processor, request.subscription, topics))
                for group in result.other_groups:
                    self._add_silence(namespace_of(request.subscription), group)
            result.group_holder = holder
            return result

    def holds_group(self, subscription: str) -> bool:
        return bool(self._stored(subscription).kafka_cluster)

    async def release_group(self, subscription: str) -> None:
        """Let another namespace read in a subscription's group. Its bookmarks stay. Raises AdminError."""
        async with self._lock:
            if (stored := self._stored(subscription)).kafka_cluster:
                stored.kafka_cluster = ""
                document = partial(PutDocument, _document_name(subscription), stored.SerializeToString())
                await submit_command(self._processors[CATALOG_PARTITION], document)

    def _stored(self, subscription: str) -> pb.KafkaBookmarks:
        storage = self._processors[CATALOG_PARTITION].storage
        return pb.KafkaBookmarks.FromString(storage.get(t.DOCUMENTS, b"", _document_name(subscription).encode()) or b"")

    def _add_silence(self, namespace: str, group: pb.KafkaGroup) -> None:
        """A reader whose handler is gone does not count: it belongs to the release that is being replaced."""
        silent_ms = self._silent_ms(qualify(namespace, join_name(group.source, group.id)))
        if silent_ms is not None and (not group.sink or self._is_deployed(namespace, group.sink)):
            group.silent_ms = silent_ms

    def _is_deployed(self, namespace: str, sink: str) -> bool:
        try:
            handler = parse_handler("sink", sink)
            self._catalog().resolve(qualify(namespace, handler.service), handler.name)
        except (CatalogError, Unreadable):
            return False
        return True


def other_groups(processor: PartitionProcessor, subscription: str, topics: Iterable[str] = ()) -> list[pb.KafkaGroup]:
    """Return the groups of the namespace that have a position in the topic of a subscription, the furthest first.

    The list is empty if the subscription's own group has read the topic. ``topics`` are those that its pattern matches.
    The Kafka cluster's name is not compared, since it may have changed together with the group.
    """
    own_source, own_group = split_name(local_name(subscription))
    wanted, found = {own_source.rpartition("/")[2], *topics}, []
    for stored in _documents(processor):
        source, group = split_name(local_name(stored.subscription))
        shared = [each for each in stored.bookmarks if each.topic in wanted or source == own_source]
        if not shared or namespace_of(stored.subscription) != namespace_of(subscription):
            continue
        if group != own_group:
            progress = sum(each.offset for each in shared)
            sink, is_unread = max(each.route.sink for each in shared), all(each.initial for each in shared)
            found.append((progress, pb.KafkaGroup(id=group, source=source, sink=sink, is_unread=is_unread)))
        elif not all(each.initial for each in shared):
            return []
    return [group for _, group in sorted(found, key=lambda each: -each[0])]


def _group_holder(processor: PartitionProcessor, own: pb.KafkaBookmarks, kafka_cluster: str) -> str:
    """Return the local name of another namespace's subscription that holds the same group of the topic, or ""."""
    group, topics = _group_and_topics(own)
    for stored in _documents(processor):
        if stored.kafka_cluster == kafka_cluster and namespace_of(stored.subscription) != namespace_of(
            own.subscription
        ):
            other_group, other_topics = _group_and_topics(stored)
            if other_group == group and other_topics & topics:
                return local_name(stored.subscription)
    return ""


def _group_and_topics(stored: pb.KafkaBookmarks) -> tuple[str, set[str]]:
    source, group = split_name(local_name(stored.subscription))
    return group, {source.rpartition("/")[2], *(each.topic for each in stored.bookmarks)}


def _document_name(subscription: str) -> str:
    return _PREFIX + qualify(namespace_of(subscription), sha256(subscription.encode()).hexdigest())


def _documents(processor: PartitionProcessor) -> Iterator[pb.KafkaBookmarks]:
    for name, content in processor.storage.scan(t.DOCUMENTS, b"", _PREFIX.encode()):
        if not name.startswith(_PREFIX.encode()):
            break
        yield pb.KafkaBookmarks.FromString(content)


def _bookmarks_in(document: bytes, history: int) -> Sequence[pb.KafkaBookmark]:
    """Return the stored bookmarks, marked as restored if the document was written in an earlier history."""
    stored = pb.KafkaBookmarks.FromString(document)
    if stored.history != history:
        for each in stored.bookmarks:
            each.restored = True
    return stored.bookmarks
