"""Reads Kafka's topics: each record begins one invocation, exactly once.

A subscription has a thread, which is a member of its consumer group (`kafka_group`), and a feed for each partition that
the group gives it. A partition whose feed has no room pauses, the others go on.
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
from holdfast_cluster.metrics import catalog as m
from holdfast_cluster.metrics.catalog import Reading
from holdfast_cluster.sources.feed import BAD_REQUEST, TOO_LARGE, Connection, Feed, Trouble
from holdfast_cluster.sources.kafka.bookmarks import Bookmarks
from holdfast_cluster.sources.kafka.broker import Place
from holdfast_cluster.sources.kafka.dead_letter import OMITTED_HEADER, REFUSED_HEADER, dead_letter, reduced
from holdfast_cluster.sources.kafka.group import RETRY_SECONDS, GroupMember, Reached, Started, Stopped, is_timeout
from holdfast_cluster.sources.kafka.subscription import SKIP, WAIT, Subscription, with_variables
from holdfast_cluster.sources.progress import Progress
from holdfast_cluster.sources.worker_thread import Thread
from holdfast_proto import admin_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.text import Unreadable, one_line

logger = logging.getLogger(__name__)

ROOM_SECONDS_MAX = 1.0
"""Feeds without room are waited for so long. To pause them costs what was fetched of their partitions and not read."""
RESUME_LOAD = 0.5
AGAIN_SECONDS = 5.0
LAST_SAVE_SECONDS_MAX = 2.0
RECORD_TO_BLAME = frozenset((BAD_REQUEST, TOO_LARGE))
"""What a node answers when the record itself can't be taken; else the app may not be there yet."""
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
    """Of ours, not of Kafka's."""

    def connection(self) -> Connection: ...

    async def is_keyed(self, service: str, trouble: Trouble) -> bool:
        """Waits until the service is registered."""

    async def sync_bookmarks(self, request: admin_pb2.SyncKafkaBookmarksRequest) -> admin_pb2.KafkaBookmarks | None:
        """See `kafka_bookmarks.Sync`."""


