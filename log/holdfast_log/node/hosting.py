"""Which groups a node hosts: those that its journal knows, those that it founds, and those that come and go.

::

                    open              a leader of the group says
      (unknown) ───────────▶ hosted ──────────────────────────────▶ dismissed ───────▶ dropped
          ▲                    ▲       that this node is no member             drop       │
          │ a fresh disk       └──────────────────────────────────────────────────────────┘
                                                       open, as nobody

A node that is taken into a group that exists opens it *as nobody*: it knows no members, so it never stands, and as far
as trust goes it is one that may have forgotten what it promised. The group's own log tells it who the members are, and
when it may vote. That a group was dropped stays in the journal, so that no later start founds it once more.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from holdfast_log.node.log_directory import LogDirectory
from holdfast_log.node.replica import Replica, ReplicaHost
from holdfast_log.raft.membership import (
    Configuration,
    Configurations,
    MembershipRefused,
    decode_configuration,
    encode_configuration,
)
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.ready import HardState
from holdfast_log.record import Record, RecordKind
from holdfast_log.rejoin.trust import DiskAtStart, Trust
from holdfast_log.runtime.scheduler import Scheduler
from holdfast_log.types import LogClosed, group_name
from holdfast_log.wal.partition_index import PartitionIndex

Founders = Callable[[int], Configuration]
"""Who is in a group that is new everywhere, by its number; nobody: it exists, and this node is to be taken in."""

LEAVE_SECONDS_MAX = 1.0
"""For moving leadership away when a node stops."""

NOBODY = Configuration.of(())


class Hosting:
    def __init__(self, host: ReplicaHost, directory: LogDirectory) -> None:
        self.replicas: dict[int, Replica] = {}
        self._host = host
        self._node = directory.identity.node
        self._wal = directory.wal
        self._lost = directory.lost
        options = host.options
        self._raft = replace(options.raft, uncommitted_bytes_max=options.uncommitted_bytes_max)
        self._leaving: dict[int, Callable[[], None]] = {}  # told when it is durable that the group is not here

    def take_up(self, groups: Iterable[int], founders: Founders) -> None:
        """At the start: those of ``groups`` that the journal knows, and those that this node founds."""
        for group in groups:
            index = self._wal.index(group)
            if index.memberships:
                self.replicas[group] = self._replica(group, index, lost=self._lost)
            elif not index.dropped:
                configuration = founders(group)
                if self._node in configuration.members or configuration == NOBODY:
                    lost = self._lost or configuration == NOBODY
                    self.replicas[group] = self._found(group, index, configuration, lost=lost)

    def open(self, group: int, founders: Configuration | None) -> Replica:
        """Raises LogClosed while the end of an earlier stay is on its way to the disk."""
        assert group not in self.replicas, "it is here already"
        if group in self._leaving:
            raise LogClosed(f"{group_name(group)} is just being removed from node {self._node}; open it again later")
        index = self._wal.index(group)
        if index.memberships:
            replica = self._replica(group, index, lost=False)
        else:
            replica = self._found(group, index, founders or NOBODY, lost=founders is None)
        self.replicas[group] = replica
        return replica

    def drop(self, group: int, done: Callable[[], None]) -> Replica:
        """Raises MembershipRefused."""
        replica = self.replicas[group]
        if not replica.dismissed:
            raise MembershipRefused(
                f"{group_name(group)} can't be removed from node {self._node}, which may be a member"
            )
        self._leaving[group] = done
        del self.replicas[group]
        replica.leave()
        self._host.write([PartitionIndex.drop_record(group, replica.raft.term, replica.raft.vote)])
        return replica

    def flushed(self) -> None:
        """Something is durable that was not before."""
        if self._leaving:
            for group in [group for group in self._leaving if self._wal.index(group).dropped]:
                self._leaving.pop(group)()

    def hand_over_leadership(self) -> None:
        """Of all groups that have others."""
        for replica in self.replicas.values():
            if replica.is_leader and not replica.alone and not replica.raft.transferring:
                replica.hand_over_leadership()

    async def take_leave(self, scheduler: Scheduler) -> None:
        """Wait until others lead what was handed over: they should not have to wait for an election timeout."""
        deadline = scheduler.now() + LEAVE_SECONDS_MAX
        while any(replica.raft.transferring for replica in self.replicas.values()):
            if scheduler.now() > deadline:
                break
            await asyncio.sleep(self._host.options.tick_seconds / 5)

    # ------------------------------------------------------------

    def _found(self, group: int, index: PartitionIndex, configuration: Configuration, *, lost: bool) -> Replica:
        """The first that the journal hears of it."""
        index.memberships.append((0, encode_configuration(configuration)))
        records = [Record(group, RecordKind.BOUNDS, 0, 0, index.bounds().encode())]
        if lost:  # at once, so that no start in between takes this disk for one that remembers
            records.append(Record(group, RecordKind.FLAG, 0, 1))
        self._host.write(records)
        return self._replica(group, index, lost=lost)

    def _replica(self, group: int, index: PartitionIndex, *, lost: bool) -> Replica:
        disk = DiskAtStart(index.term, index.last, index.last_term, empty=not index.last and not index.term)
        trust = Trust(disk, index.peers.values(), flagged=index.flagged)
        if lost:
            trust.lost()
        known = [(at, decode_configuration(payload)) for at, payload in index.memberships]
        (first, configuration), *later = known
        raft = Raft(
            self._node,
            Configurations(configuration, first, later),
            HardState(index.term, index.vote, index.commit),
            index,
            # Jitter that differs between nodes and groups, and is the same in each run of a simulation.
            rng=random.Random(f"{self._node}/{group}"),
            options=self._raft,
            partition=group,
        )
        return Replica(self._host, group, raft, index, trust)
