"""Large state values stay in a journal while its invocation runs, and are replaced by their size afterwards."""

import pytest

from holdfast_partition_processor.machine.journal.large_reads import RETAINED_VALUE_BYTES_MAX
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType

ID, NEW_ID = bytes(24), bytes(8) + b"n" * 16
LARGE, SMALL = b"v" * (RETAINED_VALUE_BYTES_MAX + 1), b"v" * RETAINED_VALUE_BYTES_MAX
CART = c.Target("Cart", "show", "k", c.HandlerType.EXCLUSIVE)


class Partition:
    def __init__(self, version=c.FORMAT_VERSION):
        self.storage = MemoryStorage()
        self._machine = StateMachine(self.storage, 0, 1)
        self._index, self._version = 0, version

    def apply(self, *commands):
        self._index += 1
        payload = encode_batch(1_000 + self._index, list(commands), self._version)
        return self._machine.apply(self._index, decode_batch(payload))

    def run(self, *frames, retention_ms=1_000):
        self.apply(c.Invoke(ID, CART, b"", journal_retention_ms=retention_ms))
        self.apply(c.Effects(ID, 1, tuple(c.StoredFrame(code, body.SerializeToString()) for code, body in frames)))

    def end(self):
        output = pb.OutputCommandMessage(value=pb.Value(content=b"1")).SerializeToString()
        frames = c.StoredFrame(MessageType.OUTPUT, output), c.StoredFrame(MessageType.END, b"")
        self.apply(c.Effects(ID, 1, frames))

    def journal(self):
        return [frame.raw for _, frame in self.storage.scan(t.JOURNAL, t.sortable_id(ID))]


def eager(value):
    return MessageType.GET_EAGER_STATE, pb.GetEagerStateCommandMessage(key=b"items", value=pb.Value(content=value))


LAZY = MessageType.GET_LAZY_STATE, pb.GetLazyStateCommandMessage(key=b"items", result_completion_id=1)


def test_a_large_eager_read_is_dropped_when_the_invocation_completes():
    partition = Partition()
    partition.run(eager(LARGE), eager(SMALL))
    assert LARGE in partition.journal()[1]
    partition.end()
    large, small = (pb.GetEagerStateCommandMessage.FromString(raw[HEADER_BYTES:]) for raw in partition.journal()[1:3])
    assert (large.key, large.dropped_bytes, large.HasField("value")) == (b"items", len(LARGE), False)
    assert (small.dropped_bytes, small.value.content) == (0, SMALL)


def test_a_large_lazy_read_is_dropped_when_the_invocation_completes():
    partition = Partition()
    partition.apply(c.EditState("Cart", "k", ((b"items", LARGE),), (), False))
    partition.run(LAZY)
    assert LARGE in partition.journal()[2]
    partition.end()
    notification = pb.Notification.FromString(partition.journal()[2][HEADER_BYTES:])
    assert (notification.completion_id, notification.dropped_bytes, notification.HasField("value")) == (
        1,
        len(LARGE),
        False,
    )


def test_nothing_is_dropped_in_format_1():
    partition = Partition(version=c.FIRST_FORMAT)
    partition.run(eager(LARGE))
    partition.end()
    assert LARGE in partition.journal()[1]


@pytest.mark.parametrize(("keep_through", "outcome"), [(1, Outcome.DONE), (2, Outcome.INVALID)])
def test_a_restart_can_copy_only_the_entries_before_a_dropped_value(keep_through, outcome):
    partition = Partition()
    partition.run(eager(b"1"), eager(LARGE))
    partition.end()
    actions = partition.apply(c.RestartInvocation(ID, NEW_ID, keep_through, request=7))
    (reply,) = (action for action in actions if isinstance(action, Reply))
    assert reply.outcome is outcome
    assert ("entry 2" in reply.detail) is (outcome is Outcome.INVALID)


def test_a_purge_deletes_the_index_of_large_reads():
    partition = Partition()
    partition.run(eager(LARGE))
    partition.end()
    partition.apply(c.Purge(ID))
    assert not list(partition.storage.scan(t.LARGE_READS, t.sortable_id(ID)))
