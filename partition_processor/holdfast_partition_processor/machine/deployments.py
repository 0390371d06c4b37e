"""Applies the commands that change the catalog: deployments, service options, limit rules and documents.

These rows exist only in partition 0. Every node builds its in-memory `Catalog` from them.

A *document* is an opaque value that a program beside the nodes stores under a name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from holdfast_partition_processor.catalog.in_use import is_replaced, offers_of, uses_of
from holdfast_partition_processor.catalog.registration import number_revisions, number_revisions_of_return
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import DeploymentsChanged, Outcome
from holdfast_partition_processor.model.cluster.cluster_id import CLUSTER_ID, derive_cluster_id
from holdfast_partition_processor.model.cluster.history import BACKUP_FORMAT, removed_key
from holdfast_partition_processor.model.cluster.release import CLUSTER_ID_FORMAT
from holdfast_partition_processor.model.cluster.upgrade import recorded_format
from holdfast_partition_processor.model.ids import schedule_id
from holdfast_partition_processor.model.limits.flow import LimitRule
from holdfast_partition_processor.model.operations.namespace import NO_RECORD, Namespace, PutNamespace
from holdfast_partition_processor.model.tables import Storage

CATALOG_PARTITION = 0


class CatalogRows(NamedTuple):
    """The catalog's rows: deployments, operators' options by service or "service/handler", and rules by pattern."""

    deployments: list[c.Deployment]
    overrides: dict[str, c.HandlerOptions]
    limits: dict[str, LimitRule]
    namespaces: dict[str, Namespace]
    cluster_id: int = 0
    """0 if none is stored yet; see `model.cluster.cluster_id`."""
    format: int = c.FIRST_FORMAT
    """The format of partition 0, which tells the other partitions that an upgrade is finished."""


def read_catalog_rows(storage: Storage) -> CatalogRows:
    """Read the catalog's rows from the tables of partition 0."""
    return CatalogRows(
        [row for _, row in storage.scan(t.DEPLOYMENTS, b"")],
        {sub.decode(): row for sub, row in storage.scan(t.OVERRIDES, b"")},
        {sub.decode(): row for sub, row in storage.scan(t.LIMIT_RULES, b"")},
        {sub[1:].decode(): row for sub, row in storage.scan(t.NAMESPACES, b"")},
        storage.get(t.META, b"", CLUSTER_ID) or 0,
        recorded_format(storage),
    )


def apply_register(context: ApplyContext, command: c.RegisterDeployment) -> None:
    """Store a deployment and number its services' revisions. Reply CONFLICT if another one has its address."""
    if not _check_partition(context, command.request):
        return
    deployment = command.deployment
    registered = [row for _, row in context.storage.scan(t.DEPLOYMENTS, b"")]
    for other in registered:
        if other.address == deployment.address and other.id != deployment.id:
            context.reply(command.request, Outcome.CONFLICT, other.id)
            return
    _store_cluster_id(context, registered or [deployment])
    if command.is_return:
        numbered = number_revisions_of_return(deployment, registered)
    else:
        numbered = number_revisions(deployment, registered, keep=command.is_move)
    context.storage.put(t.DEPLOYMENTS, b"", deployment.id.encode(), numbered)
    if not (command.is_move or command.is_return) or deployment.use.choice is c.OperatorChoice.ROLLBACK:
        _end_rollbacks(context, deployment)
    _sync_schedules(context, registered)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE, deployment.id)


def _store_cluster_id(context: ApplyContext, deployments: list[c.Deployment]) -> None:
    if context.format >= CLUSTER_ID_FORMAT and context.storage.get(t.META, b"", CLUSTER_ID) is None:
        context.storage.put(t.META, b"", CLUSTER_ID, derive_cluster_id(deployments))


def apply_set_version_use(context: ApplyContext, command: c.SetVersionUse) -> None:
    """Store the uses of the deployments that still exist, and update the schedules if another version is in use."""
    if not _check_partition(context, command.request):
        return
    registered = [row for _, row in context.storage.scan(t.DEPLOYMENTS, b"")]
    uses = dict(command.uses)
    for row in registered:
        if row.id in uses:
            context.storage.put(t.DEPLOYMENTS, b"", row.id.encode(), replace(row, use=uses[row.id]))
    if any(row.id == command.newest for row in registered):
        _make_newest(context, command.newest)
    _sync_schedules(context, registered)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE)


def _make_newest(context: ApplyContext, deployment_id: str) -> None:
    registered = [row for _, row in context.storage.scan(t.DEPLOYMENTS, b"")]
    row, offers = next(each for each in registered if each.id == deployment_id), offers_of(registered)
    if any(offers[service.name][0].deployment.id != row.id for service in row.services):
        row = number_revisions(row, registered)
    row = replace(row, use=replace(row.use, newest_at_ms=context.now_ms))
    context.storage.put(t.DEPLOYMENTS, b"", row.id.encode(), row)
    _end_rollbacks(context, row)


