"""Enumerates the histories in which a voter loses its disk behind the back of a deposed leader.

Random faults rarely line up like this. Each history runs production log nodes on virtual time:

1. The group forms, and some of its founders are replaced by nodes that join.
2. The LEADER is cut off with a minority. The VICTIM and the WITNESS are in the majority, which acknowledges an entry.
3. The victim loses its disk.
4. The three links between the minority, the victim and the rest return one by one, while every leader gets requests.

No two nodes may apply different entries, no acknowledged entry may be lost, and no read may be stale. Afterwards the
group must recover fully, and survive the loss of its leader. With two voters, the witness is only a learner.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import ExitStack, suppress
from enum import Enum
from itertools import combinations, permutations, product
from typing import NamedTuple
from unittest.mock import patch

from holdfast_log.node.replica import Replica
from holdfast_log.raft.membership import Configuration, MembershipRefused
from holdfast_log.rejoin.trust import GRACE_TICKS
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import LogError, Overloaded
from tests.log.cluster import OPTIONS, Cluster

LEADER, VICTIM, WITNESS = "leader", "victim", "witness"
FOLLOWER, LEARNER = "follower", "learner"  # They stay with the leader.
VOTERS = (LEADER, VICTIM, WITNESS, FOLLOWER, "witness-2")
LINKS = ((LEADER, VICTIM), (VICTIM, WITNESS), (LEADER, WITNESS))
ELECTION_SECONDS = 1.7
"""Long enough for the grace period and an election timeout."""


class Disk(Enum):
    EMPTY = "empty"
    EARLY_COPY = "copied before any node joined as a voter, and before a restart"
    LATE_COPY = "copied when the leader was cut off, so that only the majority can detect it"


class Change(Enum):
    NONE = "none"
    TO_ONE = "the leader proposes to be the only voter"
    WITHOUT_VICTIM = "the leader proposes to remove the victim"
    WITHOUT_WITNESS = "the leader proposes to remove the witness"
    WITH_LEARNER = "the leader proposes to promote a learner"
    TO_PAIR = "the majority makes the victim and the witness the only voters"


class Absence(Enum):
    FROZEN = "the leader's time stands still, so it still leads when it returns"
    CUT_OFF = "the leader keeps running"
    RESTARTED = "the leader restarts, and replays its log"


class History(NamedTuple):
    voters: int
    joiners: tuple[str, ...]
    disk: Disk
    needs_snapshot: bool
    change: Change
    absence: Absence
    contacts: tuple[tuple[str, str], ...]

    @property
    def is_possible(self) -> bool:
        needs_third_voter = self.change in (Change.WITHOUT_VICTIM, Change.WITHOUT_WITNESS, Change.TO_PAIR)
        return self.voters > 2 or not (needs_third_voter or WITNESS in self.joiners)

    @property
    def needs_witness(self) -> bool:
        """Whether only the majority can detect the loss."""
        return self.disk is Disk.LATE_COPY


def all_histories() -> list[History]:
    joiners = ((), (VICTIM,), (LEADER,), (WITNESS,), (LEADER, VICTIM))
    rows = product((2, 3, 5), joiners, Disk, (False, True), Change, Absence, permutations(LINKS))
    return [history for history in map(History._make, rows) if history.is_possible]


def covering(histories: list[History], dimensions: int) -> Iterator[History]:
    """Yield enough of ``histories`` to have every combination of the values of any ``dimensions`` fields."""
    seen: set[object] = set()
    for history in random.Random(0).sample(histories, len(histories)):
        count = len(seen)
        seen.update(combinations([f"{field}{value}" for field, value in enumerate(history)], dimensions))
        if len(seen) > count:
            yield history


def failures(histories: Iterable[History]) -> Iterator[tuple[History, str]]:
    """Run the histories, and yield each that fails with the reason."""
    for history in histories:
        try:
            Run(history).play()
        except AssertionError as error:
            yield history, str(error)


class Run:
    def __init__(self, history: History) -> None:
        self._history = history
        self._voters = set(VOTERS[: history.voters])
        self._learners = ({WITNESS, LEARNER} if history.change is Change.WITH_LEARNER else {WITNESS}) - self._voters
        members = self._voters | self._learners
        minority = members & {LEADER, FOLLOWER, LEARNER}
        self._sides = {LEADER: minority, VICTIM: {VICTIM}, WITNESS: members - minority - {VICTIM}}
        self._founders = {f"former-{name}" if name in history.joiners else name for name in self._voters}
        self._cluster = Cluster(sorted(self._founders), start=False)
        self._replacement = SimulatedDisk()
        self._acknowledged: set[bytes] = set()
        self._stale_readers: list[str] = []
        self._freeze = ExitStack()

    def play(self) -> None:
        self._form()
        self._depose()
        self._cluster.crash(VICTIM)
        self._cluster.disks[VICTIM] = self._replacement
        self._reconnect()
        self._check_progress()

    # ------------------------------------------------------------ the steps

    def _form(self) -> None:
        cluster, members = self._cluster, self._voters | self._learners
        for name in sorted(self._founders | members):
            self._start(name)
        self._commit(b"first")
        self._change_members(self._founders, members - self._founders)
        cluster.until(lambda: all(self._group(name).recovered for name in members))
        if self._history.disk is Disk.EARLY_COPY:
            cluster.run(0.1)
            self._copy_disk()
            cluster.crash(VICTIM)
            self._start(VICTIM)
            cluster.run(0.1)
        self._change_members(self._voters, self._learners)
        for name in sorted(self._founders - members):
            cluster.crash(name)
        self._group(cluster.elect()).transfer_leadership(LEADER)
        cluster.until(lambda: cluster.leader() == LEADER)
        self._commit(b"second")
        cluster.settle()
        self._trim()

    def _depose(self) -> None:
        cluster, history = self._cluster, self._history
        if history.disk is Disk.LATE_COPY:
            self._copy_disk()
        if history.voters == 2:
            self._commit(b"by both")
        self._break_only([(LEADER, VICTIM), (LEADER, WITNESS)])
        proposed = {
            Change.TO_ONE: {LEADER},
            Change.WITHOUT_VICTIM: self._voters - {VICTIM},
            Change.WITHOUT_WITNESS: self._voters - {WITNESS},
            Change.WITH_LEARNER: self._voters | {LEARNER},
        }.get(history.change)
        if proposed is not None:
            self._group(LEADER).change_members(proposed, self._learners - proposed)
        if history.absence is Absence.FROZEN:
            self._freeze.enter_context(patch.object(cluster.nodes[LEADER].log, "_tick_groups", lambda: None))
        if history.voters > 2:
            cluster.until(lambda: cluster.leader() not in (None, LEADER))
            if history.change is Change.TO_PAIR:
                self._change_members({VICTIM, WITNESS}, self._voters - {VICTIM, WITNESS})
                cluster.until(lambda: cluster.leader() in (VICTIM, WITNESS))
            self._commit(b"by the majority")
        self._trim()
        if history.absence is Absence.RESTARTED:
            cluster.restart(LEADER)
        cluster.run(0.1)

    def _reconnect(self) -> None:
        contacts = self._history.contacts
        self._break_only(contacts)
        self._start(VICTIM)
        for number, link in enumerate(contacts):
            broken = contacts[number + 1 :]
            self._break_only(broken)
            if LEADER in link:
                self._freeze.close()
            # The manual allows a copy only while a node that can detect it is reachable within the grace period.
            is_urgent = self._history.needs_witness and (VICTIM, WITNESS) in broken
            seconds = GRACE_TICKS * OPTIONS.tick_seconds / 3 if is_urgent else ELECTION_SECONDS
            for name in self._cluster.nodes:
                self._send_requests(name)
            self._cluster.run(seconds if broken else 0.2)
            self._check_safety()

    def _check_progress(self) -> None:
        cluster = self._cluster
        cluster.until(self._has_recovered)
        leader = cluster.elect()
        members = self._group(leader).members
        if len(members.voters.all()) > 2:
            cluster.crash(leader)
        self._commit(b"last")
        tables = [node.tables[0] for name, node in cluster.nodes.items() if name in members.members]
        cluster.until(lambda: all(b"last" in each.payloads for each in tables))
        self._check_safety()
        assert all(self._acknowledged <= set(each.payloads) for each in tables), "an acknowledged entry is lost"

    def _check_safety(self) -> None:
        """Check what `Cluster.check` does not. That compares the applied entries whenever time has passed."""
        assert not self._stale_readers, f"stale reads on {self._stale_readers}"
        for name, payloads in self._cluster.payloads().items():
            assert self._group(name).failure is None, f"{name} has stopped: {self._group(name).failure}"
            self._acknowledged.update(payloads)

    def _has_recovered(self) -> bool:
        leader = self._cluster.leader()
        members = None if leader is None else self._group(leader).settled_members
        if members is None or members.returning:
            return False
        groups = [self._group(name) for name in members.members]
        if any(each.trust.distrusted for each in groups):
            return False
        return all(each.settled_members == members and each.recovered for each in groups)

    # ------------------------------------------------------------ their parts

    def _group(self, name: str) -> Replica:
        return self._cluster.nodes[name].group()

    def _start(self, name: str) -> None:
        node = self._cluster.start(name)
        if not node.log.hosted:
            node.open()

    def _commit(self, payload: bytes) -> None:
        self._cluster.propose(payload)
        self._acknowledged.add(payload)

    def _change_members(self, voters: Set[str], learners: Set[str]) -> None:
        group, wanted = self._group(self._cluster.elect()), Configuration.of(voters, learners)

        def is_changed() -> bool:
            if group.settled_members not in (None, wanted):
                with suppress(MembershipRefused):  # until the new voters are ready
                    group.change_members(voters, learners)
            return group.settled_members == wanted

        self._cluster.until(is_changed)

    def _copy_disk(self) -> None:
        self._replacement = copy.deepcopy(self._cluster.disks[VICTIM])
        self._replacement.crash()

    def _trim(self) -> None:
        if self._history.needs_snapshot:
            for node in self._cluster.nodes.values():
                node.group().trim_now(node.tables[0].write_back())
        self._cluster.run(0.01)

    def _break_only(self, links: Sequence[tuple[str, str]]) -> None:
        """Break these links between the sides, and restore the others."""
        network = self._cluster.network
        for link in LINKS:
            for one, other in product(*(sorted(self._sides[side]) for side in link)):
                (network.disconnect if link in links else network.reconnect)(one, other)

    def _send_requests(self, name: str) -> None:
        """Send a write and a read to the node, if it believes that it leads."""
        group, tables, expected = self._group(name), self._cluster.nodes[name].tables[0], set(self._acknowledged)

        def read(error: LogError | None) -> None:
            if error is None and not expected <= set(tables.payloads):
                self._stale_readers.append(name)

        if group.is_leader:
            group.confirm_read(read)
            with suppress(Overloaded):  # while it hands over its leadership
                group.propose(f"by {name} at {self._cluster.time.now()}".encode())
