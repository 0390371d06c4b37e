"""Restores an archive into a new data directory, offline.

::

    for each partition: download a snapshot ─▶ replay all logs to the cut ─▶ is a snapshot ahead of the cut?
                              ▲                                                    │ yes: take an older one
                              └────────────────────────────────────────────────────┘
    then: is it complete? ─▶ pause the tables ─▶ repartition, if asked ─▶ write a WAL that continues after them

The restored node is the only member of every group, and the cluster copies the data to the other nodes. Restoring on
each node instead would make replicas that differ whenever the nodes see different objects.

Memory is bounded by one decoded chunk for each partition, the chunks that are read ahead, and the changes that are not
yet written back.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from holdfast_cluster.core.backup.archive import Archive, GroupArchive, Snapshot, SnapshotId
from holdfast_cluster.core.backup.chunk_stream import AHEAD_BYTES_MAX
from holdfast_cluster.core.backup.completeness import Completeness, GroupEnd, judge, latest_restorable_ms, no_record
from holdfast_cluster.core.backup.downloads import LARGE, Downloads
from holdfast_cluster.core.backup.log_reader import ArchivedLog, archived_end, format_time
from holdfast_cluster.core.backup.object_store import BackupError, BadObject, StoreUnavailable
from holdfast_cluster.core.backup.record import failed_listing, read_contents
from holdfast_cluster.core.backup.repartition import repartition
from holdfast_cluster.core.config.config import Config
from holdfast_log.node.founding import TERM_MARGIN, NewWal, new_directory
from holdfast_log.node.succession import write_generation
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import PUBLIC_LOG_FIRST, group_name, public_log_group
from holdfast_log.wal.identity import RESTORED, NodeIdentity
from holdfast_partition_processor.machine.audit import record_event
from holdfast_partition_processor.machine.cut import Replay, ahead_of_cut, blocked_forever, replay_to_cut
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.machine.invocation.spills import read_queues
from holdfast_partition_processor.machine.limits.rules import read_rules
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import start_new_history
from holdfast_partition_processor.model.cluster.pause import mark_paused
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms

PENDING_BYTES_MAX = 32 * 1024 * 1024
"""Replayed changes that all partitions together hold in memory before they are written back."""

KAFKA_BOOKMARKS = b"kafka/bookmarks/"


class NotRestorable(BackupError):
    """The requested time can't be restored. ``latest_ms`` is the latest earlier time that can, if any."""

    def __init__(self, problems: list[str], latest_ms: int | None, *, has_remainder: bool = False) -> None:
        advice = "no earlier time can be restored"
        if latest_ms is not None:
            advice = f"the latest time that can still be restored is --until {format_time(latest_ms)}"
        remainder = ["`holdfast restore --allow-incomplete` restores what there is"] if has_remainder else []
        super().__init__("; ".join([*problems, *remainder, advice]))
        self.latest_ms = latest_ms


@dataclass
class RestoredGroup:
    number: int
    index: int
    """The last entry of the archived log that was restored."""
    time_ms: int
    """The time of that entry, or of the snapshot if no entry followed it."""
    snapshot_ms: int
    waits_for: int | None = None
    """The partition whose restored log lacks something on which this partition's next entry depends."""
    has_unknown_times: bool = False
    """Whether a public log was cut among records whose times are unknown, and so may have too many or too few."""


@dataclass
class Restored:
    groups: list[RestoredGroup] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    """The damaged objects for which others stood in, such as a snapshot that was replaced by an older one."""
    complete_until_ms: int = 0
    """The restore has all that was acknowledged before this time; 0 if the archive has no record to prove any."""
    missing: list[str] = field(default_factory=list)
    """What an incomplete restore lacks."""
    failed_listing: str = ""
    """Why the restore has found no record, if the store's listing is the cause."""
    reached: dict[int, int] = field(default_factory=dict)
    """By group, the last entry that was restored, including those of Raft itself, which hold no commands."""
    running: int = 0
    """The invocations that were running at the cut."""
    bookmarks: list[pb.KafkaBookmarks] = field(default_factory=list)


