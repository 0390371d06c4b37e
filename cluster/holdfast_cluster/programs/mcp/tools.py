"""Describes handlers as MCP tools, and converts arguments to request bodies and outputs to tool results.

MCP requires an object as a tool's input, and older revisions also as its structured output. So a handler's value is
used directly if it is an object with named members, and otherwise becomes a member: the input under
the name of its parameter, and the output as ``result``.
"""

from __future__ import annotations

import json
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator
from typing import Any

import mcp_types as mcp
import msgspec

from holdfast._values.json import JSON, OCTETS
from holdfast_cluster.programs.mcp import schemas
from holdfast_cluster.programs.mcp.schemas import InvalidInput, Schema
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import ingress_pb2 as ingress
from holdfast_proto.features.mcp_tools import HINTS, HINTS_METADATA, OFFERED_METADATA, PARAMETER_METADATA
from holdfast_proto.names.identifiers import PATH_HEADER
from holdfast_proto.values.notes import without_note
from holdfast_proto.values.related_rows import without_related_rows

SEPARATOR = "-"
"""Joins service and handler to a tool's name. No handler's name contains it, and unlike a dot or a slash, the APIs of
model providers accept it."""
NAME_CHARACTERS_MAX = 64
_ACCEPTED_NAME = re.compile(rf"[a-zA-Z0-9_-]{{1,{NAME_CHARACTERS_MAX}}}")
"""The names that Claude Desktop accepts. MCP allows more, but one other name makes that client drop all tools."""
CHECKSUM_DIGITS = 10
SERVICE_CHARACTERS_MIN = 12
"""How much of the service's name a shortened name keeps at least."""
KEY, INPUT, RESULT = "key", "input", "result"


class Output(msgspec.Struct, frozen=True, array_like=True):
    """How a handler's output becomes a tool result. A task stores it, because the handler may be redeployed."""

    media_type: str
    """The output's media type; empty if the handler returns nothing."""
    is_record: bool
    """Whether the output is the structured content itself, rather than its member ``result``."""

    def result(self, value: bytes, invocation_id: str) -> mcp.CallToolResult:
        if self.media_type == JSON:
            return self._json_result(without_note(without_related_rows(value)))
        if not value:
            return mcp.CallToolResult(content=[])
        if self.media_type.startswith("text/"):
            return mcp.CallToolResult(content=[mcp.TextContent(text=value.decode(errors="replace"))])
        data = b64encode(value).decode()
        if self.media_type.startswith("image/"):
            return mcp.CallToolResult(content=[mcp.ImageContent(data=data, mime_type=self.media_type)])
        blob = mcp.BlobResourceContents(uri=f"holdfast:{invocation_id}", mime_type=self.media_type or OCTETS, blob=data)
        return mcp.CallToolResult(content=[mcp.EmbeddedResource(resource=blob)])

    def _json_result(self, value: bytes) -> mcp.CallToolResult:
        try:
            text = value.decode() or "null"
            parsed = json.loads(text)
        except (ValueError, RecursionError) as error:
            return tool_error(f"the handler has finished, but its result is not JSON: {error}")
        return mcp.CallToolResult(
            content=[mcp.TextContent(text=parsed if isinstance(parsed, str) else text)],
            structured_content=parsed if self.is_record and isinstance(parsed, dict) else {RESULT: parsed},
        )


def tool_error(message: str) -> mcp.CallToolResult:
    return mcp.CallToolResult(content=[mcp.TextContent(text=message)], is_error=True)


