"""The control loops with which each node moves the partitions towards their desired placements.

::

    the controller      plan ────────▶ placements ──┬──▶ each leader: takes its group's next safe step
                                            ▲       └──▶ each node:   opens the partitions assigned to it, and
    a group's leader    reports its members ┘                         drops those that its group has dismissed
                        if there is no placement

No commands are sent: each loop periodically compares the placements with the committed state of the logs. So lost, late
or repeated messages do no harm, nor does a node that stops halfway.

A *placement* names the desired voters and leader of a Raft group.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Protocol

import msgspec

from holdfast_cluster.core.coordination.metadata import (
    ClusterView,
    DesiredPlacement,
    Metadata,
    NotCoordinated,
    StaleView,
)
from holdfast_cluster.core.placement.contacts import Contacts
from holdfast_cluster.core.placement.group_steps import ChangeMembers, GroupState, HandOver, Step, Wait, next_step
from holdfast_cluster.core.placement.planner import plan
from holdfast_log.network.messages import SpaceLevel
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.replica import Replica
from holdfast_log.types import LogError, group_name, public_log_group
from holdfast_partition_processor.tables.errors import StoreError

logger = logging.getLogger(__name__)


class ReplicaHost(Protocol):
    """Opens and drops this node's replicas, including their tables and processors."""

    @property
    def hosted(self) -> Collection[int]:
        """The partitions that are open on this node."""

    async def open_partition(self, partition: int) -> None:
        """Join an existing group. Raises LogError, StoreError or OSError, after which the reconciler retries."""

    async def drop_partition(self, partition: int) -> None:
        """Delete the log and then the tables of a group that has dismissed this node. Raises like `open_partition`."""


class ReconcilerOptions(msgspec.Struct, frozen=True):
    poll_seconds: float = 0.5
    plan_seconds: float = 5.0
    """Interval at which an unchanged view is planned again, because a node may have been silent for too long by then.
    """

    replace_after_ms: int = 300_000
    """A node that is silent for this long counts as lost, and its replicas are rebuilt on others."""

    steady_seconds: float = 10.0
    """Time for which a node must have led before it transfers leadership, and the delay between attempts. A stopping
    node hands over its partitions and must not get them back meanwhile.
    """


