"""Lists the workers of the whole cluster, and finds the invocations whose version has no worker left.

Workers are not stored anywhere: each node reports its own sessions, and the reports are merged by the worker's name.

All workers of one version are one deployment.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress

from holdfast_cluster.admin.deployments.queues import local_queues, merged_queues
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.deployments.streaks import add_streaks, failing_workers
from holdfast_cluster.admin.deployments.view import deployment_message
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import NOTHING, NodeMethod, as_protobuf
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.troubles.kinds import OF_FAILING_HANDLER
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.in_use import is_replaced
from holdfast_partition_processor.model.command import Deployment, OperatorChoice
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import version_at
from holdfast_proto.notation.text import one_line
from holdfast_proto.system.wall_clock import wall_clock_ms

WORKERS_OF_NODE = NodeMethod("WorkersOfNode", NOTHING, as_protobuf(pb.NodeWorkers))
"""The internal method that returns a node's `local_workers`."""
COUNT_SECONDS_MAX = 3.0
REST_FACTOR = 20
"""The result of a count is used for this many times as long as it took."""
SDK_CHARACTERS_MAX = 200


def local_workers(node: NodeCore) -> pb.NodeWorkers:
    """Return this node's workers and queues. Of each version, only the name, workers and is_fallback are set."""
    response = pb.NodeWorkers(queues=local_queues(node), has_outcomes=True, failing_workers=failing_workers(node))
    catalog = node.catalog
    fallbacks = {version_at(catalog.deployments[each].address) for each in node.version_health.fallbacks(catalog)}
    for pool in node.sessions.worker_pools.values():
        version = response.versions.add(version=pool.version)
        version.deployment.is_fallback = pool.version in fallbacks
        version.workers.extend(
            pb.Worker(
                name=session.name,
                sdk=one_line(session.mux.peer_name, SDK_CHARACTERS_MAX),
                connected_at_ms=session.connected_at_ms,
                attempts=len(session.mux.streams),
                draining=session.mux.peer_is_draining,
                stalled=session.is_stalled,
                capacity=None if session.mux.peer_capacity is None else session.mux.peer_capacity.total,
                free_capacity=None if session.mux.peer_capacity is None else session.mux.peer_capacity.free,
                nodes=[node.name],
                relayed_nodes=[node.name] if session.relay else [],
            )
            for session in {each.name: each for each in pool.sessions if each.mux.ready}.values()  # Each one's newest.
        )
    return response


async def list_workers(node: NodeCore, *, with_streaks: bool = False) -> pb.ListWorkersResponse:
    """Return all registered versions, oldest first, each with its connected workers, and the queues."""
    answers = await ask_other_nodes(node, WORKERS_OF_NODE, request=None)
    reports = {name: answer for name, answer in answers.items() if answer is not None}
    reports[node.name] = local_workers(node)
    reported = [version for report in reports.values() for version in report.versions]
    response = pb.ListWorkersResponse(silent_nodes=sorted(name for name, answer in answers.items() if answer is None))
    response.queues.extend(merged_queues(queue for report in reports.values() for queue in report.queues))
    for deployment in sorted(node.catalog.deployments.values(), key=lambda each: (each.created_at_ms, each.id)):
        if (version := version_at(deployment.address)) is not None:
            own = [each for each in reported if each.version == version]
            workers = _merged(worker for each in own for worker in each.workers)
            message = _version_message(node.catalog, deployment, version, workers)
            message.deployment.is_fallback = bool(workers) and any(each.deployment.is_fallback for each in own)
            response.versions.append(message)
    if with_streaks:
        await add_streaks(node, response, reports)
    return response


async def find_fallbacks(node: NodeCore) -> set[str]:
    """Return the ids of the deployments that any node uses as a fallback."""
    if not node.catalog.previous:
        return set()
    return {each.deployment.id for each in (await list_workers(node)).versions if each.deployment.is_fallback}


def _version_message(
    catalog: Catalog, deployment: Deployment, version: str, workers: list[pb.Worker]
) -> pb.WorkerVersion:
    uses, own = [catalog.uses[service.name] for service in deployment.services], deployment.id
    if any(use.ramp is not None and use.ramp.deployment.id == own for use in uses):
        state = "ramp"
    elif any(use.in_use.deployment.id == own for use in uses) and not is_replaced(deployment, catalog.uses):
        state = "in use"
    else:
        state = "vacant" if deployment.has_lost_workers else "standby"
    return pb.WorkerVersion(
        version=version,
        deployment=deployment_message(catalog, deployment),
        workers=workers,
        state=state,
        share=0 if state == "vacant" else min(filter(None, (use.share_of(own) for use in uses)), default=0),
        ramp=deployment.use.share,
        rolled_back_to=deployment.use.choice is OperatorChoice.ROLLBACK,
        vacant_since_ms=deployment.use.vacant_since_ms,
    )


