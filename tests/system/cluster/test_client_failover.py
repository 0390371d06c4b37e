"""The Python clients' calls survive a node that stops or is killed, and a proxy that cuts their streams."""

from __future__ import annotations

import asyncio
import signal
import socket
import subprocess
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster, serving
from benchmarks.harness.processes import free_ports
from holdfast import Client, SyncClient
from holdfast._client import channels, ingress
from tests.sdk.client.ledger_app import book, chatty, job, limited, place
from tests.sdk.client.listed_order import use_listed_order
from tests.shared_nodes import shared
from tests.tools import tool
from tests.waiting import until

pytestmark = pytest.mark.slow  # Without a duration, the tests are scheduled together and share their cluster.
_numbers = count()
IDLE_SECONDS = 2
"""Stands for the proxies' default timeouts, which are 60 s for nginx and 50 s in Debian's HAProxy."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("failover")
    (directory / "ledger").touch()
    with serving("tests.sdk.client.ledger_app", directory, LEDGER=str(directory / "ledger")) as (cluster, _):
        yield shared(cluster, cluster.grpc[0])


@pytest.fixture(params=["grpcio", "forked"])
def channel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use gRPC's own channel, or that of a forked process."""
    monkeypatch.setattr(channels, "can_use_grpcio", lambda: request.param == "grpcio")


def check_ran_once(cluster: Cluster, names: list[str]) -> None:
    runs = Counter((cluster.directory / "ledger").read_text().split())
    assert {name: runs[name] for name in names if runs[name] != 1} == {}


async def check_calls_survive(cluster: Cluster, address: str, how: signal.Signals) -> None:
    """End the first node, which the clients use, while calls of each kind are in flight."""
    names: list[str] = []

    def new_name() -> str:
        names.append(f"call-{next(_numbers)}")
        return names[-1]

    async def work() -> None:
        while not done.is_set():
            assert await client.call(job, name := new_name()) == name
            assert await (await client.send(job, name := new_name())).result() == name
            assert await client.call(place[name := new_name()], name) == name
            assert await client.call(limited, name := new_name()) == name
            assert await asyncio.to_thread(blocking.call, book["a"], name := new_name()) == name

    async def wait_for_progress() -> None:
        wanted = len(names) + 40
        await until(lambda: len(names) >= wanted or workers.done(), 90)

    done = asyncio.Event()
    with SyncClient(address, timeout=90) as blocking:
        async with Client(address, timeout=90) as client:
            workers = asyncio.gather(*(work() for _ in range(6)))
            await wait_for_progress()
            slow = asyncio.gather(*(client.call(job, new_name(), 3) for _ in range(5)))
            await wait_for_progress()
            try:
                await asyncio.to_thread(cluster.nodes[0].end, how)
                await wait_for_progress()
                done.set()
                await asyncio.gather(workers, slow)
            finally:
                cluster.nodes[0].start()
                await asyncio.to_thread(cluster.wait_until_ready, range(3))
    check_ran_once(cluster, names)