class Reconciler:
    """Runs one node's three control loops: planning, changing the groups that it leads, and opening or dropping
    replicas.
    """

    def __init__(
        self,
        node: str,
        log: LogNode,
        host: ReplicaHost,
        metadata: Metadata,
        *,
        contacts: Contacts,
        clock_ms: Callable[[], int],
        current_steps: dict[int, str],
        prepare_hand_over: Callable[[int], bool] = lambda partition: True,
        options: ReconcilerOptions | None = None,
    ) -> None:
        """In ``current_steps``, it describes what it is doing to each partition that this node leads and moves.

        ``prepare_hand_over`` is called in each pass until it returns True, and only then does the leadership move."""
        self.current_steps = current_steps
        self._node = node
        self._log = log
        self._host = host
        self._metadata = metadata
        self._contacts = contacts
        self._prepare_hand_over = prepare_hand_over
        self._clock_ms = clock_ms
        self.options = options or ReconcilerOptions()
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = asyncio.Event()
        self._planned: tuple[int, float] = (-1, 0.0)  # the version last planned, and when
        # by partition: the term, and when it started or last tried a transfer
        self._led: dict[int, tuple[int, float]] = {}
        # by partition: the leader that an operator has chosen, if any, and when; long ago if before this node's start
        self._chosen: dict[int, tuple[str, float]] = {}

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._repeat(work)) for work in (self._plan, self._steer_groups, self._sync_replicas)
        ]

    async def close(self) -> None:
        """Stop the loops, but let a partition that is being opened or dropped finish first."""
        self._closing.set()
        for task in self._tasks[:-1]:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _repeat(self, work: Callable[[ClusterView], Awaitable[None]]) -> None:
        """Run one control loop. Each has its own task, because opening tables can be slow."""
        is_current = False  # The view that a node starts with may be old, and following it would move replicas back.
        while not self._closing.is_set():
            view = self._metadata.view
            is_current = is_current or bool(self._metadata.controller)
            if view.founded and is_current:
                try:
                    await work(view)
                except (StaleView, NotCoordinated) as error:
                    logger.debug("the placements were not changed yet: %s", error)
                except Exception:  # A bug here must not stop the partitions, which work where they are.
                    logger.exception("reconciling the placement of partitions failed")
            with suppress(TimeoutError):
                async with asyncio.timeout(self.options.poll_seconds):
                    await self._closing.wait()

    # ------------------------------------------------------------ as the controller

    async def _plan(self, view: ClusterView) -> None:
        """On the controller, compute a new plan from the view and store the placements that changed."""
        now = asyncio.get_running_loop().time()
        version, at = self._planned
        if self._metadata.controller != self._node or (
            version == view.version and now - at < self.options.plan_seconds
        ):
            return
        self._planned = (view.version, now)
        placements = plan(view, now_ms=self._clock_ms(), replace_after_ms=self.options.replace_after_ms)
        if placements:
            await self._metadata.set_placements(placements, seen=view.version)
            for partition, desired in placements.items():
                if desired.voters != view.placements[partition].voters:
                    logger.info("%s is assigned to %s", group_name(partition), ", ".join(desired.voters))

    # ------------------------------------------------------------ as the leader of groups

    async def _steer_groups(self, view: ClusterView) -> None:
        """Take the next step in each group that this node leads, or report its members if it has no placement."""
        unknown: dict[int, DesiredPlacement] = {}
        now = asyncio.get_running_loop().time()
        self._note_choices(view, now)
        for partition in self._host.hosted:
            replica = self._log.group(partition)
            if replica.raft.serves and self._led.get(partition, (0, now))[0] != replica.term:
                self._led[partition] = (replica.term, now)
            if not replica.raft.serves or self._matches_placement(replica, view.placements.get(partition)):
                self.current_steps.pop(partition, None)
            elif partition in view.placements:
                self._take_step(replica, view.placements[partition])
            elif (members := replica.settled_members) is not None:
                voters = members.voters.incoming | members.returning
                unknown[partition] = DesiredPlacement(tuple(sorted(voters)), self._node)
        if unknown:
            await self._metadata.set_placements(unknown, seen=view.version)

    def _note_choices(self, view: ClusterView, now: float) -> None:
        for partition, desired in view.placements.items():
            leader = desired.leader if desired.held else ""
            if self._chosen.setdefault(partition, (leader, -math.inf))[0] != leader:
                self._chosen[partition] = (leader, now)

    def _returning(self, partition: int) -> frozenset[str]:
        """Return the nodes that must wait for the leadership. One that an operator chose after its break need not."""
        chosen, chosen_at = self._chosen[partition]
        returning = self._contacts.returning(asyncio.get_running_loop().time())
        return frozenset(name for name, lost_at in returning.items() if name != chosen or chosen_at < lost_at)

    def _matches_placement(self, replica: Replica, desired: DesiredPlacement | None) -> bool:
        """Return whether the group matches its placement. This is a cheap check, because there may be a thousand
        groups.
        """
        members = replica.members
        if desired is None or members.learners or members.joint or desired.leader not in ("", self._node):
            return False
        return members.voters.incoming == set(desired.voters)

    def _take_step(self, replica: Replica, desired: DesiredPlacement) -> None:
        partition = replica.partition
        step = next_step(self._state(replica), desired)
        if isinstance(step, HandOver) and not self._prepare_hand_over(partition):
            step = Wait(f"leadership will move to {step.to} once the open requests to apps have ended")
        try:
            self._carry_out(replica, step)
            description = step.description
        except LogError as refusal:  # The next pass computes a new step.
            description = f"{step.description}: {refusal}"
        if description:
            self.current_steps[partition] = description
        else:
            self.current_steps.pop(partition, None)

    def _carry_out(self, replica: Replica, step: Step) -> None:
        if isinstance(step, ChangeMembers):
            replica.change_members(step.voters, step.learners)
        elif isinstance(step, HandOver):
            replica.transfer_leadership(step.to)
            self._led[replica.partition] = (replica.term, asyncio.get_running_loop().time())
        else:
            return
        logger.info("%s: %s", replica.name, step.description, extra={"partition": replica.partition})

    def _state(self, replica: Replica) -> GroupState:
        members, (_, since) = replica.members, self._led[replica.partition]
        return GroupState(
            self._node,
            members.voters.incoming,
            members.learners,
            changing=replica.settled_members is None or replica.raft.transferring,
            last_index=replica.last_index,
            progress=replica.member_progress(),
            steady=asyncio.get_running_loop().time() - since >= self.options.steady_seconds,
            machines={name: self._metadata.view.machine_of(name) for name in members.members},
            disks={name: self._log.disks.phase_of(name) for name in members.members},
            full=frozenset(name for name in members.members if self._log.space.level_of(name) >= SpaceLevel.FULL),
            returning=self._returning(replica.partition),
        )

    # ------------------------------------------------------------ as a node

    async def _sync_replicas(self, view: ClusterView) -> None:
        """Open the replicas that are assigned to this node, and drop those that no longer are."""
        hosted = set(self._host.hosted)
        for partition, desired in view.placements.items():
            if self._closing.is_set():
                return
            is_assigned = self._node in desired.voters
            try:
                if is_assigned and partition not in hosted:
                    await self._host.open_partition(partition)
                    logger.info("%s was opened on this node", group_name(partition))
                elif partition in hosted and not is_assigned:
                    await self._leave(partition)
            except (LogError, StoreError, OSError) as error:
                logger.warning("%s: %s; retrying", group_name(partition), error)

    async def _leave(self, partition: int) -> None:
        """Drop a replica once its group has confirmed the dismissal; the placement alone is no proof."""
        replica = self._log.group(partition)
        if not replica.dismissed:
            replica.ask_dismissal()
            return
        await self._host.drop_partition(partition)
        logger.info("%s was dropped from this node", replica.name)


def leader_of_log(metadata: Metadata, number: int) -> str | None:
    """Return the desired leader of a public log, to redirect clients of a node that does not host it."""
    desired = metadata.view.placements.get(public_log_group(number))
    return None if desired is None else desired.leader or None
