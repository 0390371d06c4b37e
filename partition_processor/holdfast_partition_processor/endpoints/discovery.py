"""Fetches an endpoint's manifest over gRPC, and validates manifests. Each error names the field, value and limit."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.catalog import registration
from holdfast_partition_processor.catalog.flow_declarations import read_declared
from holdfast_partition_processor.catalog.handler_options import OptionRefused, read_options
from holdfast_partition_processor.catalog.registration import protocol_versions
from holdfast_partition_processor.catalog.schedule_options import (
    ScheduleRefused,
    read_schedule,
    schedule_inputs,
)
from holdfast_partition_processor.endpoints.address import (
    MakeTls,
    MalformedAddress,
    connect,
    describe_os_error,
    host_and_port,
    literal_address,
    parse_address,
)
from holdfast_partition_processor.endpoints.sdk_release import old_sdk_refusal
from holdfast_partition_processor.model.command import (
    Handler,
    HandlerOptions,
    HandlerType,
    HttpEndpoint,
    PayloadRule,
    ScheduleSpec,
    Service,
    ServiceType,
)
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.endings import EXPIRES, unguarded
from holdfast_proto.features.flow import BadFlow
from holdfast_proto.features.workers import TYPES_CHARACTERS_MAX
from holdfast_proto.features.workflow_messages import UPDATE_METADATA
from holdfast_proto.http2.protocol import NotHttp2
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.names.services import BadName, ReservedName, check_handler_name, check_service_name
from holdfast_proto.network.resolver import resolve
from holdfast_proto.sessions.grpc_wire import CallFailed, Code, unary_call
from holdfast_proto.tls import client_context
from holdfast_proto.values.readings import SHAPE_CHARACTERS_MAX

SERVICES_MAX = 1_000
HANDLERS_MAX = 1_000
SCHEDULES_MAX = 1_000
"""Most schedules declared in the code of one service. Programs that need more create them through the API."""
DOCUMENTATION_BYTES_MAX = 64 * 1024
METADATA_ENTRIES_MAX = 100
METADATA_BYTES_MAX = 4 * 1024  # a key or a value
JSON_SCHEMA_BYTES_MAX = 256 * 1024
CONTENT_TYPE_BYTES_MAX = 200
SDK_CHARACTERS_MAX = 200
MANIFEST_BYTES_MAX = 8 * 1024 * 1024
"""Largest manifest. It becomes one log entry, and every node holds it in memory."""

_HANDLER_TYPES: dict[ServiceType, dict[int, HandlerType]] = {
    ServiceType.SERVICE: {ep.HANDLER_TYPE_UNSPECIFIED: HandlerType.SERVICE},
    ServiceType.VIRTUAL_OBJECT: {
        ep.HANDLER_TYPE_UNSPECIFIED: HandlerType.EXCLUSIVE,
        ep.EXCLUSIVE: HandlerType.EXCLUSIVE,
        ep.SHARED: HandlerType.SHARED,
    },
    ServiceType.WORKFLOW: {
        ep.HANDLER_TYPE_UNSPECIFIED: HandlerType.WORKFLOW_RUN,
        ep.SHARED: HandlerType.WORKFLOW_SHARED,
        ep.WORKFLOW_RUN: HandlerType.WORKFLOW_RUN,
    },
}
_DISCOVER_METHOD = "/holdfast.endpoint.v1.Endpoint/Discover"


UNREACHABLE, PROTOCOL_VERSIONS, UNREADABLE = "META0003", "META0012", "META0013"
OVER_HTTP_1, HALF_DUPLEX, RESERVED, UNFIT = "META0014", "META0015", "META0005", ""
"""The values of `DiscoveryError.code`. They are Restate's codes for the same errors, so users can search for them."""


class DiscoveryError(Exception):
    """The endpoint is unreachable or its manifest is invalid. The message is shown to the user who registers it."""

    def __init__(self, message: str, code: str = UNREADABLE) -> None:
        super().__init__(message)
        self.code = code


