"""Decides when a node may lose its disk, such that the cluster must still meet all its guarantees.

A single node that has lost data refuses to start. A cluster tolerates the loss of only a minority of its disks, so at
most one disk is lost per run, and only while each group in which the node votes has three voters, or two of which the
other holds everything that was acknowledged.

Nodes that were down cannot distinguish an older copy of a disk from its latest state, so a node with newer records must
be reachable when the copy is used. A restore therefore follows the documented procedure: all other nodes are up and
have had time to store their records, and no other fault is injected until they have checked the copy.
"""

from __future__ import annotations

from holdfast_log.node.log_node import SAVE_TICKS
from holdfast_log.raft.membership import Configuration
from holdfast_partition_processor.simulation.cluster import SimulatedCluster
from holdfast_partition_processor.simulation.node import Backup, SimulatedNode
from holdfast_partition_processor.simulation.plan import Restore, Rot, Wipe


class LostDisks:
    """Carries out the faults `Rot`, `Wipe` and `Restore`, and skips those that the cluster need not tolerate."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._backups: dict[Restore, Backup] = {}
        self._victim: SimulatedNode | None = None
        self._returning: SimulatedNode | None = None

    @property
    def is_restoring(self) -> bool:
        """Whether an older copy of a disk is being restored, during which no other fault may be injected."""
        node = self._returning
        if node is not None and node is self._victim and self._was_checked_by_peers(node):
            self._returning = None
        return self._returning is not None

    @property
    def has_recovered(self) -> bool:
        """Whether the node that lost its disk has regained all its votes.

        Until then memberships must not change, because a group could come to depend on the lost data.
        """
        cluster, victim = self._cluster, self._victim
        if len(cluster.nodes) == 1 or victim is None:
            return True
        if not self._was_checked_by_peers(victim):
            return False
        replicas = [
            node.components.log.group(group)
            for group in cluster.env.groups
            for node in cluster.members(group)
            if node.components is not None
        ]
        return not any(replica.trust.flagged or replica.members.returning for replica in replicas)

    def back_up(self, fault: Restore) -> None:
        """Take the copy of the node's disk that ``fault`` restores later."""
        self._backups[fault] = self._cluster.nodes[fault.node].backup()

    def lose(self, fault: Rot | Wipe, node: SimulatedNode) -> None:
        """Damage or wipe the node's disk, if the cluster must tolerate that."""
        if not self._may_be_lost(node):
            return
        self._lose(node)
        if isinstance(fault, Rot):
            node.rot(fault.place, fault.bit)
        else:
            node.replace_disk(None, fault.down_seconds)

    def restore(self, fault: Restore, node: SimulatedNode) -> None:
        """Heal the cluster, and then replace the node's disk by its older copy, if the cluster must tolerate that."""
        if not self._may_be_lost(node):
            return
        self._returning = node
        self._cluster.heal_all()
        self._cluster.reset_network_faults()

        def put_back() -> None:
            if self._cluster.storm and self._may_be_lost(node):
                self._lose(node)
                node.replace_disk(self._backups[fault], fault.down_seconds)
            else:
                self._returning = None

        self._cluster.time.call_later(2 * SAVE_TICKS * self._cluster.plan.settings.tick_seconds, put_back)

    def _lose(self, node: SimulatedNode) -> None:
        self._victim = node
        env = self._cluster.env
        env.milestones.reach("disk lost")
        for checks in env.groups.values():
            checks.lose_disk(node.name)

    def _may_be_lost(self, node: SimulatedNode) -> bool:
        cluster = self._cluster
        if len(cluster.nodes) == 1:
            return True
        configurations = [each for group in cluster.env.groups for each in self._configurations(group)]
        return self._victim is None and all(_tolerates_loss(each, node.name) for each in configurations)

    def _configurations(self, group: int) -> list[Configuration]:
        """Return the group's configuration as each running node sees it."""
        return [node.components.log.group(group).raft.configuration for node in self._cluster.nodes if node.components]

    def _was_checked_by_peers(self, node: SimulatedNode) -> bool:
        """Return whether the node is running, and has its peers' verdicts on its disk for all groups."""
        components, groups = node.components, self._cluster.env.groups
        return components is not None and not any(components.log.group(group).trust.awaited for group in groups)


def _tolerates_loss(configuration: Configuration, node: str) -> bool:
    """Return whether every voter set of the configuration that contains ``node`` has another voter."""
    voters = configuration.voters
    return all(len(half) >= 2 for half in (voters.incoming, voters.outgoing) if node in half)
