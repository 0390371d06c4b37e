"""``/services``: what can be called, its settings, and the state of its objects."""

from __future__ import annotations

from typing import Any

import msgspec

from holdfast_cluster.admin.deployments import openapi
from holdfast_cluster.admin.deployments.view import options_message
from holdfast_cluster.admin.documents import parse_json
from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import NotFound, WrongShape
from holdfast_partition_processor.catalog.handler_options import read_options
from holdfast_partition_processor.model.scope import check as check_scope
from holdfast_partition_processor.model.scope import within
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.quantity import BadQuantity, format_duration, parse_duration

ROUTES = Routes()
_READ, _ADMINISTER = Permission.READ, Permission.ADMINISTER

_SERVICE_TYPES = {ep.VIRTUAL_OBJECT: "VirtualObject", ep.WORKFLOW: "Workflow"}
_DURATIONS = (
    "idempotency_retention",
    "workflow_completion_retention",
    "journal_retention",
    "inactivity_timeout",
    "abort_timeout",
)


class ModifyService(msgspec.Struct):
    """What is null stays as it is; "default" takes an operator's setting back."""

    public: bool | None = None
    idempotency_retention: str | None = None
    workflow_completion_retention: str | None = None
    journal_retention: str | None = None
    inactivity_timeout: str | None = None
    abort_timeout: str | None = None


class ModifyState(msgspec.Struct):
    object_key: str
    new_state: dict[str, str | list[int]]
    """Bytes as numbers, or a text."""
    version: str | None = None
    scope: str | None = None


@ROUTES.add("GET", "/services", _READ)
async def list_services(call: RestRequest) -> Reply:
    answer: pb.ListServicesResponse = await call.do("ListServices", pb.ListServicesRequest())
    return Reply({"services": [service_document(call, item) for item in answer.services]})


@ROUTES.add("GET", "/services/{service}", _READ)
async def get_service(call: RestRequest) -> Reply:
    return Reply(service_document(call, await _service(call)))


@ROUTES.add("PATCH", "/services/{service}", _ADMINISTER)
async def modify_service(call: RestRequest) -> Reply:
    wish = call.read(ModifyService)
    options = ep.Options()
    reset = []
    if wish.public is not None:
        options.ingress_private = not wish.public
    for name in _DURATIONS:
        given = getattr(wish, name)
        if given == "default":
            reset.append(f"{name}_ms")
        elif given is not None:
            try:
                setattr(options, f"{name}_ms", parse_duration(given))
            except BadQuantity as error:
                raise WrongShape(f"{name}: {error}") from None
    request = pb.ConfigureServiceRequest(service=call.path["service"], set=options, reset=reset)
    return Reply(service_document(call, await call.do("ConfigureService", request)))


@ROUTES.add("GET", "/services/{service}/handlers", _READ)
async def list_handlers(call: RestRequest) -> Reply:
    return Reply({"handlers": service_document(call, await _service(call))["handlers"]})


@ROUTES.add("GET", "/services/{service}/handlers/{handler}", _READ)
async def get_handler(call: RestRequest) -> Reply:
    for handler in service_document(call, await _service(call))["handlers"]:
        if handler["name"] == call.path["handler"]:
            return Reply(handler)
    raise NotFound(f"service {call.path['service'][:80]!r} has no handler {call.path['handler'][:80]!r}")


@ROUTES.add("GET", "/services/{service}/openapi", _READ)
async def get_openapi(call: RestRequest) -> Reply:
    return Reply(openapi.document([await _service(call)]))


@ROUTES.add("POST", "/services/{service}/state", _ADMINISTER)
async def replace_state(call: RestRequest) -> Reply:
    wish = call.read(ModifyState)
    try:
        check_scope(wish.scope or "", "")
        entries = [
            pb.StateEntry(name=name, value=value.encode() if isinstance(value, str) else bytes(value))
            for name, value in wish.new_state.items()
        ]
    except ValueError as error:
        raise WrongShape(f"new_state: {error}") from None
    key = within(wish.scope or "", wish.object_key)
    request = pb.EditStateRequest(
        service=call.path["service"], key=key, set=entries, replace=True, version=wish.version or ""
    )
    await call.do("EditState", request)
    return Reply(status=202)


async def _service(call: RestRequest) -> pb.Service:
    found: pb.Service = await call.do("GetService", pb.GetServiceRequest(name=call.path["service"]))
    return found


