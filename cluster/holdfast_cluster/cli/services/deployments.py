"""``holdfast deployments``"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of, enum_name
from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.durations import format_span, local_time
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import (
    add_fields,
    advice,
    print_fields,
    print_json,
    print_table,
    printable,
    warn,
)
from holdfast_cluster.cli.common.target import parse_pair
from holdfast_proto.features.workers import ABSENT_WORKERS_ADVICE, version_at
from holdfast_proto.notation.text import Unreadable, file_path, read, strip_input
from holdfast_proto.system.wall_clock import wall_clock_ms

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2


@click.group()
def deployments() -> None:
    """Register, list, describe, move and remove deployments.

    A deployment is an app and the services discovered there. New invocations go to the latest revision of a service;
    in-flight ones stay on their deployment, but those of workers may move.

    \b
    Examples:
      holdfast deployments register 127.0.0.1:9080
      holdfast deployments register http://127.0.0.1:9080
      holdfast deployments list
    """


@deployments.command(short_help="Send new invocations to an endpoint.")
@click.argument("endpoint")
@click.option("--force", is_flag=True, help="Create a new revision even if nothing changed, and accept a changed type.")
@click.option("--breaking", is_flag=True, help="Accept that a service changes its type.")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--metadata", "-m", multiple=True, metavar="NAME=VALUE", help="Metadata to store; repeatable.")
@click.option(
    "--header",
    "-H",
    multiple=True,
    metavar="NAME=VALUE",
    help="A header for each HTTP request; @FILE reads VALUE from a file.",
)
@click.option("--http1", is_flag=True, help="Use HTTP/1.1 instead of HTTP/2.")
@click.option("--assume-role", metavar="ARN", help="Role to assume when invoking a Lambda function.")
@client_options
def register(
    endpoint: str,
    force: bool,
    breaking: bool,
    dry_run: bool,
    metadata: tuple[str, ...],
    header: tuple[str, ...],
    http1: bool,
    assume_role: str | None,
    address: str,
    as_json: bool,
) -> None:
    """Discover the services at ENDPOINT, and send new invocations there.

    ENDPOINT is host:port of an app that calls holdfast.serve, the URI (http://... or https://...) of holdfast.asgi or
    of a Restate SDK, or the versioned ARN of a function on AWS Lambda. The node must be able to reach it. For an
    address that is already registered, the command reports what changed; the deployment keeps its id, and in-flight
    invocations continue on the new code. If nothing changed, only --force makes it the latest again.

    \b
    Examples:
      holdfast deployments register 127.0.0.1:9080
      holdfast deployments register orders-v2.internal:9080 -m commit=1f3c
      holdfast deployments register https://orders.example.com -H authorization=@token.txt
      holdfast deployments register 127.0.0.1:9080 --force --dry-run
    """
    from holdfast_proto import admin_pb2

    request = admin_pb2.RegisterDeploymentRequest(
        address=endpoint, force=force, breaking=breaking, dry_run=dry_run, metadata=dict(map(parse_pair, metadata))
    )
    if header or http1 or assume_role:
        request.http.MergeFrom(
            admin_pb2.HttpEndpoint(
                headers=dict(map(_parse_header, header)), http_1=http1, assume_role=assume_role or ""
            )
        )
    with connect(address) as node:
        response = node.rpc(node.admin.RegisterDeployment, request)
    if as_json:
        print_json(document_of(response) | {"dry_run": dry_run})
        return
    outcome = enum_name(admin_pb2.RegisterDeploymentResponse.Outcome.DESCRIPTOR, response.outcome)
    prefix = "would be " if dry_run and outcome != "unchanged" else ""
    click.echo(f"{prefix}{outcome}: {response.deployment.id} at {response.deployment.address}")
    for service in response.deployment.services:
        click.echo(f"  {service.name}, revision {service.revision}")
    for note in response.notes:
        click.echo(f"note: {advice(note)}", err=True)


@deployments.command("list")
@click.option("--count", is_flag=True, help="Also count each one's unfinished invocations.")
@click.option("--drained", is_flag=True, help="Only those no longer in use, which can be removed.")
@client_options
def list_deployments(count: bool, drained: bool, address: str, as_json: bool) -> None:
    """List deployments, oldest first, and whether they respond. A service is shown in brackets if it is not the latest
    revision.

    \b
    Examples:
      holdfast deployments list --count
      holdfast deployments list --drained --json
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        request = admin_pb2.ListDeploymentsRequest(count_invocations=count or drained)
        response = node.rpc(node.admin.ListDeployments, request)
    found = [item for item in response.deployments if item.drained or not drained]
    if as_json:
        print_json({"deployments": [document_of(item) for item in found]})
        return
    counted = ["invocations>"] if count or drained else []
    print_table(
        ["id", "address", "state", "registered", "sdk", *counted, "services"],
        [
            [
                item.id,
                item.address,
                _format_state(item.endpoint),
                local_time(item.created_at_ms),
                item.sdk,
                *([f"{item.pinned_invocations:,}"] if counted else []),
                ", ".join(map(format_revision, item.services)),
            ]
            for item in found
        ],
        empty="no deployment is drained"
        if drained
        else "no deployments; add one with `holdfast deployments register HOST:PORT`",
    )
    for item in found:
        if item.endpoint.failure:
            click.echo(printable(f"{item.id} does not answer: {item.endpoint.failure}"), err=True)


@deployments.command()
@click.argument("deployment_id", metavar="ID")
@client_options
def describe(deployment_id: str, address: str, as_json: bool) -> None:
    """Show the deployment ID.

    \b
    Example:
      holdfast deployments describe dp_1b2c3d4e5f607182
    """
    with connect(address) as node:
        found = _get_deployment(node, deployment_id)
    if as_json:
        print_json(document_of(found))
        return
    print_fields(
        [
            ("id", found.id),
            ("address", found.address),
            ("registered", local_time(found.created_at_ms)),
            ("sdk", found.sdk),
            ("state", ": ".join(filter(None, (_format_state(found.endpoint), found.endpoint.failure)))),
            ("protocol", f"{found.min_protocol_version} to {found.max_protocol_version}"),
            *_http_fields(found),
            *((f"metadata {name}", value) for name, value in sorted(found.metadata.items())),
        ]
    )
    print_table(
        ["service", "revision>", "latest"],
        [[item.name, str(item.revision), "yes" if item.latest else "no"] for item in found.services],
        empty="no services",
    )


@deployments.command(short_help="Move a deployment to another address.")
@click.argument("deployment_id", metavar="ID")
@click.argument("endpoint")
@click.option("--force", is_flag=True, help="Move even if handlers are missing or have another type.")
@click.option("--dry-run", is_flag=True, help="Only check whether the endpoint is compatible.")
@client_options
def move(deployment_id: str, endpoint: str, force: bool, dry_run: bool, address: str, as_json: bool) -> None:
    """Move the deployment ID, with its invocations, to ENDPOINT (host:port).

    For an endpoint that has moved, or a fixed one that should finish the invocations of a broken one. The deployment
    keeps its id and revisions; the endpoint must offer everything that it did before.

    \b
    Example:
      holdfast deployments move dp_1b2c3d4e5f607182 10.0.0.9:9080
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        request = admin_pb2.MoveDeploymentRequest(id=deployment_id, address=endpoint, force=force, dry_run=dry_run)
        response = node.rpc(node.admin.MoveDeployment, request)
    if as_json:
        print_json(document_of(response) | {"dry_run": dry_run})
        return
    click.echo(f"{'would move' if dry_run else 'moved'} {deployment_id} to {response.deployment.address}")
    for note in response.notes:
        click.echo(f"note: {advice(note)}", err=True)


@deployments.command(short_help="Remove a deployment, or all drained ones.")
@click.argument("deployment_id", metavar="[ID]", required=False)
@click.option("--drained", is_flag=True, help="Remove all deployments that are no longer in use.")
@click.option("--force", is_flag=True, help="Remove it even if in use; its invocations can't continue.")
@yes_option
@dry_run_option
@client_options
def remove(deployment_id: str | None, drained: bool, force: bool, yes: bool, address: str, as_json: bool) -> None:
    """Remove the deployment ID, or with --drained all unused ones. No more invocations are sent there.

    Refused while it has a service's latest revision or invocations are pinned to it, unless --force is given.

    A deployment is unused if it has no unfinished invocation, and takes no calls. The previous version can stay in use
    while it has workers and a new release is full, failing or hanging, and for up to 15 minutes afterwards. Removing
    such a fallback by its id succeeds, with a warning.

    \b
    Examples:
      holdfast deployments remove dp_1b2c3d4e5f607182
      holdfast deployments remove --drained
    """
    from holdfast_proto import admin_pb2

    if drained == bool(deployment_id) or (drained and force):
        raise CommandFailed("pass either a deployment ID, or --drained without --force", USAGE)
    if is_dry_run():
        _would_remove(deployment_id, force, address, as_json)
        return
    if deployment_id is None:
        _remove_drained(address, as_json)
        return
    with connect(address) as node:
        found = _get_deployment(node, deployment_id)
        _warn_if_fallback(found)
        if force and not yes:
            confirm(f"Remove {found.id} at {found.address}, even if it is in use?", declined="nothing was removed")
        request = admin_pb2.RemoveDeploymentRequest(id=deployment_id, force=force)
        node.rpc(node.admin.RemoveDeployment, request)
    if as_json:
        print_json({"id": deployment_id, "outcome": "removed"})
    else:
        click.echo(f"removed {deployment_id}")


def _would_remove(deployment_id: str | None, force: bool, address: str, as_json: bool) -> None:
    """Print which deployments would be removed, or raise `CommandFailed` if the node would refuse."""
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        if deployment_id is not None:
            _warn_if_fallback(_get_deployment(node, deployment_id))
        request = admin_pb2.ListDeploymentsRequest(count_invocations=True)
        listed = node.rpc(node.admin.ListDeployments, request).deployments
    found = [item for item in listed if (item.drained if deployment_id is None else item.id == deployment_id)]
    if deployment_id is not None and not force and _needs_force(found[0]):
        latest = ", ".join(service.name for service in found[0].services if service.latest)
        note = f" and it has the latest revision of {latest}" if latest else ""
        pinned = f"{found[0].pinned_invocations:,} invocations are pinned to it{note}"
        lacks_workers = (
            version_at(found[0].address) is not None and found[0].endpoint.state != admin_pb2.EndpointState.UP
        )
        way_on = ABSENT_WORKERS_ADVICE if lacks_workers else f"--force removes {deployment_id} anyway"
        raise CommandFailed(f"would be refused: {pinned}; {way_on}", FAILED)
    print_dry_run(
        f"remove {', '.join(item.id for item in found) or 'nothing'}", as_json, ids=[item.id for item in found]
    )


def _needs_force(counted: admin_pb2.Deployment) -> bool:
    if counted.is_fallback:
        return counted.pinned_invocations > 0 or any(service.latest for service in counted.services)
    return not counted.drained


def _warn_if_fallback(deployment: admin_pb2.Deployment) -> None:
    if deployment.is_fallback:
        warning = "takes the calls that a newer version can't run; without it, they fail or wait there"
        warn(f"{deployment.address} {warning}", is_fallback=True)


def _remove_drained(address: str, as_json: bool) -> None:
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        request = admin_pb2.ListDeploymentsRequest(count_invocations=True)
        drained = [item.id for item in node.rpc(node.admin.ListDeployments, request).deployments if item.drained]
        for count, deployment_id in enumerate(drained, 1):
            node.rpc(node.admin.RemoveDeployment, admin_pb2.RemoveDeploymentRequest(id=deployment_id))
            add_fields(removed=drained[:count])  # The next one may fail.
            if not as_json:
                click.echo(f"removed {deployment_id}")
    if as_json:
        print_json({"removed": drained})
    elif not drained:
        click.echo("no deployment is drained", err=True)


def _get_deployment(node: Connection, deployment_id: str) -> admin_pb2.Deployment:
    from holdfast_proto import admin_pb2

    found = node.rpc(node.admin.GetDeployment, admin_pb2.GetDeploymentRequest(id=deployment_id))
    assert isinstance(found, admin_pb2.Deployment)
    return found


def _format_state(endpoint: admin_pb2.EndpointState) -> str:
    from holdfast_proto import admin_pb2

    state = {admin_pb2.EndpointState.UP: "up", admin_pb2.EndpointState.DOWN: "down"}.get(endpoint.state, "")
    return f"{state} for {format_span(wall_clock_ms() - endpoint.since_ms)}" if state and endpoint.since_ms else state


def _http_fields(found: admin_pb2.Deployment) -> Iterator[tuple[str, str]]:
    if not found.HasField("http"):
        return
    yield "mode", "bidirectional" if found.http.bidirectional else "request-response"
    if found.http.headers:
        yield "headers", ", ".join(sorted(found.http.headers))
    if found.http.assume_role:
        yield "role", found.http.assume_role


def format_revision(item: admin_pb2.ServiceRevision) -> str:
    text = f"{item.name} {item.revision}"
    return text if item.latest else f"({text})"


def _parse_header(text: str) -> tuple[str, str]:
    """Parse NAME=VALUE. "@FILE" reads the value from a file, since all users of a machine can see command lines."""
    name, value = parse_pair(text)
    if not value.startswith("@"):
        return name, value
    try:
        return name, strip_input(read(file_path(value[1:])))
    except OSError as error:
        raise CommandFailed(f"{value[1:]} can't be read: {error.strerror}", USAGE) from None
    except Unreadable as error:
        raise CommandFailed(f"{value[1:]} {error}", USAGE) from None
