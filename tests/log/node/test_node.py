"""A single node's log as its consumers see it: durable before delivery and in order, across restarts and faults."""

from __future__ import annotations

import asyncio
import errno
import random
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from holdfast_log import (
    PAYLOAD_BYTES_MAX,
    DirectoryInUse,
    Entry,
    EntryKind,
    FormatTooNew,
    LogBehind,
    LogClosed,
    LogNode,
    LogOptions,
    NodeIdentity,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    Trimmed,
    WrongDirectory,
)
from holdfast_log.raft.raft_log import SafetyViolation
from holdfast_log.runtime.files import read_file
from holdfast_log.simulated_disk import SimulatedDisk, keep_some_sectors
from tests.log.support import DIRECTORY, IDENTITY, WAIT_SECONDS, OpenNode, StallingDisk, crash, open_node, small_options
from tests.waiting import until

# ------------------------------------------------------------ order and durability


async def test_a_consumer_sees_leadership_then_the_empty_entry_then_the_proposals() -> None:
    node = await open_node(SimulatedDisk())
    assert node.log.group(0).propose(b"one") == (1, 2)
    await until(lambda: len(node.consumers[0].entries) == 2)
    assert node.consumers[0].calls == ["leader 1", "committed 1-1", "committed 2-2"]
    assert [(e.term, e.index, e.kind, e.payload) for e in node.consumers[0].entries] == [
        (1, 1, EntryKind.EMPTY, b""),
        (1, 2, EntryKind.NORMAL, b"one"),
    ]
    await node.log.close()


async def test_all_groups_share_one_flush_with_one_fdatasync() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk, partitions=20, options=small_options(1 << 20))
    before = disk.calls.copy()
    for partition in range(20):
        for number in range(50):
            node.log.group(partition).propose(b"%d" % number)
    await until(lambda: all(len(consumer.payloads) == 50 for consumer in node.consumers))
    assert disk.calls - before == {"pwritev": 1, "fdatasync": 1}
    await node.log.close()


async def test_proposals_during_a_flush_share_the_next_flush() -> None:
    disk = StallingDisk()
    node = await open_node(disk, options=small_options(1 << 20))
    before = node.log.flushes
    group = node.log.group(0)
    disk.unblocked.clear()
    group.propose(b"first")
    await asyncio.sleep(0)
    assert not group.writable
    group.propose(b"second")
    await asyncio.sleep(0)
    for number in range(20):
        group.propose(b"%d" % number)
        await asyncio.sleep(0)
    assert node.consumers[0].payloads == []
    disk.unblocked.set()
    await until(lambda: len(node.consumers[0].payloads) == 22)
    assert node.log.flushes - before == 2
    assert node.consumers[0].payloads[:2] == [b"first", b"second"]
    await until(lambda: "writable" in node.consumers[0].calls)
    await node.log.close()


async def test_on_writable_is_called_after_pending_input_is_read() -> None:
    """That input then joins the next flush too; an extra entry costs as much as several calls within one."""
    disk = StallingDisk()
    node = await open_node(disk)
    loop, calls = asyncio.get_running_loop(), node.consumers[0].calls
    node.consumers[0].on_entries = lambda _: loop.call_soon(loop.call_soon, calls.append, "read")
    disk.unblocked.clear()
    node.log.group(0).propose(b"first")
    await asyncio.sleep(0)
    assert not node.log.group(0).writable
    disk.unblocked.set()
    await until(lambda: "writable" in calls)
    assert calls[-3:] == ["committed 2-2", "read", "writable"]
    await node.log.close()


async def test_a_hanging_disk_does_not_block_the_event_loop() -> None:
    disk = StallingDisk()
    node = await open_node(disk, options=small_options(1 << 20))
    for number in range(100):
        await node.append(0, b"%d" % number)
    disk.unblocked.clear()
    node.log.group(0).propose(b"waits")
    for _ in range(10):
        await asyncio.sleep(0.001)
    assert node.consumers[0].payloads[-1] == b"99"
    disk.unblocked.set()
    await until(lambda: node.consumers[0].payloads[-1] == b"waits")
    await node.log.close()


