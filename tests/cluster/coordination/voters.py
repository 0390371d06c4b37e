"""A deterministic simulation of the coordination's voters.

The production code, including pysyncobj, runs on a virtual clock over a network and disks that the test controls.
"""

from __future__ import annotations

import random
from collections import deque
from io import BytesIO

import pysyncobj.serializer
import pysyncobj.syncobj
import pytest

from holdfast_cluster.core.coordination import member
from holdfast_cluster.core.coordination.changes import Announce, Change, Found, Outcome, apply, encode_change
from holdfast_cluster.core.coordination.member import ELECTION_SECONDS_MAX, TICK_SECONDS, Member, Report, Work
from holdfast_cluster.core.coordination.message import Consensus, VoterMessage, decode, encode
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView
from holdfast_cluster.core.coordination.storage import CommittedLogConflict
from holdfast_log.runtime.files import write_all
from holdfast_log.simulated_disk import SimulatedDisk, keep_nothing, keep_some_sectors

FOUNDED = 0
PROPOSALS_AT_ONCE_MAX = 16


class Voter:
    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.disk = SimulatedDisk()
        self.paused = False
        self.may_conflict = False
        """Whether the others may have committed another history than this voter."""
        self.inbox: dict[str, deque[tuple[float, bytes]]] = {other: deque() for other in world.names}
        self.proposals: list[tuple[int, str]] = []
        self.report: Report | None = None
        self._world = world
        self.member = self._start()

    def _start(self, *, conflicted: bool = False) -> Member:
        return Member(self.name, self._world.names, self.disk, self.name, conflicted=conflicted)

    def restart(self) -> None:
        for waiting in self.inbox.values():
            waiting.clear()
        self.proposals.clear()
        self.report = None
        self.member = self._start()

    def empty(self) -> None:
        """Restart with an empty disk, which ends the connections."""
        for other in self._world.voters.values():
            other.inbox[self.name].clear()
        self.disk = SimulatedDisk()
        self.restart()

    def resume_unaware(self) -> None:
        """Continue as a leader whose machine was frozen with its clock, so that no follower's response is overdue."""
        self.paused = False
        responded = self.member._rows._SyncObj__lastResponseTime
        responded.update(dict.fromkeys(responded, self._world.now))

    def step(self) -> None:
        received: list[tuple[str, Consensus]] = []
        for sender, waiting in self.inbox.items():
            while waiting and waiting[0][0] <= self._world.now:
                received.append((sender, decode(waiting.popleft()[1]).message))  # type: ignore[union-attr]
        proposals, self.proposals = self.proposals, []
        connected, time_ms = self._world.connected(self.name), int(1_000 * self._world.now)
        work = Work(connected, received, proposals, time_ms=time_ms)
        try:
            self.report = self.member.step(work)
        except CommittedLogConflict:
            if not self.may_conflict:
                raise
            self.member, self.may_conflict = self._start(conflicted=True), False
            return
        for to, message in self.report.outgoing:
            self._world.carry(self.name, to, encode(VoterMessage(0, message)))
        for number, outcome in self.report.outcomes:
            if outcome is Outcome.DONE:
                self._world.acknowledged.add(number)


