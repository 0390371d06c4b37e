"""Shows operators whether an upgrade can still be undone, and lets them finish it. `UpgradeKeeper` decides."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from holdfast_cluster.admin.cluster.upgrade_wording import describe, missing_members
from holdfast_cluster.admin.commands import REPLY_SECONDS_MAX
from holdfast_cluster.admin.leader_requests import EarlierRelease
from holdfast_cluster.admin.node_core import ANSWER_SECONDS_MAX, NodeCore
from holdfast_cluster.admin.node_methods import NOTHING, NodeMethod, as_protobuf
from holdfast_cluster.core.coordination.metadata import NodeState
from holdfast_cluster.core.routing.admin_error import AdminError, NotPartitionLeader, Refused, Unavailable
from holdfast_log.types import LogError, NotLeader, server_of
from holdfast_partition_processor.leader.maintenance.upgrade_keeper import UpgradeKeeper, UpgradeState
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model.cluster.upgrade import UpgradePhase
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto import admin_pb2 as pb

logger = logging.getLogger(__name__)

# The names have the format, so that a leader of the previous release refuses them. It would answer for its own upgrade.
UPGRADE_STATUS = NodeMethod(f"UpgradeStatus{FORMAT_VERSION}", NOTHING, as_protobuf(pb.UpgradeStatus))
RECORD_FINISH = NodeMethod(
    f"RecordFinish{FORMAT_VERSION}", as_protobuf(pb.FinishUpgradeRequest), as_protobuf(pb.FinishUpgradeResponse)
)
LOG_POLL_SECONDS = 2.0
COMMIT_POLL_SECONDS = 0.02
UNKNOWN_MEMBERS = "the cluster's coordinator"
"""Stands for the members that a node can't name before it has the cluster's metadata."""


def other_members(node: NodeCore) -> set[str]:
    """Return the other servers that hold the cluster's data, or may come to. A server's processes run one release.

    Metadata that was lost is rebuilt from the nodes that run, so the Raft groups may know of further members.
    """
    if node.router.alone:
        return set()
    view = node.metadata.view
    names = {*view.nodes, *node.log.peers()}.union(*(node.log.group(each).members.members for each in node.log.hosted))
    if not view.founded:
        names.add(UNKNOWN_MEMBERS)
    names -= {row.name for row in view.nodes.values() if row.state is NodeState.REMOVED}
    return set(map(server_of, names)) - {server_of(node.name)}


class UpgradeAdmin:
    def __init__(
        self,
        node: NodeCore,
        *,
        finish_after_ms: int,
        on_finished: Callable[[], None],
        on_period_ended: Callable[[], None],
    ) -> None:
        """The keywords are those of `UpgradeKeeper`."""
        self.keeper = UpgradeKeeper(
            node.log,
            node.processors,
            other_members=partial(other_members, node),
            finish_after_ms=finish_after_ms,
            on_finished=on_finished,
            on_period_ended=on_period_ended,
        )
        self._node = node
        self._finish_after_ms = finish_after_ms
        self._logging: asyncio.Task[None] | None = None
        node.deployments.changed.subscribe(lambda: self.keeper.update(node.deployments.format))
        node.methods.serve(UPGRADE_STATUS, self._serve_status)
        node.methods.serve(RECORD_FINISH, self._serve_finish)

    def start(self) -> None:
        self._logging = asyncio.get_running_loop().create_task(self._log_changes())

    async def close(self) -> None:
        self.keeper.close()
        if self._logging is not None:
            self._logging.cancel()
            await asyncio.wait([self._logging])

    async def status(self) -> pb.UpgradeStatus:
        """Return the state of the upgrade. Its phase is unknown while the leader of partition 0 does not respond."""
        router, state = self._node.router, None
        if self.keeper.is_finished:
            state = UpgradeState(UpgradePhase.FINISHED)
        elif router.is_led(CATALOG_PARTITION):
            try:
                return await UPGRADE_STATUS.at_leader(
                    router, CATALOG_PARTITION, request=None, seconds_max=ANSWER_SECONDS_MAX
                )
            except EarlierRelease:
                state = UpgradeState(UpgradePhase.ROLLING, self.keeper.laggards())
            except AdminError as error:
                logger.debug("the state of the upgrade is not known: %s", error.message)
        return describe(state, self._finish_after_ms)

    async def finish(self, request: pb.FinishUpgradeRequest) -> pb.FinishUpgradeResponse:
        """Finish the upgrade, and return when that is durable. Raises AdminError."""
        try:
            return await RECORD_FINISH.at_leader(
                self._node.router, CATALOG_PARTITION, request, waits_for_majority=False
            )
        except EarlierRelease as error:
            if laggards := self.keeper.laggards():
                raise Refused(missing_members(laggards)) from error
            raise

    async def _serve_status(self, _: None) -> pb.UpgradeStatus:
        return describe(self._state(), self._finish_after_ms)

    async def _serve_finish(self, request: pb.FinishUpgradeRequest) -> pb.FinishUpgradeResponse:
        state = self._state()
        if state.laggards:
            raise Refused(missing_members(state.laggards))
        if state.phase is UpgradePhase.FINISHED or request.dry_run:
            return pb.FinishUpgradeResponse(changed=state.phase is not UpgradePhase.FINISHED)
        try:
            async with asyncio.timeout(REPLY_SECONDS_MAX):
                while (phase := self._state().phase) is not UpgradePhase.FINISHED:
                    if phase is not UpgradePhase.FINISHING and (laggards := self.keeper.finish()):
                        raise Refused(missing_members(laggards))
                    await asyncio.sleep(COMMIT_POLL_SECONDS)
        except TimeoutError:
            raise Unavailable(
                f"partition 0 did not record the finish within {REPLY_SECONDS_MAX:g} s; it may still do so"
            ) from None
        except LogError as error:
            raise Unavailable(str(error)) from error
        await self._node.spread_catalog()
        return pb.FinishUpgradeResponse(changed=True)

    def _state(self) -> UpgradeState:
        try:
            return self.keeper.state()
        except NotLeader as error:
            raise NotPartitionLeader(error) from error

    async def _log_changes(self) -> None:
        """Log the state of an unfinished upgrade whenever it changes, and then its finish."""
        logged = ""
        while (status := await self.status()).phase != pb.UpgradeStatus.FINISHED:
            if status.previous_release and status.summary != logged:
                logged = status.summary
                logger.info("%s", logged)
                for change in status.waiting_changes:
                    logger.info("waiting for the finish: %s", change)
            await asyncio.sleep(LOG_POLL_SECONDS)
        if logged:
            logger.info("%s", status.summary)
