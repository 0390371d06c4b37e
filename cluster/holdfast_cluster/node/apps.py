"""A node's connections to the apps, which all its partitions share."""

from __future__ import annotations

import logging
from collections.abc import Callable

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.security.security import Security
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.session import SessionOptions
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.endpoints.watch import EndpointWatch
from holdfast_partition_processor.invoker.queue.app_capacity import AppCapacity
from holdfast_partition_processor.invoker.versions.outcome_reports import OutcomeReports
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts
from holdfast_proto.sessions.session import Limits


class Apps:
    def __init__(self, config: Config, security: Security) -> None:
        tls = security.endpoint_context
        log_level = logging.getLevelNamesMapping().get(config.invoker.log_level.upper(), 0)
        self.http = HttpEndpoints(
            HttpEnvironment(
                cluster=config.node.cluster,
                identity=security.identity,
                tls=tls,
                attempt_memory_bytes=config.invoker.attempt_memory_max_bytes,
                frame_memory_bytes=config.invoker.memory_max_bytes,
                log_level=log_level,
            )
        )
        limits = Limits(log_level=log_level)
        self.sessions = EndpointSessions(config.node.name, SessionOptions(limits, tls=tls))
        self.capacity = AppCapacity(self.sessions)
        self.watch = EndpointWatch(self.sessions, self.http)
        self.attempts = AttemptCounts()

    def report_outcomes(self, catalog: Callable[[], Catalog]) -> None:
        """Tell the workers that connect from now on how their handlers fare."""
        capacity, sessions = self.capacity, self.sessions
        sessions.outcomes = OutcomeReports(capacity.outcomes, capacity.health, sessions.worker_pools, catalog)

    async def close(self) -> None:
        self.watch.close()
        await self.sessions.close()
        await self.http.close()