class Manifest(msgspec.Struct, frozen=True):
    sdk: str
    min_protocol_version: int
    max_protocol_version: int
    services: tuple[Service, ...]
    http: HttpEndpoint | None = None
    """The HTTP settings of the endpoint; None if it uses gRPC sessions."""
    has_codec: bool = False
    types: str = ""
    unretried_tasks: frozenset[str] = frozenset()


async def discover(
    address: str,
    *,
    timeout_s: float = 10.0,
    tls: MakeTls = client_context,
    registered: Iterable[Service] = (),
) -> Manifest:
    """Fetch and validate the manifest of a gRPC endpoint. Raises DiscoveryError.

    ``tls`` is used for ``grpcs://`` addresses. ``registered`` are the services that the address offered before; see
    `DiscoverRequest`.
    """
    inputs = schedule_inputs(registered)
    try:
        place = parse_address(address)
    except MalformedAddress as error:
        raise DiscoveryError(str(error)) from error
    target, protocol = place.name, None
    try:
        addresses = [] if literal_address(address) else await resolve(*host_and_port(address))
        async with asyncio.timeout(timeout_s):
            protocol = await connect(place, tls, addresses=addresses)
            request = ep.DiscoverRequest(schedule_inputs=inputs).SerializeToString()
            response = await unary_call(protocol, _DISCOVER_METHOD, place.server_authority, request, place.secure)
    except (CallFailed, OSError) as error:
        raise DiscoveryError(_describe_failure(target, error, timeout_s), UNREACHABLE) from error
    finally:
        if protocol is not None:
            protocol.close()
    if len(response) > MANIFEST_BYTES_MAX:
        raise DiscoveryError(f"the manifest of {target} has {len(response)} bytes, the limit is {MANIFEST_BYTES_MAX}")
    try:
        manifest = ep.DiscoverResponse.FromString(response)
    except DecodeError as error:
        raise DiscoveryError(
            f"{target} answered {len(response)} bytes that are not a DiscoverResponse: {error}"
        ) from error
    check_release(target, manifest)
    try:
        return validate(manifest)
    except DiscoveryError as error:
        raise DiscoveryError(f"the manifest of {target} is refused: {error}") from error


def check_release(address: str, manifest: ep.DiscoverResponse) -> None:
    """Raise DiscoveryError if the app runs a release of Holdfast's SDK that nodes no longer talk to."""
    if (refusal := old_sdk_refusal(f"the app at {address}", manifest.sdk)) is not None:
        raise DiscoveryError(refusal, UNFIT)


def _describe_failure(target: str, error: CallFailed | OSError, timeout_s: float) -> str:
    if isinstance(error, TimeoutError):
        return f"{target} did not answer within {timeout_s:g} s"
    others = "" if "/" in target else f" An ASGI app, or one with Restate's SDK, is registered as http://{target}"
    if isinstance(error, OSError) or error.code is Code.UNAVAILABLE:
        reason = error.details if isinstance(error, CallFailed) else describe_os_error(error)
        more = others if isinstance(error, CallFailed | NotHttp2) else ""  # Something listens there.
        return f"{target} can't be reached: {reason}; is the endpoint running, and is that its gRPC port?{more}"
    if error.code is Code.UNIMPLEMENTED:
        # This status comes from a gRPC server without the method, or is mapped from a plain HTTP server's 404.
        return (
            f"{target} answers, but is not a Holdfast endpoint (no holdfast.endpoint.v1.Endpoint there); "
            f"is that its gRPC port?{others}"
        )
    return f"{target} refused discovery: {error}"


