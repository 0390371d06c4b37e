"""Finds the route of a REST request, runs it, and turns its result or exception into an HTTP response.

GET never changes state, and requests that a browser marks as cross-origin are limited to GET. Errors have the body
``{"message": …}``, as in Restate's API.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Iterable
from functools import cache
from typing import Any

import grpc

from holdfast_cluster.admin.access.enforcement import check_reach
from holdfast_cluster.admin.operations import Audit
from holdfast_cluster.admin.rest import (
    deployments,
    insight,
    invocations,
    kafka,
    limits,
    openapi,
    schedules,
    services,
    settings,
    values,
)
from holdfast_cluster.admin.rest.generated import generated_route
from holdfast_cluster.admin.rest.routes import VERSION_MAX, Reply, RestRequest, Routes, split_target
from holdfast_cluster.admin.servicer import OPERATIONS, AdminServicer
from holdfast_cluster.admin.sql.query import Queries
from holdfast_cluster.core.http.message import JSON_TYPE, Request, Responder, is_cross_origin
from holdfast_cluster.core.routing.admin_error import AdminError, Forbidden
from holdfast_cluster.core.security.denials import Denial
from holdfast_cluster.core.security.guards import LOOK_UPS_BY_ID, http_caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_proto.names.namespaces import FOUND_IN_HEADER, display_name

logger = logging.getLogger(__name__)

_RESTATE_CODE = re.compile(r"\[((?:META|RT)\d{4})\]")
_HTTP_STATUSES = {
    grpc.StatusCode.INVALID_ARGUMENT: 400,
    grpc.StatusCode.PERMISSION_DENIED: 403,
    grpc.StatusCode.NOT_FOUND: 404,
    grpc.StatusCode.FAILED_PRECONDITION: 409,
    grpc.StatusCode.RESOURCE_EXHAUSTED: 429,
    grpc.StatusCode.UNIMPLEMENTED: 501,
    grpc.StatusCode.UNAVAILABLE: 503,
}


def _all_routes() -> Routes:
    routes = Routes()
    for operation in OPERATIONS.values():
        if operation.rest is not None:
            routes.append(generated_route(operation))
    for module in (insight, values, deployments, services, settings, invocations, schedules, kafka, limits):
        for route in module.ROUTES:
            routes.append(route)
    return routes


ROUTES = _all_routes()


@ROUTES.add("GET", "/openapi", checks_caller=True)
async def get_openapi(request: RestRequest) -> Reply[dict[str, Any]]:
    """Return the OpenAPI document of the admin API."""
    return Reply(await asyncio.to_thread(_encoded_openapi, request.version or VERSION_MAX))


@cache
def _encoded_openapi(version: int) -> bytes:
    return json.dumps(openapi.document(ROUTES, version)).encode()


class Rest:
    """Serves the REST routes on the admin listener."""

    def __init__(self, admin: AdminServicer, queries: Queries) -> None:
        self._admin = admin
        self._queries = queries
        self._tasks: set[asyncio.Task[None]] = set()

    def permission(self, request: Request) -> Permission:
        """Return the permission that a request requires. One that matches no route requires READ."""
        found = ROUTES.find(request.method.decode("latin-1"), split_target(request.target)[1])
        return Permission.READ if isinstance(found, list) else found[0].permission

    def __call__(self, request: Request, responder: Responder) -> bool:
        """Serve a request. Return False, without responding, if no route has its path."""
        version, path, query = split_target(request.target)
        method = "GET" if request.method == b"HEAD" else request.method.decode("latin-1")
        found = ROUTES.find(method, path)
        if isinstance(found, list):
            if found:
                allowed = f"allow: {', '.join(sorted(found))}\r\n".encode()
                responder.respond(405, JSON_TYPE + allowed, _error(f"{path} takes {' or '.join(sorted(found))}"))
            return bool(found)
        route, path_parameters = found
        if method != "GET" and is_cross_origin(request):
            responder.respond(403, JSON_TYPE, _error("cross-origin requests are not allowed to change anything"))
            return True
        matched = RestRequest(
            route=route,
            admin=self._admin,
            queries=self._queries,
            path=path_parameters,
            query=query,
            headers=request.headers,
            body=request.body,
            version=version,
            caller=http_caller(request),
        )
        task = asyncio.get_running_loop().create_task(_respond(matched, responder, path))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if method == "GET":
            responder.on_disconnect = task.cancel
        return True


async def _respond(request: RestRequest, responder: Responder, path: str) -> None:
    is_audited = False
    try:
        _check_restrictions(request)
        is_audited = any(each.audit is not Audit.NONE for each in request.route.operations)
        found_in = await _follow_id(request)
        reply = await request.route.serve(request)
        content = reply.content
    except AdminError as error:
        if isinstance(error, Forbidden) and not is_audited:
            request.admin.deny(Denial(request.caller, f"{request.route.method} {path}", error.message))
        status = error.http_status or _HTTP_STATUSES.get(error.status, 500)
        responder.respond(status, JSON_TYPE, _error(error.message))
    except Exception:
        logger.exception("%s %s failed", request.route.method, path)
        responder.respond(500, JSON_TYPE, _error("internal error; the node's log has the details"))
    else:
        headers = {"content-type": "application/json", **reply.headers} if reply.body is not None else reply.headers
        responder.respond(reply.status, _header_lines([*headers.items(), *found_in]), content)


async def _follow_id(request: RestRequest) -> list[tuple[str, str]]:
    """Move a look-up by id into the id's namespace, and return the header that says so. Raises AdminError."""
    route, caller = request.route, request.caller
    if route.method == "GET" and request.path and any(each.name in LOOK_UPS_BY_ID for each in route.operations):
        request.caller = await request.admin.locate(next(iter(request.path.values())), caller)
    namespace = request.caller.namespace
    return [] if namespace == caller.namespace else [(FOUND_IN_HEADER, display_name(namespace))]


def _check_restrictions(request: RestRequest) -> None:
    """Raise Forbidden for a restricted caller if neither the route nor its operations apply the restrictions."""
    route, caller = request.route, request.caller
    if route.checks_caller:
        return
    what = f"{route.method} {route.path}"
    for operation in route.operations:
        check_reach(operation, caller, what)
    if not caller.reaches_cluster and not route.operations:
        raise Forbidden(caller.needs_cluster(what))
    if not caller.payloads and not route.operations:
        raise Forbidden(caller.needs_payloads(what))


def _error(message: str) -> bytes:
    """Encode an error. If the message starts with one of Restate's error codes, the code gets its own field."""
    code = _RESTATE_CODE.match(message)
    body = openapi.Error(message=message, restate_code=code[1] if code else None)
    return json.dumps(body, ensure_ascii=False).encode("utf-8", "replace")


def _header_lines(headers: Iterable[tuple[str, str]]) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in headers).encode("latin-1", "replace")
