"""Serves the gateway over MCP's streamable HTTP transport.

The `mcp` package checks the Host and Origin headers, the size of the body and the protocol's own headers. This module
adds TLS, and passes each request to a gateway for its caller's namespace. A caller's token is never forwarded, because
reading and cancelling an invocation need more permissions than a caller should have.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import uvicorn
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken
from mcp.server.streamable_http_manager import StreamableHTTPSessionManager
from mcp.server.transport_security import TransportSecuritySettings
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.tokens import Tokens
from holdfast_cluster.programs.mcp.authorization import Authorizer, ProtectedResource
from holdfast_cluster.programs.mcp.clients import Limits
from holdfast_cluster.programs.mcp.gateway import Gateway
from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_cluster.programs.mcp.requests import RESPONSE_CLOSED, Context, describe
from holdfast_log.runtime.tls import Tls
from holdfast_proto.names.namespaces import DEFAULT, display_name
from holdfast_proto.notation.text import format_address
from holdfast_proto.system.platforms import on_stop_signals

logger = logging.getLogger(__name__)

PATH = "/mcp"
_ROUTE = re.compile(rf"{PATH}(?:/([^/]+))?/*")
"""The path may end with a namespace, because many assistants can be given a URL, but no header."""
BODY_BYTES_MAX = 4 * 1024 * 1024
CONNECTIONS_MAX = 10_000
"""Further requests are refused with 503."""
IDLE_SECONDS_MAX = 75
"""How long an idle connection stays open. With uvicorn's five seconds, it would close just as a client polls again."""
RESPOND_SECONDS_MAX = 2
"""Time for open requests to respond after a signal to stop. Then the sessions end, which closes their event streams."""
STOP_SECONDS_MAX = 8
"""Time after that signal at which the remaining requests are aborted."""
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "[::1]")
_STOPPING = PlainTextResponse("the gateway is stopping", 503)
_CALLER = "holdfast.caller"
"""The key of the caller in a request's ASGI scope."""


class HttpOptions(msgspec.Struct, frozen=True):
    tokens: Tokens | None
    resource: ProtectedResource | None
    tls: Tls | None
    hosts: tuple[str, ...]
    """The names, without a port, that a request's Host header may have besides those of the loopback interface."""
    origins: tuple[str, ...]
    """The values that a request's Origin header may have. Requests without one, from programs, are always allowed."""


async def serve_http(node: NodeClient, listener: socket.socket, options: HttpOptions, limits: Limits) -> None:
    """Serve until SIGTERM or SIGINT."""
    own = node.named_namespace
    authorizer = Authorizer(options.tokens, options.resource, None if own is None else display_name(own))
    if options.tokens is not None and own is None:
        node = node.in_namespace(DEFAULT)  # Otherwise the gateway's token could lead callers into its own namespace.
    group = asyncio.TaskGroup()
    gateways = _Gateways(node, options, limits, group)
    application = CORSMiddleware(  # It answers a browser's preflight request, which has no token.
        _Application(gateways, authorizer, options.resource),
        allow_origins=options.origins,
        allow_methods=("GET", "POST", "DELETE"),
        allow_headers=("*",),
        expose_headers=("mcp-session-id", "www-authenticate"),
    )
    config = uvicorn.Config(
        application,
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_keep_alive=IDLE_SECONDS_MAX,
        timeout_graceful_shutdown=STOP_SECONDS_MAX,
    )
    config.load()
    config.ssl = None if options.tls is None else _reloading_context(options.tls)
    server = _Server(config)

    signalled = asyncio.Event()
    on_stop_signals(asyncio.get_running_loop(), signalled.set)
    scheme = "http" if options.tls is None else "https"
    if options.resource is not None:
        await options.resource.provider.start(None)
    async with group:
        gateways.open(own or DEFAULT, node)
        serving = group.create_task(server.serve([listener]))
        logger.info("serving MCP at %s://%s%s", scheme, format_address(*listener.getsockname()[:2]), PATH)
        await signalled.wait()
        gateways.stop()
        server.should_exit = True
        await asyncio.wait([serving], timeout=RESPOND_SECONDS_MAX)
        gateways.sessions_ended.set()  # The sessions end before the server's last connections do.
        await serving
        gateways.requests_ended.set()


