"""The set of groups that a node hosts: those in its WAL, those that it founds, and those added or dropped at run time.

::

                    open              the group's leader confirms
      (unknown) ───────────▶ hosted ──────────────────────────────▶ dismissed ───────▶ dropped
          ▲                    ▲       that this node is no member             drop       │
          │ a fresh disk       └──────────────────────────────────────────────────────────┘
                                                 open, without members

A node that joins an existing group opens it *without members*. It therefore never campaigns, and `trust` treats it as a
node that may have forgotten its promises. It learns the membership, and when it may vote, from the group's log. The WAL
records that a group was dropped, so that a later start does not found it again.

To *found* a group is to be one of its initial members. ``lost`` means that this disk may lack promises that the node
made.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Iterable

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
"""Returns a group's initial membership by its number. An empty one means that this node joins an existing group."""

TRANSFER_WAIT_SECONDS_MAX = 1.0
"""Longest time that a stopping node waits for its leadership transfers."""

NO_MEMBERS = Configuration.of(())


class Hosting:
    def __init__(self, host: ReplicaHost, directory: LogDirectory) -> None:
        self.replicas: dict[int, Replica] = {}
        self._host = host
        self._node = directory.identity.node
        self._wal = directory.wal
        self._lost = directory.lost
        options = host.options
        self._raft = replace(options.raft, uncommitted_bytes_max=options.uncommitted_bytes_max)
        self._leaving: dict[int, Callable[[], None]] = {}  # by group, the callback for when its drop is durable

    def restore(self, groups: Iterable[int], founders: Founders) -> None:
        """At startup, create the replicas of those ``groups`` that are in the WAL or that this node founds."""
        groups = list(groups)
        self._raft = replace(self._raft, tail_bytes_max=self._raft.tail_bytes_max // max(1, len(groups)))
        for group in groups:
            index = self._wal.index(group)
            if index.memberships:
                self.replicas[group] = self._replica(group, index, lost=self._lost)
            elif not index.dropped:
                configuration = founders(group)
                if self._node in configuration.members or configuration == NO_MEMBERS:
                    lost = self._lost or configuration == NO_MEMBERS
                    self.replicas[group] = self._found_group(group, index, configuration, lost=lost)

    def open(self, group: int) -> Replica:
        """Host ``group``. Raises LogClosed while an earlier drop of the group is not durable yet."""
        assert group not in self.replicas, "the group is already hosted"
        if group in self._leaving:
            raise LogClosed(f"{group_name(group)} is just being removed from node {self._node}; open it again later")
        index = self._wal.index(group)
        if index.memberships:
            replica = self._replica(group, index, lost=False)
        else:
            replica = self._found_group(group, index, NO_MEMBERS, lost=True)
        self.replicas[group] = replica
        return replica

    def drop(self, group: int, done: Callable[[], None]) -> Replica:
        """Stop hosting ``group``, and call ``done`` when that is durable. Raises MembershipRefused unless dismissed."""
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
        """Complete the drops that the last flush made durable."""
        if self._leaving:
            for group in [group for group in self._leaving if self._wal.index(group).dropped]:
                self._leaving.pop(group)()

    def hand_over_leadership(self, keeping: Collection[int]) -> None:
        """Start transferring the leadership of every group that has other members, except those in ``keeping``."""
        for group, replica in self.replicas.items():
            if replica.is_leader and not replica.alone and not replica.raft.transferring and group not in keeping:
                replica.hand_over_leadership()

    async def wait_for_transfers(self, scheduler: Scheduler) -> None:
        """Wait for the leadership transfers to finish, so that no group has to wait for an election timeout."""
        deadline = scheduler.now() + TRANSFER_WAIT_SECONDS_MAX
        while any(replica.raft.transferring for replica in self.replicas.values()):
            if scheduler.now() > deadline:
                break
            await asyncio.sleep(self._host.options.tick_seconds / 5)

    # ------------------------------------------------------------

    def _found_group(self, group: int, index: PartitionIndex, configuration: Configuration, *, lost: bool) -> Replica:
        """Write the first records of a group that is new to the WAL, and return its replica."""
        index.memberships.append((0, encode_configuration(configuration)))
        records = [Record(group, RecordKind.BOUNDS, term=0, index=0, payload=index.bounds().encode())]
        if lost:  # in the same flush, so that no restart mistakes this disk for an intact one
            records.append(Record(group, RecordKind.FLAG, term=0, index=1))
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
