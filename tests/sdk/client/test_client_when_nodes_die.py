"""What a client does when the node is killed under its calls, and is started again."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from os import kill

import pytest

from holdfast import Client, Unavailable
from holdfast._client import ingress
from tests.app import add, greet, nap, slow_step, value
from tests.system.half_open import Proxy
from tests.system.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def mortal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A node and an app that this test may kill."""
    directory = tmp_path_factory.mktemp("mortal")
    with create(directory) as made:
        made.start_node()
        made.start_endpoint("tests.app", RUNS=str(directory))
        yield made


async def restart(site: Site, pause: float = 0.5) -> None:
    site.node.kill()
    await asyncio.sleep(pause)
    await asyncio.to_thread(site.start_node)


async def test_calls_with_an_idempotency_key_survive_the_node_and_run_once(mortal: Site) -> None:
    async with Client(f"127.0.0.1:{mortal.port + 1}") as client:
        names = [f"k{number}" for number in range(30)]
        calls = [client.options(idempotency_key=name).call(slow_step, name) for name in names]
        sends = [client.options(idempotency_key=f"send-{name}").send(nap, 0.3) for name in names]
        everything = asyncio.gather(asyncio.gather(*calls), asyncio.gather(*sends))
        await asyncio.sleep(0.2)
        await restart(mortal)
        results, handles = await everything
        assert all(handle.id.startswith("inv_1") for handle in handles)
        for name, result in zip(names, results, strict=True):
            assert await client.options(idempotency_key=name).call(slow_step, name) == result


async def test_a_call_without_a_key_that_was_sent_is_not_repeated(mortal: Site) -> None:
    """It may have been started: the error says so, and what helps. It is counted once, or not at all."""
    async with Client(f"127.0.0.1:{mortal.port + 1}") as client:
        assert await client.call(greet, "Ada") == "Hello Ada"
        kill(mortal.node.pid, signal.SIGSTOP)
        call = asyncio.ensure_future(client.call(add["once"], 1))
        await asyncio.sleep(0.2)
        await restart(mortal)
        with pytest.raises(Unavailable, match=r"may have been started.*idempotency key"):
            await call
        assert await client.call(value["once"]) <= 1, "and the client goes on"


async def test_waiting_for_a_result_survives_the_node(mortal: Site) -> None:
    async with Client(f"127.0.0.1:{mortal.port + 1}") as client:
        handle = await client.send(nap, 1.5)
        waiting = asyncio.ensure_future(handle.result())
        await asyncio.sleep(0.2)
        await restart(mortal)
        assert await waiting == "rested"


async def test_a_node_that_stops_in_good_order_answers_or_hands_over(mortal: Site) -> None:
    """SIGTERM: a call whose invocation is known is attached to at the next node, key or not."""
    async with Client(f"127.0.0.1:{mortal.port + 1}") as client:
        naps = [asyncio.ensure_future(client.call(nap, 2.0)) for _ in range(5)]
        await asyncio.sleep(0.5)
        await asyncio.to_thread(mortal.node.stop)
        await asyncio.to_thread(mortal.start_node)
        answers = await asyncio.gather(*naps, return_exceptions=True)
        assert answers == ["rested"] * 5
        eventually(lambda: mortal.node.is_alive(), "the node is back")


async def test_a_connection_that_went_silent_is_found_and_made_anew(
    mortal: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when a machine loses its power, or a firewall its memory: no connection is closed, nothing comes."""
    quick = {"grpc.keepalive_time_ms": 5_500, "grpc.keepalive_timeout_ms": 500, "grpc.http2.ping_timeout_ms": 500}
    options = tuple((name, quick.get(name, value)) for name, value in ingress.CHANNEL_OPTIONS)
    monkeypatch.setattr(ingress, "CHANNEL_OPTIONS", options)
    proxy = await asyncio.to_thread(Proxy, mortal.port + 1)
    async with Client(f"127.0.0.1:{proxy.port}") as client:
        keyed = asyncio.ensure_future(client.options(idempotency_key="silent").call(slow_step, "silent"))
        bare = asyncio.ensure_future(client.call(slow_step, "bare"))
        await asyncio.sleep(0.2)
        await asyncio.to_thread(proxy.fall_silent)
        assert await keyed == 1
        with pytest.raises(Unavailable, match="may have been started"):
            await bare
    await asyncio.to_thread(proxy.close)
