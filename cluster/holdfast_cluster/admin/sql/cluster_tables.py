"""The tables that need no scan of a partition: their rows come from the catalog or from the cluster's status."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from holdfast_cluster.admin.sql.columns import (
    OWNER,
    Value,
)
from holdfast_cluster.admin.sql.scan.values import signed, time_text
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.flow_syntax import format_rate
from holdfast_partition_processor.endpoints.http.uri import as_uri
from holdfast_partition_processor.model.limits.flow import SCOPE
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import local_name, qualify


class ClusterTables:
    """Yields rows in a query's thread. ``cluster`` and ``workers`` block until the other nodes have responded."""

    def __init__(
        self,
        catalog: Catalog,
        cluster: Callable[[], pb.ClusterStatus],
        workers: Callable[[], pb.ListWorkersResponse],
        missing: dict[int, str],
    ) -> None:
        """It adds to ``missing`` the partitions that a table omits, with the reasons."""
        self._catalog = catalog
        self._cluster = cluster
        self._workers = workers
        self._missing = missing

    def services(self) -> Iterator[dict[str, Value]]:
        for name, registered in self._catalog.services.items():
            handlers = registered.service.handlers
            private = [self._catalog.resolve(name, item.name).settings.ingress_private for item in handlers]
            yield {
                "name": name,
                "revision": registered.revision,
                "public": not (private and all(private)),
                "ty": registered.service.type.name.lower(),
                "deployment_id": registered.deployment.id,
            }

    def deployments(self) -> Iterator[dict[str, Value]]:
        for item in self._catalog.deployments.values():
            yield {
                OWNER: qualify(item.namespace, item.id),
                "id": item.id,
                "ty": "http",
                "endpoint": as_uri(item.address),
                "created_at": time_text(item.created_at_ms),
                "min_service_protocol_version": item.min_protocol_version,
                "max_service_protocol_version": item.max_protocol_version,
                "services": msgspec.json.encode([service.name for service in item.services]).decode(),
            }

    def limit_rules(self) -> Iterator[dict[str, Value]]:
        for pattern, rule in self._catalog.flows.rules.items():
            yield {
                "pattern": pattern,
                "at_once": rule.limit.at_once,
                "rate": format_rate(rule.limit) or None,
                "burst": rule.limit.burst or None,
                "description": rule.description or None,
                "disabled": rule.disabled,
                "version": rule.version,
                "modified_at": time_text(rule.modified_ms),
            }

    def rules_for_scopes(self) -> Iterator[dict[str, Value]]:
        """Yield the limit rules for scopes, in the form of Restate's ``sys_rules``."""
        for rule in self.limit_rules():
            pattern = local_name(str(rule["pattern"]))
            if pattern.startswith(SCOPE):
                shown = {"pattern": pattern.removeprefix(SCOPE), "concurrency": rule["at_once"]}
                yield rule | shown | {"last_modified": rule["modified_at"], OWNER: rule["pattern"]}

    def nodes(self) -> Iterator[dict[str, Value]]:
        for node in self._cluster().nodes:
            yield {
                "name": node.name,
                "state": pb.ClusterNode.State.Name(node.state).lower(),
                "alive": node.alive,
                "since": time_text(node.since_ms),
                "zone": node.zone,
                "fabric_address": node.fabric_address,
                "http_address": node.http_address,
                "grpc_address": node.grpc_address,
                "admin_address": node.admin_address,
                "leads": node.leads,
                "keeps": node.keeps,
            }

    def queues(self) -> Iterator[dict[str, Value]]:
        response = self._workers()
        if response.silent_nodes:
            for partition in self._cluster().partitions:
                if partition.leader in ("", *response.silent_nodes):
                    self._missing[partition.partition] = "its leader did not report its queues"
        for queue in response.queues:
            yield {
                "service": queue.service,
                "deployment_id": queue.deployment_id or None,
                "version": queue.version or None,
                "length": queue.length,
                "oldest_at": time_text(queue.oldest_at_ms),
                "reason": queue.reason,
                **_capacity_columns(queue),
            }

    def versions(self) -> Iterator[dict[str, Value]]:
        for version in self._workers().versions:
            yield {
                "version": version.version,
                "deployment_id": version.deployment.id,
                "state": version.state,
                "share": version.share,
                "ramp": version.ramp,
                "rolled_back_to": version.rolled_back_to,
                "workers": len(version.workers),
                "created_at": time_text(version.deployment.created_at_ms),
                "vacant_since": time_text(version.vacant_since_ms) if version.vacant_since_ms else None,
            }

    def workers(self) -> Iterator[dict[str, Value]]:
        for version in self._workers().versions:
            for worker in version.workers:
                yield {
                    "name": worker.name,
                    "version": version.version,
                    "deployment_id": version.deployment.id,
                    "sdk": worker.sdk,
                    "state": "stalled" if worker.stalled else "draining" if worker.draining else "up",
                    "connected_at": time_text(worker.connected_at_ms),
                    "attempts": worker.attempts,
                    **_capacity_columns(worker),
                }

    def led_partitions(self) -> Iterator[dict[str, Value]]:
        for item in self._cluster().partitions:
            yield {
                "partition": item.partition,
                "leader": item.leader or None,
                "term": signed(item.term),
                "last_index": signed(item.last_index),
                "running_invocations": item.running_invocations,
                "replicas": msgspec.json.encode([replica.node for replica in item.replicas]).decode(),
                "going_on": item.going_on or None,
            }


def _capacity_columns(reported: pb.Queue | pb.Worker) -> dict[str, Value]:
    if not reported.HasField("capacity"):
        return {"capacity": None, "free_capacity": None}
    return {"capacity": reported.capacity, "free_capacity": reported.free_capacity}


CLUSTER_TABLES: dict[str, Callable[[ClusterTables], Iterator[dict[str, Value]]]] = {
    "sys_service": ClusterTables.services,
    "sys_deployment": ClusterTables.deployments,
    "limit_rules": ClusterTables.limit_rules,
    "sys_rules": ClusterTables.rules_for_scopes,
    "nodes": ClusterTables.nodes,
    "queues": ClusterTables.queues,
    "versions": ClusterTables.versions,
    "workers": ClusterTables.workers,
    "partitions": ClusterTables.led_partitions,
}
