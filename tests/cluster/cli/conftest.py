"""Fixtures that start endpoints of `tests.cluster.versioned_app`, in as many versions as a test needs."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator

import pytest

from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode

Deploy = Callable[..., tuple[str, str]]


@pytest.fixture
def processes() -> Iterator[dict[str, Process]]:
    """The endpoint processes that a test has started, by address."""
    started: dict[str, Process] = {}
    yield started
    for process in started.values():
        process.kill()


@pytest.fixture
def deploy(real: RealNode, key: str, processes: dict[str, Process]) -> Deploy:
    """Return a function that starts an unregistered endpoint, and returns its service's name and its address."""

    def start(answer: str, **environment: str) -> tuple[str, str]:
        name = f"shop{key[:8]}"
        path = real.directory / f"{key[:8]}{len(processes)}.sock"
        process = real.app(path, "-m tests.cluster.versioned_app", SERVICE=name, ANSWER=answer, **environment)
        processes[f"unix:{path}"] = process
        return name, f"unix:{path}"

    return start


@pytest.fixture
def dead_address() -> Iterator[str]:
    """An address that refuses connections, and that stays reserved so that no other process can take it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"