class World:
    def __init__(self, patch: pytest.MonkeyPatch, seed: int, names: tuple[str, ...] = ("a", "b", "c")) -> None:
        self.names = names
        self.now = 0.0
        self.chance = random.Random(seed)
        self.cut: set[frozenset[str]] = set()
        self.lag: dict[tuple[str, str], float] = {}
        """The delay in seconds from one voter to another."""
        self.acknowledged: set[int] = set()
        """The numbers of the announcements that were acknowledged."""
        self.history: dict[int, int] = {}
        """The number of the announcement that produced each version."""
        self._next = FOUNDED
        random.seed(seed)  # pysyncobj draws its timeouts from it
        patch.setattr(member, "apply", self._apply)
        patch.setattr(member, "COMPACTION_ENTRIES", self.chance.choice((4, 16, 64)))
        patch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: self.now)
        patch.setattr(pysyncobj.syncobj.os.path, "isfile", self._is_file)
        patch.setattr(pysyncobj.serializer, "open", self._open, raising=False)
        patch.setattr(pysyncobj.serializer, "atomicReplace", lambda old, new: self._disk(old).rename(old, new))
        self.voters: dict[str, Voter] = {}
        for name in names:
            self.voters[name] = Voter(self, name)

    # ------------------------------------------------------------ the network

    def connected(self, name: str) -> frozenset[str]:
        return frozenset(other for other in self.names if other != name and frozenset((name, other)) not in self.cut)

    def carry(self, sender: str, to: str, data: bytes) -> None:
        """Queue a message in order, unless the connection is cut. Messages to a paused voter wait, as in a socket."""
        if frozenset((sender, to)) not in self.cut:
            waiting = self.voters[to].inbox[sender]
            due = self.now + self.lag.get((sender, to), 0)
            waiting.append((max(due, waiting[-1][0]) if waiting else due, data))

    def toggle(self, pair: frozenset[str]) -> None:
        """Cut or restore a connection, dropping the messages in flight."""
        self.cut ^= {pair}
        for name in pair:
            for other in pair - {name}:
                self.voters[name].inbox[other].clear()

    def split(self, side: list[str]) -> None:
        """Cut these voters off from the others, and restore all other connections."""
        for pair in self.cut ^ {frozenset((one, other)) for one in side for other in self.names if other not in side}:
            self.toggle(pair)

    # ------------------------------------------------------------ driving the simulation

    def run(self, seconds: float) -> None:
        """Advance the clock, stepping the running voters in random order."""
        end = self.now + seconds
        while self.now < end:
            self.now += TICK_SECONDS / 5
            for voter in self.chance.sample(list(self.voters.values()), len(self.voters)):
                if not voter.paused and self.chance.random() < 0.5:
                    voter.step()

    def write(self) -> None:
        """Propose announcements at every voter that believes it is the leader, as a paused one may."""
        for voter in self.voters.values():
            if voter.report is not None and voter.report.leader == voter.name:
                for _ in range(self.chance.randrange(1, PROPOSALS_AT_ONCE_MAX)):
                    self._next += 1
                    change = Announce(f"w{self._next % 100}", Addresses(str(self._next)))
                    voter.proposals.append((self._next, encode_change(change)))

    def leader(self) -> str:
        """Return a voter that believes it is the leader, or an empty string."""
        return next((name for name, voter in self.voters.items() if voter.report and voter.report.leader == name), "")

    def found(self) -> None:
        deadline = self.now + 60
        while not self.leader():
            assert self.now < deadline, "no leader is elected"
            self.run(1)
        self.voters[self.leader()].proposals.append((FOUNDED, encode_change(Found(1, 4, 3))))
        self.run(2)
        assert FOUNDED in self.acknowledged

    def crash(self, voter: Voter) -> None:
        """Simulate a power failure, which may preserve any part of the unsynced data."""
        voter.disk.crash(self.chance.choice([keep_nothing, keep_some_sectors(self.chance)]),
                         keep_names=self.chance.random() < 0.5)  # fmt: skip
        voter.restart()

    def settle(self) -> None:
        """Heal all faults, then check that every voter has every acknowledged change."""
        self.cut.clear()
        self.lag.clear()
        for voter in self.voters.values():
            voter.paused = False
        self.run(3 * ELECTION_SECONDS_MAX)
        self.write()  # A new leader commits its predecessor's entries with its own first change.
        self.run(2 * ELECTION_SECONDS_MAX)
        views = [voter.report.view for voter in self.voters.values() if voter.report]
        assert views == [views[0]] * len(self.names), "not all have the same rows"
        assert views[0].version == max(self.history)
        lost = self.acknowledged - set(self.history.values())
        assert not lost, f"acknowledged and lost: {sorted(lost)}"

    # ------------------------------------------------------------ checking applied changes

    def _apply(self, view: ClusterView, change: Change) -> tuple[ClusterView, Outcome]:
        """Apply a change, and check that every voter derives each version from the same change."""
        after, outcome = apply(view, change)
        number = int(change.addresses.fabric) if isinstance(change, Announce) else FOUNDED
        if after is not view:
            assert self.history.setdefault(after.version, number) == number, f"two changes made version {after.version}"
        return after, outcome

    # ------------------------------------------------------------ pysyncobj's files, on the simulated disks

    def _disk(self, path: str) -> SimulatedDisk:
        return self.voters[path.partition("/")[0]].disk

    def _is_file(self, path: str) -> bool:
        return path in self._disk(path).paths()

    def _open(self, path: str, mode: str) -> BytesIO:
        return BytesIO(self._disk(path).content(path)) if mode == "rb" else _NewFile(self._disk(path), path)


class _NewFile(BytesIO):
    def __init__(self, disk: SimulatedDisk, path: str) -> None:
        super().__init__()
        self._disk, self._handle = disk, disk.create(path)

    def close(self) -> None:
        if not self.closed:
            write_all(self._disk, self._handle, [self.getvalue()], 0)
            self._disk.close(self._handle)
        super().close()