async def test_a_group_blocked_by_another_groups_flush_is_notified_when_writable() -> None:
    disk = StallingDisk()
    node = await open_node(disk, partitions=2, options=small_options(1 << 20))
    disk.unblocked.clear()
    for _ in range(2):
        node.log.group(0).propose(b"busy")
        await asyncio.sleep(0)
    assert not node.log.group(1).writable
    disk.unblocked.set()
    await until(lambda: "writable" in node.consumers[1].calls)
    assert "writable" not in node.consumers[0].calls, "this group never checked writable"
    await node.log.close()


async def test_no_entry_is_delivered_before_its_fdatasync(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    node = await open_node(disk)
    synced_at: list[int] = []

    def on_entries(entries: Sequence[Entry]) -> None:
        synced_at.append(disk.calls["fdatasync"])
        assert not any(file.unsynced for file in disk._names.values())

    node.consumers[0].on_entries = on_entries
    before = disk.calls["fdatasync"]
    for number in range(10):
        await node.append(0, b"%d" % number)
    assert synced_at == [before + number for number in range(1, 11)]
    await node.log.close()


@pytest.mark.parametrize("seed", range(8))
async def test_delivered_entries_survive_power_cuts_at_any_time(seed: int) -> None:
    """The node dies with flushes in flight; every entry that a consumer saw is delivered again, unchanged."""
    rng = random.Random(seed)
    disk = SimulatedDisk()
    seen: list[dict[int, Entry]] = [{}, {}]
    for _ in range(6):
        node = await open_node(disk, partitions=2)
        for partition in (0, 1):
            entries = node.consumers[partition].entries
            assert [entry.index for entry in entries] == list(range(1, len(entries) + 1))
            for index, entry in seen[partition].items():
                assert entries[index - 1] == entry
        for _ in range(rng.randrange(30)):
            node.log.group(rng.randrange(2)).propose(rng.randbytes(rng.randrange(900)))
            if rng.random() < 0.5:
                await asyncio.sleep(rng.random() / 1000)
        for partition in (0, 1):
            seen[partition] = {entry.index: entry for entry in node.consumers[partition].entries}
        await cut_power(node, disk, rng)


@pytest.mark.parametrize("seed", range(8))
async def test_retiring_segments_removes_trimmed_entries_and_loses_none_in_a_power_cut(seed: int) -> None:
    disk, rng = SimulatedDisk(), random.Random(seed)
    node = await open_node(disk, partitions=2)
    for _ in range(30):
        await node.append(0, b"erased")
        await node.append(1, rng.randbytes(900))
    trimmed = node.log.group(0).last_index
    node.log.group(0).trim_now(trimmed)
    await until(lambda: node.log.group(0).first_index > trimmed)
    await until(node.log.retire_segments)
    for _ in range(seed):
        node.log.group(1).propose(rng.randbytes(900))
        await asyncio.sleep(rng.random() / 1000)
    seen = list(node.consumers[1].entries)
    await cut_power(node, disk, rng)

    node = await open_node(disk, partitions=2, applied=(trimmed, 0))
    await until(node.log.retire_segments)
    await until(node.log.poll_retirement)
    await crash(node, disk)
    journal = f"{DIRECTORY}/journal"
    assert not any(b"erased" in read_file(disk, f"{journal}/{name}") for name in disk.list_directory(journal))
    node = await open_node(disk, partitions=2, applied=(trimmed, 0))
    await until(lambda: len(node.consumers[1].entries) >= len(seen))
    assert node.consumers[1].entries[: len(seen)] == seen
    await node.log.close()


async def cut_power(node: OpenNode, disk: SimulatedDisk, rng: random.Random) -> None:
    """Cut the power immediately. Any further IO of the worker threads fails, as on a machine that is off."""
    disk.crash(keep_some_sectors(rng), keep_names=rng.random() < 0.5)
    disk.fail_next("pwritev", errno.EIO, 100)
    disk.fail_next("fdatasync", errno.EIO, 100)
    node.log._housekeeper.stopped = True
    node.log._flush_worker.stop()
    node.log._segment_worker.stop()
    disk._faults.clear()
    disk.crash(keep_some_sectors(rng))
    await asyncio.sleep(0)


async def test_a_stopped_group_with_unwritten_entries_does_not_block_the_node() -> None:
    node = await open_node(SimulatedDisk(), partitions=2)
    group = node.log.group(0)
    group.propose(b"not written yet")
    group.stop(SafetyViolation("another leads in this term"))
    await node.append(1, b"the others go on")
    async with asyncio.timeout(WAIT_SECONDS):
        await node.log.close()


# ------------------------------------------------------------ restart


async def test_delivery_resumes_after_the_applied_index_on_restart() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk, partitions=2)
    await node.append(0, b"one", b"two", b"three")
    await node.append(1, b"other")
    await node.log.close()
    node = await open_node(disk, partitions=2, applied=[2, 0])
    assert node.consumers[0].payloads == [b"two", b"three"]
    assert node.consumers[1].payloads == [b"other"]
    assert [entry.index for entry in node.consumers[0].entries] == [3, 4, 5]
    assert node.log.group(0).term == 2
    assert node.log.group(0).propose(b"four") == (2, 6)
    await node.log.close()


