"""Running clients and workers trust what their CA file holds now."""

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Credentials, IngressError
from holdfast._client import channels
from holdfast._serving.worker.dialer import Dialer, parse_addresses
from holdfast.log import LogClient
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_cluster.programs.sources.cluster_client import ClusterClient
from holdfast_proto import admin_pb2 as pb
from tests.cluster.security.certificates import Authority
from tests.waiting import SECONDS_MAX


async def report(source: ClusterClient) -> None:
    while True:
        try:
            return await source.report(pb.ReportSourcesRequest(process="reader"))
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("is_forked", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_each_client_reconnects_to_a_node_with_a_new_authority(tmp_path, monkeypatch, is_forked) -> None:
    monkeypatch.setattr(channels, "can_use_grpcio", lambda: not is_forked)
    base = free_ports(PORTS_PER_NODE)
    address = f"127.0.0.1:{base + 1}"
    settings = {"node.partitions": 1, "log.segment_size": "1MiB", "node.data_dir": f"{tmp_path}/data"}

    def issue() -> Credentials:
        files = Authority(tmp_path).files("127.0.0.1")
        os.utime(files.ca, (0, 0))  # Images and packages give all files one time.
        settings.update({"security.certificate": files.certificate, "security.key": files.key})
        return Credentials(files.ca)

    async with AsyncExitStack() as stack:
        credentials = issue()
        client = await stack.enter_async_context(Client(address, credentials=credentials))
        log = await stack.enter_async_context(LogClient(address, credentials=credentials))
        source, worker = ClusterClient(address, credentials), Dialer(parse_addresses(address), credentials)
        stack.push_async_callback(source.close)
        for offset in range(2):
            node = await Node.start(load(None, {}, settings | {"listen.port_base": base}))
            try:
                async with asyncio.timeout(SECONDS_MAX):
                    with pytest.raises(IngressError) as refused:
                        await client.call_by_name("absent", "handler", None)
                    assert (refused.value.code, await log.append(b"record")) == (404, offset)
                    await report(source)
                    (await worker.connect(address, SECONDS_MAX)).close()
            finally:
                await node.stop()
            issue()


@pytest.mark.parametrize("content", [None, b"", b"-----BEGIN CERTIFICATE-----\nMII", b"\xff\x00\x80"])
def test_an_unusable_file_leaves_the_earlier_authority_in_use(tmp_path: Path, content: bytes | None, caplog) -> None:
    path = Path(Authority(tmp_path).file)
    client = channels.Channels("127.0.0.1:8081", [], Credentials(str(path)))
    worker = Dialer(parse_addresses("127.0.0.1:8081"), client.credentials)
    before = client.roots(), worker._tls_context()
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    assert (client.roots(), worker._tls_context()) == before
    assert [str(path) in each for each in caplog.messages] == [True, True]