class Tool:
    """A handler that has opted in, as the latest deployment declares it."""

    def __init__(self, service: ep.ServiceManifest, handler: ep.HandlerManifest, settings: ep.Options) -> None:
        self.service = service.name
        self.full_name = f"{service.name}{SEPARATOR}{handler.name}"
        """The tool can be called by this name too."""
        self.name = offered_name(service.name, handler.name)
        self.is_workflow_run = handler.type == ep.WORKFLOW_RUN
        self.retention_ms = (
            settings.workflow_completion_retention_ms if self.is_workflow_run else settings.idempotency_retention_ms
        )
        """How long the result is retained after the call has ended."""
        self._handler = handler
        self._is_keyed = service.type != ep.SERVICE
        self._input_type = _media_type(handler.input)

        parameter = handler.metadata.get(PARAMETER_METADATA, INPUT)
        is_usable = _ACCEPTED_NAME.fullmatch(parameter) and not (self._is_keyed and parameter == KEY)
        self._member = parameter if is_usable else INPUT
        record = self._input_record()
        self._input_is_record = record is not None
        self._input_schema = {"additionalProperties": False, **(record or self._input_member())}
        if self._is_keyed:
            self._input_schema["properties"] = {KEY: self._key_schema(service), **self._input_schema["properties"]}
            self._input_schema["required"] = [KEY, *self._input_schema.get("required", ())]

        output_type = _media_type(handler.output)
        declared = schemas.parse(handler.output.json_schema) if output_type == JSON else {}
        record = schemas.as_record(declared)
        self.output = Output(output_type, record is not None)
        self.description = mcp.Tool(
            name=self.name,
            title=f"{service.name}/{handler.name}",
            description=handler.documentation or service.documentation or None,
            input_schema=self._input_schema,
            output_schema=record or (schemas.as_member(RESULT, declared, required=True) if declared else None),
            annotations=_annotations(handler if OFFERED_METADATA in handler.metadata else service),
            execution=mcp.ToolExecution(task_support="optional"),
        )

    @property
    def is_safe_to_repeat(self) -> bool:
        hints = self.description.annotations
        return hints is not None and bool(hints.read_only_hint or hints.idempotent_hint)

    def describe(self, is_portable: bool) -> mcp.Tool:
        """Return the description, optionally with an output schema that all clients read alike."""
        schema = self.description.output_schema
        if not is_portable or schema is None:
            return self.description
        return self.description.model_copy(update={"output_schema": schemas.portable(schema)})

    @property
    def problem(self) -> str | None:
        """Why the tool can't be offered, or None."""
        if not self.retention_ms:
            option = "workflow_completion_retention" if self.is_workflow_run else "idempotency_retention"
            return f"its {option} is 0, so a result could be lost, or a call repeated"
        return None

    def request(self, arguments: dict[str, Any]) -> ingress.InvokeRequest:
        """Return the call that these arguments describe. Raises InvalidInput."""
        members = dict(arguments)
        if not self._input_is_record and INPUT in members and self._member not in members:
            members[self._member] = members.pop(INPUT)  # This name fits every handler, whichever SDK it has.
        schemas.validate(members, self._input_schema)
        key = members.pop(KEY, None) if self._is_keyed else None
        request = ingress.InvokeRequest(body=self._body(members))
        request.target.CopyFrom(ingress.Target(service=self.service, handler=self._handler.name, key=key))
        request.headers[PATH_HEADER] = f"/{self.service}/{self._handler.name}"  # A model reads plain JSON.
        if "*" in self._input_type:
            request.headers["content-type"] = {"*/*": OCTETS, "text/*": "text/plain"}.get(self._input_type, OCTETS)
        return request

    def _body(self, members: dict[str, Any]) -> bytes:
        if not members and not self._handler.input.required:
            return b""  # The handler's defaults apply.
        if self._input_is_record:
            return schemas.to_json(members)
        value = members[self._member]
        if self._input_type == JSON:
            return schemas.to_json(value)
        try:
            return str(value).encode() if self._input_type.startswith("text/") else b64decode(value, validate=True)
        except ValueError as error:
            raise InvalidInput(f"{self._member}: must be base64: {error}") from None

    def _input_record(self) -> Schema | None:
        """Return the input's schema if its members can be the tool's arguments."""
        if not self._input_type:
            return {"type": "object", "properties": {}}
        declared = self._handler.input
        record = schemas.as_record(schemas.parse(declared.json_schema)) if self._input_type == JSON else None
        if record is None or (self._is_keyed and KEY in record["properties"]):
            return None
        is_optional_as_a_whole = record.get("required") and not declared.required
        return None if is_optional_as_a_whole else record

    def _input_member(self) -> Schema:
        declared = self._handler.input
        if self._input_type == JSON:
            return schemas.as_member(self._member, schemas.parse(declared.json_schema), required=declared.required)
        text = {"type": "string"}
        if not self._input_type.startswith("text/"):
            text |= {"contentEncoding": "base64", "description": "Bytes, encoded as base64."}
        return schemas.as_member(self._member, text, required=True)

    def _key_schema(self, service: ep.ServiceManifest) -> Schema:
        if self.is_workflow_run:
            meaning = f"A new key for this run of {service.name}. Each key runs only once."
        else:
            meaning = f"The key that identifies the {service.name}."
        return {"type": "string", "minLength": 1, "description": meaning}


def tools_of(service: admin.Service) -> Iterator[Tool]:
    """Yield the service's handlers that have opted in and are public. An operator's settings override the code's."""
    manifest = service.manifest
    for handler, settings in zip(manifest.handlers, service.settings, strict=True):
        opted_in = handler.metadata.get(OFFERED_METADATA, manifest.metadata.get(OFFERED_METADATA)) == "true"
        if opted_in and not settings.in_force.ingress_private:
            yield Tool(manifest, handler, settings.in_force)


def offered_name(service: str, handler: str) -> str:
    """Return the full name if clients accept it, and otherwise a similar one that ends in the full name's checksum.

    No handler's name is a number, so the result can't be the full name of another tool, whatever is deployed later.
    """
    full_name = f"{service}{SEPARATOR}{handler}"
    if _ACCEPTED_NAME.fullmatch(full_name):
        return full_name
    suffix = f"{SEPARATOR}{zlib.crc32(full_name.encode()):0{CHECKSUM_DIGITS}}"
    room = NAME_CHARACTERS_MAX - len(suffix)
    shortened = service[: max(SERVICE_CHARACTERS_MIN, room - len(SEPARATOR + handler))].replace(".", "_")
    return f"{shortened}{SEPARATOR}{handler}"[:room] + suffix


def service_of(tool_name: str) -> str | None:
    """Return the service in a tool's name, or None if the name has a checksum and so does not tell."""
    service, _, last = tool_name.rpartition(SEPARATOR)
    return None if last.isdecimal() else service


def _annotations(owner: ep.HandlerManifest | ep.ServiceManifest) -> mcp.ToolAnnotations | None:
    """Return the declared hints. None is inferred: even a shared handler can move money."""
    try:
        hints = msgspec.json.decode(owner.metadata.get(HINTS_METADATA, "{}"), type=dict[str, bool])
    except msgspec.DecodeError:
        return None  # Without hints, clients assume the worst.
    declared: dict[str, Any] = {f"{name}_hint": hints[name] for name in HINTS if name in hints}
    return mcp.ToolAnnotations(**declared) if declared else None


def _media_type(payload: ep.Payload) -> str:
    essence = payload.content_type.partition(";")[0].strip().lower()
    return JSON if essence.endswith("+json") else essence
