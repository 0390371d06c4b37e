"""Makes the versions follow their workers. It works only on the leader of partition 0, so there is one writer.

It asks all nodes which versions have workers, and stores what `catalog.presence` concludes. A worker holds a session
with every node, so a node that does not respond hides none.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import NoReturn

from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import NOTHING, NodeMethod, as_json
from holdfast_cluster.core.config.config import WorkersConfig
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.presence import Presence
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model.command import OperatorChoice
from holdfast_proto.features.workers import version_at

logger = logging.getLogger(__name__)

SERVED_VERSIONS = NodeMethod("ServedVersions", NOTHING, as_json(dict[str, int]))
"""The internal method that returns the versions for which a node has a worker, each with `WorkerPool.silent_ms`."""
POLL_SECONDS = 0.5
COUNTS_PER_PERIOD = 2
"""How often invocations are counted within ``workers.remove_after``. That takes a scan, so it is done rarely."""


class VersionKeeper:
    def __init__(
        self,
        node: NodeCore,
        deployments: DeploymentAdmin,
        config: WorkersConfig,
        clock_ms: Callable[[], int],
    ) -> None:
        self._node = node
        self._deployments = deployments
        self._clock_ms = clock_ms
        self._count_seconds = config.remove_after_ms / 1000 / COUNTS_PER_PERIOD
        self._presence = Presence(grace_ms=config.grace_ms, remove_after_ms=config.remove_after_ms)
        self._tasks: list[asyncio.Task[NoReturn]] = []
        node.methods.serve(SERVED_VERSIONS, self.serve)

    def start(self) -> None:
        duties = (self._follow_workers, POLL_SECONDS), (self._remove_unused, self._count_seconds)
        self._tasks = [asyncio.get_running_loop().create_task(self._repeat(*each)) for each in duties]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def serve(self, _: None) -> dict[str, int]:
        return self._served_here()

    async def _repeat(self, duty: Callable[[], Awaitable[None]], seconds: float) -> NoReturn:
        while True:
            await asyncio.sleep(seconds)
            processor = self._node.processors.get(CATALOG_PARTITION)
            if processor is None or not processor.is_leading:
                self._presence.forget()
                continue
            try:
                await duty()
            except AdminError as error:
                logger.info("the versions of workers are updated later: %s", error.message)
            except Exception:
                logger.exception("updating the versions of workers failed")

    def _served_here(self) -> dict[str, int]:
        return {pool.version: pool.silent_ms for pool in self._node.sessions.worker_pools.values() if pool.processes_up}

    async def _follow_workers(self) -> None:
        reports, before = [self._served_here()], self._node.catalog
        if {version_at(each.address) for each in before.deployments.values()} - {None, *_responsive(reports)}:
            answers = await ask_other_nodes(self._node, SERVED_VERSIONS, request=None)
            reports += [each for each in answers.values() if each is not None]
            reports.append(self._served_here())
        silent_ms = {version: ms for report in reports for version, ms in report.items()}
        now_ms = self._clock_ms()
        departed = {pool.version for pool in self._node.sessions.worker_pools.values() if pool.has_said_goodbye}
        self._presence.observe(before.deployments.values(), _responsive(reports), now_ms, silent_ms, departed)
        if await self._deployments.update_uses(lambda catalog: self._presence.changes(catalog.deployments, now_ms)):
            _log_changes(before, self._node.catalog)

    async def _remove_unused(self) -> None:
        def removable(catalog: Catalog) -> set[str]:
            return {each.id for each in self._presence.removable(catalog.deployments, self._clock_ms())}

        for deployment in await self._deployments.remove_unused(removable):
            logger.info("removed version %s, which has no workers and no invocations", version_at(deployment.address))


def _responsive(reports: list[dict[str, int]]) -> set[str]:
    return {version for report in reports for version, silent_ms in report.items() if not silent_ms}


def _log_changes(before: Catalog, after: Catalog) -> None:
    for row in after.deployments.values():
        old, version = before.deployments.get(row.id, row), version_at(row.address)
        if row.has_lost_workers != old.has_lost_workers:
            logger.info("version %s %s", version, "has lost its workers" if row.has_lost_workers else "has workers")
        if old.use.choice is OperatorChoice.ROLLBACK and row.use.choice is OperatorChoice.NONE and row.has_lost_workers:
            logger.warning("the rollback to version %s has ended, because only other versions have workers", version)
        if row.use.share != old.use.share:
            logger.info("version %s has a share of %d%%", version, row.use.share)
    for name, now in after.services.items():
        if before.services.get(name, now).deployment.id != now.deployment.id:
            logger.info("new invocations of %s go to %s", name, now.deployment.address)
