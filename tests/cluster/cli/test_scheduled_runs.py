"""Scheduled runs on a real node: their storage with a codec, and their visibility to operators."""

from __future__ import annotations

import asyncio
import os
import re
import urllib.request
from collections.abc import Iterator

import msgspec
import pytest

from holdfast import Client, Context, Endpoint, Service, TerminalError
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared
from tests.waiting import eventually

pytestmark = pytest.mark.discards_work


class Cipher:
    """A codec with different output for each call, like a real cipher."""

    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + bytes(byte ^ 0x5A for byte in data)

    def decode(self, data: bytes) -> bytes:
        return bytes(byte ^ 0x5A for byte in data[8:])


@pytest.fixture(scope="module")
def node(tmp_path_factory) -> Iterator[RealNode]:
    started = start_node(tmp_path_factory.mktemp("payloads"))
    yield shared(started, started.address)
    started.process.kill()


async def fetch(node: RealNode, path: str) -> bytes:
    with await asyncio.to_thread(
        urllib.request.urlopen, f"http://127.0.0.1:{node.admin}/{path}", timeout=20
    ) as response:
        return response.read()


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
    listed = msgspec.json.decode(await fetch(node, "schedules?service=numbers"))
    assert [each["input"] for each in listed["schedules"]] == ["1e999"]


async def test_failed_and_skipped_runs_are_in_status_and_metrics(node: RealNode, tmp_path) -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def fail(ctx: Context) -> None:
        raise TerminalError("no paper")

    @jobs.handler
    async def linger(ctx: Context) -> None:
        await ctx.sleep("1 h")

    def troubles() -> dict[str, tuple[str, int]]:
        found = [
            each
            for each in node.cli("status", "--json").json["troubles"]
            if each["schedule"].startswith(("fail", "jobs/"))
        ]
        return {each["kind"]: (each["handler"], each["schedules"]) for each in found}

    for number in range(5):
        jobs.schedule(fail, every="1s", name=f"fail-{number}", overlap="parallel")
    jobs.schedule(linger, every="1s")
    async with Endpoint([jobs]).running(f"unix:{tmp_path}/app"):
        await asyncio.to_thread(node.done, "deployments", "register", f"unix:{tmp_path}/app")
        expected = {"schedule_failed": ("fail", 5), "schedule_skipped": ("linger", 1)}
        await asyncio.to_thread(eventually, lambda: troubles() == expected, "both conditions are reported")
    status = node.cli("status").out
    assert ("no paper" in status, "schedule jobs/linger skipped a run" in status) == (True, True), status
    metrics = (await fetch(node, "metrics")).decode()
    for handler, outcome in (("fail", "failed"), ("linger", "skipped")):
        assert re.search(
            f'schedule_runs_total{{handler="{handler}",outcome="{outcome}",service="jobs"}} [1-9]', metrics
        )
