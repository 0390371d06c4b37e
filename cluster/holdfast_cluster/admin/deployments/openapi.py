"""Builds the OpenAPI document for calling services through the HTTP ingress, from which clients can be generated.

The JSON schemas come from the endpoints, where each is self-contained, with its own definitions. Here the definitions
are merged under ``components``, and references are rewritten to point there.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from holdfast_cluster.admin.documents import parse_json
from holdfast_proto.values.schema_names import DEFINITIONS, POINTER, DefinitionNames

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2, endpoint_pb2

Json = dict[str, Any]

JSON_TYPE = "application/json"
ERROR: Json = {
    "type": "object",
    "required": ["code", "message", "source"],
    "properties": {
        "code": {"type": "integer"},
        "message": {"type": "string"},
        "source": {"enum": ["ingress", "invocation"]},
        "metadata": {"type": "object", "additionalProperties": {"type": "string"}},
    },
}
ACCEPTED: Json = {
    "type": "object",
    "required": ["invocationId", "status"],
    "properties": {
        "invocationId": {"type": "string"},
        "status": {"enum": ["Accepted", "PreviouslyAccepted"]},
        "executionTime": {"type": "string", "format": "date-time"},
    },
}
KEY: Json = {"name": "key", "in": "path", "required": True, "schema": {"type": "string"}}
IDEMPOTENCY_KEY: Json = {"name": "idempotency-key", "in": "header", "schema": {"type": "string"}}
DELAY: Json = {"name": "delay", "in": "query", "description": "like 10s, 2h or PT10S", "schema": {"type": "string"}}


def document(services: Iterable[admin_pb2.Service]) -> Json:
    """Return the document for all public handlers of the services."""
    schemas = _Schemas()
    paths: Json = {}
    shown = list(services)
    for service in shown:
        private = {each.handler for each in service.settings if each.in_force.ingress_private}
        for handler in service.manifest.handlers:
            if handler.name not in private:
                paths.update(_paths(service.manifest, handler, schemas))
    _deduplicate_ids([path["post"] for path in paths.values()])
    if len(shown) == 1:
        info = {"title": shown[0].manifest.name, "version": str(shown[0].revision)}
        if shown[0].manifest.documentation:
            info["description"] = shown[0].manifest.documentation
    else:
        versions = ", ".join(f"{each.manifest.name} {each.revision}" for each in shown)
        info = {"title": "Holdfast services", "version": versions or "0"}
    return {
        "openapi": "3.1.0",
        "info": info,
        "paths": paths,
        "components": {"schemas": schemas.named},
    }


def _deduplicate_ids(operations: list[Json]) -> None:
    """Number duplicate operation ids. They occur when a service has both the handlers ``add`` and ``add_send``."""
    taken: set[str] = set()
    for operation in operations:
        name, number = operation["operationId"], 1
        while operation["operationId"] in taken:
            number += 1
            operation["operationId"] = f"{name}{number}"
        taken.add(operation["operationId"])


class _Schemas:
    """Collects the schema definitions of all handlers under unique names."""

    def __init__(self) -> None:
        self.named: Json = {"Error": ERROR, "Accepted": ACCEPTED}
        self._names = DefinitionNames()
        self._names.assign(self.named)

    def add(self, text: str) -> Json:
        """Move a schema's definitions to the shared ones, and return the schema with its references rewritten."""
        schema: Json = parse_json(text) if text else {}
        definitions: Json = schema.pop(DEFINITIONS, {})
        names = self._names.assign(definitions)
        for name, definition in definitions.items():
            self.named.setdefault(names[name], _rewrite_references(definition, names))
        rewritten: Json = _rewrite_references(schema, names)
        return rewritten


def _rewrite_references(schema: Any, names: dict[str, str]) -> Any:
    """Rewrite a schema's references to point into the document, including those in a discriminator's mapping."""
    if isinstance(schema, str) and schema.startswith(POINTER):
        name = schema.removeprefix(POINTER)
        return f"#/components/schemas/{names.get(name, name)}"
    if isinstance(schema, list):
        return [_rewrite_references(item, names) for item in schema]
    if not isinstance(schema, dict):
        return schema
    rewritten = {key: _rewrite_references(value, names) for key, value in schema.items()}
    if "prefixItems" in schema and "maxItems" in schema and schema.get("items") is False:
        del rewritten["items"]  # It is redundant in a tuple, and some generators reject a boolean as a schema.
    return rewritten


def _paths(service: endpoint_pb2.ServiceManifest, handler: endpoint_pb2.HandlerManifest, schemas: _Schemas) -> Json:
    """Return the paths for calling the handler and for sending to it."""
    from holdfast_proto import endpoint_pb2

    keyed = service.type != endpoint_pb2.SERVICE
    path = f"/{service.name}/{{key}}/{handler.name}" if keyed else f"/{service.name}/{handler.name}"
    parameters = [KEY] if keyed else []
    if handler.type != endpoint_pb2.WORKFLOW_RUN:
        parameters.append(IDEMPOTENCY_KEY)
    common: Json = {"tags": [service.name], "summary": handler.documentation or handler.name}
    if handler.input.content_type:
        content = {handler.input.content_type: {"schema": schemas.add(handler.input.json_schema)}}
        common["requestBody"] = {"required": handler.input.required, "content": content}
    result: Json = {"description": "the result"}
    if handler.output.content_type:
        result["content"] = {handler.output.content_type: {"schema": schemas.add(handler.output.json_schema)}}
    name = f"{service.name}_{handler.name}"
    call = {**common, "operationId": name, "parameters": parameters, "responses": {"200": result, "default": _ERROR}}
    responses = {"202": _response("the invocation is durable and will start", "Accepted"), "default": _ERROR}
    send = {**common, "operationId": f"{name}_send", "parameters": [*parameters, DELAY], "responses": responses}
    return {path: {"post": call}, f"{path}/send": {"post": send}}


def _response(description: str, schema: str) -> Json:
    return {
        "description": description,
        "content": {JSON_TYPE: {"schema": {"$ref": f"#/components/schemas/{schema}"}}},
    }


_ERROR = _response("refused by the node, or the failure of the handler", "Error")