def validate(response: ep.DiscoverResponse, http: HttpEndpoint | None = None) -> Manifest:
    """Validate a discovery response and convert it to a `Manifest`. Raises DiscoveryError."""
    low, high = response.min_protocol_version, response.max_protocol_version
    supported = protocol_versions(http)
    if low > high or high < supported[0] or low > supported[-1]:
        own = " to ".join(map(str, sorted({supported[0], supported[-1]})))
        message = f"min_protocol_version {low} to max_protocol_version {high}: this node supports {own}"
        raise DiscoveryError(message, PROTOCOL_VERSIONS)
    _check_count("services", len(response.services), SERVICES_MAX)
    services = tuple(_service(service) for service in response.services)
    _check_unique("services", (service.name for service in services))
    if len(response.types) > TYPES_CHARACTERS_MAX:
        raise DiscoveryError(f"types has more than {TYPES_CHARACTERS_MAX} characters")
    paths = {f"{service.name}/{handler.name}" for service in services for handler in service.handlers}
    sdk, unretried = response.sdk[:SDK_CHARACTERS_MAX], frozenset(paths.intersection(response.unretried_tasks))
    return Manifest(sdk, low, high, services, http, response.has_codec, response.types, unretried)


def in_namespace(namespace: str, manifest: registration.Manifest) -> Manifest:
    """Return a validated manifest with the stored names of its services and schedules."""

    def stored(service: Service) -> Service:
        name = qualify(namespace, service.name)
        schedules = tuple(
            replace(spec, name=qualify(namespace, spec.name), target=replace(spec.target, service=name))
            for spec in service.schedules
        )
        return replace(service, name=name, schedules=schedules)

    services = tuple(map(stored, manifest.services))
    low, high = manifest.min_protocol_version, manifest.max_protocol_version
    marks = manifest.has_codec, manifest.types, manifest.unretried_tasks
    return Manifest(manifest.sdk, low, high, services, manifest.http, *marks)


def _service(manifest: ep.ServiceManifest) -> Service:
    _check_name("service name", manifest.name, check_service_name)
    where = f"service '{manifest.name}'"
    try:
        kind = ServiceType(manifest.type)
    except ValueError:
        known = ", ".join(f"{kind.value} {kind.name}" for kind in ServiceType)
        raise DiscoveryError(f"type {manifest.type} of {where} is unknown; the types are {known}") from None
    _check_count(f"handlers of {where}", len(manifest.handlers), HANDLERS_MAX)
    handlers = tuple(_handler(manifest.name, kind, handler) for handler in manifest.handlers)
    _check_unique(f"handlers of {where}", (handler.name for handler in handlers))
    runs = [handler.name for handler in handlers if handler.type is HandlerType.WORKFLOW_RUN]
    if kind is ServiceType.WORKFLOW and len(runs) != 1:
        raise DiscoveryError(
            f"{where} is a workflow with {len(runs)} run handlers ({', '.join(runs)}), it needs exactly 1"
        )
    _check_bytes(f"documentation of {where}", manifest.documentation, DOCUMENTATION_BYTES_MAX)
    return Service(
        name=manifest.name,
        type=kind,
        handlers=handlers,
        options=_options(where, manifest.options),
        documentation=manifest.documentation,
        metadata=_metadata(where, manifest.metadata.items()),
        schedules=_schedules(where, manifest, handlers),
    )


def _schedules(where: str, manifest: ep.ServiceManifest, handlers: Iterable[Handler]) -> tuple[ScheduleSpec, ...]:
    if len(manifest.schedules) > SCHEDULES_MAX:
        raise DiscoveryError(f"{where} has {len(manifest.schedules)} schedules, the limit is {SCHEDULES_MAX}")
    _check_unique(f"schedules of {where}", (schedule.name for schedule in manifest.schedules))
    types = {handler.name: handler.type for handler in handlers}
    found = []
    for schedule in manifest.schedules:
        if schedule.handler not in types:
            raise DiscoveryError(
                f"schedule {schedule.name!r} of {where} calls {schedule.handler!r}, which does not exist"
            )
        try:
            found.append(read_schedule(schedule, manifest.name, types[schedule.handler], in_code=True))
        except ScheduleRefused as error:
            raise DiscoveryError(f"{where}: {error}") from None
    return tuple(found)


