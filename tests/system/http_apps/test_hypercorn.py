"""A step keeps its connection where hypercorn would drop it: a real invoker and a real hypercorn, in one process."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest
from hypercorn.asyncio import serve
from hypercorn.config import Config

from benchmarks.harness.processes import free_ports
from holdfast import Context, Service, asgi
from holdfast_partition_processor.endpoints.http import hypercorn
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.model.command import AttemptFailed, Effects, HttpEndpoint
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.endpoints.http_bench import Bench
from tests.waiting import until

REQUESTS_MAX = 5


@pytest.fixture
async def site(monkeypatch):
    """Yield a bench on which the invocation ``running`` has a step that ends with ``release``."""
    monkeypatch.setattr(hypercorn, "REQUESTS_MAX", REQUESTS_MAX)
    service, release, stop, port = Service("greeter"), asyncio.Event(), asyncio.Event(), free_ports(1)

    async def wait() -> None:
        await release.wait()

    @service.handler
    async def quiet(ctx: Context) -> None:
        await ctx.run(wait)

    @service.handler
    async def greet(ctx: Context) -> None: ...

    async def is_listening() -> bool:
        try:
            (await asyncio.open_connection("127.0.0.1", port))[1].close()
        except OSError:
            return False
        return True

    async def until_listening(wanted: bool) -> None:
        async with asyncio.timeout(60):
            while await is_listening() != wanted:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    config = Config.from_mapping(bind=f"127.0.0.1:{port}", keep_alive_max_requests=REQUESTS_MAX, graceful_timeout=60)
    server = asyncio.create_task(serve(asgi.app([service]), config, shutdown_trigger=stop.wait))
    http = HttpEndpoints(HttpEnvironment(), random.Random(1))
    bench = Bench(SimpleNamespace(port=port), http)
    bench.use(HttpEndpoint(native=True, bidirectional=True))
    await until_listening(True)
    running = bench.start(bench.row("quiet"))
    await bench.commands(running)
    yield SimpleNamespace(bench=bench, running=running, release=release, stop=stop, until_listening=until_listening)
    release.set()
    bench.invoker.close()
    await http.close()
    stop.set()
    await server


async def check_that_the_result_arrives(site) -> None:
    site.release.set()
    await until(lambda: len(site.bench.host.of(site.running)) > 1)
    command = site.bench.host.of(site.running)[1]
    assert isinstance(command, Effects), command
    assert command.frames[0].type == MessageType.PROPOSE_RUN_COMPLETION


async def test_a_request_to_a_stopping_server_is_declined_and_does_not_disturb_the_others(site):
    site.stop.set()
    await site.until_listening(False)
    (late,) = await site.bench.commands(site.bench.start(site.bench.row()))
    await check_that_the_result_arrives(site)
    assert (type(late), late.reached) == (AttemptFailed, False)


async def test_a_connection_gets_no_more_requests_than_the_server_allows(site):
    for _ in range(2 * REQUESTS_MAX):
        (command,) = await site.bench.commands(site.bench.start(site.bench.row()))
        assert isinstance(command, Effects), command
    await check_that_the_result_arrives(site)


async def test_a_refusal_does_not_disturb_the_other_requests(site):
    (refused,) = await site.bench.commands(site.bench.start(site.bench.row("bad")))
    assert refused.failure.code == 404
    await check_that_the_result_arrives(site)