class _Gateways:
    """A gateway for each namespace that callers have used, so that namespaces share no tools, tasks or sessions."""

    def __init__(self, node: NodeClient, options: HttpOptions, limits: Limits, group: asyncio.TaskGroup) -> None:
        self.sessions_ended = asyncio.Event()
        self.requests_ended = asyncio.Event()
        self._node = node
        self._limits = limits
        self._group = group
        hosts = [pattern for name in (*LOOPBACK_NAMES, *options.hosts) for pattern in (name, f"{name}:*")]
        self._security = TransportSecuritySettings(allowed_hosts=hosts, allowed_origins=list(options.origins))
        self._gateways: list[Gateway] = []
        self._transports: dict[str, asyncio.Future[ASGIApp]] = {}
        self._is_stopping = False

    async def handler_for(self, namespace: str) -> ASGIApp:
        if namespace not in self._transports:
            if (refusal := await self._refusal(namespace)) is not None:
                return refusal
            if namespace not in self._transports:
                self.open(namespace, self._node.in_namespace(namespace))
        transport = await asyncio.shield(self._transports[namespace])
        return _STOPPING if self.sessions_ended.is_set() else transport

    def open(self, namespace: str, node: NodeClient) -> None:
        gateway = Gateway(node, _caller_of, self._limits)
        self._gateways.append(gateway)
        transport = self._transports[namespace] = asyncio.get_running_loop().create_future()
        self._group.create_task(self._run(gateway, transport))

    def stop(self) -> None:
        self._is_stopping = True
        for gateway in self._gateways:
            gateway.stop()

    async def _refusal(self, namespace: str) -> Response | None:
        """Refuse a namespace without services, so that callers can't open any number of gateways."""
        node = self._node.in_namespace(namespace)
        try:
            if not await node.services():
                return PlainTextResponse(f"the namespace {display_name(namespace)} has no services", 404)
        except IngressError as error:
            return PlainTextResponse(describe(error), 403 if error.code == 403 else 503)
        finally:
            await node.close()
        return _STOPPING if self._is_stopping else None

    async def _run(self, gateway: Gateway, transport: asyncio.Future[ASGIApp]) -> None:
        sessions = StreamableHTTPSessionManager(
            gateway.server, security_settings=self._security, max_request_body_size=BODY_BYTES_MAX
        )
        async with gateway.running():
            async with sessions.run():
                transport.set_result(sessions.handle_request)
                await self.sessions_ended.wait()
            await self.requests_ended.wait()


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to `serve_http`."""
        yield


class _Application:
    """The ASGI application: routes a request, and identifies its caller before the body is read."""

    def __init__(self, gateways: _Gateways, authorizer: Authorizer, resource: ProtectedResource | None) -> None:
        self._gateways = gateways
        self._authorizer = authorizer
        self._resource = resource

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = await self._route(scope)
        closed = scope[RESPONSE_CLOSED] = asyncio.get_running_loop().create_future()
        try:
            await handler(scope, receive, send)
        finally:
            closed.set_result(None)

    async def _route(self, scope: Scope) -> ASGIApp:
        if self._gateways.sessions_ended.is_set():
            return _STOPPING
        if scope["path"] == "/health":
            return PlainTextResponse("ok")
        if self._resource is not None and scope["path"] in self._resource.metadata_paths:
            return self._resource.metadata()
        if (route := _ROUTE.fullmatch(scope["path"])) is None:
            return PlainTextResponse(f"MCP is served at {PATH}", 404)
        caller = await self._authorizer.identify(Headers(scope=scope), route[1])
        if isinstance(caller, Response):
            return caller
        scope[_CALLER] = Caller(caller.name, caller.services)  # Its gateway sees only local names.
        # The session manager allows a session only to the user who has opened it.
        scope["user"] = AuthenticatedUser(AccessToken(token="", client_id=caller.name, scopes=[]))
        return await self._gateways.handler_for(caller.namespace)


def _caller_of(context: Context) -> Caller:
    assert context.request is not None, "the HTTP transport passes its request"
    caller: Caller = context.request.scope[_CALLER]
    return caller


def _reloading_context(tls: Tls) -> ssl.SSLContext:
    """Return a context that switches each new connection to the current certificate."""

    def use_current(connection: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        connection.context = tls.material.server

    context = tls.material.server
    context.sni_callback = use_current
    return context