async def test_a_long_log_is_replayed_in_batches() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk)
    payloads = [bytes([number]) * 500 for number in range(100)]
    await node.append(0, *payloads)
    await crash(node, disk)
    node = await open_node(disk, options=small_options(replay_batch_bytes=2000))
    assert node.consumers[0].payloads == payloads
    assert len([call for call in node.consumers[0].calls if call.startswith("committed")]) > 20
    await node.log.close()


async def test_tables_that_are_ahead_of_the_log_are_refused() -> None:
    with pytest.raises(LogBehind, match="have applied entry 9, but the log ends at 0"):
        await open_node(SimulatedDisk(), applied=[9])


async def test_tables_that_need_trimmed_entries_are_refused() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk)
    await node.append(0, b"one", b"two")
    node.log.group(0).trim(3)
    await node.append(0, b"three")
    assert node.log.group(0).first_index == 4
    await node.log.close()
    with pytest.raises(Trimmed, match="index 3 was trimmed, the log starts at 4"):
        await open_node(disk, applied=[2])


async def test_close_makes_all_proposals_durable() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk)
    payloads = [bytes([number]) * 3000 for number in range(20)]
    for payload in payloads:
        node.log.group(0).propose(payload)
    await node.log.close()
    disk.crash()
    node = await open_node(disk)
    assert node.consumers[0].payloads == payloads
    await node.log.close()
    with pytest.raises(LogClosed):
        node.log.group(0).propose(b"too late")


# ------------------------------------------------------------ segments


async def test_the_wal_stays_small_while_consumers_trim() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk, partitions=2)
    for _ in range(60):
        await node.append(0, bytes(3000))
        node.log.group(0).trim(node.consumers[0].entries[-1].index)
    await until(lambda: node.log.wal.segment_count <= 2)
    assert len([path for path in disk.paths() if path.endswith(".segment")]) <= 4
    assert node.failures == []
    await node.log.close()


async def test_an_idle_partition_does_not_pin_old_segments() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk, partitions=2)
    await node.append(1, b"never trimmed")
    for _ in range(60):
        await node.append(0, bytes(3000))
        node.log.group(0).trim(node.consumers[0].entries[-1].index)
    assert "/data/journal/0000000000000001.segment" not in disk.paths()
    await crash(node, disk)
    node = await open_node(disk, partitions=2, applied=[node.consumers[0].entries[-1].index, 0])
    assert node.consumers[1].payloads == [b"never trimmed"]
    await node.log.close()


async def test_an_entry_larger_than_a_segment_is_stored() -> None:
    disk = SimulatedDisk()
    node = await open_node(disk)
    large = random.Random(2).randbytes(300_000)
    await node.append(0, b"before", large, b"behind")
    await crash(node, disk)
    node = await open_node(disk)
    assert node.consumers[0].payloads == [b"before", large, b"behind"]
    await node.log.close()


# ------------------------------------------------------------ refused proposals


async def test_proposals_are_refused_before_the_start_and_when_too_large() -> None:
    node = await open_node(SimulatedDisk(), start=False)
    with pytest.raises(NotLeader, match="does not lead partition 0; its leader is not known"):
        node.log.group(0).propose(b"early")
    with pytest.raises(PayloadTooLarge, match=f"the limit is {PAYLOAD_BYTES_MAX}"):
        node.log.group(0).propose(bytes(PAYLOAD_BYTES_MAX + 1))
    await node.log.close()


