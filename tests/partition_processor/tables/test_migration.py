"""The recorded tables of formats 1 and 2 are read, and are migrated into chunks."""

from __future__ import annotations

import logging
import signal
import subprocess
import sys

import pytest

from holdfast_partition_processor.legacy import unchunked_rows
from holdfast_partition_processor.machine.invocation.queries import result_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.store import LmdbStore
from tests.stored_data.archives import unpack
from tests.stored_data.contents import archive_of

MIGRATE_AND_DIE = """
import asyncio, os, pathlib, signal, sys
from holdfast_partition_processor.legacy import unchunked_rows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.chunked_table import ChunkedTable
from holdfast_partition_processor.tables.store import LmdbStore
store = LmdbStore.open(pathlib.Path(sys.argv[1]), partition=0)
unchunked_rows.MOVED_ROWS_MAX = 5
async def main():
    store.put(t.META, b"", t.FORMAT, 3)
    await store.flush(store.durable_index + 1)
    # The next write-back is killed after it has deleted rows of the earlier layout, and before it writes their chunks.
    ChunkedTable.write = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
    await store.flush(store.durable_index + 1)
asyncio.run(main())
"""


def read_rows(store):
    """Return the journal, the completions and the result of each invocation."""
    rows = {}
    for id, row in store.scan(t.INVOCATIONS, b""):
        journal = [frame.raw for _, frame in store.scan(t.JOURNAL, id)]
        assert row.journal_purged or len(journal) == row.journal_length
        rows[id] = journal, dict(store.scan(t.COMPLETED_COMMANDS, id)), result_of(store, row)
    return rows


@pytest.mark.slow
@pytest.mark.parametrize("name", ["format-1", "format-2"])
async def test_tables_of_an_earlier_release_migrate_across_a_kill(tmp_path, name, caplog, monkeypatch):
    unpack(archive_of(name), tmp_path)
    directory = tmp_path / "data" / "partitions" / "0"
    store = LmdbStore.open(directory, partition=0)
    index, rows = store.durable_index, read_rows(store)
    assert all(any(each[column] for each in rows.values()) for column in range(3)), "all three tables have rows"
    assert not store.is_migrating, "the layout stays until a later format is recorded"
    await store.close()

    command = [sys.executable, "-c", MIGRATE_AND_DIE, str(directory)]
    assert subprocess.run(command, check=False, timeout=60).returncode == -signal.SIGKILL  # noqa: ASYNC221

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(unchunked_rows, "MOVED_ROWS_MAX", 10)
    store = LmdbStore.open(directory, partition=0)
    assert (store.durable_index, store.is_migrating) == (index + 1, True)
    before = await store.digest()
    while store.is_dirty:
        assert read_rows(store) == rows
        await store.flush(store.durable_index + 1)
    assert read_rows(store) == rows
    assert (await store.digest()).digest == before.digest
    assert "rows left" in caplog.messages[0]
    assert "are migrated" in caplog.messages[-1]
    await store.close()
