"""Converts the JSON manifest of an HTTP endpoint (versions 1 to 5) into the message that gRPC endpoints return.

So `discovery.validate` applies the same rules to both. Each field's type is checked here, and errors name its path.
Unknown fields are ignored.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from holdfast_partition_processor.catalog.handler_options import OPTION_LIMITS
from holdfast_proto import endpoint_pb2 as ep

VERSIONS = (1, 2, 3, 4, 5)
CONTENT_TYPE = "application/vnd.restate.endpointmanifest.v{}+json"
ACCEPT = ", ".join(CONTENT_TYPE.format(version) for version in VERSIONS).encode()
_SERVICE_TYPES = {"SERVICE": ep.SERVICE, "VIRTUAL_OBJECT": ep.VIRTUAL_OBJECT, "WORKFLOW": ep.WORKFLOW}
_HANDLER_TYPES = {"EXCLUSIVE": ep.EXCLUSIVE, "SHARED": ep.SHARED, "WORKFLOW": ep.WORKFLOW_RUN}
_ON_MAX_ATTEMPTS = {"PAUSE": ep.PAUSE, "KILL": ep.KILL}
_NUMBER_MAX = 2**63 - 1
_OPTIONS: dict[str, tuple[str, type]] = {
    "inactivityTimeout": ("inactivity_timeout_ms", int),
    "abortTimeout": ("abort_timeout_ms", int),
    "journalRetention": ("journal_retention_ms", int),
    "idempotencyRetention": ("idempotency_retention_ms", int),
    "workflowCompletionRetention": ("workflow_completion_retention_ms", int),
    "enableLazyState": ("enable_lazy_state", bool),
    "ingressPrivate": ("ingress_private", bool),
    "retryPolicyInitialInterval": ("retry_initial_interval_ms", int),
    "retryPolicyMaxInterval": ("retry_max_interval_ms", int),
    "retryPolicyExponentiationFactor": ("retry_factor", float),
    "retryPolicyMaxAttempts": ("retry_max_attempts", int),
}
_TYPE_DESCRIPTIONS = {
    int: "a whole number that is not negative", float: "a number", bool: "true or false", str: "a string",
    list: "a list", dict: "an object",
}  # fmt: skip


class ManifestError(Exception):
    """A field is missing or has the wrong type. The message names it."""


class MisplacedField(ManifestError):
    """A field has the right type, but is not allowed in this place or with this value."""


class HttpManifest(NamedTuple):
    services: ep.DiscoverResponse
    bidirectional: bool
    """Whether handlers can receive results while they run."""
    compression: str
    """The compression of large requests to a Lambda function: "zstd" or empty."""


def read_manifest(text: bytes, sdk: str) -> HttpManifest:
    """Parse a JSON manifest. Raises ManifestError."""
    try:
        found = msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise ManifestError(f"it is not JSON: {error}") from error
    if not isinstance(found, dict):
        raise ManifestError(f"it is {_shown(found)} where an object must be")
    root = _Fields("", found)
    response = ep.DiscoverResponse(
        min_protocol_version=root.require("minProtocolVersion", int),
        max_protocol_version=root.require("maxProtocolVersion", int),
        sdk=sdk,
    )
    modes = {"BIDI_STREAM": True, "REQUEST_RESPONSE": False}
    bidirectional = root.choice("protocolMode", modes, required=True)
    compression = root.get("lambdaCompression", str, "")
    for number, service in enumerate(root.require("services", list)):
        _service(response, root.child(f"services[{number}]", service))
    return HttpManifest(response, bool(bidirectional), compression if compression == "zstd" else "")


class _Fields:
    """Typed access to one JSON object of the manifest, with its path for error messages."""

    def __init__(self, where: str, fields: Mapping[str, Any]) -> None:
        self._where = where
        self._fields = fields

    def name(self, field: str) -> str:
        return f"{self._where}.{field}" if self._where else field

    def get(self, field: str, type_: type, default: Any = None) -> Any:
        """Return a field's value after checking its type. Null counts as absent."""
        value = self._fields.get(field)
        if value is None:
            return default
        fits = isinstance(value, int | float if type_ is float else type_) and (
            type_ is bool or not isinstance(value, bool)
        )
        if not fits or (type_ is int and not 0 <= value <= _NUMBER_MAX):
            raise ManifestError(f"{self.name(field)} is {_shown(value)}, it must be {_TYPE_DESCRIPTIONS[type_]}")
        if type_ is str:
            try:
                value.encode()
            except UnicodeEncodeError:
                raise ManifestError(f"{self.name(field)} contains an unpaired surrogate") from None
        return value

    def require(self, field: str, type_: type) -> Any:
        value = self.get(field, type_)
        if value is None:
            raise ManifestError(f"{self.name(field)} is missing")
        return min(value, 2**32 - 1) if type_ is int else value

    def choice(self, field: str, known: Mapping[str, int], required: bool = False) -> int:
        value = self.require(field, str) if required else self.get(field, str)
        if value is None:
            return 0
        if value not in known:
            raise ManifestError(f"{self.name(field)} is {_shown(value)}, it must be one of {', '.join(known)}")
        return known[value]

    def child(self, place: str, value: Any) -> _Fields:
        where = self.name(place)
        if not isinstance(value, dict):
            raise ManifestError(f"{where} is {_shown(value)}, it must be an object")
        return _Fields(where, value)

    def part(self, field: str) -> _Fields | None:
        value = self.get(field, dict)
        return None if value is None else self.child(field, value)

    def texts(self, field: str) -> dict[str, str]:
        part = self.part(field)
        return {} if part is None else {name: part.require(name, str) for name in part._fields}

    def json(self, field: str) -> str:
        value = self._fields.get(field)
        return "" if value is None else json.dumps(value, ensure_ascii=False)


