"""Sessions through nginx, which limits the size of a request and how long it may be silent."""

import asyncio
import logging
import socket
import subprocess
from contextlib import asynccontextmanager

import pytest

from benchmarks.harness.processes import free_ports
from holdfast import Service
from holdfast.endpoint import Endpoint
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.sessions import grpc_wire
from tests.partition_processor.invoker.conftest import Bench, deployment
from tests.partition_processor.invoker.fake_endpoint import frame
from tests.tools import tool
from tests.waiting import until

pytestmark = pytest.mark.needs("nginx")


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@asynccontextmanager
async def nginx(directory, upstream, directives):
    port = free_ports(1)
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    server = f"listen 127.0.0.1:{port} http2; {directives} location / {{ grpc_pass grpc://{upstream}; }}"
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
        f" http {{ access_log off; {paths} server {{ {server} }} }}"
    )
    command = (tool("nginx"), "-e", "stderr", "-p", directory, "-c", directory / "nginx.conf")
    process = await asyncio.create_subprocess_exec(*command, stdin=subprocess.DEVNULL)
    try:
        await until(lambda: listens(port))
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


async def test_a_session_that_the_proxy_cuts_names_the_proxy_and_warns_once(bench: Bench, tmp_path, caplog):
    large = frame(M.INPUT, pb.InputCommandMessage(value=pb.Value(content=bytes(200_000))))
    async with nginx(tmp_path, bench.endpoint.address, "client_max_body_size 100k;") as address:
        bench.catalog = Catalog.of([deployment(address)])
        for _ in range(2):
            row = bench.row(journal=large)
            bench.start(row, large)
            message = (await bench.failure(row.id)).failure.message
            assert "a proxy (nginx" in message
            assert "client_max_body_size 0" in message
    assert sum(each.levelno == logging.WARNING and "proxy" in each.getMessage() for each in caplog.records) == 1


@pytest.mark.slow
async def test_heartbeats_keep_a_silent_session_open(tmp_path, monkeypatch):
    monkeypatch.setattr(grpc_wire, "HEARTBEAT_SECONDS", 0.05)
    service = Service("greeter")

    @service.handler
    async def greet(ctx) -> None: ...

    directives = "client_body_timeout 3s; grpc_read_timeout 3s;"
    sessions = EndpointSessions("node-1")
    async with (
        Endpoint([service]).running("127.0.0.1:0") as port,
        nginx(tmp_path, f"127.0.0.1:{port}", directives) as address,
    ):
        sessions.probe(address)
        await until(lambda: sessions.sessions == 1)
        await asyncio.sleep(4)
        assert sessions.sessions == 1
        await sessions.close()
