"""``holdfast services``"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.deployments import settings as service_options
from holdfast_cluster.admin.documents import document_of, enum_name
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.durations import duration_ms, format_span
from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import one_line, print_fields, print_json, print_table

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2, endpoint_pb2

DOCUMENTATION_CHARACTERS_MAX = 80


@click.group()
def services() -> None:
    """List, describe and configure services, and show how to call them.

    \b
    Examples:
      holdfast services list
      holdfast services describe counter
      holdfast services configure counter retry_max_attempts=10
    """


@services.command("list")
@client_options
def list_services(address: str, as_json: bool) -> None:
    """List all services, and what needs attention.

    \b
    Example:
      holdfast services list --json
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        response = node.rpc(node.admin.ListServices, admin_pb2.ListServicesRequest())
        deployments = node.rpc(node.admin.ListDeployments, admin_pb2.ListDeploymentsRequest()).deployments
    down = {item.id for item in deployments if item.endpoint.state == admin_pb2.EndpointState.DOWN}
    if as_json:
        listed = [document_of(item) | {"is_down": item.deployment_id in down} for item in response.services]
        print_json({"services": listed})
        return
    print_table(
        ["service", "type", "revision>", "deployment", "state", "handlers"],
        [_row(item, item.deployment_id in down) for item in response.services],
        empty="no services; register an endpoint with `holdfast deployments register HOST:PORT`",
    )


@services.command(short_help="Show handlers, their types and settings.")
@click.argument("name", metavar="SERVICE")
@client_options
def describe(name: str, address: str, as_json: bool) -> None:
    """Show a service with its handlers, their input and output types, and its settings.

    \b
    Example:
      holdfast services describe counter
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        found = node.rpc(node.admin.GetService, admin_pb2.GetServiceRequest(name=name))
    if as_json:
        print_json(document_of(found))
        return
    manifest = found.manifest
    print_fields(
        [
            ("service", manifest.name),
            ("type", _format_service_type(manifest.type)),
            ("revision", f"{found.revision}, at deployment {found.deployment_id}"),
            ("public", "" if found.public else "no: only other handlers may call it"),
            ("settings", ", ".join(_settings(manifest.options))),
            ("overridden", ", ".join(_settings(found.overrides))),
            ("description", one_line(manifest.documentation, DOCUMENTATION_CHARACTERS_MAX)),
            *((f"metadata {key}", value) for key, value in sorted(manifest.metadata.items())),
        ]
    )
    print_table(
        ["handler", "type", "input", "output", "description"],
        [_handler_row(handler) for handler in manifest.handlers],
        empty="no handlers",
    )


@services.command("openapi", short_help="Print an OpenAPI document, to generate clients.")
@click.argument("names", metavar="[SERVICE]...", nargs=-1)
@client_options
def openapi_document(names: tuple[str, ...], address: str, as_json: bool) -> None:
    """Print an OpenAPI document of the given services, or of all, as the HTTP ingress exposes them.

    \b
    Example:
      holdfast services openapi counter > counter.json
    """
    from holdfast_cluster.admin.deployments import openapi
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        if not names:
            listed = node.rpc(node.admin.ListServices, admin_pb2.ListServicesRequest()).services
            names = tuple(service.manifest.name for service in listed)
        found = [node.rpc(node.admin.GetService, admin_pb2.GetServiceRequest(name=name)) for name in names]
    print_json(openapi.document(found))


@services.command(short_help="Start no more attempts of a service.")
@click.argument("name", metavar="SERVICE")
@dry_run_option
@client_options
def pause(name: str, address: str, as_json: bool) -> None:
    """Start no more attempts of a service. Its calls are accepted, and wait. Running attempts are not interrupted.

    \b
    Example:
      holdfast services pause counter
    """
    _change_pause("pause", name, address, as_json)


@services.command(short_help="Let a paused service run again.")
@click.argument("name", metavar="SERVICE")
@dry_run_option
@client_options
def resume(name: str, address: str, as_json: bool) -> None:
    """Let a paused service run again, under the limits that it had before.

    \b
    Example:
      holdfast services resume counter
    """
    _change_pause("resume", name, address, as_json)


def _change_pause(verb: str, name: str, address: str, as_json: bool) -> None:
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        method = node.admin.PauseService if verb == "pause" else node.admin.ResumeService
        response = node.rpc(method, admin_pb2.ServicePauseRequest(service=name, dry_run=is_dry_run()))
    if is_dry_run():
        print_dry_run(f"{verb} {name}" if response.changed else "change nothing", as_json, changed=response.changed)
    elif as_json:
        print_json(document_of(response))
    elif response.changed:
        click.echo(f"{verb}d {name}")
    else:
        click.echo(f"{name} is {'already' if verb == 'pause' else 'not'} paused")


@services.command(short_help="Override the settings in the code.")
@click.argument("target", metavar="SERVICE[/HANDLER]")
@click.argument("settings", metavar="[NAME=VALUE]...", nargs=-1)
@dry_run_option
@client_options
def configure(target: str, settings: tuple[str, ...], address: str, as_json: bool) -> None:
    """Override the settings in the code, for a service or one of its handlers; with no settings given, show them.

    The names are those of the node's section [services] without the caps, plus lazy_state and private (true or false),
    and eager_state (NAME,NAME...). retry_max_attempts may be "unlimited". NAME= removes the override. A new setting
    applies from an invocation's next attempt; retentions from the next invocation, within the caps.

    \b
    Examples:
      holdfast services configure orders
      holdfast services configure orders/ship retry_max_attempts=10 retry_on_max_attempts=fail
      holdfast services configure orders inactivity_timeout=5m private=true
      holdfast services configure orders private=
    """
    from holdfast_proto import admin_pb2

    service, _, handler = target.partition("/")
    with connect(address) as node:
        try:
            given, reset = service_options.parse(settings, duration_ms)
        except service_options.BadSetting as error:
            raise CommandFailed(str(error), USAGE) from error
        if settings and not is_dry_run():
            request = admin_pb2.ConfigureServiceRequest(service=service, handler=handler, set=given, reset=reset)
            found = node.rpc(node.admin.ConfigureService, request)
        else:
            found = node.rpc(node.admin.GetService, admin_pb2.GetServiceRequest(name=service))
    if handler and all(each.name != handler for each in found.manifest.handlers):
        raise CommandFailed(f"service {service!r} has no handler {handler!r}", NOT_FOUND)
    if settings and is_dry_run():
        changes = [
            f"{name} of {each} from {old} to {new}"
            for each, name, old, new in service_options.changes(found, handler, given, reset)
        ]
        print_dry_run(f"set {', '.join(changes)}", as_json, target=target, changes=changes)
        return
    effective = list(service_options.effective(found, handler))
    if as_json:
        print_json(document_of(found) | {"effective": [each._asdict() for each in effective]})
        return
    rows = [[each.handler, each.name, each.value, each.set_by] for each in effective]
    print_table(["handler", "setting", "value", "set by"], rows, empty="no handlers")


def _format_service_type(number: int) -> str:
    from holdfast_proto import endpoint_pb2

    return enum_name(endpoint_pb2.ServiceType.DESCRIPTOR, number).replace("_", " ")


def _row(item: admin_pb2.Service, is_down: bool) -> list[str]:
    handlers = ", ".join(handler.name for handler in item.manifest.handlers)
    kind = _format_service_type(item.manifest.type)
    return [item.manifest.name, kind, str(item.revision), item.deployment_id, _state(item, is_down), handlers]


def _state(item: admin_pb2.Service, is_down: bool) -> str:
    """Summarize the service's problems, like "does not answer, charge: 2 paused", or return "ok"."""
    from holdfast_proto import admin_pb2

    parts = ["does not answer"] if is_down else []
    for trouble in item.troubles:
        if trouble.kind == admin_pb2.Trouble.PAUSED:
            parts.append(f"{trouble.handler}: {trouble.invocations:,} paused")
        elif trouble.kind == admin_pb2.Trouble.STRANDED:
            parts.append(f"{trouble.handler}: {trouble.invocations:,} stranded")
        elif trouble.kind == admin_pb2.Trouble.OVERLOADED:
            parts.append("overloaded")
        elif trouble.kind == admin_pb2.Trouble.SERVICE_PAUSED:
            parts.append("paused")
        elif trouble.kind in (admin_pb2.Trouble.QUEUE_STUCK, admin_pb2.Trouble.OBJECT_STUCK):
            parts.append(f"{trouble.handler}: {trouble.invocations:,} stuck")
        elif trouble.kind == admin_pb2.Trouble.HANGING:
            parts.append(f"{trouble.handler}: {trouble.invocations:,} hanging")
        elif trouble.kind == admin_pb2.Trouble.MOSTLY_FAILING:
            parts.append(f"{trouble.handler}: mostly fails")
        elif trouble.kind == admin_pb2.Trouble.FAILING:
            parts.append(f"{trouble.handler}: fails on every attempt")
        else:
            parts.append(f"{trouble.handler}: {trouble.invocations:,} failing")
    return ", ".join(parts) or "ok"


