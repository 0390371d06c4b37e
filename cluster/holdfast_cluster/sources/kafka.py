"""Reads Kafka's topics: each record begins one invocation, exactly once.

A subscription has a thread, which is a member of its consumer group (`kafka_group`), and a feed for each partition that
the group gives it. A partition whose feed has no room pauses, the others go on.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol, cast

from confluent_kafka import TIMESTAMP_NOT_AVAILABLE, KafkaException, Message

from holdfast.ingress_errors import IngressError
from holdfast_cluster.metrics import metrics_catalog as m
from holdfast_cluster.metrics.metrics_catalog import Reading
from holdfast_cluster.sources.feed import BAD_REQUEST, TOO_LARGE, Connection, Feed, Trouble
from holdfast_cluster.sources.kafka_group import Given, GroupMember, Place, Taken
from holdfast_cluster.sources.progress import Progress
from holdfast_cluster.sources.subscription import SKIP, WAIT, Subscription, with_variables
from holdfast_cluster.sources.thread import Thread
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.text import Unreadable, one_line

logger = logging.getLogger(__name__)

ROOM_SECONDS_MAX = 1.0
"""Feeds without room are waited for so long. To pause them costs what was fetched of their partitions and not read."""
RESUME_LOAD = 0.5
AGAIN_SECONDS = 5.0
RECORD_TO_BLAME = frozenset((BAD_REQUEST, TOO_LARGE))
"""What a node answers when the record itself can't be taken; else the app may not be there yet."""
REFUSED_HEADER = "holdfast.refused"
HEADER_CHARACTERS_MAX = 1_000

_Headers = Iterable[tuple[str, bytes | str | None]]


class Cluster(Protocol):
    """Of ours, not of Kafka's."""

    def connection(self) -> Connection: ...

    async def is_keyed(self, service: str, trouble: Trouble) -> bool:
        """Waits until the service is registered."""


class TopicReader:
    """One subscription, until `run` is cancelled."""

    def __init__(self, subscription: Subscription, properties: Mapping[str, str], cluster: Cluster) -> None:
        self.subscription = subscription
        self._properties = properties
        self._cluster = cluster
        self._progress = Progress(subscription.name, lambda: [feed for _, feed in list(self._feeds.values())])
        self._trouble = self._progress.trouble
        self._feeds: dict[Place, tuple[str, Feed]] = {}  # with their names
        self._paused: set[Place] = set()
        self._keyed = False
        self._member: GroupMember | None = None
        self._records = self._refusals = 0

    async def run(self) -> None:
        while True:
            self._keyed = await self._cluster.is_keyed(self.subscription.sink.service, self._trouble)
            try:
                await self._read()
            except KafkaException as error:
                self._trouble.begins(error.args[0].str())
            except Unreadable as error:
                self._trouble.begins(str(error))
            await asyncio.sleep(AGAIN_SECONDS)

    def progress(self) -> list[Progress]:
        return [self._progress]

    def readings(self) -> Iterator[Reading]:
        """For metrics. Any thread."""
        source = self.subscription.source
        yield Reading(m.SOURCE_RECORDS, self._records, (source,))
        yield Reading(m.SOURCE_REFUSED, self._refusals, (source,))
        yield Reading(m.SOURCE_WAITS, bool(self._progress.problem), (source,))
        for place in list(self._feeds):
            lag = None if self._member is None else self._member.lag(place)
            if lag is not None:
                yield Reading(m.SOURCE_LAG, lag, (source, f"{place[0]}[{place[1]}]"))

    # ------------------------------------------------------------

    async def _read(self) -> None:
        """Raises KafkaException, Unreadable."""
        properties = with_variables(self._properties)
        thread = Thread("kafka")
        try:
            member = await thread.do(GroupMember, self.subscription, properties, self._position, self._trouble)
            self._member = member
            try:
                await self._hand_on(thread, member)
            finally:
                self._member = None
                await thread.do(member.close)
        finally:
            thread.close()
            for place in list(self._feeds):
                await self._follow(Taken(place))

    async def _hand_on(self, thread: Thread, member: GroupMember) -> None:
        while True:
            changes, records = await thread.do(member.fetch)
            self._progress.heartbeat()
            for change in changes:
                await self._follow(change)
            for record in records:
                self._take(record)
            await self._make_room()
            for place in self._to_pause():
                await thread.do(member.pause, place)
            for place in self._to_resume():
                await thread.do(member.resume, place)

    def _position(self, place: Place, name: str) -> int | None:
        known, feed = self._feeds.get(place, ("", None))
        return feed.position if feed is not None and known == name else None

    async def _follow(self, change: Given | Taken) -> None:
        self._paused.discard(change.place)
        _, feed = self._feeds.pop(change.place, ("", None))
        if feed is not None:
            await feed.close()
        if isinstance(change, Given):
            topic, partition = change.place
            what = f"{topic}[{partition}] for {self.subscription.sink}"
            feed = Feed(self._cluster.connection(), f"kafka/{change.epoch}", change.offset, what, self._refused)
            self._feeds[change.place] = change.epoch, feed
            feed.begin()

    def _take(self, message: Message) -> None:
        place = (str(message.topic()), int(message.partition() or 0))
        if place in self._feeds:  # else another process has it by now
            self._feeds[place][1].add(*self._record(message, place))
            self._records += 1

    def _record(self, message: Message, place: Place) -> tuple[pb.IngestRecord, str]:
        """And why it is unfit, if it is."""
        offset, raw = int(message.offset() or 0), message.key()
        headers = {name: _text(value) for name, value in cast(_Headers, message.headers() or ())}
        headers["restate.subscription.id"] = self.subscription.id
        headers["kafka.topic"], headers["kafka.partition"] = place[0], str(place[1])
        headers["kafka.offset"] = str(offset)
        kind, time_ms = message.timestamp()
        if kind != TIMESTAMP_NOT_AVAILABLE:
            headers["kafka.timestamp"] = str(time_ms)
        target, unfit = pb.Target(service=self.subscription.sink.service, handler=self.subscription.sink.name), ""
        if raw is not None:
            headers["kafka.key"] = key = _text(raw)
            if self._keyed:
                target.key = key
                unfit = "" if key.encode() == raw else "its key is not UTF-8"
        elif self._keyed:
            unfit = f"it has no key, and {self.subscription.sink.service!r} needs one"
        return pb.IngestRecord(offset=offset, target=target, body=message.value() or b"", headers=headers), unfit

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
        headers = dict(record.headers)
        if REFUSED_HEADER not in headers:
            logger.warning("%s goes to %s: %s", where, then, one_line(why))
            self._refusals += 1
            headers[REFUSED_HEADER] = one_line(why, HEADER_CHARACTERS_MAX)
            headers.pop("content-type", None)  # of the value; this handler takes whatever it is
        elif record.body:
            logger.warning("%s goes to %s without its value: %s", where, then, one_line(why))
            record = pb.IngestRecord(offset=record.offset)
        else:
            return record
        target = pb.Target(service=then.service, handler=then.name)
        return pb.IngestRecord(offset=record.offset, target=target, body=record.body, headers=headers)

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


def _text(value: bytes | str | None) -> str:
    """What is not UTF-8 is shown in backslashes."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value or ""
