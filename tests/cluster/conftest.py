"""Shared fixtures: the node's event loop, and one real node with its app for each test worker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest
import uvloop

from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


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
