"""A fake log group, in which the test decides when proposals are committed, lost and delivered."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.producers import Appended
from holdfast_log.public.public_log import PublicLog
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import (
    Entry,
    EntryKind,
    FetchCallback,
    LogConsumer,
    LogError,
    NotLeader,
    SnapshotHooks,
    SpaceLow,
    Trimmed,
)


class World:
    """The replicas of one public log. ``entries`` are the committed entries, shared by all of them."""

    def __init__(self, replicas: int = 1, options: PublicLogOptions | None = None) -> None:
        self.entries: list[Entry] = []
        self.proposed: list[Entry] = []
        self.term = self.time_ms = 0
        self.is_upgraded = True
        self.options = options or PublicLogOptions()
        self.soon: list[Callable[[], object]] = []
        self.disk = SimulatedDisk()
        self.groups = [FakeGroup(self, number) for number in range(replicas)]
        self.logs = [self.open(number) for number in range(replicas)]

    def call_soon(self, callback: Callable[[], object]) -> None:
        self.soon.append(callback)

    def open(self, replica: int) -> PublicLog:
        """Start or restart a replica, which reads the entries that its log still holds."""
        group = self.groups[replica]
        assert not group.is_leader
        log = PublicLog(
            0,
            group,
            self.options,
            disk=SimulatedDisk(),
            call_soon=lambda callback: self.soon.append(callback),
            clock_ms=lambda: self.time_ms,
            may_date=lambda: self.is_upgraded,
        )
        log.start()
        return log

    def restart(self, replica: int) -> PublicLog:
        self.logs[replica] = self.open(replica)
        self.groups[replica].deliver()
        return self.logs[replica]

    def run_callbacks(self) -> None:
        """Run the callbacks that were scheduled with `call_soon`."""
        while self.soon:
            callbacks, self.soon = self.soon, []
            for callback in callbacks:
                callback()

    def elect(self, replica: int, surviving: int = 0) -> None:
        """Elect ``replica``. Only the first ``surviving`` uncommitted entries are in its log."""
        self.term += 1
        kept = self.proposed[:surviving]
        for group in self.groups:
            if group.is_leader and group.number != replica:
                group.is_leader = False
                group.consumer.on_follower(self.term, f"node-{replica}")
        group = self.groups[replica]
        group.is_leader = True
        self.proposed = kept
        group.consumer.on_leader(self.term)
        self.append(EntryKind.EMPTY, b"")

    def append(self, kind: EntryKind, payload: bytes) -> Entry:
        entry = Entry(self.term, len(self.entries) + len(self.proposed) + 1, kind, payload)
        self.proposed.append(entry)
        return entry

    def commit(self, count: int | None = None) -> None:
        """Commit proposed entries and deliver them to the leader. Followers lag until their `deliver` is called."""
        self.run_callbacks()
        count = len(self.proposed) if count is None else count
        self.entries += self.proposed[:count]
        self.proposed = self.proposed[count:]
        for group in self.groups:
            if group.is_leader:
                group.deliver()

    def lead(self, replica: int = 0) -> PublicLog:
        """Elect ``replica``, commit its first entry, and return its log."""
        self.elect(replica)
        self.commit()
        return self.logs[replica]


class FakeGroup:
    def __init__(self, world: World, number: int) -> None:
        self.partition = 0
        self.number = number
        self.is_leader = False
        self.writable = True
        self.refuse: LogError | None = None
        self.first_index = 1
        self.delivered = 0
        self.consumer: LogConsumer
        self.reads: list[tuple[int, int]] = []
        self._world = world

    @property
    def alone(self) -> bool:
        return len(self._world.groups) == 1

    space_low: SpaceLow | None = None
    space_exhausted = None

    @property
    def is_space_short(self) -> bool:
        return self.space_low is not None

    @property
    def leader(self) -> str | None:
        return next((f"node-{group.number}" for group in self._world.groups if group.is_leader), None)

    @property
    def term(self) -> int:
        return self._world.term

    @property
    def last_index(self) -> int:
        return len(self._world.entries)

    @property
    def commit_index(self) -> int:
        return len(self._world.entries)

    def start(self, consumer: LogConsumer, applied_index: int, snapshots: SnapshotHooks | None = None) -> None:
        assert applied_index + 1 >= self.first_index
        self.consumer = consumer
        self.delivered = applied_index

    def propose(self, payload: bytes) -> tuple[int, int]:
        if self.refuse is not None:
            raise self.refuse
        if not self.is_leader:
            raise NotLeader(0, None)
        entry = self._world.append(EntryKind.NORMAL, payload)
        return entry.term, entry.index

    def deliver(self, count: int | None = None) -> None:
        entries = self._world.entries[self.delivered :]
        entries = entries if count is None else entries[:count]
        if entries:
            self.delivered = entries[-1].index
            self.consumer.on_committed(entries)

    def stop(self, error: LogError) -> None:
        raise AssertionError("a public log never stops its group")

    def trim(self, up_to_index: int) -> None:
        assert up_to_index <= self.delivered
        self.first_index = max(self.first_index, up_to_index + 1)

    def confirm_read(self, done: Callable[[LogError | None], None]) -> None:
        raise NotLeader(0, None)

    def read(self, start: int, end: int, bytes_max: int, done: FetchCallback) -> None:
        assert start <= self.delivered
        if start < self.first_index:
            raise Trimmed(start, self.first_index)
        self.reads.append((start, end))
        found: list[Entry] = []
        for entry in self._world.entries[start - 1 : min(end - 1, self.delivered)]:
            if found and sum(len(e.payload) for e in found) + len(entry.payload) > bytes_max:
                break
            found.append(entry)
        done(found, None)


class Outcome:
    """The outcome of one request."""

    def __init__(self) -> None:
        self.appended: Sequence[Appended] | None = None
        self.finished = False
        self.error: LogError | None = None

    def done(self, appended: Sequence[Appended] = ()) -> None:
        assert not self.answered, "answered twice"
        self.appended = appended
        self.finished = True

    def failed(self, error: LogError) -> None:
        assert not self.answered, "answered twice"
        self.error = error

    @property
    def answered(self) -> bool:
        return self.finished or self.error is not None

    @property
    def offset(self) -> int | None:
        """The first offset of a request whose records are contiguous."""
        assert self.appended is not None, "the request was not appended"
        (place,) = self.appended
        return place.first_offset


def append(log: PublicLog, *records: bytes, producer: bytes = b"", sequence: int = 0) -> Outcome:
    """Submit an append and return its outcome. Raises LogError if it is refused immediately."""
    outcome = Outcome()
    log.append(producer, sequence, records, outcome.done, outcome.failed)
    return outcome


def trim(log: PublicLog, before_offset: int) -> Outcome:
    outcome = Outcome()
    log.trim(before_offset, outcome.done, outcome.failed)
    return outcome