def _handler_row(handler: endpoint_pb2.HandlerManifest) -> list[str]:
    from holdfast_proto import endpoint_pb2

    kind = enum_name(endpoint_pb2.HandlerType.DESCRIPTOR, handler.type)
    description = [one_line(handler.documentation, DOCUMENTATION_CHARACTERS_MAX), *_settings(handler.options)]
    return [
        handler.name,
        "" if handler.type == endpoint_pb2.HANDLER_TYPE_UNSPECIFIED else kind.replace("_", " "),
        format_payload(handler.input),
        format_payload(handler.output),
        ", ".join(text for text in description if text),
    ]


def format_payload(payload: endpoint_pb2.Payload) -> str:
    """Return a short description of a payload's type, from its schema if it has one."""
    if payload.json_schema:
        return _format_schema(json.loads(payload.json_schema))
    return payload.content_type if payload.content_type else "nothing"


def _format_schema(schema: Any) -> str:
    if not isinstance(schema, dict):
        return "anything"
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if "anyOf" in schema:
        return " or ".join(_format_schema(option) for option in schema["anyOf"])
    kind = schema.get("type", "anything")
    if kind == "array":
        return f"list of {_format_schema(schema.get('items', {}))}"
    if kind == "object" and schema.get("properties"):
        return f"{{{', '.join(schema['properties'])}}}"
    return kind if isinstance(kind, str) else " or ".join(map(str, kind))


def _settings(options: endpoint_pb2.Options) -> list[str]:
    """Format the options that are set explicitly."""
    parts = []
    for field, value in options.ListFields():
        name = field.name.removesuffix("_ms").replace("_", " ")
        if field.name.endswith("_ms"):
            parts.append(f"{name} {format_span(value)}")
        elif field.enum_type is not None:
            parts.append(f"{name} {enum_name(field.enum_type, value)}")
        elif field.is_repeated:
            parts.append(f"{name} {' '.join(value)}")
        else:
            parts.append(f"{name} {str(value).lower()}")
    return parts
