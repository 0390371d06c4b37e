"""The routes under ``/services``: handlers, settings, and the state of objects and workflows.

The JSON is that of Restate's admin API; ``request.version`` is the version in the path's prefix, or 0. A manifest is
what the app's code declares, overrides are an operator's settings, and ``in_force`` is the result of both and the
defaults.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec

from holdfast_cluster.admin.deployments import openapi
from holdfast_cluster.admin.deployments.view import options_message
from holdfast_cluster.admin.documents import parse_json, text_of
from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_cluster.core.routing.admin_error import NotFound, WrongShape
from holdfast_partition_processor.catalog.handler_options import read_options
from holdfast_partition_processor.model.features.scope import check as check_scope
from holdfast_partition_processor.model.features.scope import within
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.notation.quantity import BadQuantity, format_duration, parse_duration

ROUTES = Routes()

ServiceType = Literal["Service", "VirtualObject", "Workflow"]
HandlerType = Literal["Shared", "Exclusive", "Workflow"]
_SERVICE_TYPES: dict[int, ServiceType] = {ep.VIRTUAL_OBJECT: "VirtualObject", ep.WORKFLOW: "Workflow"}
_ON_MAX_ATTEMPTS: dict[int, Literal["Kill", "Pause", "Fail"]] = {ep.KILL: "Kill", ep.PAUSE: "Pause", ep.FAIL: "Fail"}
_DURATIONS = (
    "idempotency_retention",
    "workflow_completion_retention",
    "journal_retention",
    "inactivity_timeout",
    "abort_timeout",
)


class ModifyService(msgspec.Struct):
    """Settings to override. A null field is left unchanged, and "default" removes an override."""

    public: bool | None = None
    idempotency_retention: str | None = None
    workflow_completion_retention: str | None = None
    journal_retention: str | None = None
    inactivity_timeout: str | None = None
    abort_timeout: str | None = None


class ReplaceState(msgspec.Struct):
    """The whole new state of one key. Each value is a string or a list of bytes."""

    object_key: str
    new_state: dict[str, str | list[int]]
    version: str | None = None
    scope: str | None = None


class EditState(msgspec.Struct):
    """Changes to the state of one key. Entries that are not named are left unchanged."""

    object_key: str
    set: dict[str, str] = {}
    clear: list[str] = []
    clear_lists: list[str] = []
    version: str = ""


class Note(TypedDict):
    code: NotRequired[str]
    message: str


class RetryPolicy(TypedDict):
    initial_interval: str | None
    exponentiation_factor: float | None
    max_attempts: int | None
    max_interval: str | None
    on_max_attempts: Literal["Kill", "Pause", "Fail"] | None


class PartialPreload(TypedDict):
    Partial: list[str]


class _Settings(TypedDict, total=False):
    idempotency_retention: str | None
    workflow_completion_retention: str | None
    journal_retention: str | None
    inactivity_timeout: str | None
    abort_timeout: str | None
    enable_lazy_state: bool | None
    retry_policy: RetryPolicy
    state_preload_policy: Literal["All"] | PartialPreload | None


class HandlerDocument(_Settings):
    """A handler with its effective settings; under a version prefix, only those that it sets itself."""

    name: str
    ty: HandlerType | None
    documentation: str | None
    metadata: dict[str, str]
    public: bool
    input_description: str
    output_description: str
    input_json_schema: Any
    output_json_schema: Any
    info: list[Note]


class ServiceDocument(_Settings):
    """A service, with the settings that apply to handlers that don't set their own."""

    name: str
    ty: ServiceType
    handlers: list[HandlerDocument]
    deployment_id: str
    revision: int
    public: bool
    documentation: NotRequired[str | None]
    metadata: NotRequired[dict[str, str]]
    info: NotRequired[list[Note]]


class ServiceList(TypedDict):
    services: list[ServiceDocument]


class HandlerList(TypedDict):
    handlers: list[HandlerDocument]


class StateEntry(TypedDict):
    """One entry of an object's state. Its text is null if the value is not UTF-8."""

    name: str
    text: str | None
    expires_at: NotRequired[str | None]


class ObjectState(TypedDict):
    """A page of an object's state. The first page has the version, and all but the last have a next_page_token."""

    version: str
    entries: list[StateEntry]
    next_page_token: NotRequired[str]


@ROUTES.add("GET", "/services", Admin.ListServices)
async def list_services(request: RestRequest) -> Reply[ServiceList]:
    """List the latest revision of each service."""
    response = await request.execute(Admin.ListServices, pb.ListServicesRequest())
    return Reply(ServiceList(services=[service_document(request, each) for each in response.services]))


@ROUTES.add("GET", "/services/{service}", Admin.GetService)
async def get_service(request: RestRequest, service: str) -> Reply[ServiceDocument]:
    """Return a service with its handlers and settings."""
    return Reply(service_document(request, await _service(request, service)))


