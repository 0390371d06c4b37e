"""The members of one group, with disks that lose unsynced writes and a network that the test controls.

A `Host` performs the caller's duties for a consensus core one step at a time: take a Ready, complete the oldest write,
deliver a message. Its `Image` is what survives a crash.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from holdfast_log.raft.membership import Configuration, Configurations, SnapshotMeta, decode_configuration
from holdfast_log.raft.message import Message
from holdfast_log.raft.options import RaftOptions
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.ready import EntriesWanted, HardState, Ready
from holdfast_log.types import Entry, EntryKind

BYTES_MAX = 1 << 20


@dataclass
class Image:
    """The durable state of one member, as the WAL would present it (`LogView`)."""

    bootstrap: Configuration
    state: HardState = field(default_factory=HardState)
    first_index: int = 1
    trimmed_term: int = 0
    configuration: Configuration | None = None
    """The membership as of the last trimmed entry; None if it is the bootstrap's."""

    entries: list[Entry] = field(default_factory=list)
    applied: int = 0
    """The index up to which the consumer's state is durable."""

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.entries) - 1

    def term_at(self, index: int) -> int | None:
        if index == self.first_index - 1:
            return self.trimmed_term
        return self.entry(index).term if self.first_index <= index <= self.last_index else None

    def entry(self, index: int) -> Entry:
        return self.entries[index - self.first_index]

    def write(self, ready: Ready) -> None:
        if ready.snapshot is not None:
            self.first_index, self.trimmed_term = ready.snapshot.index + 1, ready.snapshot.term
            self.configuration, self.entries = ready.snapshot.configuration, []
            self.applied = ready.snapshot.index
        for entry in ready.entries:
            assert entry.index <= self.last_index + 1, "the WAL has no gaps"
            if entry.index >= self.first_index:
                del self.entries[entry.index - self.first_index :]
                self.entries.append(entry)
        if ready.hard_state is not None:
            self.state = ready.hard_state

    def trim(self, index: int) -> None:
        """Forget the entries up to ``index``, whose effects are durable."""
        if index < self.first_index:
            return
        term = self.term_at(index)
        assert term is not None
        self.configuration = self.memberships().at(index)
        del self.entries[: index + 1 - self.first_index]
        self.first_index, self.trimmed_term = index + 1, term
        self.applied = max(self.applied, index)

    def memberships(self) -> Configurations:
        first = self.configuration or self.bootstrap
        later = [(e.index, decode_configuration(e.payload)) for e in self.entries if e.kind is EntryKind.CONFIG]
        return Configurations(first, self.first_index - 1, later)


class Host:
    """One member: its consensus core, its disk image, and its writes and reads in flight."""

    def __init__(
        self,
        name: str,
        image: Image,
        send: Callable[[Message], None],
        *,
        rng: random.Random | None = None,
        options: RaftOptions | None = None,
        vote_allowed: bool = True,
    ) -> None:
        self.name = name
        self.image = image
        self.send = send
        self.applied: list[Entry] = []
        """The entries delivered since this host started."""

        self.writes: deque[Ready] = deque()
        """The Readys whose writes are not durable yet."""

        self.readies: list[Ready] = []
        """The Readys that carried snapshot work or read results."""

        self.reads_take_time = False
        self.reading: deque[Callable[[], None]] = deque()
        self.raft = Raft(
            name,
            image.memberships(),
            image.state,
            image,
            rng=rng or random.Random(name),
            options=options,
            vote_allowed=vote_allowed,
        )
        self.raft.start(image.applied)

    def take(self, bytes_max: int = BYTES_MAX) -> Ready:
        """Take one Ready: send its messages, deliver its entries, and start its write."""
        ready = self.raft.ready(bytes_max)
        if ready.number > 0:
            self.writes.append(ready)
        for message in ready.messages:
            self.send(message)
        self._deliver(ready.committed)
        if ready.catch_up is not None:
            self._catch_up(ready.catch_up)
        for wanted in ready.entries_wanted:
            self._read(wanted)
        if not self.reads_take_time:
            self.finish_reads()
        if ready.snapshots_wanted or ready.snapshot_offer or ready.reads_confirmed or ready.reads_lost:
            self.readies.append(ready)
        return ready

    def sync(self) -> bool:
        """Complete the oldest write. Return False if there is none."""
        if not self.writes:
            return False
        ready = self.writes.popleft()
        self.image.write(ready)
        self.raft.advance(ready)
        return True

    def settle(self) -> None:
        """Run until the member can only wait for others."""
        while self.raft.has_ready() or self.writes:
            self.take()
            self.sync()

    def snapshot(self) -> SnapshotMeta:
        """Return the description of a snapshot at the applied index."""
        index = self.raft.applied_index
        term = self.raft.log.term_at(index)
        assert term is not None
        return SnapshotMeta(index, term, self.raft.configuration_at(index))

    def finish_reads(self, count: int | None = None) -> None:
        """Complete the pending WAL reads: ``count`` of them, or all."""
        while self.reading and count != 0:
            self.reading.popleft()()
            count = None if count is None else count - 1

    def _catch_up(self, indexes: range) -> None:
        entries = [self.image.entry(index) for index in indexes]

        def arrived() -> None:
            self._deliver(entries)
            self.raft.mark_delivered(indexes[-1])

        self.reading.append(arrived)

    def _read(self, wanted: EntriesWanted) -> None:
        image = self.image
        start, end = max(wanted.start, image.first_index), min(wanted.end, image.last_index + 1)
        found = [image.entry(index) for index in range(start, end)] if start == wanted.start else []
        self.reading.append(lambda: self.raft.entries_read(wanted.peer, found))

    def _deliver(self, entries: Sequence[Entry]) -> None:
        self.applied += entries


