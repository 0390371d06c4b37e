"""Reads Kafka topics and starts one invocation for each record, exactly once.

A subscription has one thread, which is a member of its consumer group (see `group`), and a feed for each assigned
partition. A partition whose feed is full is paused while the others continue.

A feed (`feed.Feed`) delivers one numbered sequence of records to the cluster in order, under a sequence name by which
the cluster drops duplicates. A subscription's sink is the handler that it calls, and a bookmark is the cluster's copy
of how far a partition was read.
"""

from __future__ import annotations

import asyncio
import logging
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from operator import methodcaller
from typing import Protocol, cast

from confluent_kafka import TIMESTAMP_NOT_AVAILABLE, KafkaException, Message

from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.config.kafka_subscription import SKIP, WAIT, Subscription, with_variables
from holdfast_cluster.core.metrics import catalog as m
from holdfast_cluster.core.metrics.catalog import Reading
from holdfast_cluster.programs.sources.feed import BAD_REQUEST, TOO_LARGE, Blocker, Connection, Feed
from holdfast_cluster.programs.sources.kafka.bookmarks import Bookmarks
from holdfast_cluster.programs.sources.kafka.broker import TopicPartitionId
from holdfast_cluster.programs.sources.kafka.dead_letter import OMITTED_HEADER, REFUSED_HEADER, dead_letter, reduced
from holdfast_cluster.programs.sources.kafka.group import (
    RETRY_SECONDS,
    GroupMember,
    Reached,
    Started,
    Stopped,
    is_timeout,
)
from holdfast_cluster.programs.sources.progress import Progress
from holdfast_cluster.programs.sources.worker_thread import WorkerThread
from holdfast_proto import admin_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.text import Unreadable, one_line

logger = logging.getLogger(__name__)

FULL_FEED_SECONDS_MAX = 1.0
"""How long to wait for a full feed before pausing its partition, which discards the prefetched records."""
RESUME_LOAD = 0.5
RESTART_DELAY_SECONDS = 5.0
LAST_SAVE_SECONDS_MAX = 2.0
RECORD_ERROR_CODES = frozenset((BAD_REQUEST, TOO_LARGE))
"""Error codes that blame the record itself. After any other error, the handler may just not be registered yet."""
OPTIONAL_HEADERS = frozenset(
    ("kafka.key", "kafka.key.base64", "kafka.timestamp", "kafka.tombstone", REFUSED_HEADER, OMITTED_HEADER)
)
"""Headers that only some records get. A record's own headers of these names are dropped: a handler that republishes
records to Kafka copies them, and they would be untrue."""

_Headers = Iterable[tuple[str, bytes | str | None]]
_checked_headers = methodcaller("headers")
"""For a name that is not UTF-8, `Message.headers` sets an exception and still returns a list, which crashes the process
when it is read. A call from C turns that into a SystemError; the interpreter's specialized call does not check."""


class Cluster(Protocol):
    """The part of `ClusterClient` that a reader uses: the Holdfast cluster, not the Kafka one."""

    def connection(self) -> Connection: ...

    async def is_keyed(self, service: str, blocker: Blocker) -> bool:
        """Return whether the service's handlers need a key, waiting until the service is registered."""

    async def sync_bookmarks(self, request: admin_pb2.SyncKafkaBookmarksRequest) -> admin_pb2.KafkaBookmarks | None:
        """See `bookmarks.Sync`."""


