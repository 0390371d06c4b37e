"""The OpenAPI document of the admin API, derived from the declarations of the routes.

msgspec supplies the schemas of structs and TypedDicts. The schemas of protobuf messages are built from their
descriptors. Each service's own document is built by `holdfast_cluster.admin.deployments.openapi`.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, TypedDict

import msgspec
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from holdfast_cluster.admin.listener import PROBES, Health, Readiness, Version
from holdfast_cluster.admin.rest.generated import path_fields
from holdfast_cluster.admin.rest.routes import PATH_PARAMETER, QueryParameter, Route
from holdfast_cluster.core.security.permissions import Permission, roles_with

Json = dict[str, Any]

_REFERENCE = "#/components/schemas/{name}"
_QUERY_TYPES = {bool: "boolean", int: "integer", str: "string"}
_PROTO_TYPES = {
    FieldDescriptor.CPPTYPE_BOOL: "boolean",
    FieldDescriptor.CPPTYPE_STRING: "string",
    FieldDescriptor.CPPTYPE_FLOAT: "number",
    FieldDescriptor.CPPTYPE_DOUBLE: "number",
}
_LISTENER_ROUTES: dict[str, tuple[str, Any, tuple[int, ...]]] = {
    "/health": ("Check that the process is alive and that its disk works.", Health, (200, 503)),
    "/ready": ("Check that the node can serve every partition, and take writes.", Readiness, (200, 503)),
    "/version": ("Return the node's release and the versions of the API that it supports.", Version, (200,)),
    "/metrics": ("Return the node's metrics in the text format of Prometheus.", None, (200,)),
}
"""Summary, JSON type and statuses of the routes that the listener serves itself, on nodes of every role."""


class Error(TypedDict):
    """The body of a response that reports an error."""

    message: str
    restate_code: str | None


def document(routes: Iterable[Route], version: int) -> Json:
    schemas = _Schemas()
    paths: dict[str, Json] = {path: {"get": _listener_operation(path, schemas)} for path in _LISTENER_ROUTES}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Holdfast admin API", "version": str(version)},
        "paths": paths,
        "components": {
            "schemas": dict(sorted(schemas.components.items())),
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer", "description": "Required if security.tokens is set."}
            },
        },
    }


def _operation(route: Route, schemas: _Schemas) -> Json:
    content: Json = {}
    if route.response_type not in (None, type(None)):
        content = _json_content(schemas.of(route.response_type))
    if route.other_media_type is not None:
        content[route.other_media_type] = {}
    in_path = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in PATH_PARAMETER.findall(route.path)
    ]
    summary, _, description = route.description.partition("\n\n")
    operation = {
        "operationId": route.name,
        "summary": " ".join(summary.split()),
        **({"description": description} if description else {}),
        **_security(route.permission),
        "parameters": [*in_path, *map(_query_parameter, route.query)],
        "responses": {
            **_responses(route.statuses, content),
            **{
                statuses: {"description": meaning, "content": _json_content(schemas.of(Error))}
                for statuses, meaning in (("4XX", "The request was refused."), ("5XX", "The request failed."))
            },
        },
    }
    if _is_message(route.body_type):
        body = schemas.of_request(route.body_type.DESCRIPTOR, omit=path_fields(route.operations[0]).values())
        operation["requestBody"] = {"content": _json_content(body)}
    elif route.body_type is not None:
        operation["requestBody"] = {"required": True, "content": _json_content(schemas.of(route.body_type))}
    return operation


def _listener_operation(path: str, schemas: _Schemas) -> Json:
    summary, json_type, statuses = _LISTENER_ROUTES[path]
    content = _json_content(schemas.of(json_type)) if json_type else {"text/plain": {"schema": {"type": "string"}}}
    return {
        "operationId": path.removeprefix("/"),
        "summary": summary,
        **({} if path.encode() in PROBES else _security(Permission.READ)),
        "responses": _responses(statuses, content),
    }


def _security(permission: Permission) -> Json:
    """Return the alternatives of which a request must satisfy one: a token of each role that has the permission."""
    return {"security": [{"token": [role]} for role in roles_with(permission)]}


def _responses(statuses: Iterable[int], content: Json) -> Json:
    return {
        str(status): {"description": HTTPStatus(status).phrase, **({"content": content} if content else {})}
        for status in statuses
    }


def _json_content(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}


def _query_parameter(parameter: QueryParameter) -> Json:
    schema: Json
    if parameter.type == list[str]:
        schema = {"type": "array", "items": {"type": "string"}}
    else:
        schema = {"type": _QUERY_TYPES[parameter.type]}
    if parameter.maximum is not None:
        schema |= {"minimum": 0, "maximum": parameter.maximum}
    if parameter.default is not None:
        schema["default"] = parameter.default
    return {
        "name": parameter.name,
        "in": "query",
        "description": parameter.description,
        "required": parameter.required,
        "schema": schema,
    }


def _is_message(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Message)


class _Schemas:
    """Builds JSON schemas, and collects the named schemas that they refer to."""

    def __init__(self) -> None:
        self.components: Json = {}

    def of(self, kind: Any) -> Json:
        """Return the schema of a type that msgspec understands, which may be or contain protobuf messages."""

        def of_message(message: Any) -> Json:
            return self._of_response(message.DESCRIPTOR)

        (schema,), components = msgspec.json.schema_components([kind], ref_template=_REFERENCE, schema_hook=of_message)
        for name, component in components.items():
            known = self.components.setdefault(name, component)
            assert known == component, f"two different types are named {name}"
        return schema

    def of_request(self, descriptor: Any, omit: Iterable[str] = ()) -> Json:
        """Return the schema of a message in a request, where all fields are optional and bytes are in base64."""
        omitted = set(omit)
        properties = {
            field.name: self._of_field(field, in_request=True)
            for field in descriptor.fields
            if field.name not in omitted
        }
        return {"type": "object", "properties": properties, "additionalProperties": False}

    def _of_response(self, descriptor: Any) -> Json:
        """Return a reference to the schema of a message as `document_of` writes it, with null for an unset field."""
        if descriptor.full_name not in self.components:
            properties: Json = {}
            required = [field.name for field in descriptor.fields]
            self.components[descriptor.full_name] = {"type": "object", "properties": properties, "required": required}
            for field in descriptor.fields:
                schema = self._of_field(field, in_request=False)
                properties[field.name] = {"anyOf": [schema, {"type": "null"}]} if field.has_presence else schema
        return {"$ref": _REFERENCE.format(name=descriptor.full_name)}

    def _of_field(self, field: Any, *, in_request: bool) -> Json:
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            values = self._of_field(field.message_type.fields_by_name["value"], in_request=in_request)
            return {"type": "object", "additionalProperties": values}
        schema: Json
        if field.message_type is not None:
            schema = self.of_request(field.message_type) if in_request else self._of_response(field.message_type)
        elif field.enum_type is not None:
            schema = {"type": "string", "enum": [value.name.lower() for value in field.enum_type.values]}
        elif field.type == FieldDescriptor.TYPE_BYTES and in_request:
            schema = {"type": "string", "contentEncoding": "base64"}
        elif field.type == FieldDescriptor.TYPE_BYTES:
            schema = {"description": 'The JSON value of the bytes; else a string, or {"base64": …}; null if empty.'}
        else:
            schema = {"type": _PROTO_TYPES.get(field.cpp_type, "integer")}
        return {"type": "array", "items": schema} if field.is_repeated else schema
