"""What stays of the earlier runs of an invocation, and that a purge removes all of it."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.invocation.queries import result_value
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.model.limits.gathering import GatherRule, Verdict
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_FIRST_AWAKEABLE

RUN = c.Invoke(
    workflow_id("orders", "o"),
    c.Target("orders", "place", "o", c.HandlerType.WORKFLOW_RUN),
    pb.InputCommandMessage(value=pb.Value(content=b"Ada")).SerializeToString(),
    completion_retention_ms=50_000,
    journal_retention_ms=50_000,
)


class Partition:
    def __init__(self) -> None:
        self.storage = MemoryStorage()
        self._machine = StateMachine(self.storage, 0, 1)
        self._index = 0

    def apply(self, *commands: c.Command) -> None:
        for command in commands:
            self._index += 1
            self._machine.apply(self._index, c.Batch(c.FORMAT_VERSION, 1_000 + self._index, (command,)))

    def rows(self) -> list[Invocation]:
        return [row for _, row in self.storage.scan(t.INVOCATIONS, b"")]


def test_a_purge_reaches_the_runs_that_an_earlier_run_has_replaced() -> None:
    partition = Partition()
    partition.apply(RUN, c.Kill(RUN.id))
    for _ in range(2):
        partition.apply(c.ResetInvocation(RUN.id, _own_row(partition).incarnation), c.Kill(RUN.id))
        partition.apply(replace(RUN, reruns_failed=True), c.Kill(RUN.id))
    assert len(partition.rows()) == 5
    partition.apply(c.Purge(RUN.id))
    assert partition.rows() == []
    assert list(partition.storage.scan(t.TIMERS, b"")) == []


def test_purging_a_journal_deletes_the_answers_that_were_kept_for_a_reset() -> None:
    partition = Partition()
    answer = pb.Notification(signal_id=SIGNAL_FIRST_AWAKEABLE, value=pb.Value(content=b"private"))
    partition.apply(RUN, c.Kill(RUN.id), c.NotifySignal(RUN.id, answer.SerializeToString()))
    assert len(list(partition.storage.scan(t.OUTPUT, t.sortable_id(RUN.id)))) == 1
    partition.apply(c.Purge(RUN.id, journal_only=True))
    assert list(partition.storage.scan(t.OUTPUT, t.sortable_id(RUN.id))) == []


def test_the_earlier_run_of_an_item_of_a_batch_has_its_result() -> None:
    partition = Partition()
    flow = Flow(gather=GatherRule("index/add", max_wait_ms=1_000, batch=2, batch_bytes=100))
    partition.apply(replace(RUN, target=c.Target("index", "add", None, c.HandlerType.SERVICE), flow=flow))
    item = _own_row(partition)
    assert item.membership is not None
    partition.apply(c.GatheringVerdict(item.id, item.membership.ticket, Verdict.END, value=b"added"))
    partition.apply(c.ResetInvocation(item.id, item.incarnation, force=True))
    [earlier] = [row for row in partition.rows() if row.earlier_run_of]
    assert result_value(partition.storage, earlier) == b"added"


def _own_row(partition: Partition) -> Invocation:
    return next(row for row in partition.rows() if row.id == RUN.id)
