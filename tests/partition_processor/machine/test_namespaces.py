"""`apply` keeps namespaces apart whatever the leader has resolved, and limit rules stay in their namespace."""

from __future__ import annotations

from itertools import count

import pytest

from holdfast_partition_processor.catalog.rule_book import RuleBook
from holdfast_partition_processor.machine.invocation.queries import callees
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import NAMESPACES_FORMAT
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.flow import NO_LIMIT, Limit, LimitRules
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.namespaces import DEFAULT, qualify

CALLER = bytes(range(24))
PAIRS = [("a", "b"), (DEFAULT, "b"), ("a", DEFAULT)]


def target(namespace: str) -> c.Target:
    return c.Target(qualify(namespace, "shop"), "buy", None, c.HandlerType.SERVICE)


class Partition:
    def __init__(self, format: int = NAMESPACES_FORMAT) -> None:
        self.storage, self._indexes, self._format = MemoryStorage(), count(1), format
        self._machine = StateMachine(self.storage, 0, 1)

    def apply(self, *commands: c.Command) -> None:
        self._machine.apply(next(self._indexes), c.Batch(self._format, 1_000, commands))

    def row(self, invocation_id: bytes) -> Invocation:
        row = self.storage.get_invocation(t.sortable_id(invocation_id))
        assert row is not None
        return row

    def call(self, sender: str, owner: str) -> list[bytes]:
        """Let a client's invocation make a call that its leader has allowed, and return the ids of its callees."""
        call = pb.OneWayCallCommandMessage(service_name="shop", handler_name="buy", invocation_id_notification_idx=1)
        frame = c.StoredFrame(MessageType.ONE_WAY_CALL, call.SerializeToString(), c.ResolvedCall(target(owner)))
        self.apply(c.Invoke(CALLER, target(sender), b"", caller="web"), c.Effects(CALLER, 1, (frame,)))
        return list(callees(self.storage, CALLER))


@pytest.mark.parametrize(("sender", "owner"), PAIRS)
def test_a_call_without_an_export_starts_nothing(sender: str, owner: str) -> None:
    assert Partition().call(sender, owner) == []


@pytest.mark.parametrize(("sender", "owner"), PAIRS)
def test_after_the_end_of_an_export_only_the_caller_can_cancel_its_call(sender: str, owner: str) -> None:
    partition = Partition()
    partition.apply(c.UpdateLimitRules(LimitRules(1, exports=((qualify(owner, "shop/buy"), sender),))))
    [callee] = partition.call(sender, owner)
    partition.apply(c.UpdateLimitRules(LimitRules(2)))
    partition.apply(c.Cancel(callee, namespace="third"), c.Cancel(callee, request=1, namespace=sender))
    assert not partition.row(callee).cancelled_ms
    partition.apply(c.Cancel(callee, namespace=sender))
    assert partition.row(callee).cancelled_ms


@pytest.mark.parametrize(("format", "names"), [(NAMESPACES_FORMAT, ["web", "shop"]), (NAMESPACES_FORMAT - 1, ["", ""])])
def test_an_invocation_records_its_caller_once_all_replicas_do(format: int, names: list[str]) -> None:
    partition = Partition(format)
    assert [partition.row(each).caller for each in (CALLER, *partition.call(DEFAULT, DEFAULT))] == names


@pytest.mark.parametrize(("own", "other"), PAIRS)
@pytest.mark.parametrize(("kind", "rule"), [("overrides", "*"), ("declared", "{}"), ("declared", "{}:bank")])
def test_a_pattern_or_a_template_matches_only_in_its_namespace(own: str, other: str, kind: str, rule: str) -> None:
    book = RuleBook(LimitRules(1, **{kind: ((qualify(own, rule), Limit(1)),)}))
    names = qualify(own, "eu:bank"), qualify(other, "eu:bank"), qualify(own, "@scope")
    assert [book.use(name).limit for name in names] == [Limit(1), NO_LIMIT, NO_LIMIT]
