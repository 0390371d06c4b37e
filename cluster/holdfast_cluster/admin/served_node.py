"""The interface of a node that the admin operations use."""

from __future__ import annotations

from typing import Protocol

from holdfast_cluster.admin.cluster.backup import BackupAdmin
from holdfast_cluster.admin.cluster.maintenance import ReplicaMaintenance
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.node_requests import AdminNode
from holdfast_cluster.core.backup.node_backup import NodeBackup


class ServedNode(AdminNode, Protocol):
    """An `AdminNode` with the administration components that are built on top of it."""

    @property
    def deployment_admin(self) -> DeploymentAdmin: ...
    @property
    def maintenance(self) -> ReplicaMaintenance: ...
    @property
    def backup_admin(self) -> BackupAdmin: ...
    @property
    def backup(self) -> NodeBackup | None: ...