def service_document(call: RestRequest, item: pb.Service) -> dict[str, Any]:
    """Settings are those in force for handlers that say nothing else. Under a version of Restate's API handlers only
    have what they say themselves, as there."""
    manifest, catalog = item.manifest, call.queries.catalog
    settings = catalog.defaults
    for own in (manifest.options, item.overrides):
        settings = settings.narrowed(read_options(manifest.name, own))
    whole = options_message(settings.capped())
    whole.ClearField("workflow_completion_retention_ms")
    for found in item.settings:  # only the run of a workflow has it, and may say it itself
        if found.in_force.HasField("workflow_completion_retention_ms"):
            whole.workflow_completion_retention_ms = found.in_force.workflow_completion_retention_ms
    deployment = catalog.deployments.get(item.deployment_id)
    is_one_way = deployment is not None and deployment.http is not None and not deployment.http.bidirectional
    handlers = []
    for handler, found in zip(manifest.handlers, item.settings, strict=True):
        said = ep.Options()
        said.MergeFrom(handler.options)
        said.MergeFrom(found.overrides)
        document = _handler(manifest, handler, found.in_force)
        if call.version:
            says = said.HasField("enable_lazy_state") or said.eager_state
            document |= {**_settings(said), "state_preload_policy": _state_sent(said) if says else None}
        handlers.append({**document, "info": _notes("handler", said, is_one_way=is_one_way)})
    said = ep.Options()
    said.MergeFrom(manifest.options)
    said.MergeFrom(item.overrides)
    return {
        "name": manifest.name,
        "ty": _SERVICE_TYPES.get(manifest.type, "Service"),
        "handlers": handlers,
        "deployment_id": item.deployment_id,
        "revision": item.revision,
        "public": not whole.ingress_private,
        **_settings(whole),
        "state_preload_policy": _state_sent(whole),
        "documentation": manifest.documentation or None,
        "metadata": dict(manifest.metadata),
        "info": _notes("service", said, is_one_way=is_one_way),
    }


def _notes(what: str, said: ep.Options, *, is_one_way: bool) -> list[dict[str, str]]:
    """What a setting does not do, with Restate's code for it."""
    if not is_one_way or not said.HasField("inactivity_timeout_ms"):
        return []
    shown = format_duration(said.inactivity_timeout_ms)
    why = f"the {what} is at an endpoint that can't be asked to suspend (request-response)"
    return [{"code": "RT0021", "message": f"inactivity_timeout {shown} does nothing: {why}"}]


def _handler(service: ep.ServiceManifest, item: ep.HandlerManifest, in_force: ep.Options) -> dict[str, Any]:
    return {
        "name": item.name,
        "ty": _handler_type(service.type, item.type),
        "documentation": item.documentation or None,
        "metadata": dict(item.metadata),
        "public": not in_force.ingress_private,
        **_settings(in_force),
        "enable_lazy_state": in_force.enable_lazy_state,
        "state_preload_policy": _state_sent(in_force),
        "input_description": _described(item.input) or "none",
        "output_description": ("optional " if item.output.set_content_type_if_empty else "")
        + (_described(item.output) or "none"),
        "input_json_schema": _schema(item.input),
        "output_json_schema": _schema(item.output),
    }


def _handler_type(service: ep.ServiceType.ValueType, handler: ep.HandlerType.ValueType) -> str | None:
    if service == ep.VIRTUAL_OBJECT:
        return "Shared" if handler == ep.SHARED else "Exclusive"
    if service == ep.WORKFLOW:
        return "Workflow" if handler == ep.WORKFLOW_RUN else "Shared"
    return None


def _described(payload: ep.Payload) -> str:
    schema = _schema(payload)
    if isinstance(schema, dict) and isinstance(schema.get("title"), str):
        return f"JSON '{schema['title']}'"
    if isinstance(schema, dict) and isinstance(schema.get("type"), str):
        return f"JSON {schema['type']}"
    return payload.content_type


def _schema(payload: ep.Payload) -> Any:
    return parse_json(payload.json_schema) if payload.json_schema else None


def _state_sent(options: ep.Options) -> Any:
    """With a call to an object."""
    names = list(options.eager_state)
    return {"Partial": names} if names or options.enable_lazy_state else "All"


def _settings(options: ep.Options) -> dict[str, Any]:
    """What is not set is null."""

    def shown(name: str) -> Any:
        if not options.HasField(name):  # type: ignore[arg-type]
            return None
        value = getattr(options, name)
        return (format_duration(value) if value else "0s") if name.endswith("_ms") else value

    at_last = options.retry_on_max_attempts
    return {
        **{name: shown(f"{name}_ms") for name in _DURATIONS},
        "enable_lazy_state": shown("enable_lazy_state"),
        "retry_policy": {
            "initial_interval": shown("retry_initial_interval_ms"),
            "exponentiation_factor": shown("retry_factor"),
            "max_attempts": shown("retry_max_attempts"),
            "max_interval": shown("retry_max_interval_ms"),
            "on_max_attempts": {ep.KILL: "Kill", ep.PAUSE: "Pause"}.get(at_last),
        },
    }
