"""The gRPC server of an endpoint. It runs on the handlers' event loop, answers discovery requests, and holds a session
with each node.

*Discovery* returns its manifest, the description of its services.
"""

from __future__ import annotations

import asyncio
import socket
import ssl

from google.protobuf.message import DecodeError

from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._serving.protocol import NO_DISCOVER_REQUEST, answer_discovery
from holdfast._serving.sessions.session import Handlers
from holdfast._serving.sessions.session_host import SessionHost
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.http2 import Http2Protocol
from holdfast_proto.sessions.grpc_wire import Code, GrpcCall, attach_session, serve

KEEPALIVE_SECONDS = 20.0
KEEPALIVE_TIMEOUT_SECONDS = 10.0
"""A node that vanishes silently is detected after the keepalive interval plus this timeout. Until then its attempts
hold memory here, and run steps that may already be running elsewhere.
"""
BACKLOG = 100
_SERVICE = "/holdfast.endpoint.v1.Endpoint/"
_SERVING = b"\x08\x01"  # a HealthCheckResponse


class Servicer(SessionHost):
    """Serves the Endpoint gRPC service and the standard health check."""

    def __init__(self, handlers: Handlers, manifest: ep.DiscoverResponse, environment: AttemptEnvironment) -> None:
        super().__init__(handlers, manifest, environment)
        self._protocol_factory = serve(
            {
                _SERVICE + "Session": self._start_session,
                _SERVICE + "Discover": self._discover,
                "/grpc.health.v1.Health/Check": lambda call: _respond_with(call, _SERVING),
            },
            keepalive_s=KEEPALIVE_SECONDS,
            keepalive_timeout_s=KEEPALIVE_TIMEOUT_SECONDS,
        )

    async def listen(self, bind: str, tls: ssl.SSLContext | None) -> int:
        """Listen on ``bind`` and return the port. Raises OSError."""
        loop = asyncio.get_running_loop()
        if bind.startswith("unix:"):
            path = bind.removeprefix("unix:")
            self._servers.append(await loop.create_unix_server(self._connected, path, ssl=tls))
            return 0
        listening = _listening_sockets(bind)
        for each in listening:
            self._servers.append(await loop.create_server(self._connected, sock=each, ssl=tls, backlog=BACKLOG))
        return int(listening[0].getsockname()[1])

    def _connected(self) -> Http2Protocol:
        connection = self._protocol_factory()
        self._connections.add(connection)
        connection.on_closed = lambda: self._connections.discard(connection)
        return connection

    def _end_call(self, call: GrpcCall, code: Code, details: str) -> None:
        call.finish(code, details)

    def _discover(self, call: GrpcCall) -> None:
        def on_request(message: bytes) -> None:
            try:
                answer = answer_discovery(message, self._manifest, self._environment.codec)
            except DecodeError:
                call.finish(Code.INVALID_ARGUMENT, NO_DISCOVER_REQUEST)
                return
            call.send(answer)
            call.finish()

        call.on_message = on_request

    def _start_session(self, call: GrpcCall) -> None:
        self._run_session(call, on_hello=lambda session: attach_session(session, call))


def _respond_with(call: GrpcCall, message: bytes) -> None:
    def on_request(_: bytes) -> None:
        call.send(message)
        call.finish()

    call.on_message = on_request


def _listening_sockets(bind: str) -> list[socket.socket]:
    """Return a listening socket for each address that ``bind`` resolves to, all on one port. A wildcard address means
    IPv4 and IPv6. Raises OSError.
    """
    host, _, number = bind.rpartition(":")
    host = host.strip("[]")
    if not number.isdigit():
        raise OSError(f"can't listen on {bind!r}: it is not of the form host:port")
    port = int(number)
    if host in ("", "0.0.0.0", "::"):
        if socket.has_dualstack_ipv6():
            return [socket.create_server(("::", port), family=socket.AF_INET6, backlog=BACKLOG, dualstack_ipv6=True)]
        host = "0.0.0.0"
    bound: list[socket.socket] = []
    problem: OSError | None = None
    for family, address in dict.fromkeys(
        (found[0], str(found[4][0])) for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    ):
        try:
            bound.append(socket.create_server((address, port), family=family, backlog=BACKLOG))
            port = bound[0].getsockname()[1]
        except OSError as error:
            problem = error  # The address family may be disabled on this machine.
    if not bound:
        raise problem or OSError(f"{host} resolves to no address")
    return bound
