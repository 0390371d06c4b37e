"""A node in this process backs up to a folder that fails in various ways, and the commands restore from it."""

import asyncio
import itertools
import json
import random
import re
import shutil
import threading

import pytest

from holdfast_cluster.core.backup import archiver, snapshot_sources
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_cluster.core.backup.object_store import FolderStore, StoreUnavailable
from holdfast_cluster.node.foundation import clock_ms
from holdfast_log.node.log_node import LogNode
from holdfast_log.types import WrongDirectory
from holdfast_log.wal.identity import NodeIdentity
from tests.cluster.backup.site import Site, flush, shorten_retries, write
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, monkeypatch):
    shorten_retries(monkeypatch)
    return Site(tmp_path)


def latest_time(result):
    assert result.exit_code == 1, result.output
    return re.search(r"--until (\S+)", result.output)[1]


async def test_a_restore_contains_what_was_written_up_to_its_time(site):
    async with site.node() as node:
        await write(node, "first")
        between = await flush(node)
        await write(node, "second")
    async with site.node() as node:  # A restart continues the same archive, and a stop uploads the last entries.
        await write(node, "third")
        await flush(node)
        address = ("--address", f"127.0.0.1:{node.grpc.port}")
        status = json.loads((await site.run("backup", "status", "--json", *address)).stdout)
        assert status["restorable_from_ms"] == status["oldest_snapshot_ms"]
        assert status["url"] in (await site.run("status", *address)).output
        assert (await site.run("backup", "verify", "--all", *address)).exit_code == 0
    assert await site.restored("--until", between) == {"first"}
    assert await site.restored() == {"first", "second", "third"}
    assert "the earliest time" in (await site.restore("--until", "1d")).output
    assert (await site.restore("--until", "2999-01-01T00:00:00Z")).exit_code == 2
    for unclear in ("12:30:00", "1798284209", "5 minutes ago", "2026-12-26 11:23:29 UTC"):
        refused = await site.restore("--until", unclear)
        assert (refused.exit_code, "2026-03-01T12:00:00Z" in refused.output) == (2, True)
    assert (await site.restore("--set", "node.partitions=3")).exit_code == 2


async def test_only_one_node_of_a_cluster_starts_from_a_restore(site):
    async with site.node() as node:
        await flush(node)
    name = ("--set", "node.name=node-2")
    refused = await site.restore(*name, "--set", "cluster.nodes=node-2=127.0.0.1:2,node-1=127.0.0.1:1")
    assert (refused.exit_code, "node-1" in refused.output) == (2, True)
    assert (await site.restore(*name, "--set", "log.segment_size=1MiB")).exit_code == 0
    with pytest.raises(WrongDirectory, match="sorts first, node-1"):
        await LogNode.open(
            site.directory / "new", identity=NodeIdentity("holdfast", "node-2", ("node-1",)), partitions=2
        )


async def test_lost_responses_and_half_finished_snapshots_are_harmless(site, monkeypatch):
    rng, create = random.Random(1), FolderStore.create

    def unreliable(self, key, content):
        luck = 1 if key == "manifest" else rng.random()
        created = luck >= 0.15 and create(self, key, content)
        if luck < 0.3:
            raise StoreUnavailable("the response was lost")
        return created

    monkeypatch.setattr(FolderStore, "create", unreliable)
    monkeypatch.setattr(snapshot_sources, "PART_BYTES", 16 * 1024)
    async with site.node() as node:
        for number in range(15):
            await write(node, str(number))
            await flush(node)
        assert node.backup.shared.failures
    assert (await site.run("backup", "verify", site.url, "--all")).exit_code == 0
    assert await site.restored() == set(map(str, range(15)))