def _end_rollbacks(context: ApplyContext, newest: c.Deployment) -> None:
    """End the operators' rollbacks to other versions of these services. No row before format 4 has one."""
    names = {service.name for service in newest.services}
    for sub, row in list(context.storage.scan(t.DEPLOYMENTS, b"")):
        is_rival = row.id != newest.id and any(service.name in names for service in row.services)
        if is_rival and row.use.choice is c.OperatorChoice.ROLLBACK:
            context.storage.put(
                t.DEPLOYMENTS, b"", sub, replace(row, use=replace(row.use, choice=c.OperatorChoice.NONE))
            )


def apply_configure(context: ApplyContext, command: c.ConfigureService) -> None:
    """Store the operators' options for a service or handler, or delete them if they are empty."""
    if not _check_partition(context, command.request):
        return
    if command.options == c.HandlerOptions():
        context.storage.delete(t.OVERRIDES, b"", command.name.encode())
    else:
        context.storage.put(t.OVERRIDES, b"", command.name.encode(), command.options)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE)


def apply_put_document(context: ApplyContext, command: c.PutDocument) -> None:
    if not _check_partition(context, command.request):
        return
    name = command.name.encode()
    if not 0 < len(name) <= t.DOCUMENT_NAME_BYTES_MAX:
        context.reply(command.request, Outcome.INVALID, f"a name has 1 to {t.DOCUMENT_NAME_BYTES_MAX} bytes")
        return
    if command.content is None:
        context.storage.delete(t.DOCUMENTS, b"", name)
    else:
        context.storage.put(t.DOCUMENTS, b"", name, command.content)
    context.reply(command.request, Outcome.DONE)


def apply_put_namespace(context: ApplyContext, command: PutNamespace) -> None:
    if not _check_partition(context, command.request):
        return
    key = t.namespace_key(command.name)
    if len(key) > t.DOCUMENT_NAME_BYTES_MAX:
        context.reply(command.request, Outcome.INVALID, "the name is too long")
        return
    if (context.storage.get(t.NAMESPACES, b"", key) or NO_RECORD) != command.expected:
        context.reply(command.request, Outcome.CONFLICT)
        return
    if command.record == NO_RECORD:
        context.storage.delete(t.NAMESPACES, b"", key)
    else:
        context.storage.put(t.NAMESPACES, b"", key, command.record)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE)


def apply_set_limit_rule(context: ApplyContext, command: c.SetLimitRule) -> None:
    """Store or delete a limit rule. The reply's detail is the rule's previous version, also on CONFLICT."""
    if not _check_partition(context, command.request):
        return
    name = command.pattern.encode()
    before = context.storage.get(t.LIMIT_RULES, b"", name)
    version = 0 if before is None else before.version
    if command.expected is not None and command.expected != version:
        context.reply(command.request, Outcome.CONFLICT, str(version))
        return
    if command.rule is None:
        context.storage.delete(t.LIMIT_RULES, b"", name)
    else:
        rule = replace(command.rule, version=version + 1, modified_ms=context.now_ms)
        context.storage.put(t.LIMIT_RULES, b"", name, rule)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE, str(version))


def _check_partition(context: ApplyContext, request: int) -> bool:
    """Return whether this is the catalog's partition. If it is not, reply INVALID."""
    if context.partition == CATALOG_PARTITION:
        return True
    context.reply(request, Outcome.INVALID, f"deployments are in partition {CATALOG_PARTITION}")
    return False


def apply_remove(context: ApplyContext, command: c.RemoveDeployment) -> None:
    """Delete a deployment, and update the schedules that its services declared."""
    registered = [row for _, row in context.storage.scan(t.DEPLOYMENTS, b"")]
    if command.id not in {row.id for row in registered}:
        context.reply(command.request, Outcome.NOT_FOUND)
        return
    _store_cluster_id(context, registered)
    context.storage.delete(t.DEPLOYMENTS, b"", command.id.encode())
    if context.format >= BACKUP_FORMAT:
        context.storage.put(t.META, b"", removed_key(command.id), 1)
    if namespace := next(row.namespace for row in registered if row.id == command.id):
        key = t.namespace_key(namespace)
        record = context.storage.get(t.NAMESPACES, b"", key) or NO_RECORD
        context.storage.put(t.NAMESPACES, b"", key, replace(record, had_deployments=True))
    _sync_schedules(context, registered)
    context.actions.append(DeploymentsChanged())
    context.reply(command.request, Outcome.DONE, command.id)


def _sync_schedules(context: ApplyContext, before: list[c.Deployment]) -> None:
    """Send the changes of the schedules that are declared in code to the partitions that own those schedules."""
    old, new = schedules_of(before), schedules_of(row for _, row in context.storage.scan(t.DEPLOYMENTS, b""))
    for name in sorted(old.keys() - new.keys()):
        context.send(c.DropSchedule(schedule_id(name), old[name][0]))
    for name in sorted(new):
        if new[name] != old.get(name):
            service, spec = new[name]
            context.send(c.PutSchedule(schedule_id(name), spec, service))


def schedules_of(deployments: Iterable[c.Deployment]) -> dict[str, tuple[str, c.ScheduleSpec]]:
    """Return the schedules that each service declares at its deployment in use, as (service, spec) by name."""
    uses = uses_of(deployments)
    return {
        spec.name: (name, spec)
        for name, use in uses.items()
        if use.in_use.service.schedules and not is_replaced(use.in_use.deployment, uses)
        for spec in use.in_use.service.schedules
    }
