from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.busy_threads import wait_for_busy_threads  # noqa: F401
from tests.sdk.driver import Driver, MakeDriver
from tests.steady_loop import pytest_asyncio_loop_factories  # noqa: F401


@pytest.fixture
async def make_driver() -> AsyncIterator[MakeDriver]:
    drivers: list[Driver] = []

    def make(*services: Any, **options: Any) -> Driver:
        drivers.append(Driver(services, **options))
        return drivers[-1]

    yield make
    for driver in drivers:
        driver.close()
