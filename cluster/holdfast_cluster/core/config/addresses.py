"""The addresses at which clients reach a node."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import Literal

from holdfast_cluster.core.config.config import GRPC_PORT, ListenConfig
from holdfast_proto.notation.text import format_address

ListenerName = Literal["http", "grpc", "admin"]

_LOCAL_HOSTS = ("", "0.0.0.0", "::", "127.0.0.1", "::1")
"""Listen addresses at which the node is reachable through localhost."""


class ClientAddresses:
    """The configured ports, of which a 0 is replaced when its listener is bound.

    A listener is built from its handlers, so the handlers that name its port read it here.
    """

    def __init__(self, listen: ListenConfig, scheme: str) -> None:
        self._host = listen.host
        self._socket = f"unix:{os.path.abspath(listen.host.removeprefix('unix:'))}" if listen.on_unix_socket else ""
        self._scheme = scheme
        self._ports: dict[ListenerName, int] = {"http": listen.http, "grpc": listen.grpc, "admin": listen.admin}

    async def bind(self, listener: ListenerName, start: Callable[[str, int], Awaitable[int]]) -> None:
        """``start`` listens at a host and a port, and returns the bound port."""
        self._ports[listener] = await start(self._host, self._ports[listener])

    def port(self, listener: ListenerName) -> int:
        return self._ports[listener]

    def of(self, listener: ListenerName, host: str = "") -> str:
        """Return ``host:port``, by default with the host at which the node listens."""
        if self._socket:
            return self._socket if listener == "grpc" else ""
        return format_address(host or self._host, self._ports[listener])

    def url(self, listener: ListenerName) -> str:
        return f"{self._scheme}://{self.of(listener)}"

    def ingress_url(self) -> str:
        """Return the URL at which clients call services."""
        return f"{self._scheme}://{'localhost' if self._host in _LOCAL_HOSTS else self._host}:{self.port('http')}/"

    def for_cli(self) -> str:
        """Return the ``--address`` that CLI commands need to reach this node; empty if the default works."""
        if self._host not in _LOCAL_HOSTS:
            return self.of("grpc")
        return "" if self.port("grpc") == GRPC_PORT else self.of("grpc", "127.0.0.1")
