"""``/ready`` fails when a node can't take writes, without taking it away from its clients or having it restarted."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event

import pytest

from holdfast.log import LogClient, LogError
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_cluster.node.troubles import write_troubles
from holdfast_log.public.public_log import PublicLog
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import write_all
from holdfast_log.wal.wal import Wal
from holdfast_partition_processor.tables.errors import StoreFull
from tests.cluster.ingress.raw_http import connect
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import until


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    settings = {"node.data_dir": str(tmp_path), "listen.port_base": 0, "node.partitions": 1, "log.segment_size": "1MiB"}
    node = await Node.start(load(None, {}, settings))
    await until(lambda: not node.status.write_problems())
    yield node
    await node.stop()


async def probes(node: Node) -> tuple[list[int], str]:
    """Return the statuses of the three probes, and the problems that the first one names."""
    async with connect(node.admin.port) as probe:
        answers = [await probe.ask("GET", path) for path in ("/ready", "/ready?for=routing", "/health")]
    return [answer.status for answer in answers], " ".join(answers[0].json.get("problems", ()))


async def test_a_full_disk_fails_readiness_until_there_is_space(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_space(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with LogClient(f"127.0.0.1:{node.grpc.port}") as log:
        with monkeypatch.context() as full:
            full.setattr(Wal, "prepare", no_space)
            while not node.status.write_problems():
                with suppress(LogError):  # The disk may be found full just before the append.
                    await log.append(bytes(50_000))
            statuses, problems = await probes(node)
        assert (statuses, "full" in problems) == ([503, 200, 200], True)
    await until(lambda: not node.status.write_problems())
    assert await probes(node) == ([200, 200, 200], "")


async def test_tables_without_space_fail_readiness(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as full:
        full.setattr(node.processors[0].storage, "failure", StoreFull("no disk space"))
        assert await probes(node) == ([503, 200, 200], "no disk space")


async def test_a_public_log_that_commits_nothing_fails_readiness(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    disk_ready = Event()

    def write(disk: FileDisk, handle: int, buffers: Sequence[bytes], offset: int) -> None:
        if b"waits" in b"".join(buffers):  # Behind a blocked write of the node's own, the append would get no entry.
            disk_ready.wait(60)
        write_all(disk, handle, buffers, offset)

    monkeypatch.setattr(write_troubles, "STALLED_SECONDS", 0.05)
    monkeypatch.setattr(FileDisk, "write_synced", write)
    async with LogClient(f"127.0.0.1:{node.grpc.port}") as log:
        appending = asyncio.ensure_future(log.append(b"waits"))
        try:
            await until(node.status.write_problems)
            statuses, problems = await probes(node)
        finally:
            disk_ready.set()
        assert (statuses, "log 0" in problems) == ([503, 200, 200], True)
        await appending
    assert await probes(node) == ([200, 200, 200], "")


async def test_a_public_log_without_a_leader_fails_readiness(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PublicLog, "serves", False)
    assert await probes(node) == ([503, 200, 200], "log 0 has no leader")


async def test_a_public_log_that_is_being_rebuilt_fails_readiness(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    rebuilt = node.public_logs.get(0).group
    monkeypatch.setattr(type(rebuilt), "recovered", property(lambda replica: replica is not rebuilt))
    assert await probes(node) == ([503, 200, 200], "log 0 can't rely on this node's vote yet")


async def test_a_flapping_node_fails_both_readiness_probes(node: Node) -> None:
    node.router.set_flapping(True, are_others_better=True)
    assert await probes(node) == ([503, 503, 200], "")


async def test_an_unknown_purpose_is_refused(node: Node) -> None:
    async with connect(node.admin.port) as probe:
        assert (await probe.ask("GET", "/ready?for=routng")).status == 400


async def test_a_node_fails_both_probes_while_it_finishes_its_last_requests(tmp_path, monkeypatch):
    async with LocalNodes(tmp_path, 1) as local:
        local.start()
        [node] = await local.ready()
        drain, seen = node._listeners.drain, []

        async def probe_and_drain(grace):
            seen.append((await probes(node))[0])
            await drain(grace)

        monkeypatch.setattr(node._listeners, "drain", probe_and_drain)
    assert seen == [[503, 503, 200]]


@pytest.mark.slow
async def test_a_short_election_keeps_a_well_connected_node_in_its_load_balancer(tmp_path, monkeypatch):
    async with LocalNodes(tmp_path, 2) as local:
        local.start()
        node, _ = await local.ready()
        await until(lambda: node.status.readiness()[0] and node.metadata.view.founded and node.router.peers)
        monkeypatch.setattr(node.router, "_leader", lambda partition: None)
        node.router.refresh()
        for patience, routing in ((0, 503), (3600, 200)):
            monkeypatch.setattr("holdfast_cluster.node.node.RELEASE_SECONDS", patience)
            assert (await probes(node))[0] == [503, routing, 200]
        for name, value in {"peers": {}, "is_unreliable": True, "_leaderless_since": [node.router._started_at]}.items():
            with monkeypatch.context() as patch:
                patch.setattr(node.router, name, value)
                assert not node.status.readiness()[0], name
        monkeypatch.undo()
        node.router.refresh()
