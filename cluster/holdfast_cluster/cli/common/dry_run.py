"""What a command would do, for ``--dry-run``: found out by looking, nothing is changed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.output import print_json, printable
from holdfast_cluster.cli.common.selection import status_name, target_text

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2, ingress_pb2


def would(what: str, as_json: bool, **details: Any) -> None:
    if as_json:
        print_json({"dry_run": True, "would": what, **details})
    else:
        click.echo(printable(f"would {what}"))


def would_start(node: Connection, target: ingress_pb2.Target, as_json: bool) -> None:
    """Raises CommandFailed when there is no such handler, or the key is missing or one too many."""
    from holdfast_proto import admin_pb2, endpoint_pb2

    service = node.ask(node.admin.GetService, admin_pb2.GetServiceRequest(name=target.service))
    handlers = [handler.name for handler in service.manifest.handlers]
    if target.handler not in handlers:
        words = f"service {target.service!r} has no handler {target.handler!r}; it has {', '.join(handlers)}"
        raise CommandFailed(words, NOT_FOUND)
    keyed = service.manifest.type != endpoint_pb2.SERVICE
    if keyed != target.HasField("key"):
        how = f"{target.service}/KEY/{target.handler}" if keyed else f"{target.service}/{target.handler}"
        raise CommandFailed(f"it is called as {how}", USAGE)
    path = "/".join(filter(None, (target.service, target.key, target.handler)))
    where = {"deployment": service.deployment_id, "revision": service.revision}
    would(f"start {path} at {service.deployment_id}, revision {service.revision}", as_json, target=path, **where)


def would_tell(node: Connection, invocation_id: str, what: str, as_json: bool) -> None:
    """``what`` goes before the invocation's name. Raises CommandFailed when there is none."""
    from holdfast_proto import admin_pb2

    request = admin_pb2.GetInvocationRequest(id=invocation_id, page_size=1)
    item = node.ask(node.admin.GetInvocation, request).invocation
    late = ", which has ended already" if item.status == admin_pb2.COMPLETED else ""
    words = f"{what} {target_text(item)} ({status_name(item)}){late}"
    would(words, as_json, invocation=item.id, target=target_text(item), status=status_name(item))


def found_node(status: admin_pb2.ClusterStatus, name: str) -> admin_pb2.ClusterNode:
    """Raises CommandFailed."""
    found = next((node for node in status.nodes if node.name == name), None)
    if found is None:
        raise CommandFailed(f"there is no node {name!r}; `holdfast nodes` lists them", NOT_FOUND)
    return found


def found_partition(status: admin_pb2.ClusterStatus, number: int) -> admin_pb2.Partition:
    """Raises CommandFailed."""
    if not 0 <= number < len(status.partitions):
        last = len(status.partitions) - 1
        raise CommandFailed(f"there is no partition {number}; they go from 0 to {last}", NOT_FOUND)
    return status.partitions[number]