@pytest.mark.usefixtures("channel")
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])
@pytest.mark.sampled(3)
async def test_calls_continue_through_another_node(
    cluster: Cluster, how: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_listed_order(monkeypatch)
    await check_calls_survive(cluster, ",".join(cluster.grpc), how)


def nginx(directory: Path, port: int, nodes: list[str]) -> list[str]:
    """The manual requires ``max_fails=0``. Without it, each timeout disables a node, so a few waits disable all."""
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {{}}
        http {{
            access_log off; {paths} client_body_timeout {IDLE_SECONDS}s; grpc_read_timeout {IDLE_SECONDS}s;
            upstream nodes {{ {"".join(f"server {node} max_fails=0;" for node in nodes)} }}
            server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass grpc://nodes; }} }}
        }}""")
    return [tool("nginx"), "-e", "stderr", "-p", str(directory), "-c", str(directory / "nginx.conf")]


def haproxy(directory: Path, port: int, nodes: list[str]) -> list[str]:
    lines = ["defaults", "mode http", "timeout connect 5s"]
    lines += [f"timeout client {IDLE_SECONDS}s", f"timeout server {IDLE_SECONDS}s"]
    lines += ["listen nodes", f"bind 127.0.0.1:{port} proto h2"]
    lines += [f"server n{number} {node} proto h2 check" for number, node in enumerate(nodes)]
    (directory / "haproxy.cfg").write_text("\n".join(lines) + "\n")
    return [tool("haproxy"), "-db", "-q", "-f", str(directory / "haproxy.cfg")]


Proxy = Callable[[Path, int, list[str]], list[str]]
proxies = pytest.mark.parametrize(
    "proxy", [pytest.param(each, marks=pytest.mark.needs(each.__name__)) for each in (nginx, haproxy)]
)


@asynccontextmanager
async def behind(proxy: Proxy, directory: Path, cluster: Cluster) -> AsyncGenerator[str]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    port = free_ports(1)
    process = subprocess.Popen(proxy(directory, port, cluster.grpc), stdin=subprocess.DEVNULL)  # noqa: ASYNC220
    try:
        await until(listens)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()


@proxies
@pytest.mark.usefixtures("channel")
@pytest.mark.sampled(3)
async def test_waits_outlast_the_timeouts_of_a_proxy(
    cluster: Cluster, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingress, "RETRY_SECONDS_MAX", 2.5 * IDLE_SECONDS)
    seconds, names = 4 * IDLE_SECONDS, [f"wait-{next(_numbers)}" for _ in range(2)]

    async def items() -> list[object]:
        return [item async for item in (await client.send(chatty, seconds)).stream()]

    async with behind(proxy, tmp_path, cluster) as address, Client(address, timeout=90) as client:
        sent = await client.send(job, names[1], seconds)
        results = await asyncio.gather(client.call(job, names[0], seconds), sent.result(), items())
    assert list(results) == [*names, ["before", "after"]]
    check_ran_once(cluster, names)


@pytest.mark.needs("nginx")
@pytest.mark.usefixtures("channel")
@pytest.mark.long
async def test_calls_outlast_the_limit_of_nginx_on_a_streams_size(cluster: Cluster, tmp_path: Path) -> None:
    names = [f"large-{next(_numbers)}" for _ in range(40)]
    async with behind(nginx, tmp_path, cluster) as address, Client(address, timeout=90) as client:
        assert await asyncio.gather(*(client.call(job, name, 1, "x" * 100_000) for name in names)) == names
    check_ran_once(cluster, names)


@proxies
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])
@pytest.mark.sampled(3)
async def test_calls_survive_a_node_behind_a_proxy(
    cluster: Cluster, proxy: Proxy, how: signal.Signals, tmp_path: Path
) -> None:
    async with behind(proxy, tmp_path, cluster) as address:
        await check_calls_survive(cluster, address, how)


@pytest.mark.needs("nginx")
@pytest.mark.usefixtures("channel")
@pytest.mark.long
async def test_a_call_is_repeated_while_nginx_has_no_live_node(cluster: Cluster, tmp_path: Path) -> None:
    def before_the_first_node(directory: Path, port: int, nodes: list[str]) -> list[str]:
        return nginx(directory, port, nodes[:1])

    name = f"wait-{next(_numbers)}"
    async with behind(before_the_first_node, tmp_path, cluster) as address, Client(address, timeout=90) as client:
        await asyncio.to_thread(cluster.nodes[0].end, signal.SIGKILL)
        try:
            call = asyncio.ensure_future(client.call(job, name))
            await asyncio.wait([call], timeout=IDLE_SECONDS)
            assert not call.done()  # nginx has answered each attempt with 502.
        finally:
            cluster.nodes[0].start()
            await asyncio.to_thread(cluster.wait_until_ready, range(3))
        assert await call == name
    check_ran_once(cluster, [name])
