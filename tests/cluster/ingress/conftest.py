"""Fixtures for an HTTP server with a scripted handler."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from holdfast_cluster.core.http import server as http_server
from holdfast_cluster.core.http.message import HttpLimits
from holdfast_cluster.core.http.server import HttpServer
from tests.cluster.ingress.raw_http import LIMITS, ScriptedHandler, serving


@pytest.fixture
async def handler() -> ScriptedHandler:
    return ScriptedHandler()


@pytest.fixture
def limits() -> HttpLimits:
    return LIMITS


@pytest.fixture
async def server(
    handler: ScriptedHandler, limits: HttpLimits, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[HttpServer]:
    monkeypatch.setattr(http_server, "SWEEP_SECONDS", 0.02)
    async with serving(handler, limits) as server:
        yield server
