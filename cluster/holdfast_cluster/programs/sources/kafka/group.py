"""A member of a consumer group, on the thread that calls librdkafka; `reader` forwards its records.

::

    Kafka ── records ─▶ one feed per partition of a topic ─▶ the cluster, which remembers each feed's highest offset
      ▲                                │
      └── commit: offset, with the feed's sequence name ◀── durable ┘

A feed's sequence name is committed to Kafka before anything is sent under it. So the process that continues after a
crash or a rebalance uses the same name, and the cluster drops what it already has. `start_offset` decides when a name
is reused. After an edit of the subscription, a partition may first be started for a handover (see `route`).

An assigned partition goes through these states, and any doubt about its offsets leads back to the first::

    pending ── `start` ─▶ fetching ── an error, or a changed offset ─▶ draining ── its feed is empty ─▶ pending

There are two consumers. One joins the group, commits and asks for offsets, and keeps its partitions paused; the other
only fetches, from the offsets that it is given. With a single one, a start would have to succeed inside the rebalance
callback, where an exception leaves librdkafka stuck, and a partition that a missing offset has stopped could not be
restarted.

A feed (`feed.Feed`) sends one partition's records to the Holdfast cluster in order. A bookmark is that cluster's copy
of how far a partition was read, and a `Blocker` holds and logs the reason why reading is stuck.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Mapping
from typing import TypeAlias

import msgspec
from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, Message, TopicPartition

from holdfast_cluster.core.config.kafka_subscription import Subscription
from holdfast_cluster.programs.sources.feed import Blocker
from holdfast_cluster.programs.sources.kafka.broker import (
    Brokers,
    TopicPartitionId,
    checked,
    commit,
    committed_offsets,
    digest,
    is_timeout,
    list_offsets,
    new_sequence,
    place_of,
    watermarks,
)
from holdfast_cluster.programs.sources.kafka.route import Route, choose_route
from holdfast_cluster.programs.sources.kafka.start_offset import (
    Blocked,
    Committed,
    PartitionLog,
    Start,
    choose_start,
    is_bound,
)
from holdfast_proto import admin_pb2 as pb

logger = logging.getLogger(__name__)

FETCH_RECORDS_MAX = 1_000
FETCH_SECONDS_MAX = 0.1
"""Longest wait for a first record, and so the longest delay of a resume or a stop."""
COMMIT_INTERVAL_SECONDS = 1.0
VERIFY_INTERVAL_SECONDS = 0.1
"""Records are passed on only if the group's offsets were verified this recently. Kafka deletes the offsets with their
topic, and librdkafka would continue in a re-created topic at the old position."""
PROBE_INTERVAL_SECONDS = 5.0
"""How often the brokers are asked whether a problem has ended, and where the quiet and the paused partitions end."""
PROBE_SECONDS_MAX = 2.0
RETRY_SECONDS = 2.0
"""Delay before a partition is started again after an error."""
BLOCKED_RETRY_SECONDS = 30.0

_ATTEMPT_DETAILS = re.compile(r" \(after \d+ms in state .*")
"""The end of librdkafka's connection errors, which would make each attempt look like a new problem."""

DurablePosition = Callable[[TopicPartitionId, str], int | None]
"""Returns the offset up to which all is durable, if the place has a feed with that sequence name. Any thread."""


class Started(msgspec.Struct, frozen=True):
    """Records of the partition follow, from this offset on."""

    tp: TopicPartitionId
    offset: int
    sequence: str
    lost: int
    """Number of unread offsets before `offset` that Kafka has deleted."""
    route: Route


class Reached(msgspec.Struct, frozen=True):
    """No further record precedes this offset: the rest are transaction markers, aborted or compacted."""

    tp: TopicPartitionId
    offset: int


class Stopped(msgspec.Struct, frozen=True):
    """The partition's feed is no longer needed."""

    tp: TopicPartitionId


Event: TypeAlias = Started | Reached | Stopped | Message


