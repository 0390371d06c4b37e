"""Shared fixtures: the node's event loop, and one real node with its app for each test worker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest
import uvloop

from holdfast import Endpoint
from holdfast_cluster.node.node import Node
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(autouse=True)
def _endpoints_stop_before_their_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail each time that an endpoint without a deadline stops after the last node in the test's process.

    Such a test would otherwise hang once in hundreds of runs: when a step's result is unconfirmed as the node stops,
    the endpoint waits ten minutes for another node."""
    real_start, real_stop, stop_endpoint = Node.start, Node.stop, Endpoint.stop
    is_running: dict[int, bool] = {}  # By `id`, so that no node is kept alive.

    async def start(*arguments, **options) -> Node:
        node = await real_start(*arguments, **options)
        is_running[id(node)] = True
        return node

    async def stop(node: Node) -> None:
        is_running[id(node)] = False
        await real_stop(node)

    async def stop_in_order(endpoint: Endpoint) -> None:
        has_outlived_nodes = bool(is_running) and not any(is_running.values())
        if has_outlived_nodes and endpoint._started and endpoint._shutdown_seconds == inf:
            endpoint._shutdown_seconds = 0
            await stop_endpoint(endpoint)
            pytest.fail("stop the endpoint before its last node, or give it shutdown_deadline=0")
        await stop_endpoint(endpoint)

    monkeypatch.setattr(Node, "start", start)
    monkeypatch.setattr(Node, "stop", stop)
    monkeypatch.setattr(Endpoint, "stop", stop_in_order)


@pytest.fixture(scope="session")
def node_and_app() -> Iterator[RealNode]:
    # This is outside pytest's directory, because a Unix socket's path is limited to 107 bytes.
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        real = start_node(Path(name), "--set", "services.journal_retention_max=30d")
        try:
            socket = Path(name) / "app.sock"
            app = real.app(socket, "-m tests.app")
            try:
                real.done("deployments", "register", f"unix:{socket}")
                yield shared(real, real.address)
            finally:
                app.stop()
        finally:
            real.process.stop()


@pytest.fixture
def real(node_and_app: RealNode) -> RealNode:
    return node_and_app


@pytest.fixture
def key() -> str:
    """Return a key that no other test uses."""
    return uuid4().hex
