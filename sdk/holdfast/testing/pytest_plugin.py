"""The fixture ``holdfast_engine``: engines that end with their test. Works with any plugin for ``async def`` tests.

::

    pytest_plugins = ["holdfast.testing.pytest_plugin"]  # in conftest.py

    async def test_greeting(holdfast_engine: EngineFactory) -> None:
        engine = holdfast_engine([greeter])
        assert await engine.call(greet, "Ada") == "Hello Ada"

List it in a conftest.py: if it loaded automatically, pytest would import the engine in every run of every project.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol, Unpack

import pytest

from holdfast._handler.registration import ServiceBase
from holdfast.testing._engine import Engine, EngineOptions


class EngineFactory(Protocol):
    """The type of the fixture."""

    def __call__(self, services: Iterable[ServiceBase], **options: Unpack[EngineOptions]) -> Engine: ...


@pytest.fixture
def holdfast_engine() -> Iterator[EngineFactory]:
    """Provide a factory for `Engine` instances, which are closed when the test ends."""
    engines: list[Engine] = []

    def make(services: Iterable[ServiceBase], **options: Unpack[EngineOptions]) -> Engine:
        engines.append(Engine(services, **options))
        return engines[-1]

    yield make
    for engine in engines:
        engine.end()
