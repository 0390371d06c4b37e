"""Failing and retrying programs write the same ledgers in a served app and in both modes of `Engine`."""

from collections.abc import Iterator
from typing import Any

import pytest

from holdfast.testing import Engine
from tests.sdk import retrying_app
from tests.sdk.retrying_app import EXPECTED
from tests.shared_nodes import shared
from tests.system.harness.site import Site, create

pytestmark = pytest.mark.parametrize("name", EXPECTED)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with create(tmp_path_factory.mktemp("retries")) as site:
        site.start_node()
        site.start_endpoint(retrying_app.__name__)
        yield shared(site, site.address)


@pytest.mark.slow
def test_the_ledger_of_a_worker(site: Site, name: str) -> None:
    site.call(f"/programs/{name}")
    assert site.call("/programs/take_ledger") == EXPECTED[name]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_the_ledger_of_an_engine(name: str, replay: Any) -> None:
    async with Engine([retrying_app.programs], replay=replay) as engine:
        await engine.call(getattr(retrying_app, name))
        assert await engine.call(retrying_app.take_ledger) == EXPECTED[name]
