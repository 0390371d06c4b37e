"""Serves the gateway on stdin and stdout, to the one client that has started it."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import redirect_stdout

import anyio
from mcp.server.stdio import stdio_server
from mcp.shared.message import SessionMessage

from holdfast_cluster.core.security.caller import ANYONE, Caller
from holdfast_cluster.core.security.tokens import TOKEN
from holdfast_cluster.programs.mcp.clients import Limits
from holdfast_cluster.programs.mcp.gateway import Gateway
from holdfast_cluster.programs.mcp.node_client import NodeClient


async def serve_stdio(node: NodeClient, token: str | None, limits: Limits) -> None:
    """Serve until stdin ends. The caller is the holder of ``token``, with which the gateway reaches the cluster."""
    named = TOKEN.fullmatch(token or "")
    caller = ANYONE if named is None else Caller(named[1])  # The node enforces the token's list of services.
    gateway = Gateway(node, lambda context: caller, limits)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # An orderly exit would wait for the thread that reads stdin.
    sender, requests = anyio.create_memory_object_stream[SessionMessage | Exception]()

    async with gateway.running(), stdio_server() as (received, responses), asyncio.TaskGroup() as group:

        async def forward() -> None:
            """Forward the messages, to learn of their end before the server cancels the open requests."""
            async with sender:
                async for message in received:
                    await sender.send(message)
                gateway.stop()

        group.create_task(forward())
        with redirect_stdout(sys.stderr):  # A codec's output would otherwise stay buffered, and reach stdout at exit.
            await gateway.server.run(requests, responses, gateway.server.create_initialization_options())
