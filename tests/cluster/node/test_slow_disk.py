"""A single node whose disk hangs: only the requests that need the disk wait."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from threading import Event

import pytest

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import write_all
from tests.cluster.ingress.raw_http import connect


async def test_probes_and_other_clients_are_answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk_ready = Event()
    disk_ready.set()

    def write(disk: FileDisk, handle: int, buffers: Sequence[bytes], offset: int) -> None:
        disk_ready.wait(10)
        write_all(disk, handle, buffers, offset)

    monkeypatch.setattr(FileDisk, "write_synced", write)
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with (
            connect(node.admin.port) as operator,
            connect(node.admin.port) as probe,
            connect(node.http.port) as client,
        ):
            for _ in range(50):  # The disk is fast at first.
                assert (await operator.ask("PUT", "/limits/rules/model", b'{"at_once": 5}')).status == 200
            disk_ready.clear()
            operator.request("PUT", "/limits/rules/model", b'{"at_once": 6}')
            waits = asyncio.create_task(operator.answer())
            async with asyncio.timeout(5):
                await asyncio.sleep(0.05)
                for path in ("/health", "/ready", "/metrics", "/services"):
                    assert (await probe.ask("GET", path)).status == 200
                assert (await client.ask("GET", "/restate/health")).status == 200
            assert not waits.done()
            disk_ready.set()
            assert (await waits).status == 200
    finally:
        disk_ready.set()
        await node.stop()
