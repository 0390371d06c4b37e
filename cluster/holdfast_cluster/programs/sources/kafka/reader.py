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
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from confluent_kafka import KafkaException, Message

from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.config.kafka_groups import group_warnings, lost_groups, reason_not_to_share, reason_to_wait
from holdfast_cluster.core.config.kafka_subscription import SKIP, WAIT, Handler, Subscription, with_variables
from holdfast_cluster.core.metrics import catalog as m
from holdfast_cluster.core.metrics.catalog import Reading
from holdfast_cluster.programs.sources.feed import BAD_REQUEST, NOT_FOUND, TOO_LARGE, Blocker, Connection, Feed, Retry
from holdfast_cluster.programs.sources.kafka.bookmarks import Bookmarks
from holdfast_cluster.programs.sources.kafka.broker import TopicPartitionId, is_timeout, place_of
from holdfast_cluster.programs.sources.kafka.dead_letter import OMITTED_HEADER, REFUSED_HEADER, dead_letter, reduced
from holdfast_cluster.programs.sources.kafka.group import (
    RETRY_SECONDS,
    GroupMember,
    Reached,
    Started,
    Stopped,
)
from holdfast_cluster.programs.sources.kafka.route import Route
from holdfast_cluster.programs.sources.progress import Progress
from holdfast_cluster.programs.sources.worker_thread import WorkerThread
from holdfast_proto import admin_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.notation.text import Unreadable, one_line
from holdfast_proto.values.schema_prefix import schema_prefix_hint

logger = logging.getLogger(__name__)

FULL_FEED_SECONDS_MAX = 1.0
"""How long to wait for a full feed before pausing its partition, which discards the prefetched records."""
RESUME_LOAD = 0.5
RESTART_DELAY_SECONDS = 5.0
LAST_SAVE_SECONDS_MAX = 2.0
REPORT_WAIT_MS = 8_000
"""How long a new group waits for the reports of another group's reader before it counts as blocked."""
RECORD_ERROR_CODES = frozenset((BAD_REQUEST, TOO_LARGE))
"""Error codes that blame the record itself. After any other error, the handler may just not be registered yet."""
REMOVED_SERVICE_ADVICE = (
    "the subscription was edited, but this record and later ones may have reached the earlier handler. Deploy that "
    "again until the readers have passed them. Or stop the readers, and set the offset from which the edit applies "
    "with kafka-consumer-groups --reset-offsets"
)


class _Delivery(msgspec.Struct):
    """The feed of a partition, with the sequence name and the route under which it was started."""

    sequence: str
    route: Route
    feed: Feed


class Cluster(Protocol):
    """The part of `ClusterClient` that a reader uses: the Holdfast cluster, not the Kafka one."""

    def connection(self) -> Connection: ...

    async def is_keyed(self, service: str, blocker: Blocker) -> bool:
        """Return whether the service's handlers need a key, waiting until the service is registered."""

    async def sync_bookmarks(self, request: admin_pb2.SyncKafkaBookmarksRequest) -> admin_pb2.KafkaBookmarks:
        """See `bookmarks.Sync`."""


