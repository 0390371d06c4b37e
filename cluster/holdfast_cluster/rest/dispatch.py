"""The shell of the REST interface: finds the route of a request, runs it, and turns what is raised into an answer.

Nothing changes state by GET, and no page of another origin can change anything: browsers say where a request comes
from. Errors are ``{"message": …}``, as Restate's are.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Iterable
from functools import partial

import grpc

from holdfast_cluster.admin.audit import UNKNOWN
from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.http.message import JSON_TYPE, Request, Responder, is_foreign
from holdfast_cluster.rest import deployments, insight, invocations, kafka, limits, schedules, services
from holdfast_cluster.rest.routes import VERSION_MAX, Reply, RestRequest, Routes, split_target
from holdfast_cluster.routing.admin_error import AdminError
from holdfast_cluster.security.guards import WHO
from holdfast_cluster.security.tokens import Permission
from holdfast_cluster.sql.query import Queries

logger = logging.getLogger(__name__)

_CODE = re.compile(r"\[((?:META|RT)\d{4})\]")

_STATUS = {
    grpc.StatusCode.INVALID_ARGUMENT: 400,
    grpc.StatusCode.NOT_FOUND: 404,
    grpc.StatusCode.FAILED_PRECONDITION: 409,
    grpc.StatusCode.RESOURCE_EXHAUSTED: 429,
    grpc.StatusCode.UNAVAILABLE: 503,
}
ROUTES = Routes()
for part in (insight, deployments, services, invocations, schedules, kafka, limits):
    ROUTES.extend(part.ROUTES)


@ROUTES.add("GET", "/openapi", Permission.READ)
async def openapi(call: RestRequest) -> Reply:
    """Of these routes; each service has a document of its own."""
    info = {"title": "Holdfast's administration", "version": str(call.version or VERSION_MAX)}
    return Reply({"openapi": "3.1.0", "info": info, "paths": ROUTES.document()})


class Rest:
    def __init__(self, admin: AdminServicer, queries: Queries, *, named: bool) -> None:
        """``named``: each request has a token, so that it is known who asks."""
        self._named = named
        self._admin = admin
        self._queries = queries
        self._under_way: set[asyncio.Task[None]] = set()

    def permission(self, request: Request) -> Permission:
        """What a token has to permit; what has no route is for all who may look."""
        found = ROUTES.find(request.method.decode("latin-1"), split_target(request.target)[1])
        return Permission.READ if isinstance(found, list) else found[0].permission

    def __call__(self, request: Request, responder: Responder) -> bool:
        """Whether there is such a path; if not, nothing was answered."""
        version, path, query = split_target(request.target)
        method = "GET" if request.method == b"HEAD" else request.method.decode("latin-1")
        found = ROUTES.find(method, path)
        if isinstance(found, list):
            if found:
                allowed = f"allow: {', '.join(sorted(found))}\r\n".encode()
                responder.respond(405, JSON_TYPE + allowed, _error(f"{path} takes {' or '.join(sorted(found))}"))
            return bool(found)
        route, parameters = found
        if method != "GET" and is_foreign(request):
            responder.respond(403, JSON_TYPE, _error("pages of other origins can't change anything here"))
            return True
        who = request.headers.pop(WHO, b"").decode("latin-1") if self._named else ""
        call = RestRequest(
            self._admin,
            self._queries,
            parameters,
            dict(query),
            request.headers,
            request.body,
            version,
            who or UNKNOWN,
            query,
        )
        task = asyncio.get_running_loop().create_task(_answer(route.work(call), responder, f"{method} {path}"))
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)
        if method == "GET":
            responder.on_disconnect = partial(_cancel, task)
        return True


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()


async def _answer(work: Awaitable[Reply], responder: Responder, what: str) -> None:
    try:
        reply = await work
    except AdminError as error:
        status = error.http_status or _STATUS.get(error.status, 500)
        responder.respond(status, JSON_TYPE, _error(error.message))
    except Exception:
        logger.exception("%s failed", what)
        responder.respond(500, JSON_TYPE, _error("internal error; the node's log has the details"))
    else:
        headers = {"content-type": "application/json", **reply.headers} if reply.body is not None else reply.headers
        responder.respond(reply.status, _lines(headers.items()), reply.content)


def _error(message: str) -> bytes:
    """A code of Restate's stands before the message where there is one."""
    code = _CODE.match(message)
    body = {"message": message, "restate_code": code[1] if code else None}
    return json.dumps(body, ensure_ascii=False).encode("utf-8", "replace")


def _lines(headers: Iterable[tuple[str, str]]) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in headers).encode("latin-1", "replace")