async def test_an_outage_stops_no_writes_and_beyond_the_backlog_leaves_a_gap_that_a_snapshot_closes(site, monkeypatch):
    create, available = FolderStore.create, threading.Event()

    def refusing(self, key, content):
        if not available.is_set():
            raise StoreUnavailable("access denied")
        return create(self, key, content)

    async def write_during_outage(name, content):
        available.clear()
        await write(node, name, content)
        await until(lambda: node.backup.archivers[0].problem)
        await node.processors[0].save()
        node.log.group(0).trim_now(node.log.group(0).trim_limit(node.processors[0].durable_index))

    monkeypatch.setattr(FolderStore, "create", refusing)
    available.set()
    async with site.node(backlog_max="64KiB") as node:
        await flush(node)
        await write_during_outage("small", b"x")
        status = await site.run("backup", "status", "--address", f"127.0.0.1:{node.grpc.port}")
        assert (status.exit_code, "access denied" in status.output) == (1, True)
        readings = {reading.metric.name: reading.value for reading in node.status.readings()}
        assert readings["holdfast_backup_failing"] >= 1
        for verb in ("snapshot", "trim"):  # An operator's trim keeps what the backup lacks, too.
            assert (await site.run("cluster", verb, "--address", f"127.0.0.1:{node.grpc.port}")).exit_code == 0
        available.set()
        await flush(node)
        assert node.backup.shared.gaps == 0
        await until(lambda: not node.backup.archivers[0].problem)

        await write_during_outage("large", bytes(100_000))
        await until(lambda: node.log.group(0).first_index > node.processors[0].durable_index)
        in_gap = clock_ms()
        await until(lambda: clock_ms() > in_gap)
        available.set()
        await flush(node)
        assert node.backup.shared.gaps == 1
        status = await node.administration.servicer.backups.status()
        assert status.oldest_snapshot_ms < in_gap < status.restorable_from_ms
    refused = await site.restore("--until", format_time(in_gap))
    assert "has a gap" in refused.output
    assert await site.restored("--until", latest_time(refused)) == {"small"}
    assert await site.restored() == {"small", "large"}


async def test_a_full_disk_releases_the_entries_that_wait_for_the_store(site, monkeypatch):
    (site.directory / "backups").touch()  # No folder can be created there.
    site.last_upload_seconds = 0
    async with site.node() as node:
        replica = node.log.group(0)
        await write(node, "first")
        await node.processors[0].save()
        saved = node.processors[0].durable_index
        await write(node, "second")  # A trim is written with the next flush.
        assert replica.first_index == 1
        with monkeypatch.context() as patch:
            patch.setattr(LogNode, "full", "no space left")
            while replica.first_index <= saved:
                await write(node, "third")


async def test_a_flush_notices_an_emptied_store_and_fills_it_again(site):
    async with site.node() as node:
        await write(node, "first")
        await flush(node)
        (site.directory / "backups").rename(site.directory / "deleted")
        await flush(node)
        assert node.backup.shared.gaps
    assert await site.restored() == {"first"}


async def test_a_hung_store_delays_neither_writes_nor_the_stop(site, monkeypatch):
    hanging, released = threading.Event(), threading.Event()

    def hang(self, key, content):
        hanging.set()
        released.wait()

    site.last_upload_seconds = 0.05
    try:
        async with site.node() as node:
            await flush(node)
            monkeypatch.setattr(FolderStore, "create", hang)
            await write(node, "first")
            await until(hanging.is_set)
            await write(node, "second")
            await until(lambda: node.backup.archivers[0].lag_ms > 0)
    finally:
        released.set()


@pytest.mark.parametrize("damage", ["truncated", "missing"])
async def test_a_bad_chunk_is_named_with_the_latest_time_that_can_be_restored(site, damage):
    async with site.node() as node:
        await flush(node)
        for name in ("first", "second", "third"):
            await write(node, name)
            await flush(node)
    chunk = site.objects("log")[-2]
    content = chunk.read_bytes()
    chunk.unlink()
    if damage != "missing":
        chunk.write_bytes(content[:-1])
    for result in (await site.run("backup", "verify", site.url), await site.restore()):
        assert str(chunk) in result.output
        assert await site.restored("--until", latest_time(result)) == {"first"}


async def test_a_damaged_chunk_before_the_snapshot_does_not_affect_a_restore(site):
    async with site.node() as node:
        await flush(node)
        await write(node, "first")
        await flush(node)
    chunk = site.objects("log")[-2]
    chunk.write_bytes(b"")
    assert await site.restored() == {"first"}
    assert str(chunk) in (await site.run("backup", "verify", site.url, "--all")).output