@ROUTES.add("PATCH", "/services/{service}", Admin.ConfigureService)
async def modify_service(request: RestRequest, service: str, body: ModifyService) -> Reply[ServiceDocument]:
    """Override settings of a service."""
    options = ep.Options()
    reset = []
    if body.public is not None:
        options.ingress_private = not body.public
    for name in _DURATIONS:
        given = getattr(body, name)
        if given == "default":
            reset.append(f"{name}_ms")
        elif given is not None:
            try:
                setattr(options, f"{name}_ms", parse_duration(given))
            except BadQuantity as error:
                raise WrongShape(f"{name}: {error}") from None
    message = pb.ConfigureServiceRequest(service=service, set=options, reset=reset)
    return Reply(service_document(request, await request.execute(Admin.ConfigureService, message)))


@ROUTES.add("GET", "/services/{service}/handlers", Admin.GetService)
async def list_handlers(request: RestRequest, service: str) -> Reply[HandlerList]:
    """List the handlers of a service."""
    return Reply(HandlerList(handlers=service_document(request, await _service(request, service))["handlers"]))


@ROUTES.add("GET", "/services/{service}/handlers/{handler}", Admin.GetService)
async def get_handler(request: RestRequest, service: str, handler: str) -> Reply[HandlerDocument]:
    """Return one handler of a service."""
    for each in service_document(request, await _service(request, service))["handlers"]:
        if each["name"] == handler:
            return Reply(each)
    raise NotFound(f"service {service[:80]!r} has no handler {handler[:80]!r}")


@ROUTES.add("GET", "/services/{service}/openapi", Admin.GetService)
async def get_service_openapi(request: RestRequest, service: str) -> Reply[dict[str, Any]]:
    """Return the OpenAPI document for calling a service through the ingress."""
    return Reply(openapi.document([await _service(request, service)]))


@ROUTES.add("GET", "/services/{service}/state", Admin.ListState, strict_query=True)
async def get_state(
    request: RestRequest,
    service: str,
    key: Annotated[str, Query("The key of the object or workflow.")],
    page_token: Annotated[str, Query("The next_page_token of the previous response.")] = "",
) -> Reply[ObjectState]:
    """Return the state of one key, with the version that makes an edit conditional."""
    response = await request.execute(
        Admin.ListState, pb.ListStateRequest(service=service, key=key, page_token=page_token)
    )
    found = response.objects[0] if response.objects else pb.ObjectState()
    state = ObjectState(version=found.version, entries=[_state_entry(each) for each in found.entries])
    if response.next_page_token:
        state["next_page_token"] = response.next_page_token
    return Reply(state)


def _state_entry(entry: pb.StateEntry) -> StateEntry:
    document = StateEntry(name=entry.name, text=text_of(entry.value))
    if entry.expires_at_ms:
        document["expires_at"] = time_text(entry.expires_at_ms)
    return document


@ROUTES.add("PATCH", "/services/{service}/state", Admin.EditState, statuses=(202,))
async def edit_state(request: RestRequest, service: str, body: EditState) -> Reply[None]:
    """Set and clear entries in the state of one key."""
    message = pb.EditStateRequest(
        service=service,
        key=body.object_key,
        set=[pb.StateEntry(name=name, value=text.encode()) for name, text in body.set.items()],
        clear=body.clear,
        clear_lists=body.clear_lists,
        version=body.version,
    )
    await request.execute(Admin.EditState, message)
    return Reply(status=202)


@ROUTES.add("POST", "/services/{service}/state", Admin.EditState, statuses=(202,))
async def replace_state(request: RestRequest, service: str, body: ReplaceState) -> Reply[None]:
    """Replace all values in the state of one key. An empty new state clears its lists too."""
    try:
        check_scope(body.scope or "", "")
        entries = [
            pb.StateEntry(name=name, value=value.encode() if isinstance(value, str) else bytes(value))
            for name, value in body.new_state.items()
        ]
    except ValueError as error:
        raise WrongShape(f"new_state: {error}") from None
    key = within(body.scope or "", body.object_key)
    message = pb.EditStateRequest(service=service, key=key, set=entries, replace=True, version=body.version or "")
    await request.execute(Admin.EditState, message)
    return Reply(status=202)


async def _service(request: RestRequest, name: str) -> pb.Service:
    return await request.execute(Admin.GetService, pb.GetServiceRequest(name=name))