class World:
    """Hosts, and the messages between them, in the order in which they were sent."""

    def __init__(self, *names: str, options: RaftOptions | None = None, configuration: Configuration | None = None):
        self.options = options or RaftOptions()
        self.mail: list[Message] = []
        self.hosts: dict[str, Host] = {}
        self.bootstrap = configuration or Configuration.of(names)
        for name in names:
            self.add(name)

    def __getitem__(self, name: str) -> Raft:
        return self.hosts[name].raft

    def add(self, name: str, *, bootstrap: Configuration | None = None, vote_allowed: bool = True) -> Host:
        image = Image(bootstrap if bootstrap is not None else self.bootstrap)
        return self._start(name, image, vote_allowed=vote_allowed)

    def _start(self, name: str, image: Image, *, vote_allowed: bool = True) -> Host:
        host = Host(name, image, self.mail.append, options=self.options, vote_allowed=vote_allowed)
        self.hosts[name] = host
        return host

    def restart(self, name: str, *, vote_allowed: bool = True) -> Host:
        """Restart after a crash, losing the unsynced writes and the messages addressed to the member."""
        self.mail[:] = [message for message in self.mail if message.to != name]
        return self._start(name, self.hosts[name].image, vote_allowed=vote_allowed)

    def settle(self) -> None:
        for host in self.hosts.values():
            host.settle()

    def deliver(self, wanted: Callable[[Message], bool] = lambda message: True) -> int:
        """Deliver the current messages that ``wanted`` selects, in order, and return their number."""
        chosen = [message for message in self.mail if wanted(message)]
        self.mail[:] = [message for message in self.mail if not wanted(message)]
        for message in chosen:
            if message.to in self.hosts:
                self.hosts[message.to].raft.step(message)
        return len(chosen)

    def drop(self, wanted: Callable[[Message], bool] = lambda message: True) -> None:
        self.mail[:] = [message for message in self.mail if not wanted(message)]

    def run(self, *cut_off: str) -> None:
        """Deliver messages until idle, dropping those from or to the ``cut_off`` members."""
        for _ in range(1000):
            self.settle()
            self.drop(lambda message: bool({message.sender, message.to} & set(cut_off)))
            if not self.deliver():
                return
        raise AssertionError("the members never stop sending messages")

    def tick(self, name: str, count: int = 1) -> None:
        for _ in range(count):
            self[name].tick()
            self.hosts[name].settle()

    def elect(self, name: str) -> Raft:
        """Elect ``name`` and commit its EMPTY entry on all members."""
        for host in self.hosts.values():
            host.raft.peer_disconnected(host.raft.leader or "")
        self[name].campaign()
        self.run()
        assert self[name].is_leader
        self.beat(name)
        return self[name]

    def beat(self, name: str) -> None:
        """Send the leader's next heartbeat, from which all members learn the commit index."""
        for _ in range(self.options.heartbeat_ticks):
            self.tick(name)
        self.run()

    def propose(self, name: str, *payloads: bytes) -> None:
        for payload in payloads:
            self[name].propose(payload)
        self.run()

    def log(self, name: str) -> list[tuple[int, int]]:
        """Return (index, term) of the member's durable entries."""
        return [(entry.index, entry.term) for entry in self.hosts[name].image.entries]
