"""Uploads the committed entries and the snapshots of one group, for one term of its leader.

The archive is the only record of progress: a new leader, or one whose request failed, reads the last chunk and
continues after it. Nothing is added to the log, and no call waits for the store. The leader retains the entries that it
has not uploaded, up to a limit. If they were trimmed anyway, it records a gap and closes it with a new snapshot.

Chunks and snapshots have a task each, so that a large snapshot does not increase the lag.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile

from holdfast_cluster.core.backup.archive import (
    CHUNK_BYTES,
    Archive,
    ArchivedEntry,
    Chunk,
    GroupArchive,
    Snapshot,
    SnapshotId,
)
from holdfast_cluster.core.backup.object_store import BackupError, BadObject
from holdfast_cluster.core.backup.retention import SNAPSHOTS_BEFORE_HORIZON, delete_expired, expired
from holdfast_cluster.core.backup.snapshot_sources import SnapshotSource
from holdfast_cluster.core.backup.threads import StoreThreads
from holdfast_cluster.core.config.config import BackupConfig
from holdfast_log.node.replica import Replica
from holdfast_log.types import PUBLIC_LOG_FIRST, Entry, EntryKind, LogError
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_proto.system.back_off import BackOff

logger = logging.getLogger(__name__)

RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.25, 5.0
SNAPSHOT_RETRY_SECONDS_MAX = 60.0
"""Each attempt copies the tables, so snapshots are retried less often than chunks."""
CHECK_SECONDS = 60.0
"""Interval at which the newest snapshot is looked up, to notice an emptied store. A flush looks it up too."""
RETENTION_SECONDS = 3_600.0
"""Interval at which expired objects are deleted, in addition to after each snapshot."""
SNAPSHOT_LOG_BYTES_MIN = 8 * 1024 * 1024
SNAPSHOT_LOG_SHARE = 0.25
"""A snapshot is due early when the chunks since the last one exceed both the size above and this share of that
snapshot. Replaying an invocation takes over ten times as long as copying it, so a smaller share shortens a restore,
and a larger one saves CPU time on the node."""
REPAIR_SECONDS = 600.0
"""Shortest time between two snapshots that replace objects which can't be read back. The next may fare no better."""
COMMIT_TIMES_MAX = 20_000
"""Commit times held for entries that wait for the store. Beyond this, every second one is dropped."""
RECENT_COMMITS_MAX = 20_000
"""Commit times of a public log that are kept after their upload, in case their chunk is lost."""
FLUSHES_MAX = 64
UPLOADS_MAX = 4
"""Chunks that a node holds in memory at a time."""


@dataclass
class Shared:
    """The resources that the archivers of one node share."""

    config: BackupConfig
    clock_ms: Callable[[], int]
    open_archive: Callable[[], Awaitable[Archive]]
    threads: StoreThreads = field(default_factory=StoreThreads)
    uploads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(UPLOADS_MAX))
    uploaded_bytes: int = 0
    failures: int = 0
    gaps: int = 0


