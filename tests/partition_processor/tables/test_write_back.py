"""Stopping a partition, and the write-backs, trimming and backpressure of a running one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from holdfast_log.types import Overloaded
from holdfast_partition_processor.leader.processor import PartitionStopped, ProcessorOptions
from holdfast_partition_processor.model.log_encoding import encode_batch
from holdfast_partition_processor.tables.memory_store import digest
from holdfast_partition_processor.tables.store import LmdbStore, StoreError, StoreFailed, StoreFull, StoreOptions
from holdfast_partition_processor.tables.write_back import WriteBackOptions
from tests.partition_processor.leader.fakes import FakeWaiter, invocation_id, invoke, output
from tests.partition_processor.leader.fixture import Fixture, leading
from tests.waiting import until

# ---------------------------------------------------------------- stopping


async def test_an_entry_of_a_newer_release_stops_the_partition_with_a_reason() -> None:
    f = leading()
    waiter = FakeWaiter()
    f.processor.wait_for(invocation_id(9), waiter)
    f.log.propose(encode_batch(1, [invoke(1)]))
    f.log.propose(b"\x93\x01\x02\x91\x92\xcd\x03\xe7\x01")  # a command with tag 999
    f.log.propose(encode_batch(1, [invoke(2)]))
    f.log.commit()
    assert f.processor.applied_index == 2
    with pytest.raises(PartitionStopped, match="partition 0 is stopped on this node: log entry can't be read"):
        f.processor.submit(invoke(3))
    assert [type(error) for error in waiter.errors] == [PartitionStopped]
    f.log.propose(encode_batch(1, [invoke(4)]))
    f.log.commit()
    assert f.processor.applied_index == 2
    await f.processor.close()


async def test_a_partition_that_stops_on_an_error_writes_nothing_back(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0)
    f = leading(store)
    f.log.propose(b"not a batch")
    f.log.commit()
    await f.processor.close()
    reopened = LmdbStore.open(tmp_path, partition=0)
    assert reopened.durable_index == 0
    await reopened.close()


async def test_closing_writes_the_tables_back_and_fails_the_waiters(tmp_path: Path) -> None:
    f = leading(LmdbStore.open(tmp_path, partition=0))
    waiter = FakeWaiter()
    f.processor.submit(invoke(1))
    await f.commit()
    f.processor.wait_for(invocation_id(1), waiter)
    await f.processor.close()
    assert [str(error) for error in waiter.errors] == ["partition 0 is stopped on this node: it is closing"]
    assert f.invokers[-1].closed
    store = LmdbStore.open(tmp_path, partition=0)
    assert store.durable_index == 2
    again = Fixture(store, entries=f.log.entries)
    again.log.run()
    assert again.started() == [invocation_id(1)]
    await again.processor.close()


# ---------------------------------------------------------------- write-backs


async def test_the_log_is_trimmed_to_the_durable_index_minus_a_tail(tmp_path: Path) -> None:
    options = ProcessorOptions(write_back=WriteBackOptions(seconds=0.01, log_tail_entries=3))
    f = leading(LmdbStore.open(tmp_path, partition=0), options)
    for number in range(10):
        f.processor.submit(invoke(number))
        await f.commit()
    await until(lambda: f.processor.durable_index == 11)
    assert f.log.trimmed == 8
    await f.processor.close()


async def test_nothing_is_written_when_nothing_changed(tmp_path: Path) -> None:
    options = ProcessorOptions(write_back=WriteBackOptions(seconds=0.02))
    f = leading(LmdbStore.open(tmp_path, partition=0), options)
    await asyncio.sleep(0.1)
    assert f.processor.durable_index == 0
    await f.processor.close()


async def test_large_changes_are_written_back_immediately(tmp_path: Path) -> None:
    options = ProcessorOptions(write_back=WriteBackOptions(seconds=600, pending_bytes=1000))
    f = leading(LmdbStore.open(tmp_path, partition=0), options)
    f.processor.submit(invoke(1))
    await f.commit()
    await until(lambda: f.processor.durable_index == 2)
    await f.processor.close()


async def test_save_covers_all_earlier_entries_while_more_are_applied(tmp_path: Path) -> None:
    f = leading(LmdbStore.open(tmp_path, partition=0), ProcessorOptions(write_back=WriteBackOptions(seconds=600)))
    f.processor.submit(invoke(1))
    await f.commit()
    first = asyncio.create_task(f.processor.save())
    await asyncio.sleep(0)  # Let the write-back start.
    f.processor.submit(invoke(2))
    await f.commit()
    async with asyncio.timeout(60):
        assert await f.processor.save() == f.processor.durable_index == 3
        assert await first >= 2
        assert await f.processor.save() == 3, "nothing new"
    await f.processor.close()


async def test_save_reports_a_full_disk_and_a_closed_partition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = LmdbStore.open(tmp_path, partition=0, options=StoreOptions(retry_seconds_min=0.01))
    f = leading(store, ProcessorOptions(write_back=WriteBackOptions(seconds=600)))
    write = store._file.write

    def full(*_: object) -> None:
        raise StoreFull("no room")

    monkeypatch.setattr(store._file, "write", full)
    async with asyncio.timeout(60):
        with pytest.raises(StoreFull, match="no room"):
            await f.processor.save()
        monkeypatch.setattr(store._file, "write", write)
        assert await f.processor.save() == 1
    await f.processor.close()
    with pytest.raises(PartitionStopped, match="it is closed"):
        await f.processor.save()


async def test_new_work_is_refused_when_the_tables_disk_falls_behind(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0, options=StoreOptions(overlay_bytes_max=1000))
    f = leading(store)
    f.processor.submit(invoke(1))
    await f.commit()
    with pytest.raises(Overloaded, match=r"bytes behind, limit 1000"):
        f.processor.submit(invoke(2))
    f.invokers[-1].host.submit(output(f.invokers[-1].started[0]))
    await f.commit()
    await until(lambda: store.pending_bytes == 0)
    f.processor.submit(invoke(2))
    await f.processor.close()


async def test_a_disk_that_fails_is_fatal_and_nothing_is_acknowledged_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbStore.open(tmp_path, partition=0)

    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(store._file, "write", fail)
    f = leading(store, ProcessorOptions(write_back=WriteBackOptions(seconds=0.01)))
    waiter = FakeWaiter()
    f.processor.submit(invoke(1))
    await f.commit()
    f.processor.wait_for(invocation_id(1), waiter)
    await until(lambda: bool(f.fatal))
    assert isinstance(f.fatal[0], StoreFailed)
    assert len(waiter.errors) == 1
    with pytest.raises(PartitionStopped, match="Input/output error"):
        f.processor.submit(invoke(2))
    await f.processor.close()


async def test_tables_that_are_ahead_of_the_log_are_refused(tmp_path: Path) -> None:
    store = LmdbStore.open(tmp_path, partition=0)
    await store.flush(7)
    with pytest.raises(StoreError, match="have applied entry 7, but the log ends at 0"):
        Fixture(store)
    await store.close()


async def test_the_leader_applies_what_a_follower_decodes(tmp_path: Path) -> None:
    f = leading(LmdbStore.open(tmp_path, partition=0))
    for number in range(20):
        f.processor.submit(invoke(number, at_ms=50_000 if number % 3 else 0))
        await f.commit()
    follower = Fixture(entries=f.log.entries)
    follower.log.replay()
    assert digest(follower.store) == digest(f.store)
    await f.processor.close()
