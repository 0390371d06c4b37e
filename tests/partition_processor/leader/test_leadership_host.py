"""`LeaderHost` splits large commands, preserves their order, and reads journals and state for the invoker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast_log.types import NotLeader
from holdfast_partition_processor.invoker.attempt.state_selection import EAGER_ROWS_MAX, eager_state
from holdfast_partition_processor.leader import leadership
from holdfast_partition_processor.leader.leadership import LeaderHost
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Effects, HandlerType, InvokedBy, StoredFrame, Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.journal.framing import MessageType


class Recorder:
    """A fake processor that records submitted commands."""

    partition = 3
    clock_ms = staticmethod(lambda: 1_000)

    def __init__(self) -> None:
        self.submitted: list[Effects] = []
        self.storage = MemoryStorage()
        self.applied: list[Callable[[], None]] = []

    def check_readable(self, command):
        """Accept every command, as in a cluster whose nodes all run this release."""

    def submit(self, command, durable=None):
        self.submitted.append(command)
        if durable is not None:
            self.applied.append(durable)


def host() -> tuple[LeaderHost, Recorder]:
    recorder = Recorder()
    return LeaderHost(cast(PartitionProcessor, recorder)), recorder


def effects(sizes: list[int]) -> Effects:
    frames = tuple(
        StoredFrame(MessageType.SET_STATE, bytes([number % 256]) * size, None) for number, size in enumerate(sizes)
    )
    return Effects(id=b"i" * 24, attempt=7, frames=frames, deployment="dp_1", incarnation=5)


@pytest.mark.parametrize(
    ("sizes", "parts"),
    [
        ([10], [1]),
        ([60, 30, 10], [3]),
        ([60, 30, 11], [2, 1]),
        ([60, 60, 60], [1, 1, 1]),
        ([10, 500, 10], [1, 1, 1]),  # one frame alone may be longer
        ([500, 10], [1, 1]),
    ],
)
def test_oversized_effects_are_split_into_commands_of_the_same_attempt(
    monkeypatch: pytest.MonkeyPatch, sizes: list[int], parts: list[int]
) -> None:
    """Each part needs all fencing fields, or it would be applied even after its attempt has ended."""
    monkeypatch.setattr(leadership, "EFFECTS_BYTES_MAX", 100)
    command, (made, recorder) = effects(sizes), host()
    made.submit(command)
    for number in range(1, len(parts)):
        assert len(recorder.submitted) == number, "the next follows when this one is applied"
        recorder.applied.pop()()
    assert not recorder.applied
    assert [len(part.frames) for part in recorder.submitted] == parts
    assert [frame for part in recorder.submitted for frame in part.frames] == list(command.frames)
    fences: set[Any] = {(p.id, p.attempt, p.deployment, p.incarnation) for p in recorder.submitted}
    assert fences == {(command.id, 7, "dp_1", 5)}


def test_other_invocations_are_served_between_the_parts_of_a_burst() -> None:
    made, recorder = host()
    made.submit(effects([1] * 500))
    made.submit(effects([1] * 500))
    made.submit(last := effects([2]))  # It belongs to the same attempt, so it must not overtake.
    other = Effects(id=b"j" * 24, attempt=1, frames=last.frames)
    made.submit(other)
    assert [len(command.frames) for command in recorder.submitted] == [leadership.FRAMES_AT_ONCE, 1]
    assert recorder.submitted.pop() is other
    while recorder.applied:
        recorder.applied.pop()()
    assert recorder.submitted[-1] is last
    assert sum(len(command.frames) for command in recorder.submitted) == 1_001
    assert max(len(command.frames) for command in recorder.submitted) == leadership.FRAMES_AT_ONCE
    made.submit(other)
    assert recorder.submitted[-1] is other


def test_a_host_of_an_earlier_term_accepts_nothing() -> None:
    made, recorder = host()
    made.close()
    with pytest.raises(NotLeader):
        made.submit(effects([10]))
    assert recorder.submitted == []


@pytest.mark.parametrize(("entries", "found"), [(1, b"a"), (2, b"ab"), (3, b"abc"), (4, None)])
def test_read_journal_returns_exactly_the_requested_entries(entries: int, found: bytes | None) -> None:
    made, recorder = host()
    for index, raw in enumerate((b"a", b"b", b"c")):
        recorder.storage.put(t.JOURNAL, t.sortable_id(b"i" * 24), index.to_bytes(4, "big"), t.Frame(raw, 0))
    assert made.read_journal(b"i" * 24, entries) == found
    assert made.read_journal(b"j" * 24, entries) is None, "this invocation does not exist"


class CountingStorage(MemoryStorage):
    rows_read = 0

    def scan(
        self, table: t.Table[t.V], group: bytes, start: bytes = b"", limit: int | None = None
    ) -> Iterator[tuple[bytes, t.V]]:
        for pair in super().scan(table, group, start, limit):
            self.rows_read += 1
            yield pair


@pytest.mark.parametrize(("value", "sent"), [(b"", EAGER_ROWS_MAX), (bytes(995), 1_000), (bytes(2_000_000), 0)])
def test_little_more_state_is_read_than_can_be_sent(value: bytes, sent: int) -> None:
    made, recorder = host()
    recorder.storage = storage = CountingStorage()
    for number in range(EAGER_ROWS_MAX + 10):
        storage.put(t.STATE, t.object_group("counter", "k"), b"%05d" % number, value)
    state = eager_state(made.read_state("counter", "k", None), None, 1_000_000)
    assert len(state.entries) == sent
    assert state.partial
    assert storage.rows_read <= 2 * sent + 2


def test_the_other_nodes_are_warned_of_a_large_journal_or_state_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leadership, "UNANNOUNCED_BYTES_MAX", 10)
    made, recorder = host()
    announced: list[int] = []
    monkeypatch.setattr(recorder, "log", SimpleNamespace(announce=announced.append), raising=False)
    for name, size in ((b"large", 11), (b"small", 10)):
        recorder.storage.put(t.STATE, t.object_group("cart", "7"), name, bytes(size))
    assert len(list(made.read_state("cart", "7", None))) == 2
    target = Target("cart", "add", "7", HandlerType.EXCLUSIVE)
    row = Invocation(
        b"i" * 24, target, Status.INVOKED, 0, 0, InvokedBy.INGRESS, b"", (), None, 0, 0, 0, journal_bytes=12
    )
    recorder.storage.put_invocation(t.sortable_id(row.id), row)
    made.read_journal(row.id, 2)
    assert announced == [11, 12]