def _merged(sessions: Iterable[pb.Worker]) -> list[pb.Worker]:
    workers: dict[str, pb.Worker] = {}
    for session in sorted(sessions, key=lambda each: (each.name, each.nodes[0])):
        worker = workers.setdefault(session.name, session)
        if worker is not session:
            worker.connected_at_ms = min(worker.connected_at_ms, session.connected_at_ms)
            worker.attempts += session.attempts
            worker.draining |= session.draining
            worker.stalled |= session.stalled
            if session.capacity > worker.capacity:  # A new session has no report yet.
                worker.capacity, worker.free_capacity = session.capacity, session.free_capacity
            worker.nodes.extend(session.nodes)
            worker.relayed_nodes.extend(session.relayed_nodes)
    return list(workers.values())


class WorkerlessVersions:
    """Completes the troubles with all unfinished invocations of the versions that have no worker.

    Nodes notice by themselves only the invocations that are trying to run. Finding the suspended ones takes a scan,
    whose result is reused for a while. Invocations move during a handover, so only a later scan can raise a trouble.
    """

    def __init__(self, node: NodeCore, deployments: DeploymentAdmin, handover_ms: int) -> None:
        self._node = node
        self._deployments = deployments
        self._handover_ms = handover_ms
        self._counts: dict[str, int] = {}
        self._counts_valid_until = 0.0
        self._counted_at_ms = 0  # When the scan for `_counts` began.
        self._tried_at_ms = 0  # When the latest scan began, which may have failed.

    async def count(self) -> dict[str, int]:
        """Return the number of unfinished invocations of each version that has lost its workers, by deployment id."""
        vacant = [each for each in self._node.catalog.deployments.values() if each.has_lost_workers]
        started, now_ms = time.monotonic(), wall_clock_ms()
        handover_has_ended = any(self._tried_at_ms < self._handover_end_ms(each) <= now_ms for each in vacant)
        if vacant and (handover_has_ended or started >= self._counts_valid_until) and self._has_leaders():
            self._tried_at_ms = now_ms
            # A status must be available without leaders, whose absence it reports.
            with suppress(AdminError, TimeoutError):
                async with asyncio.timeout(COUNT_SECONDS_MAX):
                    counts = await self._deployments.count(vacant)
                self._counts = {each.id: count for each, count in zip(vacant, counts, strict=True)}
                self._counted_at_ms = now_ms
            self._counts_valid_until = started + REST_FACTOR * (time.monotonic() - started)
        return {each.id: self._counts.get(each.id, 0) for each in vacant}

    def add_to(self, troubles: list[pb.Trouble], counts: Mapping[str, int]) -> list[pb.Trouble]:
        catalog = self._node.catalog
        for deployment in (each for each in catalog.deployments.values() if each.id in counts):
            count, since_ms = counts[deployment.id], deployment.use.vacant_since_ms
            own = [
                each for each in troubles if each.deployment_id == deployment.id and each.kind not in OF_FAILING_HANDLER
            ]
            known = next((each for each in own if each.kind == pb.Trouble.UNREACHABLE), None)
            is_counted_after_handover = self._counted_at_ms >= self._handover_end_ms(deployment)
            if known is not None:
                known.invocations = max(known.invocations, count)
            # Those that are stranded have their own report.
            elif count > sum(each.invocations for each in own) and is_counted_after_handover:
                troubles.append(
                    pb.Trouble(
                        kind=pb.Trouble.UNREACHABLE,
                        address=deployment.address,
                        deployment_id=deployment.id,
                        invocations=count,
                        since_ms=since_ms,
                        reason="no worker of this version is connected",
                        is_latest=any(each.deployment.id == deployment.id for each in catalog.services.values()),
                    )
                )
        return troubles

    def _handover_end_ms(self, deployment: Deployment) -> int:
        return deployment.use.vacant_since_ms + self._handover_ms

    def _has_leaders(self) -> bool:
        return all(map(self._node.router.is_led, range(self._node.router.partitions)))