async def test_uncommitted_bytes_are_limited_without_losing_accepted_entries() -> None:
    options = small_options(1 << 20, uncommitted_bytes_soft=1000, uncommitted_bytes_max=5000)
    node = await open_node(SimulatedDisk(), options=options)
    group = node.log.group(0)
    for _ in range(5):
        group.propose(bytes(1000))
    assert not group.writable
    with pytest.raises(Overloaded, match="5000 uncommitted bytes, 1 more would exceed 5000"):
        group.propose(b"x")
    await until(lambda: "writable" in node.consumers[0].calls)
    assert group.writable
    await node.append(0, b"x")
    assert len(node.consumers[0].payloads) == 6
    await node.log.close()


# ------------------------------------------------------------ directory identity and lock


async def test_two_nodes_on_one_directory_are_refused(tmp_path: Path) -> None:
    node = await open_node(None, directory=tmp_path)
    with pytest.raises(DirectoryInUse, match=f"another process uses the data directory {tmp_path}"):
        await open_node(None, directory=tmp_path)
    await node.log.close()
    node = await open_node(None, directory=tmp_path)
    await node.log.close()


async def test_another_process_on_the_directory_is_refused(tmp_path: Path) -> None:
    node = await open_node(None, directory=tmp_path)
    program = (
        "import asyncio, pathlib, sys; from holdfast_log import *\n"
        "asyncio.run(LogNode.open(pathlib.Path(sys.argv[1]), "
        "identity=NodeIdentity('test-cluster', 'node-1'), partitions=1))"
    )
    other = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, check=False
    )
    assert other.returncode != 0
    assert "DirectoryInUse: another process uses the data directory" in other.stderr.replace("holdfast_log.types.", "")
    await node.log.close()


@pytest.mark.parametrize(
    ("identity", "partitions", "words"),
    [
        (
            NodeIdentity("other", "node-1"),
            2,
            "holds data of cluster 'test-cluster', this node is configured as 'other'",
        ),
        (NodeIdentity("test-cluster", "node-2"), 2, "holds data of node 'node-1', this node is configured as 'node-2'"),
        (IDENTITY, 4, "holds data of 2 partitions, this node is configured for 4"),
        (
            NodeIdentity("test-cluster", "node-1", ("node-2", "node-3")),
            2,
            "'node-1' has founded alone, .* for one with node-2, node-3",
        ),
    ],
)
async def test_the_directory_of_another_node_is_refused(identity: NodeIdentity, partitions: int, words: str) -> None:
    disk = SimulatedDisk()
    node = await open_node(disk, partitions=2)
    await node.log.close()
    with pytest.raises(WrongDirectory, match=words):
        await open_node(disk, identity=identity, partitions=partitions)
    node = await open_node(disk, partitions=2)  # the directory is unchanged and its lock was released
    await node.log.close()


@pytest.mark.parametrize(
    ("content", "error", "words"),
    [
        (b'{"format": 7, "shape": "unknown"}', FormatTooNew, "has format 7, this release knows up to 1"),
        (b"not json", WrongDirectory, "identity.json can't be read as a node's identity"),
        (b'{"format": 1}', WrongDirectory, "identity.json can't be read as a node's identity"),
    ],
)
async def test_a_directory_of_a_newer_release_is_refused(content: bytes, error: type[Exception], words: str) -> None:
    disk = SimulatedDisk()
    disk.pwritev(disk.create(f"{DIRECTORY}/identity.json"), [content], 0)
    with pytest.raises(error, match=words):
        await LogNode.open(DIRECTORY, identity=IDENTITY, partitions=1, disk=disk)


@pytest.mark.parametrize("name", ["", "x" * 201])
def test_names_have_limits(name: str) -> None:
    with pytest.raises(ValueError, match="must have 1 to 200 bytes"):
        NodeIdentity("cluster", name)


def test_options_have_limits() -> None:
    with pytest.raises(ValueError, match="segment_bytes must be at least 4096, not 100"):
        LogOptions(segment_bytes=100)
