"""How a partition counts the runs of keys, derives callees' ids, and takes the records that a restore has lost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.invocation import references
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StartAttempt
from holdfast_partition_processor.model.cluster.history import start_new_history
from holdfast_partition_processor.model.ids import derived_fresh_id, record_fresh_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M

DAY_MS = 86_400_000
TARGET = c.Target("payments", "charge", None, c.HandlerType.SERVICE)
KEY, NEIGHBOUR, OTHER_NEIGHBOUR = (bytes(12) + bytes([number]) * 12 for number in (1, 2, 3))
"""The ids of keys that share a row of RUN_COUNTS."""
PRODUCER = b"p" * 16


class Partition:
    def __init__(self, index: int = 0, format: int = c.FORMAT_VERSION) -> None:
        self.storage, self.index, self.format, self.now_ms = MemoryStorage(), index, format, 20_000 * DAY_MS

    def apply(self, *commands: c.Command) -> list[Invocation]:
        """Return the invocations for which an attempt starts."""
        self.index += 1
        actions = StateMachine(self.storage, 0, 1).apply(self.index, c.Batch(self.format, self.now_ms, commands))
        return [action.invocation for action in actions if isinstance(action, StartAttempt)]

    def start(self, id: bytes) -> Invocation:
        [row] = self.apply(c.Invoke(id, TARGET, b"", idempotency_key="k", journal_retention_ms=1))
        return row

    def call(self, row: Invocation, number: int = 1, task: int = 0, target: c.Target = TARGET) -> Invocation:
        message = pb.CallCommandMessage(
            service_name=target.service, handler_name=target.handler, invocation_id_notification_idx=number,
            result_completion_id=number + 1, task=task,
        )  # fmt: skip
        frame = c.StoredFrame(M.CALL, message.SerializeToString(), c.ResolvedCall(target, 0, DAY_MS))
        [callee] = self.apply(c.Effects(row.id, row.attempt, (frame,)))
        return callee

    def checkpoint(self, row: Invocation) -> Invocation:
        frame = c.StoredFrame(M.CHECKPOINT, ep.Checkpoint().SerializeToString())
        [row] = self.apply(c.Effects(row.id, row.attempt, (frame,)))
        return row

    def run(self, id: bytes) -> tuple[int, bytes]:
        """Run a key and purge it. Return its random seed and its callee's id."""
        row = self.start(id)
        callee = self.call(row)
        self.apply(c.Kill(id), c.Purge(id))
        return row.random_seed, callee.id

    def restore(self) -> None:
        start_new_history(self.storage, 1, self.now_ms)
        self.index += 1_000

    def ingest(self, offsets: range) -> list[int]:
        """Send records, and return the offsets of those that start an invocation."""
        started = []
        for offset in offsets:
            invoke = c.Invoke(record_fresh_id(PRODUCER, offset), TARGET, b"")
            if self.apply(c.Ingest(PRODUCER, offset + 1, invoke), c.Kill(invoke.id)):
                started.append(offset)
        return started


@pytest.mark.parametrize("kept", range(3))
def test_runs_after_the_restored_time_get_the_references_that_they_had(kept: int) -> None:
    original, restored = Partition(), Partition()
    runs = [original.run(KEY) for _ in range(3)]
    assert len({seed for seed, _ in runs}) == len({callee for _, callee in runs}) == 3
    for _ in range(kept):
        restored.run(KEY)
    restored.restore()
    restored.run(NEIGHBOUR)
    assert [restored.run(KEY) for _ in range(kept, 3)] == runs[kept:]


def test_a_key_whose_count_was_dropped_still_gets_new_references() -> None:
    partition = Partition()
    runs = [partition.run(KEY) for _ in range(3)]
    [(_, before)] = partition.storage.scan(t.RUN_COUNTS, b"")
    partition.now_ms += (references.COUNT_RETENTION_DAYS + 1) * DAY_MS
    partition.run(NEIGHBOUR)
    [(_, after)] = partition.storage.scan(t.RUN_COUNTS, b"")
    assert len(after) == len(before), "the old entry was dropped"
    assert partition.run(KEY) not in runs


def test_no_count_is_dropped_while_lost_work_is_sent_again() -> None:
    original, restored = Partition(), Partition()
    for partition in (original, restored):
        partition.run(NEIGHBOUR)
        partition.now_ms += references.COUNT_RETENTION_DAYS * DAY_MS
    lost = original.run(KEY)
    restored.restore()
    restored.now_ms += DAY_MS
    restored.run(OTHER_NEIGHBOUR)
    assert restored.run(KEY) == lost


def test_an_invocation_from_format_3_keeps_its_rule_until_its_next_checkpoint() -> None:
    def upgraded(entries_before_checkpoint: int) -> tuple[int, bytes]:
        partition = Partition(format=3)
        row = partition.start(KEY)
        partition.format = c.FORMAT_VERSION
        assert partition.call(row, 5).id == KEY[:8] + derived_fresh_id(KEY, 5, row.incarnation)[8:]
        assert row.random_seed == 0
        partition.index += entries_before_checkpoint
        row = partition.checkpoint(row)
        return row.random_seed, partition.call(row).id

    assert upgraded(0) == upgraded(7)


def test_entries_of_format_3_count_no_runs() -> None:
    partition = Partition(format=3)
    assert [partition.run(KEY)[0] for _ in range(2)] == [0, 0]
    assert not list(partition.storage.scan(t.RUN_COUNTS, b""))


def test_callees_are_distinct_whatever_tasks_an_app_names() -> None:
    partition = Partition()
    row = partition.start(KEY)
    tasks = [0, 7, 0, 7, 1 << 48, 2**64 - 1, 2**64 - 1]
    assert len({partition.call(row, 1 + 2 * n, task).id for n, task in enumerate(tasks)}) == len(tasks)


def test_repeated_work_that_calls_another_handler_gets_another_reference() -> None:
    first, second = Partition(), Partition()
    refund = replace(TARGET, handler="refund")
    assert first.call(first.start(KEY)).id != second.call(second.start(KEY), target=refund).id


def test_a_callee_that_a_restart_calls_again_makes_new_calls() -> None:
    """Its first calls may have been undone since, so their results must not be reused."""
    partition = Partition()
    row = partition.start(KEY)
    callee = partition.call(row)
    first = partition.call(callee)
    partition.apply(c.Kill(KEY))
    restart = c.RestartInvocation(KEY, KEY[:8] + b"n" * 16, 2, calls=((2, c.ResolvedCall(TARGET)),))
    [again] = [each for each in partition.apply(restart) if each.id == callee.id]
    assert partition.call(again).id != first.id


def test_a_producer_can_fill_the_gaps_that_it_left_after_restores() -> None:
    partition = Partition()
    partition.ingest(range(10))
    partition.restore()
    partition.ingest(range(20, 25))
    partition.restore()
    partition.ingest(range(30, 40, 2))
    assert partition.ingest(range(15)) == [*range(10, 15)]
    assert partition.ingest(range(41)) == [*range(15, 20), *range(25, 30), 39, 40]
    assert partition.ingest(range(41)) == []


def test_a_producer_that_the_restored_cluster_never_saw_can_fill_its_gap() -> None:
    partition = Partition()
    partition.restore()
    partition.ingest(range(3, 5))
    assert partition.ingest(range(5)) == [0, 1, 2]


def test_without_a_restore_lower_offsets_are_duplicates() -> None:
    partition = Partition()
    partition.ingest(range(3, 5))
    assert partition.ingest(range(5)) == []