class Archiver:
    def __init__(self, replica: Replica, source: SnapshotSource, shared: Shared) -> None:
        self.term = replica.term
        self.archived_index = 0
        """The archive has the entries up to this index, apart from gaps."""
        self.snapshots: list[SnapshotId] = []
        self._replica = replica
        self._source = source
        self._shared = shared
        self._group: GroupArchive | None = None  # None until the end of the archive is known.
        self._gapless_after = 0
        self._newest: Snapshot | None = None
        self._bytes_since_snapshot = 0
        self._commit_times: deque[tuple[int, int]] = deque()  # As in `Chunk`, for the entries not yet archived.
        self._recent_commits: deque[tuple[int, int]] = deque(maxlen=RECENT_COMMITS_MAX)  # Empty for a partition.
        self._untimed_index = replica.delivered  # `_commit_times` lacks the real times of the entries up to here.
        self._unprotected_since_ms: int | None = shared.clock_ms()  # Since when a snapshot has been missing.
        self._problems: dict[str, str] = {}  # By task.
        self._flushes: dict[bytes, int] = {}  # By flush id, the entry to wait for.
        self._upload_now = asyncio.Event()
        self._changed = asyncio.Event()
        self._retention_due = self._check_due = self._repair_due = 0.0
        self._doubts_end = False  # Whether to read the archive's end again before the next upload.
        self._bad_chunk = 0  # The first index of a chunk to upload again if it is lost, or 0.
        self._doubted_snapshot: SnapshotId | None = None  # A snapshot is due while this one is the newest.
        self._tasks = [
            asyncio.create_task(self._repeat("uploading the log", self._upload_log, RETRY_SECONDS_MAX)),
            asyncio.create_task(self._repeat("snapshots", self._maintain_snapshots, SNAPSHOT_RETRY_SECONDS_MAX)),
        ]

    def cancel(self) -> list[asyncio.Task[None]]:
        """Stop uploading, and return the tasks that are ending."""
        for task in self._tasks:
            task.cancel()
        return self._tasks

    def note_commits(self) -> None:
        """Record the time at which the entries delivered so far were committed. Call this several times a second."""
        times, index = self._commit_times, self._replica.delivered
        recent, now_ms = self._recent_commits, self._shared.clock_ms()
        if self._replica.partition >= PUBLIC_LOG_FIRST and (not recent or index > recent[-1][0]):
            recent.append((index, now_ms))
        if index > (times[-1][0] if times else self.archived_index):
            if len(times) >= COMMIT_TIMES_MAX:
                self._commit_times = times = deque(list(times)[::2])
            times.append((index, now_ms))

    # ------------------------------------------------------------ status

    @property
    def problem(self) -> str:
        """The last error of a task that has not succeeded since; empty if there is none."""
        return next(iter(self._problems.values()), "")

    @property
    def restorable_from_ms(self) -> int:
        """The earliest time from which all later ones can be restored; 0 while a snapshot is missing."""
        return next((id.time_ms for id in self.snapshots if id.applied_index >= self._gapless_after), 0)

    @property
    def lag_ms(self) -> int:
        """The age of the oldest committed entry that a restore would lack."""
        now = self._shared.clock_ms()
        oldest = self._commit_times[0][1] if self._commit_times else now
        return now - min(oldest, self._unprotected_since_ms or now)

    @property
    def committed_index(self) -> int:
        return self._replica.delivered

    async def confirmed_index(self) -> int:
        """Return an index up to which the log has all that was acknowledged before this call. Raises LogError."""
        confirmed: asyncio.Future[LogError | None] = asyncio.get_running_loop().create_future()
        self._replica.confirm_read(lambda error: None if confirmed.done() else confirmed.set_result(error))
        if (error := await confirmed) is not None:
            raise error
        return self._replica.delivered

    def repair(self, snapshot_ms: int, bad_chunk: int = 0) -> None:
        """React to a failure to read back the snapshot of that time, or the log after it.

        Lost chunks are uploaded again if the log still has their entries. Otherwise only a new snapshot helps."""
        now = asyncio.get_running_loop().time()
        self._doubts_end, self._bad_chunk = True, bad_chunk
        self._upload_now.set()
        if self.snapshots and self.snapshots[-1].time_ms == snapshot_ms and now >= self._repair_due:
            self._doubted_snapshot, self._repair_due = self.snapshots[-1], now + REPAIR_SECONDS

    async def flush(self, flush_id: bytes) -> None:
        """Return when the archive can restore all that was acknowledged before the first call with this id.

        A repeated call thus waits for the same entry, and a slow store eventually gets there. Raises LogError.
        """
        if flush_id not in self._flushes:
            index = await self.confirmed_index()
            self._flushes = dict([*self._flushes.items(), (flush_id, index)][-FLUSHES_MAX:])
            self._check_due = 0.0
        self._upload_now.set()
        while not self._check_due:
            await self._changed.wait()
        await self.upload_up_to(self._flushes[flush_id])
        while not self.restorable_from_ms:
            await self._changed.wait()

    async def upload_up_to(self, index: int) -> None:
        """Upload without waiting for the interval, and return when the archive has the entry."""
        self._upload_now.set()
        while self._group is None or self.archived_index < index:
            await self._changed.wait()

    def _notify(self) -> None:
        if self.restorable_from_ms:
            self._unprotected_since_ms = None
        self._changed.set()
        self._changed.clear()

    async def _repeat(self, task: str, step: Callable[[], Awaitable[None]], retry_seconds_max: float) -> None:
        """Run ``step`` forever. A failure is reported, and retried after a wait that doubles."""
        name, back_off = self._replica.name, BackOff(RETRY_SECONDS_MIN, retry_seconds_max)
        while True:
            try:
                await step()
            except Exception as error:
                is_bug = not isinstance(error, BackupError | LogError | StoreError | OSError)
                if task not in self._problems:
                    logger.warning("backup of %s: %s; retrying", name, error, exc_info=is_bug)
                self._problems[task] = str(error) or repr(error)
                self._shared.failures += 1
                await asyncio.sleep(back_off.next_pause())
            else:
                back_off.reset()
                if self._problems.pop(task, None) and not self._problems:
                    logger.info("backup of %s works again", name)

    # ------------------------------------------------------------ the log

    async def _upload_log(self) -> None:
        """Wait for the next interval, and upload the entries that are committed by then."""
        if self._group is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._shared.config.interval_ms / 1_000):
                    await self._upload_now.wait()
        self._upload_now.clear()
        if self._doubts_end:
            self._group, self._doubts_end = None, False
        try:
            if self._group is not None and asyncio.get_running_loop().time() >= self._check_due:
                await self._check_snapshot(self._group)
            if self._group is None:
                await self._find_end()
            assert self._group is not None
            self.note_commits()
            last = self._replica.delivered
            while self.archived_index < last:
                async with self._shared.uploads:
                    await self._upload_chunk(self._group, last)
        except Exception:
            self._group = None
            raise

    async def _check_snapshot(self, group: GroupArchive) -> None:
        """Forget the archive's end if its newest snapshot has vanished."""
        if self.snapshots and self.snapshots[-1] not in await self._shared.threads.run(group.snapshots):
            self._group = None
        self._check_due = asyncio.get_running_loop().time() + CHECK_SECONDS
        self._notify()

    async def _find_end(self) -> None:
        """Read where the archive ends, and which snapshots it has."""
        group, run = (await self._shared.open_archive()).group(self._replica.partition), self._shared.threads.run
        had_snapshots = bool(self.snapshots)  # The other task may store the first one during the listing.
        snapshots, newest = await run(group.snapshots), None
        if had_snapshots and not snapshots:
            logger.warning("backup of %s: its snapshots have vanished from %s, so no earlier time can be restored",
                           self._replica.name, group.archive.url)  # fmt: skip
            self._shared.gaps += 1
            self.snapshots = []
        try:
            newest = await run(group.snapshot, snapshots[-1]) if snapshots else None
        except BadObject as error:
            logger.warning("%s; taking a new snapshot", error)
            snapshots = []
        chunks = await run(lambda: list(group.chunks(1 if newest is None else newest.chunk_first)))
        async with self._shared.uploads:
            if chunks:
                await self._adopt(group, chunks[-1][0])
            else:
                self.archived_index = self._gapless_after = 0
        self.snapshots, self._newest, self._group = snapshots, newest, group
        self._bytes_since_snapshot = sum(size for _, size in chunks)
        self._check_due = asyncio.get_running_loop().time() + CHECK_SECONDS
        self._notify()

    async def _adopt(self, group: GroupArchive, first: int) -> None:
        """Continue after a chunk that is in the store, if it agrees with this log. Raises BackupError if not."""
        replica = self._replica
        try:
            chunk = await self._shared.threads.run(group.chunk, first)
        except BadObject as error:
            raise BackupError(f"{error}; delete that object, and the backup continues before it") from error
        agrees = chunk.last <= replica.delivered
        if agrees and chunk.entries and chunk.last >= replica.first_index:
            agrees = _archived((await self._read(chunk.last, chunk.last))[0]) == chunk.entries[-1]
        if not agrees:
            raise BackupError(
                f"{group.archive.url} has an entry {chunk.last} that this node's log lacks. If the cluster was started "
                "from copies of its disks, set backup.url to a new location"
            )
        self._advance(chunk)

    async def _upload_chunk(self, group: GroupArchive, last: int) -> None:
        first, trimmed = self.archived_index + 1, self._replica.first_index - 1
        if first <= trimmed:
            chunk = Chunk(first, trimmed, gapless_after=trimmed)
        else:
            entries = await self._read(first, last)
            last = entries[-1].index
            times = list(takewhile(lambda pair: pair[0] < last, self._commit_times))
            times.append(self._commit_times[len(times)])
            unknown_until_ms = 0
            untimed = [e.index for e in entries if e.index <= self._untimed_index and e.kind is EntryKind.NORMAL]
            if untimed and (remembered := self._remembered_times(first, last)):
                times = remembered
            elif untimed and self._recent_commits:
                unknown_until_ms = next(time_ms for index, time_ms in times if index >= untimed[-1])
            chunk = Chunk(
                first=first,
                last=last,
                gapless_after=self._gapless_after,
                entries=list(map(_archived, entries)),
                commit_times=times,
                times_unknown_until_ms=unknown_until_ms,
            )
        size = await self._shared.threads.run(group.add_chunk, chunk)
        if size is None:
            await self._adopt(group, first)
            return
        if not chunk.entries and first > 1:
            self._shared.gaps += 1
            logger.warning("backup of %s: entries %d to %d are not in the archive, and the log no longer has them; "
                           "a new snapshot closes the gap", self._replica.name, first, trimmed)  # fmt: skip
        self._shared.uploaded_bytes += size
        self._bytes_since_snapshot += size
        self._advance(chunk)

    def _remembered_times(self, first: int, last: int) -> list[tuple[int, int]]:
        """Return the commit times of these entries of a public log, or nothing if some are older than all it knows."""
        if not self._recent_commits or first <= self._recent_commits[0][0]:
            return []
        later = [pair for pair in self._recent_commits if pair[0] >= first]
        return later[: 1 + sum(index < last for index, _ in later)]

    def _advance(self, chunk: Chunk) -> None:
        self._untimed_index = max(self._untimed_index, chunk.last)
        self.archived_index, self._gapless_after = chunk.last, chunk.gapless_after
        times = self._commit_times
        if not self.restorable_from_ms and self._unprotected_since_ms is None:
            self._unprotected_since_ms = times[0][1] if times else self._shared.clock_ms()
        while times and times[0][0] <= chunk.last:
            times.popleft()
        self._notify()

    async def _fill_hole(self, group: GroupArchive, first: int) -> bool:
        """Upload the entries from ``first`` to the next stored chunk again, and return whether the log had them all.

        A public log depends on this, since its snapshots replace no entries. Entries whose commit times are forgotten
        get the earliest possible one, so that no restore lacks a record that was acknowledged in time.
        """
        run, is_complete = self._shared.threads.run, True
        end = await run(lambda: next((start for start, _ in group.chunks(first)), first))
        if end == first:  # The chunk exists, or the hole is at the end, where `_upload_log` continues.
            return False
        time_ms = await run(_commit_time_before, group, first)
        while first < end:
            async with self._shared.uploads:
                if (trimmed := min(self._replica.first_index, end) - 1) >= first:
                    chunk, is_complete = Chunk(first, trimmed, gapless_after=trimmed), False
                else:
                    entries = await self._read(first, end - 1)
                    last = entries[-1].index
                    times, unknown_until_ms = self._remembered_times(first, last), 0
                    if not times:
                        times, unknown_until_ms = [(last, time_ms)], self._shared.clock_ms()
                    archived = list(map(_archived, entries))
                    chunk = Chunk(
                        first=first,
                        last=last,
                        gapless_after=self._gapless_after,
                        entries=archived,
                        commit_times=times,
                        times_unknown_until_ms=unknown_until_ms,
                    )
                if (size := await run(group.add_chunk, chunk)) is None:
                    return False
            self._shared.uploaded_bytes += size
            first = chunk.last + 1
        logger.warning("backup of %s: filled the place of lost objects before entry %d", self._replica.name, end)
        return is_complete

    async def _read(self, first: int, last: int) -> Sequence[Entry]:
        """Read entries from the WAL: at least the first, and as many as fit a chunk."""
        read: asyncio.Future[Sequence[Entry]] = asyncio.get_running_loop().create_future()

        def done(entries: Sequence[Entry] | None, error: BaseException | None) -> None:
            if read.cancelled():
                return
            if entries is None:
                assert error is not None
                read.set_exception(error)
            else:
                read.set_result(entries)

        self._replica.read(first, last + 1, CHUNK_BYTES, done)
        return await read

    # ------------------------------------------------------------ snapshots

    async def _maintain_snapshots(self) -> None:
        """Take a snapshot or delete expired objects if either is due; otherwise wait for a change."""
        group, shared, now = self._group, self._shared, asyncio.get_running_loop().time()
        if group is not None and self._bad_chunk:
            first, self._bad_chunk = self._bad_chunk, 0
            if await self._fill_hole(group, first):
                self._doubted_snapshot, self._repair_due = None, now
        elif group is not None and self._snapshot_is_due():
            await self._take_snapshot(group)
            self._retention_due = now
        elif group is not None and now >= self._retention_due:
            horizon_ms = shared.clock_ms() - shared.config.retention_ms
            self.snapshots = self.snapshots[expired(self.snapshots, horizon_ms) :]  # A failed request may delete too.
            if not await shared.threads.run(delete_expired, group, horizon_ms):
                remaining = await shared.threads.run(group.snapshots)
                # The newest snapshot never expires. If it is gone, `_check_snapshot` must find that out.
                self.snapshots = [id for id in self.snapshots[:-1] if id in remaining] + self.snapshots[-1:]
                seconds = shared.config.retention_ms / 1_000 if self._erased_snapshots() else RETENTION_SECONDS
                self._retention_due = now + min(seconds, RETENTION_SECONDS)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(CHECK_SECONDS, shared.config.snapshot_interval_ms / 1_000)):
                    await self._changed.wait()

    def _erased_snapshots(self) -> int:
        """Count the snapshots that may hold erased values."""
        erased_index = self._source.erased_index
        return sum(id.applied_index < erased_index for id in self.snapshots)

    def _snapshot_is_due(self) -> bool:
        if self._newest is None or not self.restorable_from_ms or self.snapshots[-1] == self._doubted_snapshot:
            return True
        erased = self._erased_snapshots()  # They expire only when they have enough successors.
        lacks_successors = erased > 0 and len(self.snapshots) - erased < SNAPSHOTS_BEFORE_HORIZON
        if self.archived_index <= self._newest.required_index and not lacks_successors:
            return False
        is_old = self._shared.clock_ms() - self.snapshots[-1].time_ms >= self._shared.config.snapshot_interval_ms
        log_bytes_max = max(SNAPSHOT_LOG_BYTES_MIN, SNAPSHOT_LOG_SHARE * self._newest.stored_bytes)
        is_outgrown = self._bytes_since_snapshot > log_bytes_max
        return is_old or (is_outgrown and self._newest.parts > 0)

    async def _take_snapshot(self, group: GroupArchive) -> None:
        run, bytes_before = self._shared.threads.run, self._bytes_since_snapshot
        uploaded = await self._source.upload(group)
        id = uploaded.id
        await self.upload_up_to(uploaded.required_index)
        is_later = self._newest is not None and self.snapshots[-1:] and self.snapshots[-1] < id
        start = self._newest.chunk_first if self._newest is not None and is_later else 1
        chunk_first = await run(_chunk_with, group, id.applied_index + 1, start)
        if chunk_first is None:
            self._check_due, self._bad_chunk = 0.0, start
            raise BackupError(
                f"{group.archive.url} has lost its log at entry {id.applied_index + 1}; if this persists, set "
                "backup.url to a new location"
            )
        snapshot = Snapshot(
            chunk_first,
            uploaded.required_index,
            uploaded.parts,
            uploaded.stored_bytes,
            list(uploaded.deployments),
        )
        await run(group.add_snapshot, id, snapshot)
        self._shared.uploaded_bytes += uploaded.stored_bytes
        self._bytes_since_snapshot = max(0, self._bytes_since_snapshot - bytes_before)
        self.snapshots, self._newest = sorted({*self.snapshots, id}), snapshot
        self._notify()


def _archived(entry: Entry) -> ArchivedEntry:
    return ArchivedEntry(entry.term, entry.kind, entry.payload)


def _chunk_with(group: GroupArchive, index: int, start: int) -> int | None:
    """Return the first index of the last chunk that starts from ``start`` to ``index``, if there is one."""
    return max(takewhile(lambda first: first <= index, (first for first, _ in group.chunks(start))), default=None)


def _commit_time_before(group: GroupArchive, index: int) -> int:
    """Return the time of the last commit in the stored chunk before entry ``index``, or 0 if that is unknown."""
    first = _chunk_with(group, index - 1, 1)
    try:
        times = [] if first is None else group.chunk(first).commit_times
    except BadObject:
        return 0  # It is the next one to be repaired, or no snapshot needs it.
    return times[-1][1] if times else 0
