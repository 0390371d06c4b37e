"""Failed work and unconsumed messages in the tables: across formats, under the node's settings, and in a deletion."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import _defaults
from holdfast_partition_processor.catalog.catalog import DAY_MS, Catalog
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.operations.failed_work import SetFailureRules
from holdfast_partition_processor.model.operations.namespace import CloseNamespace, Content, DeleteContent
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.namespaces import qualify

SERVICE = qualify("eu", "orders")
TARGET = c.Target(SERVICE, "place", "o", c.HandlerType.WORKFLOW_RUN)
RUN = c.Invoke(workflow_id(SERVICE, "o"), TARGET, b"", completion_retention_ms=DAY_MS, journal_retention_ms=DAY_MS)
OTHER_INPUT = replace(RUN, input=pb.InputCommandMessage(value=pb.Value(content=b"2")).SerializeToString(), by_id=b"2")
FAILS = (RUN, c.EditState(SERVICE, "o", ((b"note", b"1"),), (), replace=False), c.Kill(RUN.id))


class Partition:
    def __init__(self, format: int = c.FORMAT_VERSION) -> None:
        self.storage, self.format = MemoryStorage(), format
        self._machine = StateMachine(self.storage, 0, 1)
        self._index = 0
        self._now_ms = 1_000

    def apply(self, *commands: c.Command) -> list[Outcome]:
        self._index += 1
        actions = self._machine.apply(self._index, c.Batch(self.format, self._now_ms, commands))
        return [each.outcome for each in actions if isinstance(each, Reply)]

    def advance(self, days: int) -> None:
        self._now_ms += days * DAY_MS
        for key, _ in list(self.storage.scan(t.TIMERS, b"")):
            if (due_ms := int.from_bytes(key[:8])) <= self._now_ms:
                self.apply(c.TimerFired(due_ms, key[8:]))

    def rows(self) -> list[Invocation]:
        return [row for _, row in self.storage.scan(t.INVOCATIONS, b"")]

    def tables_with_rows(self) -> set[str]:
        return {table.name for table in t.ALL_TABLES if list(self.storage.scan_groups(table, b""))}


def test_entries_of_the_previous_format_keep_nothing_more() -> None:
    partition = Partition(format=4)
    partition.apply(*FAILS, OTHER_INPUT)
    assert [row.extras for row in partition.rows()] == [None]
    partition.format = c.FORMAT_VERSION
    partition.advance(1)
    assert partition.tables_with_rows() == {t.META.name, t.RUN_COUNTS.name}


def test_a_run_that_the_previous_format_has_started_is_kept() -> None:
    partition = Partition(format=4)
    partition.apply(RUN)
    partition.format = c.FORMAT_VERSION
    partition.apply(c.Kill(RUN.id))
    partition.advance(29)
    assert partition.apply(c.ResetInvocation(RUN.id, incarnation=1, request=1)) == [Outcome.DONE]


@pytest.mark.parametrize(
    ("settings", "days"),
    [
        ({}, 30),
        ({"services.journal_retention": "1d"}, 1),
        ({"services.journal_retention_max": "7d"}, 7),
        ({"services.journal_retention_max": "90d"}, 30),
        ({"services.idempotency_retention": "1d"}, 1),
        ({"services.idempotency_retention_max": "3d"}, 3),
    ],
)
def test_the_settings_of_a_node_are_explicit(settings: dict[str, str], days: int) -> None:
    rules = Catalog.of((), _defaults(load(env={}, overrides=settings))).failure_rules()
    call = replace(RUN, target=c.Target("shop", "pay", None, c.HandlerType.SERVICE), idempotency_key="k")
    partition = Partition()
    partition.apply(SetFailureRules(rules), call, c.Kill(call.id))
    partition.advance(days - 1)
    assert len(partition.rows()) == 1
    partition.advance(1)
    assert partition.rows() == []


def test_a_message_is_not_restarted() -> None:
    partition = Partition()
    call = replace(RUN, target=c.Target("shop", "pay", None, c.HandlerType.SERVICE), idempotency_key="k")
    partition.apply(call, replace(call, input=OTHER_INPUT.input))
    [message] = [row for row in partition.rows() if row.unconsumed]
    assert partition.apply(c.RestartInvocation(message.id, message.id[:8] + bytes(16), request=1)) == [Outcome.INVALID]


def test_the_deletion_of_a_namespace_leaves_none_of_it() -> None:
    partition = Partition()
    partition.apply(*FAILS, OTHER_INPUT)
    partition.advance(2)
    assert (len(partition.rows()), t.KEPT_STATE.name in partition.tables_with_rows()) == (2, True)
    keys = tuple(t.sortable_id(row.id) for row in partition.rows())
    partition.apply(
        CloseNamespace(name="eu", job="j"), DeleteContent(name="eu", job="j", content=Content.INVOCATIONS, keys=keys)
    )
    left = (t.META, t.RUN_COUNTS, t.JOB_PARTS, t.NAMESPACES, t.CLOSED_NAMESPACES)
    assert partition.tables_with_rows() == {table.name for table in left}
