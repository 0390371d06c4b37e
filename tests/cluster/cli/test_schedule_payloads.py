"""The inputs and results of scheduled runs on a real node: encoded by the app's codec, and shown as valid JSON."""

from __future__ import annotations

import asyncio
import os
import urllib.request
from collections.abc import Iterator

import msgspec
import pytest

from holdfast import Client, Context, Endpoint, Service
from tests.cluster.real_node import RealNode, start_node
from tests.waiting import eventually


class Cipher:
    """Gives other bytes each time, as real ciphers do."""

    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + bytes(byte ^ 0x5A for byte in data)

    def decode(self, data: bytes) -> bytes:
        return bytes(byte ^ 0x5A for byte in data[8:])


@pytest.fixture(scope="module")
def node(tmp_path_factory) -> Iterator[RealNode]:
    started = start_node(tmp_path_factory.mktemp("payloads"))
    yield started
    started.process.kill()


async def test_with_a_codec_nothing_of_a_scheduled_run_is_stored_in_plain_text(node: RealNode, tmp_path) -> None:
    address, received = f"unix:{tmp_path}/app", set()

    def app(secret: str):
        vault = Service("vault")

        @vault.handler
        async def keep(ctx: Context, text: str = "none") -> str:
            received.add(text)
            return "SECRET-result"

        vault.schedule(keep, every="1s", input=secret)
        vault.schedule(keep, every="1s", name="without-input")
        return Endpoint([vault], codec=Cipher()).running(address), keep

    async def register() -> str:
        return (await asyncio.to_thread(node.json, "deployments", "register", address))["outcome"]

    def all_have_ended() -> bool:
        ended = "SELECT DISTINCT idempotency_key FROM sys_invocation WHERE completion_result = 'success'"
        return all(name in str(node.json("sql", ended)) for name in ("vault/keep", "without-input", "by-client"))

    running, keep = app("SECRET-code")
    async with running, Client(node.address, codec=Cipher()) as client:
        await register()
        await client.schedule("by-client", keep, every="1s", input="SECRET-client")
        await asyncio.to_thread(eventually, all_have_ended, "a run of each schedule")
    assert received == {"SECRET-code", "SECRET-client", "none"}
    async with app("SECRET-code")[0]:
        assert await register() == "unchanged", "a restarted app is not new code"
    async with app("SECRET-changed")[0]:
        assert await register() == "overwritten"

    stored = [path.read_bytes() for path in (node.directory / "data").rglob("*") if path.is_file()]
    assert any(b"without-input" in content for content in stored), "the search can find what is stored"
    assert not any(b"SECRET" in content for content in stored)


async def test_a_number_beyond_floats_leaves_the_listing_valid(node: RealNode, tmp_path) -> None:
    numbers = Service("numbers")

    @numbers.handler
    async def take(ctx: Context, value: float) -> None: ...

    async with Endpoint([numbers]).running(f"unix:{tmp_path}/app"):
        await asyncio.to_thread(node.done, "deployments", "register", f"unix:{tmp_path}/app")
    node.done("schedules", "create", "huge", "numbers/take", "1e999", "--cron", "0 0 29 2 *")
    url = f"http://127.0.0.1:{node.admin}/schedules?service=numbers"
    with await asyncio.to_thread(urllib.request.urlopen, url, timeout=20) as answer:
        assert [each["input"] for each in msgspec.json.decode(answer.read())["schedules"]] == ["1e999"]
