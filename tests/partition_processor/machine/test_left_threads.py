"""What does and does not end the wait for a run's threads. The transcripts show the wait itself."""

from __future__ import annotations

from itertools import count

import pytest

from holdfast_partition_processor.machine.namespaces import contents
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LEFT_THREADS_FORMAT, required_format
from holdfast_partition_processor.model.operations.namespace import CloseNamespace, Content, DeleteContent
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.names.namespaces import qualify
from tests.partition_processor.machine.frames import frame_of

RUN = bytes(range(24))
TABLES = (t.LOCKS, t.LEFT_THREADS, t.THREAD_WAITS)


class Partition:
    def __init__(self, format: int) -> None:
        self.storage, self._indexes, self._format = MemoryStorage(), count(1), format
        self._machine = StateMachine(self.storage, 0, 1)

    def apply(self, *commands: c.Command) -> None:
        self._machine.apply(next(self._indexes), c.Batch(self._format, 1_000, commands))


def after_a_run_with_a_thread(format: int = LEFT_THREADS_FORMAT, retention_ms: int = 0) -> Partition:
    partition, target = Partition(format), c.Target(qualify("shop", "product"), "set", "tea", c.HandlerType.EXCLUSIVE)
    frames = tuple(frame_of(words.split(), str) for words in ("thread 1", "output done", "end"))
    partition.apply(c.Invoke(RUN, target, b"", journal_retention_ms=retention_ms), c.Effects(RUN, 1, frames))
    return partition


def tables_with_rows(partition: Partition) -> tuple[t.Table[object], ...]:
    return tuple(table for table in TABLES if list(partition.storage.scan_groups(table, b"")))


def test_nothing_waits_until_the_upgrade_is_finished() -> None:
    assert tables_with_rows(after_a_run_with_a_thread(LEFT_THREADS_FORMAT - 1)) == ()
    response = c.InvocationResponse(c.ResponseSink(RUN, 1, 0), b"", threads=c.RunThreads.RUNNING)
    assert required_format(c.Ingest(1, 1, response)) == LEFT_THREADS_FORMAT


@pytest.mark.parametrize(
    ("command", "left"),
    [(c.Kill(RUN, parent=bytes(24)), TABLES), (c.Purge(RUN), TABLES), (c.Purge(RUN, erased_incarnation=1), ())],
    ids=["its caller is killed", "it is purged", "it is erased"],
)
def test_the_wait_outlasts_its_invocation_unless_that_is_erased(command: c.Command, left: tuple[object, ...]) -> None:
    partition = after_a_run_with_a_thread(retention_ms=1_000)
    partition.apply(command)
    assert tables_with_rows(partition) == left


@pytest.mark.parametrize(("namespace", "left"), [("shop", ()), ("other", TABLES)])
@pytest.mark.parametrize("retention_ms", [0, 1_000])
def test_the_wait_is_deleted_with_its_namespace(retention_ms: int, namespace: str, left: tuple[object, ...]) -> None:
    partition = after_a_run_with_a_thread(retention_ms=retention_ms)
    partition.apply(CloseNamespace("job_1", namespace))
    for content in Content:
        keys, _ = contents.find(partition.storage, namespace, content, b"")
        partition.apply(DeleteContent("job_1", namespace, content, tuple(keys)))
    assert tables_with_rows(partition) == left
