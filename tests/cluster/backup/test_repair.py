"""A running cluster replaces lost objects, and stops offering the times that it can't make restorable again."""

import json
import shutil

import pytest

from holdfast.log import LogClient
from holdfast_cluster.core.backup import recorder
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_log.node.replica import Replica
from tests.cluster.backup.site import Site, flush, shorten_retries, write
from tests.cluster.backup.test_record import address, metric
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, monkeypatch):
    shorten_retries(monkeypatch)
    monkeypatch.setattr(recorder, "PERIOD_SECONDS_MIN", 0.1)
    monkeypatch.setattr("holdfast_cluster.core.backup.archiver.REPAIR_SECONDS", 0)
    return Site(tmp_path)


async def write_three_chunks(node):
    """Add them to partition 0 and to the public log, and return the time after each."""
    times = []
    async with LogClient(address(node)[1]) as log:
        for number in range(3):
            await flush(node)
            await write(node, str(number))
            await log.append(b"%d" % number)
            times.append(await flush(node))
    return times


async def is_restorable(site, *arguments):
    result = await site.restore("--dry-run", *arguments)
    return (result.exit_code, "warning" in result.output) == (0, False)


async def offered_from(node):
    return format_time((await node.administration.servicer.backups.status()).restorable_from_ms)


@pytest.mark.parametrize("group", ["partition-0", "log-0"])
async def test_a_lost_chunk_is_uploaded_again_and_its_times_can_be_restored(site, group, monkeypatch):
    monkeypatch.setattr(Replica, "trim", lambda *_: None)  # Otherwise a write-back may drop the entries meanwhile.
    async with site.node() as node:
        times = await write_three_chunks(node)
        site.objects("log", group)[-2].unlink()
        await flush(node)
    assert await site.restored("--until", times[1]) == {"0", "1"}
    async with site.node("restored-0", url="") as node, LogClient(address(node)[1]) as log:
        assert [record.value for record in await log.read(0)] == [b"0", b"1"]


async def test_a_public_log_that_has_lost_its_snapshot_and_its_first_chunks_is_uploaded_again(site):
    async with site.node() as node:
        await write_three_chunks(node)
        for path in (*site.objects("log", "log-0")[:-1], *site.objects("snapshots", "log-0")):
            path.unlink()
        await flush(node)
        assert await is_restorable(site)


async def test_damage_that_verify_finds_is_replaced_and_its_times_are_no_longer_offered(site):
    async with site.node() as node:
        times = await write_three_chunks(node)
        site.objects("log")[-2].write_bytes(b"damaged")
        assert (await site.run("backup", "verify", *address(node))).exit_code == 1
        status = await node.administration.servicer.backups.status()
        assert status.problem or format_time(status.restorable_from_ms) > times[-1]
        await flush(node)
        assert (await is_restorable(site), await offered_from(node) > times[-1]) == (True, True)
        assert metric(node, "gaps_total") == 1
        await until(lambda: not list(site.directory.glob("backups/*/records/failed-*")))
    async with site.node() as node:
        await flush(node)
        assert await offered_from(node) > times[-1]


async def test_a_damaged_chunk_of_a_public_log_fails_the_backup_until_it_is_deleted(site):
    async with site.node() as node:
        await write_three_chunks(node)
        damaged = site.objects("log", "log-0")[-2]
        damaged.write_bytes(b"damaged")
        assert (await site.run("backup", "verify", site.url)).exit_code == 1
        response = await node.administration.servicer.backups.flush()
        while not (response.complete or response.status.problem):  # The request ended before its round.
            response = await node.administration.servicer.backups.flush()
        assert (response.complete, damaged.name in response.status.problem) == (False, True)
        damaged.unlink()
        await flush(node)
        assert await is_restorable(site)


async def test_times_before_an_old_object_that_verify_misses_are_no_longer_offered(site):
    async with site.node() as node:
        times = await write_three_chunks(node)
        archiver, old = node.backup.archivers[0], site.objects("log")[-2]
        first = archiver.snapshots[-1]
        archiver.repair(first.time_ms)
        await until(lambda: node.backup.recorder.record.groups[0].chain.snapshot != first)
        assert await offered_from(node) < times[0]
        shutil.move(old, site.directory)
        assert (await site.run("backup", "verify", "--all", *address(node))).exit_code == 1
        assert await offered_from(node) == format_time(archiver.snapshots[-1].time_ms)


@pytest.mark.parametrize("group", ["partition-0", "log-0"])
async def test_a_damaged_newest_chunk_that_verify_finds_fails_the_backup_until_it_is_deleted(site, group):
    async with site.node() as node:
        await write_three_chunks(node)
        assert (await site.run("backup", "verify", *address(node))).exit_code == 0
        damaged = site.objects("log", group)[-1]
        damaged.write_bytes(b"damaged")
        assert (await site.run("backup", "verify", *address(node))).exit_code == 1
        assert damaged.name in (await node.administration.servicer.backups.status()).problem
        damaged.unlink()
        await flush(node)
        assert await is_restorable(site)
        await until(lambda: not list(site.directory.glob("backups/*/records/failed-*")))
        await flush(node)
        assert "FAILED at" in (await site.run("backup", "status", *address(node))).output
        assert (await site.run("backup", "verify", *address(node))).exit_code == 0
        await flush(node)
        assert "FAILED at" not in (await site.run("backup", "status", *address(node))).output


async def restored_log(site, time):
    result = await site.restore("--dry-run", "--json", "--until", time)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["groups"][-1]


@pytest.mark.parametrize("lost", [-2, -1])
async def test_records_that_are_uploaded_again_keep_their_times_or_the_restore_says_so(site, lost):
    async with site.node() as node:
        times = await write_three_chunks(node)
        await flush(node)  # The record then covers the last time too.
        around = times[lost - 1], times[lost]
        before = [await restored_log(site, time) for time in around]
        chunk = site.objects("log", "log-0")[lost]
        chunk.unlink()
        await flush(node)
        assert [await restored_log(site, time) for time in around] == before
    chunk.unlink()
    async with site.node() as node:  # It has no memory of the times.
        latest = await flush(node)
    assert "times of some records are unknown" in (await site.restore("--dry-run", "--until", around[0])).output
    assert not (await restored_log(site, latest))["has_unknown_times"]