async def restore(
    archive: Archive,
    config: Config,
    until_ms: int | None,
    progress: Callable[[str], None],
    *,
    allow_incomplete: bool = False,
) -> Restored:
    """Restore the latest consistent state up to ``until_ms`` into the node's data directory.

    ``config`` may have a multiple of the archive's number of partitions.

    It blocks the event loop. Raises BackupError, LogError, StoreError or OSError, after deleting what it wrote. Ending
    before ``until_ms`` or before the archive's record is such an error, unless ``allow_incomplete`` is set.
    """
    status = _Status(progress)
    with new_directory(Path(config.node.data_dir)), closing(Downloads(status.repeat)) as downloads:
        return await _Restore(
            archive, config, until_ms, status.show, downloads, allow_incomplete=allow_incomplete
        ).run()


class _Status:
    """Reports progress, and lets Ctrl-C end a restore at those moments, although it blocks the event loop."""

    def __init__(self, progress: Callable[[str], None]) -> None:
        self._progress = progress
        self._task = asyncio.current_task()
        self._text = ""

    def show(self, text: str) -> None:
        self._text = text
        self.repeat()

    def repeat(self) -> None:
        if self._task is not None and self._task.cancelling():
            raise asyncio.CancelledError
        if self._text:
            self._progress(self._text)


async def _close(store: LmdbStore) -> None:
    try:
        await asyncio.sleep(0)  # A cancellation that `_Status` has acted on is still due, and must not hit the closing.
    finally:
        await store.close()


