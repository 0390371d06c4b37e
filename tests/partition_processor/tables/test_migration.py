"""Tables that earlier releases wrote, each in a process of its own, are read and migrated by this one."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys

import pytest

from holdfast_partition_processor.legacy import unchunked_rows
from holdfast_partition_processor.machine.invocation.queries import result_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.store import LmdbStore
from tests.system.harness.releases import code_of

CALLS = 200
OPEN = """
import asyncio, os, pathlib, signal, sys
try:
    from holdfast_partition_processor.model import command as c, tables as t
    from holdfast_partition_processor.machine.state_machine import StateMachine
    from holdfast_partition_processor.tables.store import LmdbStore
except ImportError:  # The first release has no folders.
    from holdfast_partition_processor import command as c, tables as t
    from holdfast_partition_processor.state_machine import StateMachine
    from holdfast_partition_processor.store import LmdbStore
store = LmdbStore.open(pathlib.Path(sys.argv[1]), partition=0)
"""
WRITE = f"""
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M  # This program runs on the earlier release.
commands = []
for number in range({CALLS}):
    id, value = bytes((number,)) * 24, b"%d" % number
    frames = [
        (M.RUN, pb.RunCommandMessage(result_completion_id=1)),
        (M.PROPOSE_RUN_COMPLETION, pb.ProposeRunCompletionMessage(result_completion_id=1, value=value)),
        (M.OUTPUT, pb.OutputCommandMessage(value=pb.Value(content=value))),
        (M.END, pb.EndMessage()),
    ][: 4 if number % 2 else 2]
    target = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)
    commands.append(c.Invoke(id, target, b"", journal_retention_ms=1000))
    commands.append(c.Effects(id, 1, tuple(c.StoredFrame(int(code), m.SerializeToString()) for code, m in frames)))
StateMachine(store, 0, 1).apply(1, c.Batch(c.FORMAT_VERSION, 1000, tuple(commands)))
asyncio.run(store.flush(1))
"""
MIGRATE_AND_DIE = """
from holdfast_partition_processor.legacy import unchunked_rows
from holdfast_partition_processor.tables.chunked_table import ChunkedTable
unchunked_rows.MOVED_ROWS_MAX = 50
async def main():
    store.put(t.META, b"", t.FORMAT, 3)
    await store.flush(2)
    # The next write-back is killed after it has deleted rows of the earlier layout, and before it writes their chunks.
    ChunkedTable.write = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
    await store.flush(3)
asyncio.run(main())
"""
READ = """
print(sum(len(list(store.scan(t.JOURNAL, group))) for group in store.scan_groups(t.JOURNAL, b"")))
"""


def run(program, directory, code=()):
    environment = os.environ | ({"PYTHONPATH": os.pathsep.join(code)} if code else {})
    command = [sys.executable, "-c", OPEN + program, str(directory)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)


def check_rows(store):
    for number in range(CALLS):
        id = bytes((number,)) * 24
        frames = [frame.raw for _, frame in store.scan(t.JOURNAL, id)]
        assert len(frames) == 3 + number % 2
        assert frames[store.get(t.COMPLETED_COMMANDS, id, (1).to_bytes(4, "big"))].endswith(b"%d" % number)
        result = result_of(store, store.get(t.INVOCATIONS, b"", id))
        assert (result and result.value) == (b"%d" % number if number % 2 else None)


@pytest.mark.needs("git history")
@pytest.mark.parametrize("release", ["bf1521d", "f877f6e"])
async def test_tables_of_an_earlier_release_migrate_across_a_kill(tmp_path, release, caplog, monkeypatch):
    code, directory = code_of(release, tmp_path), tmp_path / "tables"
    written = run(WRITE, directory, code)
    assert written.returncode == 0, written.stderr

    store = LmdbStore.open(directory, partition=0)
    check_rows(store)
    store.put(t.JOURNAL, bytes(24), bytes(4), store.get(t.JOURNAL, bytes(24), bytes(4)))
    await store.flush(1)
    await store.close()
    assert run(READ, directory, code).stdout == "700\n", "until format 3 is recorded, the node can be rolled back"

    assert run(MIGRATE_AND_DIE, directory).returncode == -signal.SIGKILL
    assert "has format 3" in run(READ, directory, code).stderr

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(unchunked_rows, "MOVED_ROWS_MAX", 200)
    store = LmdbStore.open(directory, partition=0)
    index, before = store.durable_index, await store.digest()
    assert index == 2
    while store.is_dirty:
        check_rows(store)
        index += 1
        await store.flush(index)
    check_rows(store)
    assert (await store.digest()).digest == before.digest
    assert "rows left" in caplog.messages[0]
    assert "are migrated" in caplog.messages[-1]
    await store.close()
