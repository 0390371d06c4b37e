"""A node reports files of its log or tables that others have deleted or replaced, and none that it removes itself."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import shutil
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_cluster.node.log_server import LogServer
from holdfast_cluster.node.node import Node
from holdfast_cluster.node.troubles import file_watch
from holdfast_cluster.node.troubles.file_watch import DataDirectory
from holdfast_log.record import NO_PARTITION, Record, RecordKind
from holdfast_log.types import process_name
from holdfast_proto import admin_pb2 as pb
from tests.cluster.ingress.raw_http import connect
from tests.cluster.node.local_nodes import LocalNodes
from tests.cluster.real_node import run_cli
from tests.waiting import SECONDS_MAX, until

FIRST_SEGMENT, SECOND_SEGMENT = (f"journal/{number:016x}.segment" for number in (1, 2))
TABLES = "partitions/1/data.mdb"


class Checks:
    """Counts the checks of all nodes, and can hold them up before they look at the disk."""

    def __init__(self) -> None:
        self.begun = 0
        self.is_held = False
        self.may_go_on = threading.Event()
        self.may_go_on.set()

    async def pass_twice(self) -> None:
        """Wait until a check of a single node has begun after this call, and its result has arrived."""
        begun = self.begun
        await until(lambda: self.begun >= begun + 3)

    async def hold(self) -> None:
        self.may_go_on.clear()
        await until(lambda: self.is_held)


@pytest.fixture(autouse=True)
def checks(monkeypatch: pytest.MonkeyPatch):
    checks, missing = Checks(), DataDirectory.missing

    def counted(directory, files):
        checks.begun += 1
        checks.is_held = not checks.may_go_on.is_set()
        if checks.is_held:
            checks.may_go_on.wait(SECONDS_MAX)
        return missing(directory, files)

    monkeypatch.setattr(file_watch, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(DataDirectory, "missing", counted)
    yield checks
    checks.may_go_on.set()


@asynccontextmanager
async def running(data: Path, role: type[Node | LogServer] = Node, **more: object) -> AsyncIterator[Node]:
    settings = {"node.data_dir": str(data), "node.partitions": 2, "listen.port_base": 0, "log.segment_size": "1MiB"}
    node = await role.start(load(None, {}, settings | more))
    try:
        yield node
        assert not node.fatal.done()
    finally:
        await node.stop()


def gone(node: Node) -> pb.Trouble | None:
    return next((each for each in node.base.troubles.find() if each.kind == pb.Trouble.FILES_GONE), None)


def shell(script: str, directory: Path) -> None:
    subprocess.run(["sh", "-euc", script], cwd=directory, check=True, timeout=SECONDS_MAX)


async def cli(node: Node, *words: str):
    return await asyncio.to_thread(run_cli, *words, "--address", f"127.0.0.1:{node.grpc.port}")


async def fill_log(node: Node, kib: int) -> None:
    for _ in range(kib // 64):
        flushes = node.log.flushes
        node.log.write([Record(NO_PARTITION, RecordKind.CLOSED, term=0, index=0, payload=bytes(64 * 1024))])
        await until(lambda flushes=flushes: node.log.flushes > flushes)


async def compact(node: Node, partition: int) -> None:
    store, index = node._host._table_space.stores[partition], await node.processors[partition].save()
    before = store.open_file
    await until(lambda: store.scrub(index))
    assert store.open_file != before


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("rm -r data", f"{FIRST_SEGMENT} and 2 more were"),
        ("rm -r data/journal", f"{FIRST_SEGMENT} was"),
        ("rm -r data/journal; touch data/journal", f"{FIRST_SEGMENT} was"),
        (f"rm data/{TABLES}", f"{TABLES} was"),
        (f"cp data/{TABLES} copy; mv copy data/{TABLES}", f"{TABLES} was"),
        (f"cp data/{FIRST_SEGMENT} copy; mv copy data/{FIRST_SEGMENT}", f"{FIRST_SEGMENT} was"),
        ("cp -R data copy; rm -r data; cp -R copy data", f"{FIRST_SEGMENT} and 2 more were"),
        (f"ln data/{FIRST_SEGMENT} log; ln data/{TABLES} tables; rm -r data", f"{FIRST_SEGMENT} and 2 more were"),
        ("mv data moved; cp -R moved data", f"{FIRST_SEGMENT} and 2 more were"),
        ("mv data moved; mkdir data", f"{FIRST_SEGMENT} and 2 more were"),
        (f"mv data moved; rm moved/{TABLES}", f"{TABLES} was"),
        (f"mv data moved; cp moved/{TABLES} copy; mv copy moved/{TABLES}", f"{TABLES} was"),
    ],
)
async def test_files_that_are_lost_before_the_first_check_are_reported(tmp_path, checks, script, reason) -> None:
    checks.may_go_on.clear()
    async with running(tmp_path / "data") as node:
        await node.metadata.close()  # It would create files while the script runs.
        shell(script, tmp_path)
        checks.may_go_on.set()
        await checks.pass_twice()
        assert gone(node).reason == f"{tmp_path}/data/{reason} deleted or replaced"


@pytest.mark.parametrize(
    "script",
    [
        "mv above/data above/moved",
        "mv above moved",
        "mv above/data above/moved; mkdir -p above/data/snapshots",  # The node itself may do the latter.
        "mv above/data above/moved; ln -s moved above/data",
        f"ln above/data/{TABLES} link; chmod 640 link; touch link",
    ],
)
async def test_files_that_keep_their_place_in_the_directory_are_not_reported(tmp_path, checks, script) -> None:
    async with running(tmp_path / "above/data") as node:
        shell(script, tmp_path)
        await checks.pass_twice()
        assert gone(node) is None


async def test_a_linked_directory_is_reported_once_the_link_leads_to_a_copy(tmp_path, checks) -> None:
    shell("mkdir real; ln -s real data", tmp_path)
    async with running(tmp_path / "data") as node:
        await checks.pass_twice()
        assert gone(node) is None
        await node.metadata.close()  # It would create files while they are copied.
        shell("cp -R real copy; rm data; ln -s copy data", tmp_path)
        await until(lambda: gone(node))


async def test_the_node_serves_on_while_status_fails_until_the_file_is_moved_back(tmp_path) -> None:
    async with running(tmp_path / "data") as node, connect(node.admin.port) as admin:
        shell(f"mv data/{FIRST_SEGMENT} moved", tmp_path)
        await until(lambda: gone(node))
        status = await cli(node, "status", "--json")
        assert (status.code, [each["kind"] for each in status.json["troubles"]]) == (1, ["files_gone"])
        assert gone(node).circumstance == pb.Trouble.ORDINARY
        assert [(await admin.ask("GET", path)).status for path in ("/health", "/ready")] == [200, 200]
        assert (await admin.ask("PUT", "/limits/rules/model", b'{"at_once": 5}')).status == 200
        shell(f"mv moved data/{FIRST_SEGMENT}", tmp_path)
        await until(lambda: not gone(node))
        assert (await cli(node, "status")).code == 0


async def test_the_segments_of_a_restarted_log_server_are_watched(tmp_path, checks) -> None:
    settings = {"node.role": "log", "log.public_logs": 1}
    async with running(tmp_path, LogServer, **settings):
        pass
    async with running(tmp_path, LogServer, **settings) as node:
        await checks.pass_twice()
        assert gone(node) is None
        (tmp_path / FIRST_SEGMENT).unlink()
        await until(lambda: gone(node))


async def test_the_prepared_segment_is_watched(tmp_path) -> None:
    async with running(tmp_path) as node:
        await fill_log(node, 640)
        await until(lambda: len(node.log.wal.open_files()) == 2)
        (tmp_path / SECOND_SEGMENT).unlink()
        await until(lambda: gone(node))
        assert (SECOND_SEGMENT in gone(node).reason, node.log.wal.segment_count) == (True, 1)


async def test_an_older_segment_is_reported_until_the_node_no_longer_needs_it(tmp_path) -> None:
    async with running(tmp_path) as node:
        await fill_log(node, 1_152)
        assert node.log.wal.segment_count == 2
        (tmp_path / FIRST_SEGMENT).unlink()
        await until(lambda: gone(node))
        await until(node.log.retire_segments)
        await until(lambda: node.log.poll_retirement() or node.fatal.done())
        await until(lambda: not gone(node))


async def test_what_the_node_removes_or_replaces_during_a_check_is_not_reported(tmp_path, checks) -> None:
    async with running(tmp_path) as node:
        await checks.hold()
        await compact(node, 1)
        await until(node.log.retire_segments)
        await until(node.log.poll_retirement)
        assert not (tmp_path / FIRST_SEGMENT).exists()
        begun = checks.begun
        checks.may_go_on.set()
        while checks.begun < begun + 2:
            assert gone(node) is None
            await asyncio.sleep(0)
        (tmp_path / TABLES).unlink()
        await until(lambda: gone(node))


async def test_a_check_that_hangs_holds_up_neither_requests_nor_the_stop(tmp_path, checks, monkeypatch) -> None:
    closed, close = [], DataDirectory.close
    monkeypatch.setattr(DataDirectory, "close", lambda each: each.path == str(tmp_path) and closed.append(close(each)))
    async with asyncio.timeout(SECONDS_MAX / 2), running(tmp_path) as node:
        await checks.hold()
        begun = checks.begun
        assert (await cli(node, "status")).code == 0
        assert checks.begun == begun
    assert not closed
    checks.may_go_on.set()
    await until(lambda: not node.base.files._thread.thread._thread.is_alive())
    assert len(closed) == 1


async def test_a_check_that_fails_is_logged_once_and_changes_nothing(tmp_path, checks, monkeypatch, caplog) -> None:
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    async with running(tmp_path) as node:
        for is_deleted in (False, True):
            with monkeypatch.context() as patch:
                patch.setattr(file_watch, "file_id", fail)
                await checks.pass_twice()
                assert bool(gone(node)) == is_deleted
            (tmp_path / TABLES).unlink(missing_ok=True)
            await checks.pass_twice()
    assert caplog.text.count("can't be checked") == 2


@pytest.mark.parametrize("numbers", [itertools.count, lambda: itertools.repeat(0)], ids=["changing", "zero"])
async def test_odd_inode_numbers_and_link_counts_hide_no_deletion(tmp_path, checks, monkeypatch, numbers) -> None:
    stat, inodes = os.stat, numbers()

    def odd_stat(*args, **options):
        mode, _, device, _, *rest = stat(*args, **options)
        return os.stat_result((mode, next(inodes), device, 0, *rest))

    monkeypatch.setattr(os, "stat", odd_stat)
    async with running(tmp_path) as node:
        await checks.pass_twice()
        assert gone(node) is None
        (tmp_path / TABLES).unlink()
        await until(lambda: gone(node))


async def test_a_start_that_loses_its_directory_releases_the_log(tmp_path, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("holdfast_cluster.node.foundation.DataDirectory", lambda path: DataDirectory(f"{path}/none"))
        with pytest.raises(FileNotFoundError):
            await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "node.partitions": 2}))
    async with running(tmp_path):
        pass


async def test_a_restart_is_not_advised_for_the_only_replica_of_a_partition(tmp_path) -> None:
    async with LocalNodes(tmp_path, 2, {"cluster.replication": 1}, joins={"node-2": "node-1"}) as cluster:
        cluster.start()
        first, _ = await cluster.ready()
        await until(lambda: first.base.fabric.links.connected)
        shutil.rmtree(tmp_path / "node-1/journal")
        await until(lambda: gone(first))
        assert gone(first).circumstance == pb.Trouble.ORDINARY


@pytest.mark.parametrize(("connected", "expected"), [(process_name("node-1", 1), False), ("node-2", True)])
async def test_a_process_without_partitions_does_not_count_its_siblings(tmp_path, monkeypatch, connected, expected):
    async with running(tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(type(node.log), "hosted", [])
            patch.setattr(node.base.files, "_connected", {connected})
            assert node.base.files._has_peers() is expected


@pytest.mark.parametrize("count", [pytest.param(2, marks=pytest.mark.long), 3])
async def test_a_restart_is_advised_only_while_the_others_can_refill_the_node(tmp_path, count) -> None:
    async with LocalNodes(tmp_path, count) as cluster:
        cluster.start()
        first, *_, last = await cluster.ready()
        await until(lambda: len(first.base.fabric.links.connected) == count - 1 and last.metadata.view.founded)
        shutil.rmtree(tmp_path / "node-1/journal")
        await until(lambda: gone(first))
        status = await cli(last, "status", "--json")
        [shown] = [each for each in status.json["troubles"] if each["kind"] == "files_gone"]
        assert (status.code, shown["subject"], shown["circumstance"]) == (1, "node-1", "has_peers")
        await cluster.stop(last.name)
        await until(lambda: gone(first).circumstance == pb.Trouble.ORDINARY)
        assert shown["remedy"] != gone(first).remedy == describe(pb.Trouble(kind=pb.Trouble.FILES_GONE)).remedy


@pytest.mark.long
async def test_partitions_that_move_between_nodes_are_not_reported(tmp_path) -> None:
    """The last node gets a snapshot, and the drained one deletes its tables."""
    async with LocalNodes(tmp_path, 3, {"cluster.replication": 2}, joins={"node-3": "node-1"}) as cluster:
        cluster.start("node-1", "node-2")
        first, _ = await cluster.ready()
        for command in ("snapshot", "trim"):
            assert (await cli(first, "cluster", command)).code == 0
        cluster.start("node-3")
        nodes = await cluster.ready()
        draining = asyncio.create_task(cli(first, "cluster", "drain", "node-2"))
        while not draining.done() or (tmp_path / "node-2/partitions/0").exists():
            assert not any(map(gone, nodes))
            await asyncio.sleep(0.005)
        assert (draining.result().code, any(map(gone, nodes))) == (0, False)
        (tmp_path / "node-3/partitions/0/data.mdb").unlink()
        await until(lambda: gone(nodes[2]))