class _Restore:
    def __init__(
        self,
        archive: Archive,
        config: Config,
        until_ms: int | None,
        progress: Callable[[str], None],
        downloads: Downloads,
        *,
        allow_incomplete: bool,
    ) -> None:
        self._archive = archive
        # This comes first, because a running cluster's record must not be ahead of us.
        self._contents = downloads.call(partial(read_contents, archive))
        self._config = config
        self._partitions = self._contents.manifest.partitions
        self._directory = Path(config.node.data_dir)
        self._until_ms = until_ms
        self._allow_incomplete = allow_incomplete
        self._progress = progress
        self._downloads = downloads
        self._result = Restored(damaged=list(self._contents.damaged))
        self._candidates: dict[int, list[SnapshotId]] = {}  # By group, the snapshots still to be tried; newest last.
        self._earliest_ms = 0  # The time of the oldest snapshot that every group has.
        self._earlier_ends: dict[int, GroupEnd] = {}  # Where public logs would end with an older snapshot.

    async def run(self) -> Restored:
        self._result.failed_listing = self._downloads.call(partial(failed_listing, self._archive, self._contents))
        try:
            return await self._restore()
        except BackupError as error:
            if self._result.failed_listing and not self._allow_incomplete:  # The missing record may have caused it.
                raise StoreUnavailable(self._result.failed_listing) from error
            raise

    async def _restore(self) -> Restored:
        self._list_snapshots()
        while True:
            async with AsyncExitStack() as stack:
                opened = [await self._open_partition(number, stack) for number in range(self._partitions)]
                stores, logs, replays = zip(*opened, strict=True)
                await self._replay(stores, logs, replays)
                for store, log, replay in opened:
                    log.entry_ms = replay.time_ms or min(store.time_ms, log.snapshot_id.time_ms)
                ahead = ahead_of_cut(replays)
                # A log that ends too early makes the others' snapshots seem ahead. Older ones would not help.
                if ahead and not self._fails_for_bad_log(logs, replays):
                    self._take_older_snapshots(ahead)
                    continue
                await self._finish(stores, logs, replays)
                return self._result

    def _list_snapshots(self) -> None:
        for group in map(self._archive.group, self._contents.groups):
            chain = self._contents.chain(group.number)
            snapshots = self._downloads.call(partial(group.snapshots, None if chain is None else chain.snapshot))
            if not snapshots:
                name = group_name(group.number)
                raise BackupError(f"{self._archive.url} has no complete snapshot of {name}{self._archive.as_listed}")
            if group.number >= PUBLIC_LOG_FIRST and snapshots[0].applied_index == 0:
                snapshots.insert(
                    0, SnapshotId(applied_index=0, time_ms=0, token="")
                )  # The log's start, which needs no object.
            self._earliest_ms = max(self._earliest_ms, min(id.time_ms for id in snapshots))
            self._candidates[group.number] = [
                id for id in snapshots if self._until_ms is None or id.time_ms <= self._until_ms
            ]
        if not all(self._candidates.values()):
            raise BackupError(f"the earliest time that can be restored is {format_time(self._earliest_ms)}")

    def _take_older_snapshots(self, partitions: set[int]) -> None:
        for number in partitions:
            id = self._candidates[number].pop()
            if not self._candidates[number]:
                raise BackupError(
                    f"the oldest snapshot of partition {number}, of {format_time(id.time_ms)}, is ahead of the other "
                    "partitions at that time; choose a later time, or wait for `holdfast backup now`"
                )

    def _load_snapshot(self, group: GroupArchive, load: Callable[[SnapshotId, Snapshot], None]) -> ArchivedLog:
        """Pass the newest intact snapshot to ``load``, and return the log after it."""
        candidates = self._candidates[group.number]
        while candidates:
            id = candidates[-1]
            try:
                snapshot = Snapshot(chunk_first=1, required_index=0)
                if id.token:
                    snapshot = self._downloads.call(partial(group.snapshot, id))
                load(id, snapshot)
            except BadObject as error:
                self._result.damaged.append(str(error))
                candidates.pop()
            else:
                # The partitions are replayed together, and the public logs one after another.
                ahead_bytes = AHEAD_BYTES_MAX // (self._partitions if group.number < PUBLIC_LOG_FIRST else 2)
                chain = self._contents.chain(group.number)
                return ArchivedLog(
                    group=group,
                    snapshot_id=id,
                    snapshot=snapshot,
                    until_ms=self._until_ms,
                    downloads=self._downloads,
                    ahead_bytes=ahead_bytes,
                    recorded_last=0 if chain is None else chain.last,
                )
        raise NotRestorable(self._result.damaged, None)

    # ------------------------------------------------------------ partitions

    async def _open_partition(self, number: int, stack: AsyncExitStack) -> tuple[LmdbStore, ArchivedLog, Replay]:
        group, tables = self._archive.group(number), self._directory / "partitions" / str(number)
        if tables.exists():
            shutil.rmtree(tables)
        tables.mkdir(parents=True)

        def download(id: SnapshotId, snapshot: Snapshot) -> None:
            with open(os.open(tables / "data.mdb", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                for part in range(snapshot.parts):
                    self._progress(f"partition {number}: downloading part {part + 1} of {snapshot.parts}")
                    file.write(self._downloads.call(partial(group.part, id, part), LARGE))
                file.flush()
                os.fsync(file.fileno())

        log = self._load_snapshot(group, download)
        key = group.snapshot_key(log.snapshot_id)
        try:
            store = LmdbStore.open(tables, partition=number)
        except StoreError as error:
            raise self._archive.bad(key, f"can't be opened: {error}") from error
        stack.push_async_callback(_close, store)
        if store.durable_index != log.snapshot_id.applied_index:
            raise self._archive.bad(key, f"is damaged: its tables are those after entry {store.durable_index}")
        return store, log, Replay(number, self._partitions, store, log.batches(), log.snapshot.deployments)

    async def _replay(
        self, stores: tuple[LmdbStore, ...], logs: tuple[ArchivedLog, ...], replays: tuple[Replay, ...]
    ) -> None:
        for count, replay in enumerate(replay_to_cut(replays, self._until_ms)):
            store = stores[replay.partition]
            if store.pending_bytes > PENDING_BYTES_MAX // self._partitions:
                await store.flush(replay.index)
            if count % 256 == 0:
                share = self._replayed_share(logs, replays)
                estimate = "" if share is None else f" (about {share:.0%})"
                self._progress(f"replayed {count:,} entries, up to {format_time(replay.time_ms)}{estimate}")

    def _replayed_share(self, logs: tuple[ArchivedLog, ...], replays: tuple[Replay, ...]) -> float | None:
        """Estimate how far the replay is: in time if it has a time to reach, else in the entries up to the record."""
        record, done, total = self._contents.record, 0, 0
        for log, replay in zip(logs, replays, strict=True):
            if self._until_ms is not None:
                start, goal = log.snapshot_id.time_ms, self._until_ms
                position = goal if replay.next is None else replay.next[1].now_ms
            elif record is not None and replay.partition in record.groups:
                start, goal = log.snapshot_id.applied_index, record.groups[replay.partition].index
                position = replay.index
            else:
                return None
            done, total = done + max(0, min(position, goal) - start), total + max(0, goal - start)
        return done / total if total else None

    # ------------------------------------------------------------ the new directory

    def _record_restore(self, store: LmdbStore) -> None:
        until = "" if self._until_ms is None else f" until_ms={self._until_ms}"
        target = f"archive={self._archive.url.rpartition('/')[2]!r}{until} partitions={self._config.node.partitions}"
        detail = "later changes, their records and later erasures are undone"
        record_event(store, wall_clock_ms(), "ClusterRestored", target, detail)

    async def _finish(
        self,
        stores: tuple[LmdbStore, ...],
        logs: tuple[ArchivedLog, ...],
        replays: tuple[Replay, ...],
    ) -> None:
        """Write the WAL, and prepare the tables for the new cluster. Raises NotRestorable."""
        node = self._config.node
        indexes = [max(replay.index, log.snapshot_id.applied_index) for log, replay in zip(logs, replays, strict=True)]
        # Tables hold indexes as versions, also those of partition 0. New versions must be higher than all of them.
        rule_books = [read_rules(store, None) for store in stores]
        start_index = 1 + max(*indexes, 0, *(book.version for book in rule_books if book is not None))
        wal = NewWal(
            FileDisk(),
            str(self._directory),
            NodeIdentity(node.cluster, node.name),
            partitions=node.partitions,
            voters=[node.name],
            term=max(log.term for log in logs) + TERM_MARGIN,
            segment_bytes=self._config.log.segment_size_bytes,
        )
        with closing(wal):
            public_logs = [self._copy_public_log(number, wal) for number in range(self._config.log.public_logs)]
            self._require_complete(self._ends(logs, replays) | {end.number: end for end in public_logs if end})
            self._record_restore(stores[CATALOG_PARTITION])
            for store, log, replay, index in zip(stores, logs, replays, indexes, strict=True):
                group = RestoredGroup(replay.partition, index, log.time_ms, log.snapshot_id.time_ms, replay.waits_for)
                self._result.groups.append(group)
                self._result.running += sum(1 for _ in store.scan(t.RUNNING, b""))
                self._result.running += sum(queue.length for queue in read_queues(store) if not queue.name.awaits_app)
                start_new_history(store, self._partitions, wall_clock_ms())
                mark_paused(store, wall_clock_ms())
                store.time_ms = max(store.time_ms, replay.time_ms)
                await store.flush(start_index)
            for name, content in stores[CATALOG_PARTITION].scan(t.DOCUMENTS, b""):
                if name.startswith(KAFKA_BOOKMARKS):
                    self._result.bookmarks.append(pb.KafkaBookmarks.FromString(content))
            start_index = await repartition(
                self._directory, stores, node.partitions,
                index=start_index, now_ms=wall_clock_ms(), progress=self._progress,
            )  # fmt: skip
            for partition in range(node.partitions):
                wal.start_group(partition, start_index)
            wal.finish()
        (self._directory / RESTORED).touch(mode=0o600)
        write_generation(FileDisk(), str(self._directory), wall_clock_ms())
        self._result.groups.sort(key=lambda group: group.number)

    def _copy_public_log(self, number: int, wal: NewWal) -> GroupEnd | None:
        """Write a public log's entries into the WAL. A log that the archive lacks is new, and starts empty."""
        group = public_log_group(number)
        if group not in self._candidates:
            wal.start_group(group, 0)
            self._result.groups.append(RestoredGroup(group, index=0, time_ms=0, snapshot_ms=0))
            return None
        log = self._load_snapshot(self._archive.group(group), lambda id, snapshot: None)
        index = log.snapshot_id.applied_index
        wal.start_group(group, index)
        for entries in log.entries_until_cut():
            wal.append(group, entries)
            index = entries[-1].index
            self._progress(f"log {number}: restored up to entry {index:,}")
        if log.lacks_required_entries and (older := self._read_from_older_snapshot(group, log)):
            if (older.snapshot_id.applied_index, older.index) == (log.snapshot_id.applied_index, log.index):
                log = older  # It has the entries that were just written.
            else:
                self._earlier_ends[group] = self._end(group, older, older.index)
        self._result.groups.append(
            RestoredGroup(group, index, log.time_ms, log.snapshot_id.time_ms, has_unknown_times=log.has_unknown_times)
        )
        return self._end(group, log, log.index, passed_until=log.passed_until)

    def _read_from_older_snapshot(self, group: int, log: ArchivedLog) -> ArchivedLog | None:
        """Read a public log from the newest snapshot that does not need the bad object at which ``log`` has ended."""
        candidates, older = self._candidates[group], log
        while older.lacks_required_entries:
            candidates.pop()
            if not candidates:
                return None
            older = self._load_snapshot(self._archive.group(group), lambda id, snapshot: None)
            older.problem = log.problem
            if older.snapshot.required_index <= log.index:
                for entries in older.entries_until_cut():
                    self._progress(f"{group_name(group)}: checking an earlier state at entry {entries[-1].index:,}")
        return older

    # ------------------------------------------------------------ completeness

    def _ends(self, logs: tuple[ArchivedLog, ...], replays: tuple[Replay, ...]) -> dict[int, GroupEnd]:
        ends, blocked = {}, blocked_forever(replays)
        for number, (log, replay) in enumerate(zip(logs, replays, strict=True)):
            if replay.next is None:
                ends[number] = self._end(number, log, log.index)
                continue
            index, batch = replay.next
            end = self._end(number, log, index - 1, waits_for=replay.waits_for, passed_until=replay.waits_for is None)
            ends[number] = replace(end, is_blocked=replay in blocked, next_ms=batch.now_ms)
        return ends

    def _end(
        self, number: int, log: ArchivedLog, index: int, *, waits_for: int | None = None, passed_until: bool = False
    ) -> GroupEnd:
        archived_index = archived_ms = 0
        if log.problem or waits_for is not None:
            find_end = partial(archived_end, self._archive.group(number), log.snapshot.chunk_first)
            archived_index, archived_ms = self._downloads.call(find_end, LARGE)
        return GroupEnd(
            number=number,
            index=index,
            time_ms=-1 if log.lacks_required_entries else log.time_ms,
            entry_ms=log.entry_ms,
            passed_until=passed_until,
            problem=log.problem,
            waits_for=waits_for,
            archived_index=archived_index,
            archived_ms=archived_ms,
        )

    def _judge(self, ends: Mapping[int, GroupEnd]) -> Completeness:
        return judge(ends, self._contents.record, self._until_ms, predates_records=self._contents.predates_records)

    def _fails_for_bad_log(self, logs: tuple[ArchivedLog, ...], replays: tuple[Replay, ...]) -> bool:
        """Return whether `_require_complete` is certain to raise, because of a gap or a bad chunk."""
        problems = tuple(log.problem for log in logs if log.problem)
        if self._allow_incomplete or not problems:
            return False
        return any(line.startswith(problems) for line in self._judge(self._ends(logs, replays)).missing)

    def _require_complete(self, ends: dict[int, GroupEnd]) -> None:
        reached_ms, missing = self._judge(ends)
        has_remainder = reached_ms >= 0
        if missing and not (self._allow_incomplete and has_remainder):
            possible_ms = latest_restorable_ms(ends | self._earlier_ends, self._judge)
            latest_ms = possible_ms if possible_ms >= self._earliest_ms else None
            missing = [no_record(self._archive.as_listed) if line == no_record() else line for line in missing]
            raise NotRestorable([*self._result.damaged, *missing], latest_ms, has_remainder=has_remainder)
        self._result.missing = missing
        self._result.reached = {number: end.index for number, end in ends.items()}
        self._result.complete_until_ms = 0 if self._contents.record is None else reached_ms
