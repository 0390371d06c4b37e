"""Builds a node's admin service, and runs its background work."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial

from holdfast_cluster.admin.audit_tokens import TokenAudit
from holdfast_cluster.admin.cluster.backup import BackupAdmin
from holdfast_cluster.admin.cluster.membership import ClusterAdmin
from holdfast_cluster.admin.cluster.upgrade import UpgradeAdmin
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.deployments.version_keeper import VersionKeeper
from holdfast_cluster.admin.deployments.workers import WorkerlessVersions, list_workers
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.admin.sources.kafka_plan import KafkaAdmin
from holdfast_cluster.admin.sources.registry import SourceRegistry
from holdfast_cluster.admin.sql.query import Queries
from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.admin.troubles.watch import TroubleWatch
from holdfast_cluster.admin.waits.blockages import BlockageWatch
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.backup.omitted_blobs import omitted_blobs
from holdfast_cluster.core.routing.admission import Admission
from holdfast_cluster.core.troubles.activity import ActivityMeter
from holdfast_cluster.core.troubles.announcer import Announcer
from holdfast_cluster.core.troubles.attention import Attention
from holdfast_cluster.core.troubles.listing import TroubleLog
from holdfast_cluster.core.troubles.webhook import Webhook
from holdfast_cluster.node.apps import Apps
from holdfast_cluster.node.foundation import Foundation, clock_ms
from holdfast_cluster.node.troubles.failed_calls import count_failed_calls
from holdfast_partition_processor.endpoints.discovery import discover
from holdfast_proto.system.wall_clock import wall_clock_ms
from holdfast_proto.version import PREVIOUS_VERSION, VERSION

logger = logging.getLogger(__name__)


class Administration:
    def __init__(
        self,
        base: Foundation,
        core: NodeCore,
        apps: Apps,
        *,
        admission: Admission,
        backup: NodeBackup | None,
        current_steps: Mapping[int, str],
    ) -> None:
        config, security = base.config, base.security
        self.deployments = DeploymentAdmin(
            core, discover=partial(discover, tls=security.endpoint_context), http=apps.http, clock_ms=clock_ms
        )
        self._versions = VersionKeeper(core, self.deployments, config.workers, clock_ms)
        kafka = KafkaAdmin(core.processors, core.deployments.current)
        self.sources = SourceRegistry(core.processors, lambda: kafka.plan().subscriptions)
        self._blockages = BlockageWatch(core, config.invoker.stuck_after_ms)
        self.attention = Attention(
            core.name,
            log=TroubleLog(base.addresses.for_cli),
            workers_grace_ms=config.workers.grace_ms,
            catalog=core.deployments.current,
            processors=core.processors,
            stalled=core.stalled,
            invokers=core.invokers,
            movers=core.movers,
            admission=admission,
            endpoints=apps.watch,
            sources=self.sources.states,
            blockages=self._blockages.troubles,
            of_node=base.troubles.find,
        )
        core.deployments.changed.subscribe(self.attention.catalog_changed)
        replace_after_ms = 0 if config.cluster.alone else config.cluster.replace_after_ms
        cluster = ClusterAdmin(core, current_steps=current_steps, replace_after_ms=replace_after_ms)
        backups = BackupAdmin(core, backup, config.log.public_logs, lambda: omitted_blobs(config))
        self.founding = backups.founding
        meter = ActivityMeter(
            history=core.history,
            outcomes=core.outcomes,
            attempts=apps.attempts,
            processors=core.processors,
            invokers=core.invokers,
            stalled=core.stalled,
            pools=core.sessions.worker_pools,
        )
        core.deployments.changed.subscribe(lambda: meter.catalog_changed(core.catalog, wall_clock_ms()))
        self.troubles = TroubleList(
            core,
            attention=self.attention,
            meter=meter,
            workerless=WorkerlessVersions(core, self.deployments, self.attention.handover_ms),
            survey=cluster.survey,
            backup=backups.failures,
            stuck_after_ms=config.invoker.stuck_after_ms,
        )
        self.queries = Queries(core, cluster.status, partial(list_workers, core), config.invoker.protocol_max)
        url, label = config.alerts.webhook_url, config.announcements.label or core.cluster
        announcer = None
        if url:
            count = partial(count_failed_calls, self.queries)
            announcer = Announcer(Webhook(url).post, cluster=label, directory=base.directory, count_failed=count)
            base.troubles.add(announcer.own_troubles)
        self.trouble_watch = TroubleWatch(
            core,
            self.troubles,
            announcer,
            TroubleLog(base.addresses.for_cli),
            is_outsider=partial(_is_outsider, base, core),
        )
        self.upgrade = UpgradeAdmin(
            core,
            finish_after_ms=config.upgrade.finish_after_ms,
            on_finished=(lambda: None) if base.fabric is None else base.fabric.transport.refuse_earlier_formats,
            on_period_ended=self._report_automatic_finish,
        )
        self.servicer = AdminServicer(
            core,
            config,
            deployments=self.deployments,
            cluster=cluster,
            upgrade=self.upgrade,
            kafka=kafka,
            sources=self.sources,
            troubles=self.troubles,
            backups=backups,
            backup=backup,
            query=self.queries.answer,
            deny=security.deny,
        )
        self.audit = self.servicer.audit
        self.token_audit = TokenAudit(security.tokens, self.audit, base.directory)

    def start(self) -> None:
        """Start the periodic checks, once every partition has a leader."""
        self.attention.start()
        self._blockages.start()
        self._versions.start()
        self.upgrade.start()

    def _report_automatic_finish(self) -> None:
        logger.warning("the upgrade has finished by itself: release %s can no longer open the data", PREVIOUS_VERSION)
        self.audit.event("FinishUpgrade", VERSION, "the time of upgrade.finish_after has passed")

    def leadership_changed(self) -> None:
        self.servicer.jobs.wake()
        self.servicer.erasures.wake()

    async def stop(self) -> None:
        """End the background work. Requests are still served and audited."""
        await self.upgrade.close()
        await self.trouble_watch.close()
        self.attention.close()
        self._blockages.close()
        await self._versions.close()
        await self.servicer.jobs.close()
        await self.servicer.erasures.close()

    async def close_audit(self) -> None:
        await self.token_audit.close()
        await self.servicer.audit_table.close()


def _is_outsider(base: Foundation, core: NodeCore) -> bool:
    """Return whether this node has yet to join the cluster, or was removed from it."""
    is_joining = bool(base.config.cluster.join) and not core.metadata.view.founded
    return is_joining or (not core.metadata.controller and base.is_refused_by_members())
