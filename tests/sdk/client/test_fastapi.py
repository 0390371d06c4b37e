"""Runs the manual's FastAPI application unchanged: it serves handlers and calls them through a real node."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
from pathlib import Path

import httpx
import pytest
from fastapi import HTTPException

from benchmarks.harness import processes
from holdfast import Context, Service, TerminalError
from holdfast.testing import Engine
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.system.harness.site import Site


@pytest.mark.discards_work
async def test_a_web_application_serves_and_calls_handlers(
    site: Site, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = next(block for block in blocks(ROOT / "docs/integrations/web-apps.md") if block.argument == "shop_api.py")
    (tmp_path / "shop.py").write_text(shown.text)
    spec = importlib.util.spec_from_file_location("shop", tmp_path / "shop.py")
    assert spec is not None
    assert spec.loader is not None
    monkeypatch.setenv("HOLDFAST_ADDRESS", address)
    monkeypatch.setenv("HOLDFAST_BIND", f"unix:{tmp_path}/shop.sock")
    shop = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "shop", shop)
    spec.loader.exec_module(shop)
    async with shop.api.router.lifespan_context(shop.api):
        await asyncio.to_thread(processes.register, address, f"unix:{tmp_path}/shop.sock")
        async with httpx.AsyncClient(transport=httpx.ASGITransport(shop.api), base_url="http://test") as http:
            order = (await http.post("/orders/shoe")).json()["id"]
            assert (await http.get(f"/orders/{order}")).json() == "reservation for shoe"


async def test_http_exception_is_terminal_unless_its_status_is_transient() -> None:
    """This holds for FastAPI's HTTPException both in a handler and in a step."""
    orders = Service("orders")
    statuses = iter([503, 429, 404])

    def find(status: int) -> None:
        raise HTTPException(status, "no such order")

    @orders.handler
    async def in_handler(ctx: Context) -> None:
        find(next(statuses))

    @orders.handler
    async def in_step(ctx: Context) -> str:
        try:
            await ctx.run(find, 410)
        except TerminalError as error:
            return f"{error.code}: {error.message}"
        return "found"

    async with Engine([orders]) as engine:
        with pytest.raises(TerminalError, match="no such order") as raised:
            await engine.call(in_handler)
        assert (raised.value.code, next(statuses, None)) == (404, None)
        assert await engine.call(in_step) == "410: no such order"