class TopicReader:
    """One subscription, until `run` is cancelled."""

    def __init__(self, subscription: Subscription, properties: Mapping[str, str], cluster: Cluster) -> None:
        self.subscription = subscription
        self._properties = properties
        self._cluster = cluster
        self._feeds: dict[Place, tuple[str, Feed]] = {}  # with their sequence names
        self._progress = Progress(
            subscription.name, lambda: [feed for _, feed in list(self._feeds.values())], self._problems
        )
        self._progress.standby = True  # until the group assigns a partition
        self._trouble = self._progress.trouble
        self._bookmarks = Bookmarks(subscription.name, cluster.sync_bookmarks)
        self._paused: set[Place] = set()
        self._keyed = False
        self._member: GroupMember | None = None
        self._records = self._refusals = self._lost = 0

    async def run(self) -> None:
        while True:
            try:
                await self._read()
            except KafkaException as error:
                if not (self._trouble.message and is_timeout(error.args[0])):
                    self._trouble.begins(error.args[0].str())
            except Unreadable as error:
                self._trouble.begins(str(error))
            await asyncio.sleep(AGAIN_SECONDS)

    def progress(self) -> list[Progress]:
        return [self._progress]

    def readings(self) -> Iterator[Reading]:
        """For metrics. Any thread."""
        source, member = self.subscription.source, self._member
        yield Reading(m.SOURCE_RECORDS, self._records, (source,))
        yield Reading(m.SOURCE_REFUSED, self._refusals, (source,))
        yield Reading(m.SOURCE_LOST, self._lost, (source,))
        yield Reading(m.SOURCE_WAITS, bool(self._progress.problem), (source,))
        for place in list(self._feeds):
            lag = None if member is None else member.lag(place)
            if lag is not None:
                yield Reading(m.SOURCE_LAG, lag, (source, f"{place[0]}[{place[1]}]"))

    def _problems(self) -> list[str]:
        member = self._member
        troubles = {} if member is None else dict(member.troubles)
        found = [f"{topic}[{number}]: {each.message}" for (topic, number), each in troubles.items() if each.message]
        return [*found, self._bookmarks.trouble.message]

    # ------------------------------------------------------------

    async def _read(self) -> None:
        """Raises KafkaException, Unreadable."""
        properties = with_variables(self._properties)
        thread = Thread("kafka")
        try:
            member = await thread.do(GroupMember, self.subscription, properties, self._position, self._trouble)
            self._member = member
            saving = asyncio.ensure_future(self._bookmarks.save_regularly(member.bookmarks))
            try:
                await self._join(thread, member)
                await self._hand_on(thread, member)
            finally:
                self._member, self._progress.standby = None, True
                saving.cancel()
                await thread.do(member.close)
                with suppress(TimeoutError):  # a bookmark that is a little older serves too
                    await asyncio.wait_for(self._bookmarks.save(member.bookmarks), LAST_SAVE_SECONDS_MAX)
        finally:
            thread.close()
            for place in list(self._feeds):
                await self._close_feed(place)

    async def _join(self, thread: Thread, member: GroupMember) -> None:
        """Fix where the subscription begins before anything that takes time: records written meanwhile are new."""
        if self._bookmarks.initial is None:
            self._bookmarks.initial = await thread.do(member.initial_bookmarks)
        while await self._bookmarks.exchange({}) is None:  # noqa: ASYNC110 - a retry, not an event
            await asyncio.sleep(RETRY_SECONDS)
        self._keyed = await self._cluster.is_keyed(self.subscription.sink.service, self._trouble)
        await thread.do(member.join)

    async def _hand_on(self, thread: Thread, member: GroupMember) -> None:
        while True:
            self._progress.heartbeat()
            for event in await thread.do(member.fetch):
                if isinstance(event, Message):
                    self._take(event)
                else:
                    await self._follow(event)
            self._progress.standby = not member.troubles
            await self._make_room()
            for place in self._to_pause():
                await thread.do(member.pause, place)
            for place in self._to_resume():
                await thread.do(member.resume, place)
            if member.has_due_starts and (bookmarks := await self._bookmarks.exchange(member.bookmarks)) is not None:
                await thread.do(member.start, bookmarks)
                await self._bookmarks.save(member.bookmarks)

    def _position(self, place: Place, name: str) -> int | None:
        known, feed = self._feeds.get(place, ("", None))
        return feed.position if feed is not None and known == name else None

    async def _follow(self, event: Started | Reached | Stopped) -> None:
        if isinstance(event, Reached):
            self._feeds[event.place][1].skip_to(event.offset)
            return
        await self._close_feed(event.place)
        if isinstance(event, Started):
            topic, partition = event.place
            what = f"{topic}[{partition}] for {self.subscription.sink}"
            feed = Feed(self._cluster.connection(), f"kafka/{event.sequence}", event.offset, what, self._refused)
            self._feeds[event.place] = event.sequence, feed
            self._lost += event.lost
            feed.begin()

    async def _close_feed(self, place: Place) -> None:
        self._paused.discard(place)
        _, feed = self._feeds.pop(place, ("", None))
        if feed is not None:
            await feed.close()

    def _take(self, message: Message) -> None:
        place = (str(message.topic()), int(message.partition() or 0))
        self._feeds[place][1].add(*self._record(message, place))
        self._records += 1

    def _record(self, message: Message, place: Place) -> tuple[pb.IngestRecord, str]:
        """And why it is unfit, if it is."""
        offset, raw, value = int(message.offset() or 0), message.key(), message.value()
        headers, unfit = _own_headers(message)
        headers["restate.subscription.id"] = self.subscription.id
        headers["kafka.topic"], headers["kafka.partition"] = place[0], str(place[1])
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
                unfit = "its key is not UTF-8" if is_binary else unfit
        elif self._keyed:
            unfit = f"it has no key, and {self.subscription.sink.service!r} needs one"
        return pb.IngestRecord(offset=offset, target=target, body=value or b"", headers=headers), unfit

    def _refused(self, record: pb.IngestRecord, error: IngressError) -> pb.IngestRecord | None:
        where, then = f"{self.subscription.source}: record at offset {record.offset}", self.subscription.refused
        why = error.message
        if then == WAIT or error.code not in RECORD_TO_BLAME:
            return record
        if isinstance(then, str):
            assert then == SKIP, then
            logger.warning("%s is passed over: %s", where, one_line(why))
            self._refusals += 1
            return None
        if REFUSED_HEADER not in record.headers:
            logger.warning("%s goes to %s: %s", where, then, one_line(why))
            self._refusals += 1
            return dead_letter(record, then, why)
        letter = reduced(record, error)
        if letter is None:
            return record
        logger.warning("%s goes to %s without its %s: %s", where, then, letter.headers[OMITTED_HEADER], one_line(why))
        return letter

    # ------------------------------------------------------------ room

    async def _make_room(self) -> None:
        """Wait a moment for feeds that are full."""
        full = [feed for place, (_, feed) in self._feeds.items() if feed.load >= 1 and place not in self._paused]
        try:
            async with asyncio.timeout(ROOM_SECONDS_MAX):
                for feed in full:
                    while feed.load >= 1:
                        feed.moved.clear()
                        await feed.moved.wait()
        except TimeoutError:
            pass  # they pause

    def _to_pause(self) -> list[Place]:
        found = [place for place, (_, feed) in self._feeds.items() if feed.load >= 1 and place not in self._paused]
        self._paused.update(found)
        return found

    def _to_resume(self) -> list[Place]:
        found = [place for place in self._paused if self._feeds[place][1].load <= RESUME_LOAD]
        self._paused.difference_update(found)
        return found


def _own_headers(message: Message) -> tuple[dict[str, str], str]:
    """Return the headers that the producer set, and why the record is unfit if they can't be read."""
    try:
        given = cast(_Headers, _checked_headers(message) or ())
    except (UnicodeDecodeError, SystemError):
        return {}, "the name of one of its headers is not UTF-8"
    # The cluster lowers the names, so "Kafka.Offset" could otherwise replace the real offset.
    return {lower: _text(value) for name, value in given if (lower := name.lower()) not in OPTIONAL_HEADERS}, ""


def _text(value: bytes | str | None) -> str:
    """What is not UTF-8 is shown in backslashes."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value or ""