def _handler(service: str, kind: ServiceType, manifest: ep.HandlerManifest) -> Handler:
    _check_name(f"handler name of service '{service}'", manifest.name, check_handler_name)
    where = f"handler '{service}/{manifest.name}'"
    handler_type = _HANDLER_TYPES[kind].get(manifest.type)
    if handler_type is None:
        allowed = ", ".join(sorted({_type_name(number) for number in _HANDLER_TYPES[kind]}))
        raise DiscoveryError(f"type {_type_name(manifest.type)} of {where}: a {kind.name} allows {allowed}", UNFIT)
    if handler_type is HandlerType.WORKFLOW_SHARED and UPDATE_METADATA in manifest.metadata:
        handler_type = HandlerType.WORKFLOW_UPDATE
    options = _options(where, manifest.options)
    if handler_type is HandlerType.WORKFLOW_RUN and options.idempotency_retention_ms is not None:
        what = f"idempotency_retention_ms {options.idempotency_retention_ms} of {where}"
        advice = "a workflow's run has no idempotency key, set workflow_completion_retention_ms"
        raise DiscoveryError(f"{what}: {advice}", UNFIT)
    _check_bytes(f"documentation of {where}", manifest.documentation, DOCUMENTATION_BYTES_MAX)
    return Handler(
        name=manifest.name,
        type=handler_type,
        input=_payload(f"input of {where}", manifest.input),
        output=_payload(f"output of {where}", manifest.output),
        options=options,
        documentation=manifest.documentation,
        metadata=_metadata(where, manifest.metadata.items()),
    )


def _type_name(number: int) -> str:
    known = ep.HandlerType.DESCRIPTOR.values_by_number.get(number)
    return known.name if known is not None else str(number)


def _payload(where: str, payload: ep.Payload) -> PayloadRule:
    content_type = payload.content_type if payload.HasField("content_type") else None
    _check_bytes(f"content_type of {where}", content_type or "", CONTENT_TYPE_BYTES_MAX)
    _check_bytes(f"json_schema of {where}", payload.json_schema, JSON_SCHEMA_BYTES_MAX)
    if payload.json_schema:
        try:
            json.loads(payload.json_schema)
        except (ValueError, RecursionError) as error:
            raise DiscoveryError(f"json_schema of {where} is not JSON: {error}") from error
    name = payload.parameter[:SHAPE_CHARACTERS_MAX]
    return PayloadRule(
        payload.required, content_type, payload.json_schema, payload.set_content_type_if_empty, name, payload.enforces
    )


def _options(where: str, options: ep.Options) -> HandlerOptions:
    try:
        return read_options(where, options)
    except OptionRefused as error:
        raise DiscoveryError(str(error)) from error


def _metadata(where: str, items: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    pairs = tuple(sorted(unguarded(dict(items), EXPIRES).items()))
    if len(pairs) > METADATA_ENTRIES_MAX:
        raise DiscoveryError(f"metadata of {where} has {len(pairs)} entries, the limit is {METADATA_ENTRIES_MAX}")
    for key, value in pairs:
        _check_bytes(f"metadata key of {where}", key, METADATA_BYTES_MAX)
        _check_bytes(f"metadata {key!r} of {where}", value, METADATA_BYTES_MAX)
    try:
        read_declared(pairs)
    except BadFlow as error:
        raise DiscoveryError(f"limits of {where}: {error}") from error
    return pairs


def _check_name(what: str, name: str, check: Callable[[str], None]) -> None:
    try:
        check(name)
    except BadName as error:
        raise DiscoveryError(f"{what} {error}", RESERVED if isinstance(error, ReservedName) else UNREADABLE) from None


def _check_bytes(what: str, text: str, limit: int) -> None:
    if len(text.encode()) > limit:
        raise DiscoveryError(f"{what} has {len(text.encode())} bytes ({text[:40]!r}...), the limit is {limit}")


def _check_count(what: str, number: int, limit: int) -> None:
    if not 1 <= number <= limit:
        raise DiscoveryError(f"{what}: there are {number}, allowed are 1 to {limit}")


def _check_unique(what: str, names: Iterable[str]) -> None:
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise DiscoveryError(f"{what}: {name!r} is listed twice")
        seen.add(name)