class _PartitionState(msgspec.Struct):
    """A partition that is fetching or draining."""

    sequence: str
    committed: int
    """The highest offset that Kafka has confirmed."""
    fetched: int
    """All records before this offset have been passed on."""
    last: pb.KafkaRecordDigest | None
    successor: Committed | None
    """The replacement for a sequence name that does not identify its log, and the offset from which it may be used.
    That offset is the end of the log at the start, because an earlier process may have sent anything before it.
    """
    route: Route
    sent_before: int
    """No earlier reader has sent a record from this offset on."""
    is_handover: bool
    """The route is an earlier one, so fetching ends at `sent_before`."""
    leader_epoch: int | None
    """That of the last record, if the broker has named it."""
    missing_at: int | None
    """See `pb.KafkaBookmark`."""
    generation: int
    end: int
    """The end of the log when it was last asked for. librdkafka's own copy stands still during a pause."""
    active_at: float
    unreachable: bool = False
    draining: bool = False
    superseded: bool = False
    """The group's offset is not the one that this process committed, and must not be overwritten."""
    diverged: bool = False


class GroupMember:
    """Belongs to one thread, except where noted. Its methods raise KafkaException and Unreadable."""

    def __init__(
        self,
        subscription: Subscription,
        cluster: Mapping[str, str],
        position: DurablePosition,
        blocker: Blocker,
        callback_name: str = "",
    ) -> None:
        self.bookmarks: dict[TopicPartitionId, pb.KafkaBookmark] = {}
        """The latest bookmark of each partition that this member has read. Other threads may copy the dict."""
        self.blockers: dict[TopicPartitionId, Blocker] = {}
        """One for each assigned partition. Other threads may copy the dict."""
        self._subscription = subscription
        self._position = position
        self._blocker = blocker
        self._pending: dict[TopicPartitionId, float] = {}  # with the time of the next start
        self._active: dict[TopicPartitionId, _PartitionState] = {}
        self._unpaused: set[TopicPartitionId] = set()  # assigned to `_member`, which still fetches them
        self._events: list[Event] = []
        self._unverified: list[Message] = []
        self._commit_at = self._verify_at = self._probe_at = 0.0
        self._commit_fails = False
        self._last_error = ""
        self._brokers = Brokers(subscription, cluster, self._on_error, callback_name)
        self._member = self._brokers.member()
        self._fetcher: Consumer | None = None

    def initial_bookmarks(self) -> list[pb.KafkaBookmark]:
        self._member.poll(FETCH_SECONDS_MAX)  # runs the error callback, so that a refused connection is reported early
        try:
            return self._brokers.initial_bookmarks(self._member)
        except KafkaException:
            self._member.poll(0)  # the error callback may know the cause of a time-out
            raise

    def cluster_id(self) -> str:
        return self._brokers.metadata(self._member).cluster_id or ""

    def join(self) -> None:
        self._member.subscribe([self._subscription.topic], on_assign=self._on_assign, on_revoke=self._on_revoke)

    def fetch(self) -> list[Event]:
        """Return what has happened since the last call, in order. The caller must pass it on before the next call."""
        self._serve_group()
        try:
            self._finish_draining()
            if time.monotonic() > self._commit_at:
                self._commit_at = time.monotonic() + COMMIT_INTERVAL_SECONDS
                self._commit(list(self._active))
            self._fetch_records()
            if time.monotonic() > self._probe_at:
                try:
                    self._probe()
                finally:  # Time-outs must leave time for fetching.
                    self._probe_at = time.monotonic() + PROBE_INTERVAL_SECONDS
        except KafkaException as error:
            if error.args[0].fatal():
                raise
            self._report(error.args[0])
            time.sleep(FETCH_SECONDS_MAX)
        events, self._events = self._events, []
        return events

    def pause(self, tp: TopicPartitionId) -> None:
        if self._fetcher is not None and self._is_fetching(tp):
            self._fetcher.pause([TopicPartition(*tp)])

    def resume(self, tp: TopicPartitionId) -> None:
        if self._fetcher is not None and self._is_fetching(tp):
            self._fetcher.resume([TopicPartition(*tp)])

    def note_missing_handler(self, tp: TopicPartitionId, offset: int) -> bool:
        """Return whether no earlier reader has had a record accepted from this offset on. This one has not."""
        state = self._active[tp]
        if offset >= state.sent_before:
            state.missing_at = offset
            self._set_bookmark(tp, Committed(self._durable(tp), state.sequence))
        return state.missing_at == offset

    def end_handover(self, tp: TopicPartitionId) -> None:
        """End a handover at the record that the earlier route refuses. The caller has closed the partition's feed."""
        self._drain(tp)
        state = self._active[tp]
        state.fetched = state.sent_before = self._durable(tp)

    def lag(self, tp: TopicPartitionId) -> int | None:
        """Return the number of offsets of the partition that are not durable here, if it is known. Any thread."""
        fetcher, state = self._fetcher, self._active.get(tp)
        if fetcher is None or state is None:
            return None
        try:
            _, end = fetcher.get_watermark_offsets(TopicPartition(*tp), cached=True)
        except (KafkaException, RuntimeError):
            return None
        position = self._position(tp, state.sequence)
        return None if position is None else max(end, state.end, position) - position

    def release(self) -> None:
        """Commit and stop all partitions, which completes their bookmarks. Only `close` may follow."""
        self._release(list(self.blockers))

    def close(self) -> None:
        try:
            self._member.close()
        finally:
            self._close_fetcher()

    # ------------------------------------------------------------ membership

    def _serve_group(self) -> None:
        """Run the rebalance callbacks, and handle the errors of the group."""
        wait_seconds = FETCH_SECONDS_MAX if self._fetcher is None else 0
        while (message := self._member.poll(wait_seconds)) is not None:
            wait_seconds = 0
            self._pause_member()
            if (error := message.error()) is not None and error.code() != KafkaError._PARTITION_EOF:
                if error.fatal() or error.code() == KafkaError._FATAL:
                    raise KafkaException(error)
                self._report(error)
        self._pause_member()

    def _pause_member(self) -> None:
        if self._unpaused:
            self._member.pause([TopicPartition(*tp) for tp in self._unpaused])
            self._unpaused.clear()

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        for item in partitions:
            tp = item.topic, item.partition
            self.blockers[tp] = Blocker(f"{item.topic}[{item.partition}] for {self._subscription.sink}")
            self._pending[tp] = 0.0
            self._unpaused.add(tp)

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        """Handle revoked partitions. If they are lost already, the commit fails and some records are sent again."""
        self._release([(item.topic, item.partition) for item in partitions])

    def _release(self, tps: list[TopicPartitionId]) -> None:
        try:
            self._commit([tp for tp in tps if tp in self._active])
        except KafkaException as error:
            logger.info("%s: offsets could not be committed: %s", self._blocker.subject, error.args[0].str())
        for tp in tps:
            if tp in self._active:
                self._drain(tp)
                self._stop(tp)
            self._pending.pop(tp, None)
            self._unpaused.discard(tp)
            self.blockers.pop(tp, None)

    # ------------------------------------------------------------ starting a partition

    @property
    def has_due_starts(self) -> bool:
        return any(due <= time.monotonic() for due in self._pending.values())

    def start(self, bookmarks: Mapping[TopicPartitionId, pb.KafkaBookmark], route: Route) -> None:
        """Start the pending partitions that are due. Those that fail stay pending, and report why.

        The caller must save `bookmarks` before the next `fetch`.
        """
        now = time.monotonic()
        due = [tp for tp in sorted(self._pending, key=self._pending.__getitem__) if self._pending[tp] <= now]
        try:
            self._start(due, bookmarks, route)
        except KafkaException as error:
            if error.args[0].fatal():
                raise
            for tp in due:
                if self._pending.get(tp, float("inf")) <= time.monotonic():
                    self._postpone(tp, f"it can't be started: {error.args[0].str()}")

    def _start(
        self, tps: list[TopicPartitionId], bookmarks: Mapping[TopicPartitionId, pb.KafkaBookmark], wanted: Route
    ) -> None:
        fetcher = self._fetcher = self._fetcher or self._brokers.fetcher()
        committed = committed_offsets(self._member, tps)
        starts = self._choose_starts(tps, committed, bookmarks)
        offsets = {tp: _offset_to_commit(log, start) for tp, (log, start) in starts.items()}
        commit(self._member, {tp: offset for tp, offset in offsets.items() if offset != committed.get(tp)})
        if offsets:
            fetcher.incremental_assign([TopicPartition(*tp, each.offset) for tp, each in offsets.items()])
        for tp, (log, start) in starts.items():
            offset, sequence = offsets[tp].offset, offsets[tp].metadata
            bookmark = bookmarks.get(tp, pb.KafkaBookmark())
            last = bookmark.last if bookmark.sequence == sequence and bookmark.HasField("last") else None
            successor = None if is_bound(sequence) else Committed(log.end, new_sequence(log.identity))
            route, sent_before = choose_route(wanted, start, bookmark, log.end)
            is_continued = bookmark.sequence == sequence and bookmark.route.sink == str(route.sink)
            self._active[tp] = _PartitionState(
                sequence=sequence,
                committed=offset,
                fetched=offset,
                last=last,
                leader_epoch=bookmark.leader_epoch if last is not None and bookmark.HasField("leader_epoch") else None,
                successor=successor,
                route=route,
                sent_before=sent_before,
                is_handover=route != wanted,
                missing_at=bookmark.missing_at if is_continued and bookmark.HasField("missing_at") else None,
                generation=bookmark.generation + 1,
                end=log.end,
                active_at=time.monotonic(),
            )
            del self._pending[tp]
            self._set_bookmark(tp, offsets[tp])
            self._events.append(Started(tp, offset, sequence, start.lost, route))
            self._log_start(tp, start)

    def _choose_starts(
        self,
        tps: list[TopicPartitionId],
        committed: Mapping[TopicPartitionId, Committed],
        bookmarks: Mapping[TopicPartitionId, pb.KafkaBookmark],
    ) -> dict[TopicPartitionId, tuple[PartitionLog, Start]]:
        samples = {tp: each.last.offset for tp, each in bookmarks.items() if each.HasField("last")}
        logs, starts = self._brokers.logs(self._member, tps, samples), {}
        for tp in tps:
            log, bookmark = logs[tp], bookmarks.get(tp)
            if isinstance(log, KafkaError):
                self._postpone(tp, f"it can't be started: {log.str()}")
                continue
            try:
                start = choose_start(log, committed.get(tp), bookmark, from_oldest=self._brokers.from_oldest)
            except KafkaException as error:
                self._postpone(tp, f"it can't be started: {error.args[0].str()}")
                break  # one time-out is enough for a round; the remaining partitions come first in the next
            if not isinstance(start, Blocked):
                starts[tp] = log, start
                continue
            self._postpone(tp, start.reason, BLOCKED_RETRY_SECONDS)
            if start.diverged_at is not None:
                self.bookmarks[tp] = _diverged(tp, bookmark, start.diverged_at)
        return starts

    def _postpone(self, tp: TopicPartitionId, reason: str, seconds: float = 0.0) -> None:
        self.blockers[tp].set(reason)
        self._pending[tp] = time.monotonic() + (seconds or RETRY_SECONDS)

    def _log_start(self, tp: TopicPartitionId, start: Start) -> None:
        label = f"{self._blocker.subject}: {tp[0]}[{tp[1]}]"
        if start.warning:
            logger.warning("%s: %s", label, start.warning)
        if start.lost:
            logger.error("%s: up to %d records were deleted before they were read", label, start.lost)
        if start.warning or start.lost or not start.sequence:
            logger.info("%s is read from offset %d", label, start.offset)
        if (state := self._active[tp]).is_handover:
            logger.warning(
                "%s: the subscription's edit applies from offset %d. The records before it may have been sent to %s "
                "already, so they go there",
                label, state.sent_before, state.route.sink,
            )  # fmt: skip

    # ------------------------------------------------------------ fetching

    def _is_fetching(self, tp: TopicPartitionId) -> bool:
        return tp in self._active and not self._active[tp].draining

    def _fetch_records(self) -> None:
        if self._fetcher is not None and not self._unverified:
            first = self._fetcher.poll(FETCH_SECONDS_MAX)
            if first is not None:
                self._unverified.append(first)
                self._unverified += self._fetcher.consume(FETCH_RECORDS_MAX - 1, 0)
        if not self._unverified:
            return
        if time.monotonic() > self._verify_at:
            self._verify(list(self._active))
            self._verify_at = time.monotonic() + VERIFY_INTERVAL_SECONDS
        messages, self._unverified = self._unverified, []
        self._emit_events(messages)

    def _emit_events(self, messages: list[Message]) -> None:
        """Turn messages into events, up to each partition's first error. Nothing in the first loop may raise."""
        fetching = {tp: state for tp, state in self._active.items() if not state.draining}
        advanced: dict[TopicPartitionId, Message | None] = {}  # with the last record of each
        failures = []
        for message in messages:
            tp, error, offset = place_of(message), message.error(), message.offset() or 0
            if error is not None and error.code() != KafkaError._PARTITION_EOF:
                failures.append((tp, message, error))
                fetching.pop(tp, None)
            elif (state := fetching.get(tp)) is None or offset < state.fetched:
                continue
            elif state.is_handover and offset >= state.sent_before:
                self._events.append(Reached(tp, state.sent_before))
                state.fetched = state.sent_before
                advanced.setdefault(tp, None)
                del fetching[tp]
            elif error is None:
                self._events.append(message)
                state.fetched, advanced[tp] = offset + 1, message
            else:
                self._events.append(Reached(tp, offset))
                state.fetched = offset
                advanced.setdefault(tp, None)
        for tp, last in advanced.items():
            if last is not None:
                self._active[tp].last, self._active[tp].leader_epoch = digest(last), last.leader_epoch()
        for failure in failures:
            self._on_fetch_error(*failure)
        for tp in advanced:
            self._on_advance(tp)

    def _on_advance(self, tp: TopicPartitionId) -> None:
        state = self._active[tp]
        state.active_at = time.monotonic()
        if not state.draining:
            self.blockers[tp].clear()
            self._blocker.clear()
            can_rename = state.successor is not None and state.fetched >= state.successor.offset
            if can_rename or (state.is_handover and state.fetched >= state.sent_before):
                self._drain(tp)

    def _on_fetch_error(self, tp: TopicPartitionId, message: Message, error: KafkaError) -> None:
        """Restart the partition: after some errors librdkafka stops it, and after others it skips a batch."""
        if tp not in self._active:
            self._report(error)
        elif self._is_fetching(tp):
            self._drain(tp)
            if error.code() == KafkaError._AUTO_OFFSET_RESET:
                self._active[tp].diverged = self._may_have_diverged(tp, message.offset())
            else:
                self.blockers[tp].set(error.str())

    def _may_have_diverged(self, tp: TopicPartitionId, missing: int | None) -> bool:
        """Return whether a missing offset may mean that the log was truncated, rather than trimmed by retention."""
        if missing is None or missing < 0:
            return True  # librdkafka has found a truncation by comparing leader epochs
        try:
            oldest, end = checked(watermarks(self._member, self._brokers.metadata(self._member), [tp])[tp])
        except KafkaException as error:
            self.blockers[tp].set(error.args[0].str())
            return True
        # If the offset exists again, the next start compares the last record to tell a regrown log from a false alarm.
        return missing > end or (missing >= oldest and self._active[tp].last is not None)

    def _probe(self) -> None:
        """Ask what librdkafka does not report: whether a problem is over, and where the quiet partitions end."""
        quiet = [tp for tp, each in self._active.items() if time.monotonic() - each.active_at > PROBE_INTERVAL_SECONDS]
        if not (quiet or self._blocker.message):
            return
        metadata = self._brokers.metadata(self._member, PROBE_SECONDS_MAX)
        if self._blocker.message and all(topic.error is None for topic in metadata.topics.values()):
            committed_offsets(self._member, [(name, 0) for name in metadata.topics])
            self._blocker.clear()
        for tp, end in list_offsets(self._member, metadata, quiet, OFFSET_END, PROBE_SECONDS_MAX).items():
            state = self._active[tp]
            if isinstance(end, KafkaError):
                self.blockers[tp].set(end.str())
            else:
                state.end = end
                if state.unreachable:
                    self.blockers[tp].clear()
            state.unreachable = isinstance(end, KafkaError)

    # ------------------------------------------------------------ committing and stopping

    def _verify(self, tps: list[TopicPartitionId]) -> None:
        """Stop fetching the partitions whose committed offset is not one that this process wrote."""
        found = committed_offsets(self._member, tps)
        for tp in tps:
            state, committed = self._active[tp], found.get(tp, Committed(-1, ""))
            if committed.metadata != state.sequence or not state.committed <= committed.offset <= state.fetched:
                state.superseded = True
                self._drain(tp)

    def _commit(self, tps: list[TopicPartitionId]) -> None:
        """Commit the durable positions. Raises KafkaException only if the group's offsets can't be read."""
        positions = {tp: self._durable(tp) for tp in tps}
        for tp, position in positions.items():
            self._set_bookmark(tp, Committed(position, self._active[tp].sequence))
        self._verify(tps)
        offsets = {
            tp: Committed(position, self._active[tp].sequence)
            for tp, position in positions.items()
            if position > self._active[tp].committed and not self._active[tp].superseded
        }
        if self._try_commit(offsets):
            for tp, committed in offsets.items():
                self._active[tp].committed = committed.offset

    def _try_commit(self, offsets: Mapping[TopicPartitionId, Committed]) -> bool:
        """Return whether the offsets are committed. A failure, which is ordinary in a rebalance, loses nothing."""
        if not offsets:
            return True
        try:
            commit(self._member, offsets)
        except KafkaException as error:
            if not self._commit_fails:
                logger.info("%s: offsets could not be committed: %s", self._blocker.subject, error.args[0].str())
            self._commit_fails = True
            return False
        self._commit_fails = False
        return True

    def _durable(self, tp: TopicPartitionId) -> int:
        state = self._active[tp]
        position = self._position(tp, state.sequence)
        return state.committed if position is None else position

    def _set_bookmark(self, tp: TopicPartitionId, at: Committed, sent_before: int | None = None) -> None:
        state = self._active[tp]
        self.bookmarks[tp] = pb.KafkaBookmark(
            topic=tp[0],
            partition=tp[1],
            sequence=at.metadata,
            offset=at.offset,
            last=state.last,
            leader_epoch=state.leader_epoch,
            diverged=state.diverged,
            route=state.route.encode(),
            sent_before=sent_before,
            missing_at=state.missing_at,
            generation=state.generation,
        )

    def _drain(self, tp: TopicPartitionId) -> None:
        """Stop fetching a partition. Its feed continues, because Kafka may no longer have the records in it."""
        if self._is_fetching(tp):
            assert self._fetcher is not None, "it exists while a partition is fetching"
            self._active[tp].draining = True
            self._unverified = [message for message in self._unverified if place_of(message) != tp]
            self._fetcher.resume([TopicPartition(*tp)])  # a pause would outlast the assignment
            self._fetcher.incremental_unassign([TopicPartition(*tp)])

    def _finish_draining(self) -> None:
        tps = [tp for tp, each in self._active.items() if each.draining]
        tps = [tp for tp in tps if self._durable(tp) >= self._active[tp].fetched]
        self._commit(tps)
        for tp in tps:
            state = self._active[tp]
            successor = None if state.superseded or state.diverged else state.successor
            if successor is not None and state.fetched >= successor.offset:
                renamed = Committed(state.fetched, successor.metadata)
                if self._try_commit({tp: renamed}):
                    self._set_bookmark(tp, renamed)
            self._stop(tp)
            has_failed = self.blockers[tp].message or state.diverged or self._commit_fails
            self._pending[tp] = time.monotonic() + (RETRY_SECONDS if has_failed else 0.0)
        if tps and not self._active:
            self._close_fetcher()  # it may have cached the id and the leader epochs of a deleted topic

    def _stop(self, tp: TopicPartitionId) -> None:
        state, bookmark = self._active[tp], self.bookmarks[tp]
        self._set_bookmark(tp, Committed(bookmark.offset, bookmark.sequence), max(state.sent_before, state.fetched))
        del self._active[tp]
        self._events.append(Stopped(tp))

    def _close_fetcher(self) -> None:
        fetcher, self._fetcher, self._unverified = self._fetcher, None, []
        if fetcher is not None:
            fetcher.close()

    # ------------------------------------------------------------ errors

    def _report(self, error: KafkaError) -> None:
        """Report an error of the whole subscription. A time-out does not replace a known cause."""
        if not (self._blocker.message and is_timeout(error)):
            self._blocker.set(error.str())

    def _on_error(self, error: KafkaError) -> None:
        """Handle an error from librdkafka, which reports each attempt to connect."""
        if error.fatal() or error.code() == KafkaError._AUTHENTICATION:
            self._blocker.set(_ATTEMPT_DETAILS.sub("", error.str()))
        elif error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._last_error = error.str()
        elif not self._blocker.message:
            self._blocker.set(f"no Kafka broker answers: {self._last_error or error.str()}")


def _diverged(tp: TopicPartitionId, earlier: pb.KafkaBookmark | None, at: Committed) -> pb.KafkaBookmark:
    """Return the bookmark that keeps a partition blocked, with all that the earlier one knows about sent records."""
    bookmark = pb.KafkaBookmark(topic=tp[0], partition=tp[1])
    if earlier is not None:
        bookmark.CopyFrom(earlier)
    bookmark.sequence, bookmark.offset = at.metadata, at.offset
    bookmark.diverged, bookmark.initial, bookmark.restored = True, False, False
    return bookmark


def _offset_to_commit(log: PartitionLog, start: Start) -> Committed:
    """Return the offset and sequence name to commit. A name that does not identify its log is replaced at once if no
    record can have been sent after the offset.
    """
    keeps_name = start.sequence and (is_bound(start.sequence) or start.offset < log.end)
    return Committed(start.offset, start.sequence if keeps_name else new_sequence(log.identity))
