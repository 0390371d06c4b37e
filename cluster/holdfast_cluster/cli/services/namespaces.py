"""``holdfast namespaces``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import print_json, print_table
from holdfast_cluster.cli.invocations.jobs import follow
from holdfast_proto.names.namespaces import BadNamespace, parse_namespace

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

_UNLIMITED = "unlimited"


class _Quota(click.IntRange):
    """A positive number, or a word for none. 0 is refused, because as a limit it would stop everything."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return 0 if value == _UNLIMITED else super().convert(value, param, ctx)


_QUOTA = _Quota(1, 1_000_000_000)


def _checked_name(context: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        parse_namespace(value)
    except BadNamespace as error:
        raise click.BadParameter(str(error)) from None
    return value


@click.group()
def namespaces() -> None:
    """List namespaces, set their quotas and exports, and delete them. A namespace needs no creation.

    \b
    Examples:
      holdfast namespaces list
      holdfast namespaces quota staging --running-per-partition 50
      holdfast namespaces delete staging --dry-run
    """


@namespaces.command("list")
@client_options
def list_namespaces(address: str, as_json: bool) -> None:
    """List the namespaces with their usage, quotas and exports.

    \b
    Example:
      holdfast namespaces list
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        response = node.rpc(node.admin.ListNamespaces, pb.ListNamespacesRequest())
    if as_json:
        print_json(document_of(response))
        return
    columns = ["namespace", "services>", "running>", "backlog>", "jobs>", "quotas", "exports"]
    print_table(columns, map(_row, response.namespaces), empty="no namespaces")
    for partition in response.missing_partitions:
        click.echo(f"warning: partition {partition} did not answer, so its usage is missing", err=True)


def _row(each: admin_pb2.Namespace) -> list[str]:
    name = f"{each.name} (being deleted by {each.deletion_job})" if each.deletion_job else each.name
    usage = (each.services, each.running, each.backlog, each.jobs)
    counts = [f"{count:,}" if each.HasField("quotas") else "" for count in usage]  # Otherwise the token sees no usage.
    return [name, *counts, _quotas(each.quotas), _exports(each.exports)]


@namespaces.command(short_help="Set or remove quotas of a namespace.")
@click.argument("name", callback=_checked_name)
@click.option("--running-per-partition", type=_QUOTA, metavar="N", help="Running attempts; more wait.")
@click.option("--backlog-per-partition", type=_QUOTA, metavar="N", help="Queued calls from clients; more get 429.")
@click.option("--jobs", type=_QUOTA, metavar="N", help="Unfinished bulk actions; administrators may start more.")
@dry_run_option
@client_options
def quota(name: str, address: str, as_json: bool, **quotas: int | None) -> None:
    """Set quotas of a namespace. The value `unlimited` removes one, and those that you leave out stay as they are.

    \b
    Example:
      holdfast namespaces quota staging --running-per-partition 50 --jobs unlimited
    """
    from holdfast_proto import admin_pb2 as pb

    given = {field: value for field, value in quotas.items() if value is not None}
    if not given:
        raise CommandFailed("pass --running-per-partition, --backlog-per-partition or --jobs", USAGE)
    if is_dry_run():
        changes = ", ".join(f"{field.replace('_', ' ')} {value or _UNLIMITED}" for field, value in given.items())
        print_dry_run(f"set the quotas of {name}: {changes}", as_json, **given)
        return
    with connect(address) as node:
        stored = node.rpc(node.admin.SetNamespaceQuotas, pb.SetNamespaceQuotasRequest(name=name, **given))
    _print(stored, f"quotas of {name}: {_quotas(stored) or 'none'}", as_json)


@namespaces.command(short_help="Let another namespace call a service.")
@click.argument("service")
@click.option("--to", required=True, metavar="NAMESPACE", callback=_checked_name, help="Who may call it.")
@dry_run_option
@client_options
def export(service: str, to: str, address: str, as_json: bool) -> None:
    """Let the handlers of another namespace call a service, by the name NAMESPACE::SERVICE.

    \b
    Example:
      holdfast namespaces export payments --namespace billing --to shop
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        if is_dry_run():
            node.rpc(node.admin.GetService, pb.GetServiceRequest(name=service))
            print_dry_run(f"export {service} to {to}", as_json, service=service, to=to)
            return
        response = node.rpc(node.admin.ExportService, pb.ServiceExport(service=service, to=to))
    _print(response, f"exported {service} to {to}", as_json)


@namespaces.command()
@click.argument("service")
@click.option("--to", required=True, metavar="NAMESPACE", callback=_checked_name, help="Who may no longer call it.")
@dry_run_option
@client_options
def unexport(service: str, to: str, address: str, as_json: bool) -> None:
    """End an export. Calls that have started continue.

    \b
    Example:
      holdfast namespaces unexport payments --namespace billing --to shop
    """
    from holdfast_proto import admin_pb2 as pb

    if is_dry_run():
        print_dry_run(f"end the export of {service} to {to}, if there is one", as_json, service=service, to=to)
        return
    with connect(address) as node:
        response = node.rpc(node.admin.UnexportService, pb.ServiceExport(service=service, to=to))
    _print(response, f"{service} is no longer exported to {to}", as_json)


@namespaces.command(short_help="Delete a namespace and all that it has.")
@click.argument("name", callback=_checked_name)
@click.option("--detach", is_flag=True, help="Print the bulk action's id instead of waiting for its end.")
@yes_option
@dry_run_option
@client_options
def delete(name: str, detach: bool, yes: bool, address: str, as_json: bool) -> None:
    """Delete a namespace with its invocations, state and deployments. This can't be cancelled or undone.

    Stop its workers and sources first, or they register again.

    \b
    Example:
      holdfast namespaces delete staging --dry-run
    """
    from holdfast_proto import admin_pb2 as pb

    if as_json and not (yes or is_dry_run()):
        raise CommandFailed("deleting a namespace with --json needs --yes", USAGE)
    request = pb.NamespaceRequest(name=name)
    with connect(address) as node:
        preview = node.rpc(node.admin.PreviewNamespaceDeletion, request)
        listed = node.rpc(node.admin.ListNamespaces, pb.ListNamespacesRequest()).namespaces
        if not (preview.counts or preview.is_partial or any(each.name == name for each in listed)):
            raise CommandFailed(f"there is no namespace {name!r}; `holdfast namespaces list` shows them", NOT_FOUND)
        what = f"the namespace {name} ({_contents(preview)})"
        if is_dry_run():
            print_dry_run(f"delete {what}", as_json, **document_of(preview))
            return
        if not yes:
            confirm(f"Delete {what}?", declined="nothing was deleted")
        job = node.rpc(node.admin.DeleteNamespace, request)
        if detach:
            _print(job, job.id, as_json)
        else:
            _print(follow(node, job.id), f"deleted the namespace {name}", as_json)


def _print(response: Any, text: str, as_json: bool) -> None:
    if as_json:
        print_json(document_of(response))
    else:
        click.echo(text)


def _contents(preview: admin_pb2.NamespaceContents) -> str:
    parts = [f"{kind.replace('_', ' ')}: {count:,}" for kind, count in sorted(preview.counts.items())]
    if preview.unfinished_invocations:
        parts.append(f"unfinished invocations: {preview.unfinished_invocations:,}")
    if preview.exports:
        parts.append(f"exports: {_exports(preview.exports)}")
    if preview.is_partial:
        parts.append("there may be more, since counting took too long")
    return "; ".join(parts) or "empty"


def _quotas(quotas: admin_pb2.NamespaceQuotas) -> str:
    return ", ".join(f"{field.name.replace('_', ' ')} {value:,}" for field, value in quotas.ListFields())


def _exports(exports: Iterable[admin_pb2.ServiceExport]) -> str:
    return ", ".join(f"{each.service} to {each.to}" for each in exports)
