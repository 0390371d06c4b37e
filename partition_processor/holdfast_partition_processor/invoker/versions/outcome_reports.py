"""Tells each worker how its handlers fare on this node, compared with the workers that a rollout would stop.

The worker adds up the reports of all nodes. A verdict of each node would need three failures on one node, and would
never end on a node that has since lost its partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_partition_processor.invoker.versions.outcomes import Outcomes, Streak
from holdfast_partition_processor.invoker.versions.version_health import VersionHealth
from holdfast_partition_processor.model.command import Deployment, OperatorChoice
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import FAILED_MIN, address_of_version
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.sessions.session import Session


class OutcomeReports:
    """The `OutcomeSource` of a node's pools of workers."""

    def __init__(
        self, outcomes: Outcomes, health: VersionHealth, pools: Mapping[str, WorkerPool], catalog: Callable[[], Catalog]
    ) -> None:
        """``pools`` are by the address of their deployment."""
        self._outcomes = outcomes
        self._health = health
        self._pools = pools
        self._catalog = catalog

    def restarted(self, pool: WorkerPool) -> None:
        """Judge a version anew. Its workers may have been stopped to give them the setting that they lacked."""
        if (deployment := self._deployment_of(pool)) is not None:
            self._outcomes.forget(deployment.id)
            self._health.forget_failures(deployment.id)

    def report(self, pool: WorkerPool, worker: Session) -> ep.OutcomeReport:
        report = ep.OutcomeReport()
        if (deployment := self._deployment_of(pool)) is not None:
            self._compare_versions(report, deployment)
            self._compare_workers(report, pool, worker)
        return report

    def _deployment_of(self, pool: WorkerPool) -> Deployment | None:
        return self._catalog().by_address(address_of_version(pool.version))

    def _compare_versions(self, report: ep.OutcomeReport, deployment: Deployment) -> None:
        previous = self._previous_versions(deployment)
        if self._health.keeps_crashing(deployment.id):
            report.keeps_crashing = not all(map(self._health.keeps_crashing, previous.values()))
        for service in deployment.services:
            if service.name not in previous:
                continue
            for id, messages in ((deployment.id, report.version), (previous[service.name], report.previous)):
                for key, streak in self._outcomes.of_versions.get(id, {}).items():
                    if key[0] == service.name:
                        messages.append(_message_of(_name(key), streak))

    def _previous_versions(self, deployment: Deployment) -> dict[str, str]:
        """Return, by service, the id of the latest earlier version that has workers.

        A service that the release has added is compared with the version whose services the release has all kept."""
        if deployment.use.choice is OperatorChoice.ROLLBACK:
            return {}
        earlier = [
            each
            for each in self._catalog().deployments.values()
            if each.first_seen_ms < deployment.first_seen_ms and self._has_workers(each)
        ]
        names = {service.name for service in deployment.services}
        kept: dict[str, str] = {}
        added: dict[str, str] = {}
        for each in sorted(earlier, key=lambda each: each.first_seen_ms):
            offered = {service.name for service in each.services}
            kept |= dict.fromkeys(names & offered, each.id)
            if offered < names:
                added = dict.fromkeys(names - offered, each.id)
        return added | kept

    def _has_workers(self, deployment: Deployment) -> bool:
        return deployment.address in self._pools and self._pools[deployment.address].processes_up > 0

    def _compare_workers(self, report: ep.OutcomeReport, pool: WorkerPool, worker: Session) -> None:
        """A release that changes only settings keeps its version, so its workers are compared with the others."""
        for key, streak in self._outcomes.of_workers.get(worker, {}).items():
            if streak.succeeded_at is not None:
                report.worker_succeeded.append(_name(key))
            elif streak.failed_at and any(self._works(other, key) for other in pool.accepting):
                report.worker_failed[_name(key)] = len(streak.failed_at)

    def _works(self, worker: Session, key: tuple[str, str]) -> bool:
        streaks = self._outcomes.of_workers.get(worker)
        streak = None if streaks is None else streaks.get(key)
        return streak is not None and streak.succeeded_at is not None and len(streak.failed_at) < FAILED_MIN


def _name(key: tuple[str, str]) -> str:
    return f"{local_name(key[0])}/{key[1]}"


def _message_of(handler: str, streak: Streak) -> ep.OutcomeReport.Streak:
    now = asyncio.get_running_loop().time()
    return ep.OutcomeReport.Streak(
        handler=handler,
        succeeded_ago_ms=None if streak.succeeded_at is None else round(1_000 * (now - streak.succeeded_at)),
        failed_ago_ms=[round(1_000 * (now - at)) for at in streak.failed_at.values()],
    )