async def test_verify_logs_its_progress_without_a_terminal_unless_it_prints_json(site, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.cli.node.restore.PROGRESS_LINE_SECONDS", 0)
    async with site.node() as node:
        await flush(node)
    plain, as_json = [await site.run("backup", "verify", site.url, *options) for options in ((), ("--json",))]
    assert (plain.exit_code, "downloading" in plain.stderr, "downloading" in plain.stdout) == (0, True, False)
    assert (as_json.exit_code, as_json.stderr) == (0, "")


async def test_verify_notices_a_missing_last_chunk(site):
    site.last_upload_seconds = 0
    async with site.node() as node:
        await flush(node)
        await write(node, "first")
        await flush(node)
        chunk = site.objects("log")[-1]
        chunk.unlink()
        result = await site.run("backup", "verify", "--address", f"127.0.0.1:{node.grpc.port}")
    assert (result.exit_code, f"{chunk} is missing" in result.output) == (1, True)


async def test_old_objects_expire_and_a_damaged_snapshot_is_replaced_by_an_older_one(site, monkeypatch):
    monkeypatch.setattr(archiver, "RETENTION_SECONDS", 0.05)
    async with site.node(snapshot_interval="1s", retention="1s") as node:
        await flush(node)
        first = [*site.objects("snapshots"), *site.objects("parts"), site.objects("log")[0]]
        names = set()
        while any(path.exists() for path in first):
            await write(node, name := str(len(names)))
            names.add(name)
            await flush(node)
            await asyncio.sleep(0.1)
    await until(lambda: all(thread.name != "backup" for thread in threading.enumerate()))
    assert (await site.run("backup", "verify", site.url, "--all")).exit_code == 0
    index, _, token = site.objects("snapshots")[-1].name.split("-")
    [part] = [path for path in site.objects("parts") if path.name == f"{index}-{token}-000000"]
    part.write_bytes(b"")
    assert await site.restored() == names
    result = await site.run("backup", "verify", site.url)
    assert (result.exit_code, str(part) in result.output) == (1, True)


async def test_a_log_that_outgrows_its_snapshot_brings_the_next_one_forward(site, monkeypatch):
    monkeypatch.setattr(archiver, "SNAPSHOT_LOG_BYTES_MIN", 10_000)
    async with site.node() as node:
        await flush(node)
        await write(node, "small")
        await flush(node)
        assert len(site.objects("snapshots")) == 1
        await write(node, "large", random.Random(1).randbytes(20_000))
        await until(lambda: len(site.objects("snapshots")) > 1)


async def test_a_trimmed_public_log_is_restored_with_its_offsets_and_producers(site):
    async def request(method, *arguments):
        result = asyncio.get_running_loop().create_future()
        method(*arguments, lambda *value: result.set_result(value), result.set_exception)
        await result

    async with site.node(snapshot_interval="1s") as node:
        log = node.public_logs.get(0)
        await flush(node)
        for number in range(4):
            await request(log.append, b"producer", number, [bytes(70_000)])
        before_trim = await flush(node)
        await request(log.trim, 3)
        sequences = itertools.count(4)
        while not node.backup.archivers[log.group.partition].snapshots[-1].applied_index:
            await request(log.append, b"producer", next(sequences), [b"x"])
            await flush(node)
            await asyncio.sleep(0.1)
        await flush(node)
        end = next(sequences)
    for number, (arguments, first, last) in enumerate([(("--until", before_trim), 0, 4), ((), 3, end)]):
        await site.restored(*arguments)
        async with site.node(f"restored-{number}", url="") as node:
            log = node.public_logs.readable(0)
            assert (log.state.first_offset, log.state.next_offset, log.next_sequence(b"producer")) == (
                first,
                last,
                last,
            )


async def test_a_restore_overwrites_nothing_and_can_be_repeated_after_an_interruption(site, monkeypatch):
    async with site.node() as node:
        await write(node, "first")
        await flush(node)
    occupied = await site.run("restore", site.url, "--data-dir", f"{site.directory}/data")
    assert (occupied.exit_code, "never overwrites" in occupied.output) == (1, True)
    assert (await site.restore("--dry-run")).exit_code == 0
    assert not (site.directory / "new").exists()

    def copy_and_fail(wal):  # The copy is what a restore leaves behind when it is killed.
        shutil.copytree(site.directory / "new", site.directory / "restored-0")
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("holdfast_log.node.founding.NewWal.finish", copy_and_fail)
        assert "No space left" in (await site.restore()).output
    with pytest.raises(WrongDirectory, match="unfinished"):
        async with site.node("restored-0"):
            pass
    assert await site.restored() == {"first"}


async def test_clusters_that_share_a_url_never_write_into_one_history(site):
    async with site.node() as node:
        await flush(node)
    shutil.copytree(site.directory / "data", site.directory / "copy")
    async with site.node() as node:
        await write(node, "original")
        await flush(node)
        archive = node.backup.url
    async with site.node("copy") as node:
        await write(node, "diverged")
        await until(lambda: "new location" in getattr(node.backup.archivers.get(0), "problem", ""))
    async with site.node("founded-again") as node:
        await flush(node)
        other = node.backup.url
    ambiguous = await site.restore()
    assert (ambiguous.exit_code, archive in ambiguous.output, other in ambiguous.output) == (2, True, True)
    site.url = archive
    assert await site.restored() == {"original"}
