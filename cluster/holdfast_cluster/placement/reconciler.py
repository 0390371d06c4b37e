"""What a node does by itself so that every partition comes to be kept as it is wished.

::

    the controller      plan ─────────▶ wishes ──┬──▶ each leader: the next safe step of its group
                                                 └──▶ each node:   open what it is to keep,
    a group's leader    who keeps it, if no                        drop what its group does without
                        wish is known ──▶ wishes

Nobody is told to do anything: each looks at the wishes now and then, and at what is committed in the logs. So it does
not matter which of them was lost, came late or twice, or who stopped in the midst of it.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from holdfast_cluster.coordination.metadata import ClusterView, DesiredPlacement, Metadata, NotCoordinated, StaleView
from holdfast_cluster.placement.group_steps import ChangeMembers, GroupState, HandOver, Step, next_step
from holdfast_cluster.placement.planner import plan
from holdfast_cluster.public_log.public_logs import PublicLogs
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.replica import Replica
from holdfast_log.types import PUBLIC_LOG_FIRST, LogError, group_name, public_log_group
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.tables.errors import StoreError

logger = logging.getLogger(__name__)


class Keeper(Protocol):
    """What a node keeps of a partition beside its log: tables, and the processor that makes them."""

    @property
    def kept(self) -> Collection[int]:
        """The partitions that are open on this node."""

    async def open_partition(self, partition: int) -> None:
        """Take part in a group that exists. Raises LogError, StoreError, OSError; it is tried again."""

    async def drop_partition(self, partition: int) -> None:
        """The group goes on without this node: forget the log, then the tables. Raises as `open_partition`."""


class ReconcilerOptions(msgspec.Struct, frozen=True):
    look_seconds: float = 0.5
    plan_seconds: float = 5.0
    """A plan is made when the view has changed, and so often since a node may have been silent for too long."""

    replace_after_ms: int = 300_000
    """A node that is silent for this long is taken for lost: what it had is rebuilt on others."""

    steady_seconds: float = 10.0
    """Leadership is moved only by who has led for this long, and not tried again sooner. A node that stops hands over
    what it leads, and must not get it back meanwhile."""


class Reconciler:
    def __init__(
        self,
        node: str,
        log: LogNode,
        keeper: Keeper,
        metadata: Metadata,
        *,
        clock_ms: Callable[[], int],
        options: ReconcilerOptions | None = None,
    ) -> None:
        self.going_on: dict[int, str] = {}
        """Of partitions that this node leads and that are not as they are wished: what is done about it, in words."""
        self._node = node
        self._log = log
        self._keeper = keeper
        self._metadata = metadata
        self._clock_ms = clock_ms
        self.options = options or ReconcilerOptions()
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = asyncio.Event()
        self._planned: tuple[int, float] = (-1, 0.0)  # for which version, and when
        self._led: dict[int, tuple[int, float]] = {}  # by partition: in which term, and since when nothing moved

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._repeat(work)) for work in (self._plan, self._steer, self._keep)]

    async def close(self) -> None:
        """What is being opened or dropped is finished first."""
        self._closing.set()
        for task in self._tasks[:-1]:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _repeat(self, work: Callable[[ClusterView], Awaitable[None]]) -> None:
        """Each by itself: to open tables may take its time."""
        while not self._closing.is_set():
            view = self._metadata.view
            if view.founded:
                try:
                    await work(view)
                except (StaleView, NotCoordinated) as error:
                    logger.debug("the wishes are not changed yet: %s", error)
                except Exception:  # a mistake in here must not stop the partitions, which work as they are
                    logger.exception("who keeps which partition is not seen to")
            with suppress(TimeoutError):
                async with asyncio.timeout(self.options.look_seconds):
                    await self._closing.wait()

    # ------------------------------------------------------------ as the controller

    async def _plan(self, view: ClusterView) -> None:
        now = asyncio.get_running_loop().time()
        version, at = self._planned
        if self._metadata.controller != self._node or (
            version == view.version and now - at < self.options.plan_seconds
        ):
            return
        self._planned = (view.version, now)
        wishes = plan(view, now_ms=self._clock_ms(), replace_after_ms=self.options.replace_after_ms)
        if wishes:
            await self._metadata.set_placements(wishes, seen=view.version)
            for partition, wish in wishes.items():
                if wish.voters != view.wishes[partition].voters:
                    logger.info("%s is to be kept by %s", group_name(partition), ", ".join(wish.voters))

    # ------------------------------------------------------------ as the leader of groups

    async def _steer(self, view: ClusterView) -> None:
        unknown: dict[int, DesiredPlacement] = {}
        now = asyncio.get_running_loop().time()
        for partition in self._keeper.kept:
            replica = self._log.group(partition)
            if replica.raft.serves and self._led.get(partition, (0, now))[0] != replica.term:
                self._led[partition] = (replica.term, now)
            if not replica.raft.serves or self._is_as_wished(replica, view.wishes.get(partition)):
                self.going_on.pop(partition, None)
            elif partition in view.wishes:
                self._take_step(replica, view.wishes[partition])
            elif (members := replica.settled_members) is not None:
                unknown[partition] = DesiredPlacement(tuple(sorted(members.voters.incoming)), self._node)
        if unknown:
            await self._metadata.set_placements(unknown, seen=view.version)

    def _is_as_wished(self, replica: Replica, wish: DesiredPlacement | None) -> bool:
        """Most are, and there may be a thousand of them."""
        members = replica.members
        if wish is None or members.learners or members.joint or wish.leader not in ("", self._node):
            return False
        return members.voters.incoming == set(wish.voters)

    def _take_step(self, replica: Replica, wish: DesiredPlacement) -> None:
        partition = replica.partition
        step = next_step(self._state(replica), wish)
        try:
            self._carry_out(replica, step)
            words = step.words
        except LogError as refusal:  # not yet; the next look finds what is possible then
            words = f"{step.words}: {refusal}"
        if words:
            self.going_on[partition] = words
        else:
            self.going_on.pop(partition, None)

    def _carry_out(self, replica: Replica, step: Step) -> None:
        if isinstance(step, ChangeMembers):
            replica.change_members(step.voters, step.learners)
        elif isinstance(step, HandOver):
            replica.transfer_leadership(step.to)
            self._led[replica.partition] = (replica.term, asyncio.get_running_loop().time())
        else:
            return
        logger.info("%s: %s", replica.name, step.words, extra={"partition": replica.partition})

    def _state(self, replica: Replica) -> GroupState:
        members, (_, since) = replica.members, self._led[replica.partition]
        return GroupState(
            replica.partition,
            self._node,
            members.voters.incoming,
            members.learners,
            changing=replica.settled_members is None or replica.raft.transferring,
            last_index=replica.last_index,
            progress=replica.member_progress(),
            steady=asyncio.get_running_loop().time() - since >= self.options.steady_seconds,
        )

    # ------------------------------------------------------------ as a node

    async def _keep(self, view: ClusterView) -> None:
        kept = set(self._keeper.kept)
        for partition, wish in view.wishes.items():
            if self._closing.is_set():
                return
            wished = self._node in wish.voters
            try:
                if wished and partition not in kept:
                    await self._keeper.open_partition(partition)
                    logger.info("%s is opened here", group_name(partition))
                elif partition in kept and not wished:
                    await self._leave(partition)
            except (LogError, StoreError, OSError) as error:
                logger.warning("%s: %s; it is tried again", group_name(partition), error)

    async def _leave(self, partition: int) -> None:
        """Whether the group goes on without this node only the group itself knows."""
        replica = self._log.group(partition)
        if not replica.dismissed:
            replica.ask_dismissal()
            return
        await self._keeper.drop_partition(partition)
        logger.info("%s is not kept here any more", replica.name)


# ---------------------------------------------------------------- what comes and goes


def leader_of_log(view: ClusterView, number: int) -> str | None:
    """Who should lead a public log, for those who ask a node that does not keep it."""
    wish = view.wishes.get(public_log_group(number))
    return None if wish is None else wish.leader or None


class PartitionHost:
    """Implements `reconciler.Keeper`."""

    def __init__(
        self,
        log: LogNode,
        processors: Mapping[int, PartitionProcessor],
        public_logs: PublicLogs,
        *,
        tables: Callable[[int], Path],
        open_processor: Callable[[int], Awaitable[PartitionProcessor]],
        close_processor: Callable[[int], Awaitable[None]],
    ) -> None:
        """``tables`` names the directory of a partition's tables. ``open_processor`` adds to ``processors``,
        ``close_processor`` takes away."""
        self._log = log
        self._processors = processors
        self._public_logs = public_logs
        self._tables = tables
        self._open_processor = open_processor
        self._close_processor = close_processor

    @property
    def kept(self) -> Collection[int]:
        return [*self._processors, *(public_log_group(log.number) for log in self._public_logs)]

    async def open_partition(self, partition: int) -> None:
        """Tables that are still there from an earlier stay spare the group a snapshot."""
        if partition not in self._log.hosted:  # it is, when the tables could not be opened the last time
            self._log.open_group(partition)
        if partition >= PUBLIC_LOG_FIRST:
            self._public_logs.keep(self._log, partition - PUBLIC_LOG_FIRST)
        else:
            (await self._open_processor(partition)).start()

    async def drop_partition(self, partition: int) -> None:
        """Tables without their log are only old, while the log could not be opened any more without what it lacks."""
        dropped = asyncio.Event()
        self._log.drop_group(partition, dropped.set)
        if partition >= PUBLIC_LOG_FIRST:
            self._public_logs.leave(partition - PUBLIC_LOG_FIRST)
            await dropped.wait()
        else:
            await self._close_processor(partition)
            await dropped.wait()
            await asyncio.to_thread(shutil.rmtree, self._tables(partition))
