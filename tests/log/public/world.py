"""A group of replicas that the test plays: what is proposed is committed, lost, and handed over when it says so."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.producers import Appended
from holdfast_log.public.public_log import PublicLog
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import Entry, EntryKind, FetchCallback, LogConsumer, LogError, NotLeader, SnapshotHooks, Trimmed


class World:
    """``entries``: what is committed, the same for all replicas."""

    def __init__(self, replicas: int = 1, options: PublicLogOptions | None = None) -> None:
        self.entries: list[Entry] = []
        self.proposed: list[Entry] = []
        self.term = 0
        self.options = options or PublicLogOptions()
        self.soon: list[Callable[[], object]] = []
        self.disk = SimulatedDisk()
        self.groups = [FakeGroup(self, number) for number in range(replicas)]
        self.logs = [self.open(number) for number in range(replicas)]

    def call_soon(self, callback: Callable[[], object]) -> None:
        self.soon.append(callback)

    def open(self, replica: int) -> PublicLog:
        """Start a replica (again): it reads what its log still holds."""
        group = self.groups[replica]
        assert not group.is_leader
        log = PublicLog(
            0, group, self.options, disk=SimulatedDisk(), call_soon=lambda callback: self.soon.append(callback)
        )
        log.start()
        return log

    def restart(self, replica: int) -> PublicLog:
        self.logs[replica] = self.open(replica)
        self.groups[replica].deliver()
        return self.logs[replica]

    def turn(self) -> None:
        """What was called for soon."""
        while self.soon:
            callbacks, self.soon = self.soon, []
            for callback in callbacks:
                callback()

    def elect(self, replica: int, surviving: int = 0) -> None:
        """Of what was proposed, only the first ``surviving`` entries are in the new leader's log."""
        self.term += 1
        kept = self.proposed[:surviving]
        for group in self.groups:
            if group.is_leader and group.number != replica:
                group.is_leader = False
                group.told.on_follower(self.term, f"node-{replica}")
        group = self.groups[replica]
        group.is_leader = True
        self.proposed = kept
        group.told.on_leader(self.term)
        self.append(EntryKind.EMPTY, b"")

    def append(self, kind: EntryKind, payload: bytes) -> Entry:
        entry = Entry(self.term, len(self.entries) + len(self.proposed) + 1, kind, payload)
        self.proposed.append(entry)
        return entry

    def commit(self, count: int | None = None) -> None:
        """And hand it to the leader; the others are behind until they `deliver`."""
        self.turn()
        count = len(self.proposed) if count is None else count
        self.entries += self.proposed[:count]
        self.proposed = self.proposed[count:]
        for group in self.groups:
            if group.is_leader:
                group.deliver()

    def lead(self, replica: int = 0) -> PublicLog:
        """Elected, and all of it committed."""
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
        self.handed = 0
        self.told: LogConsumer
        self.reads: list[tuple[int, int]] = []
        self._world = world

    @property
    def alone(self) -> bool:
        return len(self._world.groups) == 1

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
        self.told = consumer
        self.handed = applied_index

    def propose(self, payload: bytes) -> tuple[int, int]:
        if self.refuse is not None:
            raise self.refuse
        if not self.is_leader:
            raise NotLeader(0, None)
        entry = self._world.append(EntryKind.NORMAL, payload)
        return entry.term, entry.index

    def deliver(self, count: int | None = None) -> None:
        entries = self._world.entries[self.handed :]
        entries = entries if count is None else entries[:count]
        if entries:
            self.handed = entries[-1].index
            self.told.on_committed(entries)

    def stop(self, error: LogError) -> None:
        raise AssertionError("a public log has nothing that could fail by itself")

    def trim(self, up_to_index: int) -> None:
        assert up_to_index <= self.handed
        self.first_index = max(self.first_index, up_to_index + 1)

    def confirm_read(self, done: Callable[[LogError | None], None]) -> None:
        raise NotLeader(0, None)

    def read(self, start: int, end: int, bytes_max: int, done: FetchCallback) -> None:
        assert start <= self.handed
        if start < self.first_index:
            raise Trimmed(start, self.first_index)
        self.reads.append((start, end))
        found: list[Entry] = []
        for entry in self._world.entries[start - 1 : min(end - 1, self.handed)]:
            if found and sum(len(e.payload) for e in found) + len(entry.payload) > bytes_max:
                break
            found.append(entry)
        done(found, None)


class Asked:
    """One request and what became of it."""

    def __init__(self) -> None:
        self.appended: Sequence[Appended] | None = None
        self.finished = False
        self.error: LogError | None = None

    def done(self, appended: Sequence[Appended] = ()) -> None:
        assert not self.answered, "told once"
        self.appended = appended
        self.finished = True

    def failed(self, error: LogError) -> None:
        assert not self.answered, "told once"
        self.error = error

    @property
    def answered(self) -> bool:
        return self.finished or self.error is not None

    @property
    def offset(self) -> int | None:
        """Of a request that went to one place."""
        assert self.appended is not None, "it was not appended (yet)"
        (place,) = self.appended
        return place.first_offset


def append(log: PublicLog, *records: bytes, producer: bytes = b"", sequence: int = 0) -> Asked:
    """Raises LogError when it is refused at once."""
    asked = Asked()
    log.append(producer, sequence, records, asked.done, asked.failed)
    return asked


def trim(log: PublicLog, before_offset: int) -> Asked:
    asked = Asked()
    log.trim(before_offset, asked.done, asked.failed)
    return asked