class TopicReader:
    """Reads one subscription until `run` is cancelled."""

    def __init__(
        self,
        subscription: Subscription,
        properties: Mapping[str, str],
        cluster: Cluster,
        callback_name: str = "",
        planned: Callable[[], Collection[Subscription]] = tuple,
    ) -> None:
        """``callback_name`` is the token callback, which must come from the reader's own file. ``planned`` returns all
        subscriptions of that file and of the cluster."""
        self._planned = planned
        self._callback_name = callback_name
        self.subscription = subscription
        self._properties = properties
        self._cluster = cluster
        self._feeds: dict[TopicPartitionId, _Delivery] = {}
        self._progress = Progress(
            subscription.name, lambda: [each.feed for each in list(self._feeds.values())], self._problems, lag=self._lag
        )
        self._progress.standby = True  # until the group assigns a partition
        self._blocker = self._progress.blocker
        self._bookmarks = Bookmarks(subscription.name, cluster.sync_bookmarks)
        self._group_blocker = Blocker(subscription.name)
        self._paused: set[TopicPartitionId] = set()
        self._refused: dict[TopicPartitionId, tuple[int, IngressError]] = {}  # where and why feeds have begun to wait
        self._has_warned_of_prefix = False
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
        return [*found, self._bookmarks.blocker.message, self._group_blocker.message]

    # ------------------------------------------------------------ reading

    async def _read(self) -> None:
        """Join the group and forward its records, until the cluster is restored or recovered. Raise `KafkaException`
        or `Unreadable` if the member fails."""
        self._bookmarks.reset()
        properties = with_variables(self._properties)
        thread = WorkerThread("kafka")
        try:
            member = await thread.run(
                GroupMember, self.subscription, properties, self._position, self._blocker, self._callback_name
            )
            self._member = member
            try:
                route = await self._join(thread, member)
                saving = asyncio.ensure_future(self._bookmarks.save_regularly(member.bookmarks))
                try:
                    await self._forward_records(thread, member, route)
                finally:
                    saving.cancel()
            finally:
                self._member, self._progress.standby = None, True
                await self._leave(thread, member)
        finally:
            thread.close()
            for tp in list(self._feeds):
                await self._close_feed(tp)

    async def _join(self, thread: WorkerThread, member: GroupMember) -> Route:
        """Join the group, and return the route. The start is fixed first: records written meanwhile are new."""
        if self._bookmarks.initial is None:
            self._bookmarks.initial = await thread.run(member.initial_bookmarks)
        await self._wait_while_a_group_is_lost()
        others = self._bookmarks.other_groups if self.subscription.has_chosen_group else ()
        for warning in group_warnings(self.subscription, self._properties, others):
            logger.warning("%s: %s", self.subscription.source, warning)
        keyed = await self._cluster.is_keyed(self.subscription.sink.service, self._blocker)
        await self._claim_group(await thread.run(member.cluster_id))
        await thread.run(member.join)
        return Route.of(self.subscription, keyed=keyed)

    async def _wait_while_a_group_is_lost(self) -> None:
        """Make the first exchange of bookmarks, and repeat it while this group may replace another unasked."""
        first_at = None
        while True:
            self._bookmarks.reset()
            if await self._bookmarks.exchange({}) is not None:
                first_at = first_at or time.monotonic()
                waited_ms = 1_000 * (time.monotonic() - first_at)
                lost = lost_groups(self.subscription, self._planned(), self._bookmarks.other_groups, waited_ms)
                if not lost:
                    self._group_blocker.clear()
                    return
                if silent := [each for each in lost if waited_ms > REPORT_WAIT_MS or not each.HasField("silent_ms")]:
                    self._group_blocker.set(reason_to_wait(self.subscription, silent))
            await asyncio.sleep(RETRY_SECONDS)

    async def _claim_group(self, kafka_cluster: str) -> None:
        """Wait until no other namespace holds the group."""
        bookmarks = self._bookmarks
        bookmarks.kafka_cluster = kafka_cluster
        while not bookmarks.is_restored and (await bookmarks.exchange({}) is None or bookmarks.group_holder):
            if bookmarks.group_holder:
                self._group_blocker.set(reason_not_to_share(self.subscription, bookmarks.group_holder))
            await asyncio.sleep(RETRY_SECONDS)
        self._group_blocker.clear()

    async def _leave(self, thread: WorkerThread, member: GroupMember) -> None:
        """Save the bookmarks before leaving the group, so that the next reader finds them."""
        try:
            await thread.run(member.release)
            with suppress(TimeoutError):  # A slightly older bookmark is still valid.
                await asyncio.wait_for(self._bookmarks.save(member.bookmarks), LAST_SAVE_SECONDS_MAX)
        finally:
            await thread.run(member.close)

    async def _forward_records(self, thread: WorkerThread, member: GroupMember, route: Route) -> None:
        while not (self._bookmarks.is_restored or any(each.feed.is_restored for each in self._feeds.values())):
            assigned = set(self._feeds)
            self._progress.heartbeat()
            for event in await thread.run(member.fetch):
                if isinstance(event, Message):
                    self._add_to_feed(event)
                else:
                    await self._handle_event(event)
            if assigned - member.blockers.keys():  # Another reader is about to start them.
                await self._bookmarks.save(member.bookmarks)
            await self._end_refused_handovers(thread, member, route)
            self._progress.standby = not member.blockers
            await self._wait_for_full_feeds()
            for tp in self._to_pause():
                await thread.run(member.pause, tp)
            for tp in self._to_resume():
                await thread.run(member.resume, tp)
            if member.has_due_starts and (bookmarks := await self._bookmarks.exchange(member.bookmarks)) is not None:
                await thread.run(member.start, bookmarks, route)
                # No record may take a route that its bookmark does not name.
                while not (await self._bookmarks.save(member.bookmarks) or self._bookmarks.is_restored):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_SECONDS)

    async def _end_refused_handovers(self, thread: WorkerThread, member: GroupMember, route: Route) -> None:
        """Apply an edit from the record that the earlier route refuses: the edit may be the remedy for that.

        A missing handler also refuses the records that it has accepted before, so there must be proof that it has not.
        """
        while self._refused:
            tp, (offset, error) = self._refused.popitem()
            delivery = self._feeds[tp]
            if error.code == NOT_FOUND and not (
                offset > delivery.feed.uncertain and await thread.run(member.note_missing_handler, tp, offset)
            ):
                continue
            if delivery.route != route and delivery.feed.blocker.message:
                await delivery.feed.close()
                await thread.run(member.end_handover, tp)
                logger.warning(
                    "%s: the record at offset %d is refused (%s), so the edit applies from there%s",
                    delivery.feed.blocker.subject, offset, one_line(error.message),
                    "" if error.code == NOT_FOUND else ". If that handler had accepted it before, the records that "
                    "were in flight may be repeated or skipped",
                )  # fmt: skip

    def _position(self, tp: TopicPartitionId, name: str) -> int | None:
        delivery = self._feeds.get(tp)
        return delivery.feed.position if delivery is not None and delivery.sequence == name else None

    async def _handle_event(self, event: Started | Reached | Stopped) -> None:
        if isinstance(event, Reached):
            self._feeds[event.tp].feed.skip_to(event.offset)
            return
        await self._close_feed(event.tp)
        if isinstance(event, Started):
            topic, partition = event.tp
            label = f"{topic}[{partition}] for {event.route.sink}"
            on_refusal = partial(self._on_refusal, event.tp, event.route)
            feed = Feed(self._cluster.connection(), f"kafka/{event.sequence}", event.offset, label, on_refusal)
            self._feeds[event.tp] = _Delivery(event.sequence, event.route, feed)
            self._lost += event.lost
            feed.start()

    async def _close_feed(self, tp: TopicPartitionId) -> None:
        self._paused.discard(tp)
        if (delivery := self._feeds.pop(tp, None)) is not None:
            await delivery.feed.close()
        self._refused.pop(tp, None)

    def _add_to_feed(self, message: Message) -> None:
        tp = place_of(message)
        delivery = self._feeds[tp]
        record, invalid = delivery.route.record_of(message, tp, self.subscription.id)
        delivery.feed.add(record, invalid)
        self._records += 1
        if (key := message.key()) and key[0] == 0 and not (invalid or self._has_warned_of_prefix):
            self._warn_of_prefix(record.target.key)

    def _warn_of_prefix(self, key: str) -> None:
        if hint := schema_prefix_hint(key.encode()):
            logger.warning(
                "%s: a key will name another object when its schema changes%s", self.subscription.source, hint
            )
            self._has_warned_of_prefix = True

    def _on_refusal(
        self, tp: TopicPartitionId, route: Route, record: pb.IngestRecord, error: IngressError
    ) -> pb.IngestRecord | Retry | None:
        replacement = self._replacement(route.refused, record, error)
        if replacement is record and error.code in (*RECORD_ERROR_CODES, NOT_FOUND):
            self._refused[tp] = record.offset, error
            if error.code == NOT_FOUND and route.sink != self.subscription.sink:
                return Retry(f"record at offset {record.offset}: {REMOVED_SERVICE_ADVICE} ({error.message})")
        return replacement

    def _replacement(
        self, policy: str | Handler, record: pb.IngestRecord, error: IngressError
    ) -> pb.IngestRecord | None:
        """Apply the policy to a refused record; see `feed.RefusalHandler`."""
        subject, reason = f"{self.subscription.source}: record at offset {record.offset}", error.message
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
        full = [each.feed for tp, each in self._feeds.items() if each.feed.load >= 1 and tp not in self._paused]
        try:
            async with asyncio.timeout(FULL_FEED_SECONDS_MAX):
                for feed in full:
                    while feed.load >= 1:
                        feed.moved.clear()
                        await feed.moved.wait()
        except TimeoutError:
            pass  # The caller pauses their partitions.

    def _to_pause(self) -> list[TopicPartitionId]:
        found = [tp for tp, each in self._feeds.items() if each.feed.load >= 1 and tp not in self._paused]
        self._paused.update(found)
        return found

    def _to_resume(self) -> list[TopicPartitionId]:
        found = [tp for tp in self._paused if self._feeds[tp].feed.load <= RESUME_LOAD]
        self._paused.difference_update(found)
        return found