def service_document(request: RestRequest, service: pb.Service) -> ServiceDocument:
    manifest, catalog = service.manifest, request.queries.catalog
    settings = catalog.defaults
    for own in (manifest.options, service.overrides):
        settings = settings.overridden_by(read_options(manifest.name, own))
    effective = options_message(settings.capped())
    effective.ClearField("workflow_completion_retention_ms")
    for each in service.settings:  # Only a workflow's run handler has this setting, and it may set it itself.
        if each.in_force.HasField("workflow_completion_retention_ms"):
            effective.workflow_completion_retention_ms = each.in_force.workflow_completion_retention_ms
    deployment = catalog.deployments.get(service.deployment_id)
    is_one_way = deployment is not None and deployment.http is not None and not deployment.http.bidirectional
    return {
        "name": manifest.name,
        "ty": _SERVICE_TYPES.get(manifest.type, "Service"),
        "handlers": [
            _handler(manifest, handler, each, own_settings_only=bool(request.version), is_one_way=is_one_way)
            for handler, each in zip(manifest.handlers, service.settings, strict=True)
        ],
        "deployment_id": service.deployment_id,
        "revision": service.revision,
        "public": not effective.ingress_private,
        **_settings(effective),
        "documentation": manifest.documentation or None,
        "metadata": dict(manifest.metadata),
        "info": _notes("service", _merged(manifest.options, service.overrides), is_one_way=is_one_way),
    }


def _merged(declared: ep.Options, overrides: ep.Options) -> ep.Options:
    options = ep.Options()
    options.MergeFrom(declared)
    options.MergeFrom(overrides)
    return options


def _notes(subject: str, options: ep.Options, *, is_one_way: bool) -> list[Note]:
    """Return a note, with Restate's code, for each setting that has no effect."""
    if not is_one_way or not options.HasField("inactivity_timeout_ms"):
        return []
    timeout = format_duration(options.inactivity_timeout_ms)
    reason = f"the {subject} is at an endpoint that can't be asked to suspend (request-response)"
    return [{"code": "RT0021", "message": f"inactivity_timeout {timeout} does nothing: {reason}"}]


def _handler(
    service: ep.ServiceManifest,
    handler: ep.HandlerManifest,
    settings: pb.HandlerSettings,
    *,
    own_settings_only: bool,
    is_one_way: bool,
) -> HandlerDocument:
    own = _merged(handler.options, settings.overrides)
    shown = _settings(own if own_settings_only else settings.in_force)
    if not own_settings_only:
        shown["enable_lazy_state"] = settings.in_force.enable_lazy_state
    elif not own.HasField("enable_lazy_state") and not own.eager_state:
        shown["state_preload_policy"] = None
    return {
        "name": handler.name,
        "ty": _handler_type(service.type, handler.type),
        "documentation": handler.documentation or None,
        "metadata": dict(handler.metadata),
        "public": not settings.in_force.ingress_private,
        **shown,
        "input_description": _describe_payload(handler.input) or "none",
        "output_description": ("optional " if handler.output.set_content_type_if_empty else "")
        + (_describe_payload(handler.output) or "none"),
        "input_json_schema": _schema(handler.input),
        "output_json_schema": _schema(handler.output),
        "info": _notes("handler", own, is_one_way=is_one_way),
    }


def _handler_type(service: ep.ServiceType.ValueType, handler: ep.HandlerType.ValueType) -> HandlerType | None:
    if service == ep.VIRTUAL_OBJECT:
        return "Shared" if handler == ep.SHARED else "Exclusive"
    if service == ep.WORKFLOW:
        return "Workflow" if handler == ep.WORKFLOW_RUN else "Shared"
    return None


def _describe_payload(payload: ep.Payload) -> str:
    schema = _schema(payload)
    if isinstance(schema, dict) and isinstance(schema.get("title"), str):
        return f"JSON '{schema['title']}'"
    if isinstance(schema, dict) and isinstance(schema.get("type"), str):
        return f"JSON {schema['type']}"
    return payload.content_type


def _schema(payload: ep.Payload) -> Any:
    return parse_json(payload.json_schema) if payload.json_schema else None


def _settings(options: ep.Options) -> _Settings:
    """Convert options to Restate's fields, with null for each that is not set."""

    def value(name: str) -> Any:
        if not options.HasField(name):  # type: ignore[arg-type]
            return None
        found = getattr(options, name)
        return (format_duration(found) if found else "0s") if name.endswith("_ms") else found

    eager = list(options.eager_state)
    return {
        "idempotency_retention": value("idempotency_retention_ms"),
        "workflow_completion_retention": value("workflow_completion_retention_ms"),
        "journal_retention": value("journal_retention_ms"),
        "inactivity_timeout": value("inactivity_timeout_ms"),
        "abort_timeout": value("abort_timeout_ms"),
        "enable_lazy_state": value("enable_lazy_state"),
        "retry_policy": {
            "initial_interval": value("retry_initial_interval_ms"),
            "exponentiation_factor": value("retry_factor"),
            "max_attempts": value("retry_max_attempts"),
            "max_interval": value("retry_max_interval_ms"),
            "on_max_attempts": _ON_MAX_ATTEMPTS.get(options.retry_on_max_attempts),
        },
        "state_preload_policy": {"Partial": eager} if eager or options.enable_lazy_state else "All",
    }