class TopicReader:
    """Reads one subscription until `run` is cancelled."""

    def __init__(self, subscription: Subscription, properties: Mapping[str, str], cluster: Cluster) -> None:
        self.subscription = subscription
        self._properties = properties
        self._cluster = cluster
        self._feeds: dict[TopicPartitionId, tuple[str, Feed]] = {}  # with their sequence names
        self._progress = Progress(
            subscription.name, lambda: [feed for _, feed in list(self._feeds.values())], self._problems, lag=self._lag
        )
        self._progress.standby = True  # until the group assigns a partition
        self._blocker = self._progress.blocker
        self._bookmarks = Bookmarks(subscription.name, cluster.sync_bookmarks)
        self._paused: set[TopicPartitionId] = set()
        self._keyed = False
        self._member: GroupMember | None = None
        self._records = self._refusals = self._lost = 0

    async def run(self) -> None:
        while True:
            try:
                await self._read()
                logger.warning(
                    "%s: the cluster was restored or recovered, so reading continues at its bookmarks",
                    self.subscription.source,
                )
            except KafkaException as error:
                if not (self._blocker.message and is_timeout(error.args[0])):
                    self._blocker.set(error.args[0].str())
            except Unreadable as error:
                self._blocker.set(str(error))
            await asyncio.sleep(RESTART_DELAY_SECONDS)

    def progress(self) -> list[Progress]:
        return [self._progress]

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics of this subscription. Safe to call from any thread."""
        source, member = self.subscription.source, self._member
        yield Reading(m.SOURCE_RECORDS, self._records, (source,))
        yield Reading(m.SOURCE_REFUSED, self._refusals, (source,))
        yield Reading(m.SOURCE_LOST, self._lost, (source,))
        yield Reading(m.SOURCE_WAITS, bool(self._progress.problem), (source,))
        for tp in list(self._feeds):
            lag = None if member is None else member.lag(tp)
            if lag is not None:
                yield Reading(m.SOURCE_LAG, lag, (source, f"{tp[0]}[{tp[1]}]"))

    def _lag(self) -> int | None:
        member = self._member
        lags = [] if member is None else [member.lag(tp) for tp in self._feeds]
        known = [lag for lag in lags if lag is not None]
        return sum(known) if lags and len(known) == len(lags) else None

    def _problems(self) -> list[str]:
        member = self._member
        blockers = {} if member is None else dict(member.blockers)
        found = [f"{topic}[{number}]: {each.message}" for (topic, number), each in blockers.items() if each.message]
        return [*found, self._bookmarks.blocker.message]

    # ------------------------------------------------------------ reading

    async def _read(self) -> None:
        """Join the group and forward its records, until the cluster is restored or recovered. Raise `KafkaException`
        or `Unreadable` if the member fails."""
        self._bookmarks.reset()
        properties = with_variables(self._properties)
        thread = WorkerThread("kafka")
        try:
            member = await thread.run(GroupMember, self.subscription, properties, self._position, self._blocker)
            self._member = member
            saving = asyncio.ensure_future(self._bookmarks.save_regularly(member.bookmarks))
            try:
                await self._join(thread, member)
                await self._forward_records(thread, member)
            finally:
                self._member, self._progress.standby = None, True
                saving.cancel()
                await thread.run(member.close)
                with suppress(TimeoutError):  # A slightly older bookmark is still valid.
                    await asyncio.wait_for(self._bookmarks.save(member.bookmarks), LAST_SAVE_SECONDS_MAX)
        finally:
            thread.close()
            for tp in list(self._feeds):
                await self._close_feed(tp)

    async def _join(self, thread: WorkerThread, member: GroupMember) -> None:
        """Fix where the subscription starts before anything that takes time: records written meanwhile are new."""
        if self._bookmarks.initial is None:
            self._bookmarks.initial = await thread.run(member.initial_bookmarks)
        while await self._bookmarks.exchange({}) is None:  # noqa: ASYNC110 - a retry, not an event
            await asyncio.sleep(RETRY_SECONDS)
        self._keyed = await self._cluster.is_keyed(self.subscription.sink.service, self._blocker)
        await thread.run(member.join)

    async def _forward_records(self, thread: WorkerThread, member: GroupMember) -> None:
        while not (self._bookmarks.is_restored or any(feed.is_restored for _, feed in self._feeds.values())):
            self._progress.heartbeat()
            for event in await thread.run(member.fetch):
                if isinstance(event, Message):
                    self._add_to_feed(event)
                else:
                    await self._handle_event(event)
            self._progress.standby = not member.blockers
            await self._wait_for_full_feeds()
            for tp in self._to_pause():
                await thread.run(member.pause, tp)
            for tp in self._to_resume():
                await thread.run(member.resume, tp)
            if member.has_due_starts and (bookmarks := await self._bookmarks.exchange(member.bookmarks)) is not None:
                await thread.run(member.start, bookmarks)
                await self._bookmarks.save(member.bookmarks)

    def _position(self, tp: TopicPartitionId, name: str) -> int | None:
        known, feed = self._feeds.get(tp, ("", None))
        return feed.position if feed is not None and known == name else None

    async def _handle_event(self, event: Started | Reached | Stopped) -> None:
        if isinstance(event, Reached):
            self._feeds[event.tp][1].skip_to(event.offset)
            return
        await self._close_feed(event.tp)
        if isinstance(event, Started):
            topic, partition = event.tp
            label = f"{topic}[{partition}] for {self.subscription.sink}"
            feed = Feed(self._cluster.connection(), f"kafka/{event.sequence}", event.offset, label, self._on_refusal)
            self._feeds[event.tp] = event.sequence, feed
            self._lost += event.lost
            feed.start()

    async def _close_feed(self, tp: TopicPartitionId) -> None:
        self._paused.discard(tp)
        _, feed = self._feeds.pop(tp, ("", None))
        if feed is not None:
            await feed.close()

    def _add_to_feed(self, message: Message) -> None:
        tp = (str(message.topic()), int(message.partition() or 0))
        self._feeds[tp][1].add(*self._to_record(message, tp))
        self._records += 1

    def _to_record(self, message: Message, tp: TopicPartitionId) -> tuple[pb.IngestRecord, str]:
        """Convert a Kafka message. Return the record and the reason why it is invalid, or "" if it is valid."""
        offset, raw, value = int(message.offset() or 0), message.key(), message.value()
        headers, invalid = _producer_headers(message)
        headers["restate.subscription.id"] = self.subscription.id
        headers["kafka.topic"], headers["kafka.partition"] = tp[0], str(tp[1])
        headers["kafka.offset"] = str(offset)
        kind, time_ms = message.timestamp()
        if kind != TIMESTAMP_NOT_AVAILABLE:
            headers["kafka.timestamp"] = str(time_ms)
        if value is None:
            headers["kafka.tombstone"] = "true"
        target = pb.Target(service=self.subscription.sink.service, handler=self.subscription.sink.name)
        if raw is not None:
            headers["kafka.key"] = key = _text(raw)
            if is_binary := key.encode() != raw:
                headers["kafka.key.base64"] = b64encode(raw).decode()
            if self._keyed:
                target.key = key
                invalid = "its key is not UTF-8" if is_binary else invalid
        elif self._keyed:
            invalid = f"it has no key, and {self.subscription.sink.service!r} needs one"
        return pb.IngestRecord(offset=offset, target=target, body=value or b"", headers=headers), invalid

    def _on_refusal(self, record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord | None:
        subject, policy = f"{self.subscription.source}: record at offset {record.offset}", self.subscription.refused
        reason = error.message
        if policy == WAIT or error.code not in RECORD_ERROR_CODES:
            return record
        if isinstance(policy, str):
            assert policy == SKIP, policy
            logger.warning("%s is skipped: %s", subject, one_line(reason))
            self._refusals += 1
            return None
        if REFUSED_HEADER not in record.headers:
            logger.warning("%s is sent to %s: %s", subject, policy, one_line(reason))
            self._refusals += 1
            return dead_letter(record, policy, reason)
        letter = reduced(record, error)
        if letter is None:
            return record
        logger.warning(
            "%s is sent to %s without its %s: %s", subject, policy, letter.headers[OMITTED_HEADER], one_line(reason)
        )
        return letter

    # ------------------------------------------------------------ backpressure

    async def _wait_for_full_feeds(self) -> None:
        """Wait briefly for full feeds to drain."""
        full = [feed for tp, (_, feed) in self._feeds.items() if feed.load >= 1 and tp not in self._paused]
        try:
            async with asyncio.timeout(FULL_FEED_SECONDS_MAX):
                for feed in full:
                    while feed.load >= 1:
                        feed.moved.clear()
                        await feed.moved.wait()
        except TimeoutError:
            pass  # The caller pauses their partitions.

    def _to_pause(self) -> list[TopicPartitionId]:
        found = [tp for tp, (_, feed) in self._feeds.items() if feed.load >= 1 and tp not in self._paused]
        self._paused.update(found)
        return found

    def _to_resume(self) -> list[TopicPartitionId]:
        found = [tp for tp in self._paused if self._feeds[tp][1].load <= RESUME_LOAD]
        self._paused.difference_update(found)
        return found


def _producer_headers(message: Message) -> tuple[dict[str, str], str]:
    """Return the headers that the producer set, and why the record is unfit if they can't be read."""
    try:
        given = cast(_Headers, _checked_headers(message) or ())
    except (UnicodeDecodeError, SystemError):
        return {}, "the name of one of its headers is not UTF-8"
    # The cluster lowers the names, so "Kafka.Offset" could otherwise replace the real offset.
    return {lower: _text(value) for name, value in given if (lower := name.lower()) not in OPTIONAL_HEADERS}, ""


def _text(value: bytes | str | None) -> str:
    """Decode bytes, with backslash escapes for invalid UTF-8."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value or ""
