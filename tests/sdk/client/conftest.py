"""One node and one app, as processes, for all tests of the clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from itertools import count

import pytest

from holdfast import Client, SyncClient
from tests.shared_nodes import shared
from tests.system.harness.site import Site, create

_numbers = count()


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Use the real clock, as the node and the app do."""
    return {"asyncio": asyncio.SelectorEventLoop}


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("clients")
    with create(directory) as site:
        site.start_node()
        site.start_endpoint("tests.app", RUNS=str(directory))
        yield shared(site, site.address)


@pytest.fixture
def address(site: Site) -> str:
    """The address of the node's gRPC port."""
    return f"127.0.0.1:{site.port + 1}"


@pytest.fixture
async def client(address: str) -> AsyncIterator[Client]:
    async with Client(address, timeout=30) as client:
        yield client


@pytest.fixture
def sync_client(address: str) -> Iterator[SyncClient]:
    with SyncClient(address, timeout=30) as sync_client:
        yield sync_client


@pytest.fixture
def unique() -> str:
    """A name that no other test has."""
    return f"name-{next(_numbers)}"