def _service(response: ep.DiscoverResponse, fields: _Fields) -> None:
    service = response.services.add(
        name=fields.require("name", str),
        type=ep.ServiceType.ValueType(fields.choice("ty", _SERVICE_TYPES, required=True)),
        documentation=fields.get("documentation", str, ""),
        metadata=fields.texts("metadata"),
    )
    _options(fields, service.options)
    for number, found in enumerate(fields.require("handlers", list)):
        _handler(service, fields.child(f"handlers[{number}]", found))


def _handler(service: ep.ServiceManifest, fields: _Fields) -> None:
    type_ = fields.choice("ty", _HANDLER_TYPES)
    if service.type == ep.SERVICE and type_ == ep.SHARED:  # All handlers of a plain service are shared.
        type_ = ep.HANDLER_TYPE_UNSPECIFIED
    handler = service.handlers.add(
        name=fields.require("name", str),
        type=ep.HandlerType.ValueType(type_),
        documentation=fields.get("documentation", str, ""),
        metadata=fields.texts("metadata"),
    )
    _options(fields, handler.options)
    runs = service.type == ep.WORKFLOW and type_ not in (ep.SHARED, ep.EXCLUSIVE)
    if handler.options.HasField("workflow_completion_retention_ms") and not runs:
        raise MisplacedField(f"{fields.name('workflowCompletionRetention')} is for a workflow's main handler")
    input_fields = fields.part("input")
    if input_fields is None:
        handler.input.content_type = "*/*"
    else:
        handler.input.required = input_fields.get("required", bool, False)
        _payload(input_fields, handler.input)
        if handler.input.HasField("content_type") and "/" not in handler.input.content_type:
            raise MisplacedField(
                f"{input_fields.name('contentType')} is {_shown(handler.input.content_type)}, which is not a media type"
            )
    output_fields = fields.part("output")
    if output_fields is None:
        handler.output.content_type = "application/json"
    else:
        handler.output.set_content_type_if_empty = output_fields.get("setContentTypeIfEmpty", bool, False)
        _payload(output_fields, handler.output)


def _payload(fields: _Fields, payload: ep.Payload) -> None:
    """Copy a payload's content type and schema. No content type means no body."""
    content_type = fields.get("contentType", str)
    if content_type is not None:
        payload.content_type = content_type
    payload.json_schema = fields.json("jsonSchema")


def _options(fields: _Fields, options: ep.Options) -> None:
    for name, (option, type_) in _OPTIONS.items():
        value = fields.get(name, type_)
        # Clamp the value: Restate has no such limits, and its apps must work as they are.
        if value is not None and type_ is not bool:
            least, most = OPTION_LIMITS[option]
            value = type_(min(max(value, least), most))
        if value is not None:
            setattr(options, option, value)
    options.retry_on_max_attempts = ep.OnMaxAttempts.ValueType(
        fields.choice("retryPolicyOnMaxAttempts", _ON_MAX_ATTEMPTS)
    )
    names = fields.get("eagerStateKeysWhitelist", list)
    for number, name in enumerate(names or ()):
        if not isinstance(name, str):
            raise ManifestError(f"{fields.name('eagerStateKeysWhitelist')}[{number}] is {_shown(name)}, not a string")
        options.eager_state.append(name)


def _shown(value: object) -> str:
    if isinstance(value, dict | list):
        return "an object" if isinstance(value, dict) else "a list"
    text = json.dumps(value)
    return text if len(text) <= 60 else f"{text[:60]}..."
