"""One public log on this replica: the consumer of its group, and the operations that clients request.

A *public log* is a sequence of users' records, numbered by offset and stored in the entries of one Raft group.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from holdfast_log.public.entry_format import RecordsHeader, Trim, decode_header, entry_bytes
from holdfast_log.public.errors import BeyondTail, InvalidRequest, LogNotLed, NotReady, RecordsTooLarge
from holdfast_log.public.options import (
    PRODUCER_ID_BYTES_MAX,
    REQUEST_BYTES_MAX,
    REQUEST_RECORDS_MAX,
    PublicLogOptions,
)
from holdfast_log.public.producers import Appended
from holdfast_log.public.proposals import Append, Done, Failed, Proposal, Proposals, TrimRequest
from holdfast_log.public.recent import RecentEntries, StoredRecords
from holdfast_log.public.state import LogState
from holdfast_log.runtime.files import Disk, read_file, write_all
from holdfast_log.types import Entry, EntryKind, FormatTooNew, LogError, NotLeader, Overloaded, ReadableLog


class PublicLog:
    """A replica of a public log, owned by the event loop's thread. Callbacks run in the order of the requests."""

    def __init__(
        self,
        number: int,
        group: ReadableLog,
        options: PublicLogOptions,
        *,
        disk: Disk,
        call_soon: Callable[[Callable[[], object]], object],
        clock_ms: Callable[[], int] = lambda: 0,
        may_date: Callable[[], bool] = lambda: False,
    ) -> None:
        """``disk`` is used for snapshots. ``may_date`` returns whether all replicas can read dated entries."""
        self._clock_ms = clock_ms
        self._may_date = may_date
        self._writes_dates = False
        self.number = number
        self.group = group
        self.options = options
        self.state: LogState
        self.recent = RecentEntries(options.recent_bytes)
        self.leader: str | None = None
        """The name of the node that leads, as far as this replica knows."""
        self.applied_index = 0
        self.grown = asyncio.Event()
        """Wakes waiters when records are committed or the log is closed."""
        self.capacity_available = asyncio.Event()
        """Wakes waiters when `has_capacity` may have become true."""
        self.closing = False
        self.readable = False
        """Whether this replica has read every entry that it knew to be committed at its start, and so knows the log's
        bounds. A single-member replica must also lead, because its stored commit index may lag.
        """
        self._commit_known = 0  # the commit index at the start, or of the last installed snapshot
        self._disk = disk
        self._call_soon = call_soon
        self._flush_scheduled = False
        self._led_term: int | None = None
        self._proposals: Proposals | None = None  # set while this replica leads and has read the whole log

    def start(self) -> None:
        """Start consuming the group. Call this before the node's own start."""
        before = self.group.first_index - 1
        self._reset_after(before)
        self._commit_known = self.group.commit_index
        self.group.start(self, before, self)
        self._update_readable()

    def close(self) -> None:
        """Refuse new requests and wake the waiting readers. Accepted requests still complete."""
        self.closing = True
        self.grown.set()

    @property
    def serves(self) -> bool:
        """Whether this replica leads and accepts appends."""
        return self._proposals is not None

    @property
    def has_capacity(self) -> bool:
        """Whether to read more appends from streams; if not, wait for `capacity_available`. Single ones are allowed."""
        return self._proposals is None or self._proposals.waiting_bytes <= self.options.waiting_bytes_soft

    # ------------------------------------------------------------ client operations

    def append(
        self, producer_id: bytes, first_sequence: int, records: Sequence[bytes], done: Done, failed: Failed
    ) -> None:
        """Append ``records``. ``done`` receives their offsets once committed, or ``failed`` an error.

        Raises LogError if the request is refused; then neither is called and nothing was appended.
        """
        size = self._check(producer_id, first_sequence, records)
        proposals = self._serving()
        if proposals.waiting_bytes and proposals.waiting_bytes + size > self.options.waiting_bytes_max:
            have = f"log {self.number}: {proposals.waiting_bytes} bytes are already waiting"
            raise Overloaded(f"{have}, the limit is {self.options.waiting_bytes_max} (waiting_bytes_max)")
        known, count = 0, len(records)
        if self.group.is_space_short and (low := self.group.space_low) is not None:
            is_repeated = bool(producer_id) and first_sequence + count <= (self.next_sequence(producer_id) or 0)
            if not is_repeated:
                raise low
        if producer_id:
            known = proposals.admission.admit(producer_id, first_sequence, count)
            if known:
                records = records[known:]
                size = entry_bytes(records)
        if known == count and proposals.idle:
            done(self._find(producer_id, first_sequence, count))
        else:
            proposals.add(Append(producer_id, first_sequence, count, records, size, done, failed))
            self._schedule_flush()

    def require_leader(self) -> None:
        """Raise the LogError with which an append is refused, unless this replica `serves`."""
        self._serving()

    def confirm(self, done: Callable[[], None], failed: Failed) -> None:
        """Call ``done`` once this leader has applied everything acknowledged before this call. Raises LogError."""
        proposals = self._serving()
        proposals.add(
            Append(producer_id=b"", first_sequence=0, count=0, records=(), size=0, done=lambda _: done(), failed=failed)
        )
        self._schedule_flush()

    def confirm_read(self, done: Callable[[], None], failed: Failed) -> None:
        """Like `confirm`, but on any replica and without writing an entry. Raises LogError."""

        def confirmed(error: LogError | None) -> None:
            if error is None:
                done()
            else:
                failed(self._explain(error))

        try:
            self.group.confirm_read(confirmed)
        except LogError as error:
            raise self._explain(error) from error

    def next_sequence(self, producer_id: bytes) -> int | None:
        """Return the producer's next sequence as far as this replica knows, or None for an unknown producer."""
        if self._proposals is not None:
            return self._proposals.admission.next_sequence(producer_id)
        known = self.state.producers.get(producer_id)
        return None if known is None else known.next_sequence

    def trim(self, before_offset: int, done: Callable[[], None], failed: Failed) -> None:
        """Discard the records before ``before_offset``. Raises LogError."""
        proposals = self._serving()
        if before_offset > self.state.next_offset:
            raise BeyondTail(self.number, before_offset, self.state.next_offset)
        if before_offset <= self.state.first_offset:
            done()
            return
        proposals.add(TrimRequest(before_offset, done, failed))
        self._schedule_flush()

    # ------------------------------------------------------------ LogConsumer

    def on_committed(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.applied_index = entry.index
            if entry.kind is EntryKind.NORMAL:
                self._take(entry)
            elif entry.kind is EntryKind.EMPTY and entry.term == self._led_term:
                self._proposals = Proposals(
                    self.group, self.state, self.options.entry_bytes, self._explain, self._entry_time
                )
        self._update_readable()
        self.grown.set()
        self.grown.clear()

    def on_leader(self, term: int) -> None:
        self._abandon_proposals(self._deposed_error())
        self._led_term = term
        self.leader = None

    def on_follower(self, term: int, leader: str | None) -> None:
        self._led_term = None
        self.leader = leader
        self._update_readable()
        self._abandon_proposals(self._deposed_error())

    def on_writable(self) -> None:
        self._flush()

    # ------------------------------------------------------------ SnapshotHooks

    def take_snapshot(self, path: str, done: Callable[[int | None, BaseException | None], None]) -> None:
        index = self.group.first_index - 1
        try:
            write_snapshot(self._disk, path, self.number, index)  # small enough to write on the event loop
        except OSError as error:
            done(None, error)
            return
        done(index, None)

    def install_snapshot(self, path: str, index: int, done: Callable[[BaseException | None], None]) -> None:
        try:
            check_snapshot(self._disk, path, self.number, index)
        except (LogError, OSError) as error:
            done(error)
            return
        self._reset_after(index)
        done(None)

    def _reset_after(self, index: int) -> None:
        """Reset the state to that of a log whose entries up to ``index`` are trimmed."""
        self.state = LogState(whole=index == 0)
        self.recent.clear()
        self.applied_index = self._commit_known = index
        self.readable = False

    # ------------------------------------------------------------

    def _check(self, producer_id: bytes, first_sequence: int, records: Sequence[bytes]) -> int:
        """Validate an append and return its size in an entry. Raises InvalidRequest, RecordsTooLarge."""
        if not records:
            raise InvalidRequest("records: an append needs at least one record")
        if len(records) > REQUEST_RECORDS_MAX:
            raise InvalidRequest(f"records: {len(records):,} in one append, the limit is {REQUEST_RECORDS_MAX:,}")
        if len(producer_id) > PRODUCER_ID_BYTES_MAX:
            raise InvalidRequest(f"producer_id: {len(producer_id)} bytes, the limit is {PRODUCER_ID_BYTES_MAX}")
        if first_sequence + len(records) >= 1 << 63:
            raise InvalidRequest(f"first_sequence: {first_sequence} is not below 2^63")
        size = sum(map(len, records))
        if size > self.options.record_bytes_max:
            largest = max(map(len, records))
            if largest > self.options.record_bytes_max:
                raise RecordsTooLarge("a record", largest, self.options.record_bytes_max)
            if size > REQUEST_BYTES_MAX:
                raise RecordsTooLarge("an append", size, REQUEST_BYTES_MAX)
        return entry_bytes(records)

    def _serving(self) -> Proposals:
        """Return the leader's proposals. Raises LogError if this replica can't accept requests."""
        if self.closing:
            raise NotReady(f"log {self.number}: the node is stopping")
        if self._proposals is not None:
            return self._proposals
        if self._led_term is not None:
            raise NotReady(f"this node has just become the leader of log {self.number} and is still reading it")
        raise LogNotLed(self.number, self.leader)

    def _entry_time(self) -> int | None:
        """Return the time for the next entry, or None if it must not be dated."""
        self._writes_dates = self._writes_dates or self.state.producers.is_dated or self._may_date()
        return self._clock_ms() if self._writes_dates else None

    def _deposed_error(self) -> LogNotLed:
        return LogNotLed(self.number, self.leader, "; requests in flight may or may not have been appended")

    def _explain(self, error: LogError) -> LogError:
        return LogNotLed(self.number, error.leader) if isinstance(error, NotLeader) else error

    def _abandon_proposals(self, error: LogError) -> None:
        proposals, self._proposals = self._proposals, None
        if proposals is not None:
            proposals.abandon(error)
        self.capacity_available.set()
        self.capacity_available.clear()

    def _update_readable(self) -> None:
        if not self.readable and self.state.whole and self.applied_index >= self._commit_known:
            self.readable = self._proposals is not None or not self.group.alone

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._call_soon(self._scheduled_flush)

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        self._flush()

    def _flush(self) -> None:
        if self._proposals is None:
            return
        self._proposals.flush()
        if self.has_capacity:
            self.capacity_available.set()
            self.capacity_available.clear()

    def _take(self, entry: Entry) -> None:
        proposal = None if self._proposals is None else self._proposals.take(entry)
        content = decode_header(entry.payload) if proposal is None else proposal.content
        if isinstance(content, RecordsHeader):
            self.state.apply_records(entry.index, content, len(entry.payload))
            if content.count:
                self.recent.add(StoredRecords(entry.index, content, entry.payload))
        else:
            self._apply_trim(entry.index, content)
        if proposal is not None:
            self._answer(proposal)

    def _apply_trim(self, index: int, trim: Trim) -> None:
        up_to = self.state.apply_trim(index, trim)
        if up_to >= self.group.first_index:
            self.group.trim(up_to)

    def _answer(self, proposal: Proposal) -> None:
        content = proposal.content
        for number, request in enumerate(proposal.requests):
            if isinstance(request, TrimRequest):
                request.done()
                continue
            assert isinstance(content, RecordsHeader)
            if len(request.records) == request.count:
                offset = content.first_offset + proposal.starts[number]
                request.done((Appended(request.first_sequence, request.count, offset),))
            else:
                request.done(self._find(request.producer_id, request.first_sequence, request.count))

    def _find(self, producer_id: bytes, first_sequence: int, count: int) -> Sequence[Appended]:
        known = self.state.producers.get(producer_id)
        if known is None:  # evicted since the request was admitted
            return (Appended(first_sequence, count, first_offset=None),)
        return known.find(first_sequence, count)


# ---------------------------------------------------------------- snapshots
#
# A public log's snapshot holds almost nothing, because the remaining entries are self-contained: the records are in the
# log itself, and the first remaining trim entry holds the producers' state. The snapshot is only the index at which the
# log now starts; the entries after it are replicated as to any follower. Until the replica has applied a trim it does
# not know the first readable offset, and refuses readers.

SNAPSHOT_FORMAT = 1


class _Snapshot(msgspec.Struct):
    format: int
    log: int
    index: int


def write_snapshot(disk: Disk, path: str, log: int, index: int) -> None:
    """Write a snapshot which states that the entries of ``log`` up to ``index`` are not needed. Raises OSError."""
    handle = disk.create(path)
    try:
        write_all(disk, handle, [msgspec.json.encode(_Snapshot(SNAPSHOT_FORMAT, log, index))], offset=0)
    finally:
        disk.close(handle)


def check_snapshot(disk: Disk, path: str, log: int, index: int) -> None:
    """Raise LogError unless ``path`` is the snapshot of ``log`` at ``index``. Raises OSError."""
    try:
        found = msgspec.json.decode(read_file(disk, path), type=_Snapshot)
    except msgspec.DecodeError as error:
        raise LogError(f"{path} is not a snapshot of a public log: {error}") from error
    if found.format > SNAPSHOT_FORMAT:
        detail = f"{path} has format {found.format}, this release knows up to {SNAPSHOT_FORMAT}"
        raise FormatTooNew(f"{detail}; use a newer release")
    if (found.log, found.index) != (log, index):
        raise LogError(f"{path} is of log {found.log} up to entry {found.index}, not of log {log} up to {index}")
