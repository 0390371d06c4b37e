"""Serves the gateway over MCP's streamable HTTP transport.

The `mcp` package checks the Host and Origin headers, the size of the body and the protocol's own headers. This module
adds TLS and the cluster's bearer tokens. A caller's token is checked here and never forwarded, because reading and
cancelling an invocation need more permissions than a caller should have.
"""

from __future__ import annotations

import asyncio
import logging
import signal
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
from starlette.responses import PlainTextResponse
from starlette.types import Receive, Scope, Send

from holdfast_cluster.mcp.clients import Limits
from holdfast_cluster.mcp.gateway import Gateway
from holdfast_cluster.mcp.node_client import NodeClient
from holdfast_cluster.mcp.requests import Context
from holdfast_cluster.security.caller import ANYONE, Caller
from holdfast_cluster.security.permissions import Permission
from holdfast_cluster.security.tokens import Refusal, Tokens
from holdfast_log.runtime.tls import Tls
from holdfast_proto.text import format_address

logger = logging.getLogger(__name__)

PATH = "/mcp"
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
_CALLER = "holdfast.caller"
"""The key of the caller in a request's ASGI scope."""


class HttpOptions(msgspec.Struct, frozen=True):
    tokens: Tokens | None
    tls: Tls | None
    hosts: tuple[str, ...]
    """The names, without a port, that a request's Host header may have besides those of the loopback interface."""
    origins: tuple[str, ...]
    """The values that a request's Origin header may have. Requests without one, from programs, are always allowed."""


async def serve_http(node: NodeClient, listener: socket.socket, options: HttpOptions, limits: Limits) -> None:
    """Serve until SIGTERM or SIGINT."""
    gateway = Gateway(node, _caller_of, limits)
    hosts = [pattern for name in (*LOOPBACK_NAMES, *options.hosts) for pattern in (name, f"{name}:*")]
    sessions = StreamableHTTPSessionManager(
        gateway.server,
        security_settings=TransportSecuritySettings(allowed_hosts=hosts, allowed_origins=list(options.origins)),
        max_request_body_size=BODY_BYTES_MAX,
    )
    application = _Application(sessions, options.tokens)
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
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, signalled.set)
    scheme = "http" if options.tls is None else "https"
    async with gateway.running(), asyncio.TaskGroup() as group, sessions.run():
        serving = group.create_task(server.serve([listener]))
        logger.info("serving MCP at %s://%s%s", scheme, format_address(*listener.getsockname()[:2]), PATH)
        await signalled.wait()
        gateway.stop()
        server.should_exit = True
        await asyncio.wait([serving], timeout=RESPOND_SECONDS_MAX)
        application.is_closed = True  # The sessions end before the server's last connections do.


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to `serve_http`."""
        yield


class _Application:
    """The ASGI application: routes a request, and identifies its caller before the body is read."""

    def __init__(self, sessions: StreamableHTTPSessionManager, tokens: Tokens | None) -> None:
        self._sessions = sessions
        self._tokens = tokens
        self.is_closed = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self.is_closed:
            response: PlainTextResponse | None = PlainTextResponse("the gateway is stopping", 503)
        elif scope["path"] == "/health":
            response = PlainTextResponse("ok")
        elif scope["path"].rstrip("/") != PATH:
            response = PlainTextResponse(f"MCP is served at {PATH}", 404)
        else:
            response = self._authenticate(scope)
        await (self._sessions.handle_request if response is None else response)(scope, receive, send)

    def _authenticate(self, scope: Scope) -> PlainTextResponse | None:
        """Store the request's caller in its scope, or return the refusal."""
        caller = ANYONE
        if self._tokens is not None:
            verdict = self._tokens.admit(Headers(scope=scope).get("authorization"), Permission.CALL)
            if isinstance(verdict, Refusal):
                status, message = verdict.value
                return PlainTextResponse(message, status, {"www-authenticate": "Bearer"} if status == 401 else None)
            caller = verdict
        scope[_CALLER] = caller
        # The session manager allows a session only to the user who has opened it.
        scope["user"] = AuthenticatedUser(AccessToken(token="", client_id=caller.name, scopes=[]))
        return None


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
