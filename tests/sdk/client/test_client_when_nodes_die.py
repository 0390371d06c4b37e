"""A client's behaviour when the node is killed during its calls and then restarted."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from os import kill

import pytest

from holdfast import Client
from holdfast._client import ingress
from tests.app import add, greet, nap, slow_step, value
from tests.system.harness.half_open import Proxy
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def killable_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A node and an app that this test may kill."""
    directory = tmp_path_factory.mktemp("mortal")
    with create(directory) as killable_site:
        killable_site.start_node()
        killable_site.start_endpoint("tests.app", RUNS=str(directory))
        yield killable_site


async def connect(client: Client) -> None:
    """A client waits through a restart only if it was connected before."""
    assert await client.call(greet, "Ada") == "Hello Ada"


async def restart(site: Site, pause: float = 0.5) -> None:
    site.node.kill()
    await asyncio.sleep(pause)
    await asyncio.to_thread(site.start_node)


async def test_calls_with_an_idempotency_key_survive_the_node_and_run_once(killable_site: Site) -> None:
    async with Client(f"127.0.0.1:{killable_site.port + 1}") as client:
        await connect(client)
        names = [f"k{number}" for number in range(30)]
        calls = [client.options(idempotency_key=name).call(slow_step, name) for name in names]
        sends = [client.options(idempotency_key=f"send-{name}").send(nap, 0.3) for name in names]
        everything = asyncio.gather(asyncio.gather(*calls), asyncio.gather(*sends))
        await asyncio.sleep(0.2)
        await restart(killable_site)
        results, handles = await everything
        assert all(handle.id.startswith("inv_1") for handle in handles)
        for name, result in zip(names, results, strict=True):
            assert await client.options(idempotency_key=name).call(slow_step, name) == result


async def test_a_call_without_a_key_that_was_sent_is_repeated_and_runs_once(killable_site: Site) -> None:
    async with Client(f"127.0.0.1:{killable_site.port + 1}") as client:
        await connect(client)
        kill(killable_site.node.pid, signal.SIGSTOP)
        call = asyncio.ensure_future(client.call(add["once"], 1))
        await asyncio.sleep(0.2)
        await restart(killable_site)
        await call
        assert await client.call(value["once"]) == 1


async def test_waiting_for_a_result_survives_the_node(killable_site: Site) -> None:
    async with Client(f"127.0.0.1:{killable_site.port + 1}") as client:
        handle = await client.send(nap, 1.5)
        waiting = asyncio.ensure_future(handle.result())
        await asyncio.sleep(0.2)
        await restart(killable_site)
        assert await waiting == "rested"


async def test_calls_survive_a_graceful_restart_of_the_node(killable_site: Site) -> None:
    async with Client(f"127.0.0.1:{killable_site.port + 1}") as client:
        await connect(client)
        naps = [asyncio.ensure_future(client.call(nap, 2.0)) for _ in range(5)]
        await asyncio.sleep(0.5)
        await asyncio.to_thread(killable_site.node.stop)
        await asyncio.to_thread(killable_site.start_node)
        answers = await asyncio.gather(*naps, return_exceptions=True)
        assert answers == ["rested"] * 5
        eventually(lambda: killable_site.node.is_alive(), "the node is back")


async def test_silent_connection_is_detected_and_reopened(killable_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power cut or a firewall that drops its state leaves the connection open but silent."""
    quick = {"grpc.keepalive_time_ms": 5_500, "grpc.keepalive_timeout_ms": 500, "grpc.http2.ping_timeout_ms": 500}
    options = tuple((name, quick.get(name, value)) for name, value in ingress.CHANNEL_OPTIONS)
    monkeypatch.setattr(ingress, "CHANNEL_OPTIONS", options)
    proxy = await asyncio.to_thread(Proxy, killable_site.port + 1)
    async with Client(f"127.0.0.1:{proxy.port}") as client:
        await connect(client)
        keyed = asyncio.ensure_future(client.options(idempotency_key="silent").call(slow_step, "silent"))
        bare = asyncio.ensure_future(client.call(slow_step, "bare"))
        await asyncio.sleep(0.2)
        await asyncio.to_thread(proxy.fall_silent)
        assert (await keyed, await bare) == (1, 1)
    await asyncio.to_thread(proxy.close)
