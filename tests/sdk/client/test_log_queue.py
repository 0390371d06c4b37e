"""The log producer's queue: batching, acknowledgement, resending and renumbering."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from holdfast._log.queue import AppendQueue, Group


class OffsetFuture:
    def __init__(self) -> None:
        self.offset: int | None = None
        self.error: BaseException | None = None
        self.cancelled = False

    def done(self) -> bool:
        return self.cancelled or self.offset is not None or self.error is not None

    def set_result(self, offset: int, /) -> None:
        assert not self.done()
        self.offset = offset

    def set_exception(self, error: BaseException, /) -> None:
        assert not self.done()
        self.error = error


def add(queue: AppendQueue, *records: bytes) -> OffsetFuture:
    answer = OffsetFuture()
    queue.add(Group(records, sum(map(len, records)), answer, since=0.0))
    return answer


def sequences(queue: AppendQueue) -> list[tuple[int, Sequence[bytes]]]:
    return [(group.first_sequence, group.records) for group in queue.groups()]


def test_queued_groups_share_a_request_and_each_gets_its_offset() -> None:
    queue = AppendQueue()
    one, two, three = add(queue, b"a"), add(queue, b"b", b"c"), add(queue, b"d")
    assert queue.next_batch() == (0, [b"a", b"b", b"c", b"d"])
    assert queue.requests_in_flight == 1
    assert queue.acknowledged(0, 3, 100)
    assert (one.offset, two.offset, three.offset) == (100, 101, None)
    assert queue.acknowledged(3, 1, 250)
    assert three.offset == 250
    assert not queue
    assert queue.bytes == 0
    assert queue.requests_in_flight == 0


def test_a_request_is_bounded_but_a_group_stays_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast._log.queue.BATCH_BYTES", 10)
    monkeypatch.setattr("holdfast._log.queue.BATCH_RECORDS", 3)
    queue = AppendQueue()
    add(queue, b"x" * 8)
    add(queue, b"y" * 8, b"z" * 8)
    for _ in range(4):
        add(queue, b".")
    batches = [queue.next_batch() for _ in range(4)]
    assert [(first, len(records)) for first, records in batches] == [(0, 1), (1, 2), (3, 3), (6, 1)]


def test_unacknowledged_groups_are_resent_from_the_oldest() -> None:
    queue = AppendQueue()
    first = add(queue, b"a")
    queue.next_batch()
    add(queue, b"b")
    queue.next_batch()
    assert queue.acknowledged(0, 1, 7)
    add(queue, b"c")
    queue.rewind()
    assert first.offset == 7
    assert queue.next_batch() == (1, [b"b", b"c"])
    assert [group.attempts for group in queue.groups()] == [2, 1]


def test_mismatched_acknowledgement_is_detected() -> None:
    queue = AppendQueue()
    add(queue, b"a", b"b")
    queue.next_batch()
    assert not queue.acknowledged(0, 1, 5), "half of a group"
    assert not queue.acknowledged(1, 4, 5)


def test_refused_group_fails_and_later_groups_are_renumbered() -> None:
    queue = AppendQueue()
    add(queue, b"a")
    queue.next_batch()
    queue.acknowledged(0, 1, 0)
    add(queue, b"b")
    bad = add(queue, b"too large", b"c")
    add(queue, b"d")
    queue.next_batch()
    queue.rewind()
    queue.remove(lambda group: group.count == 2, ValueError("no"))
    assert isinstance(bad.error, ValueError)
    assert sequences(queue) == [(1, (b"b",)), (2, (b"d",))]
    assert queue.next_sequence == 3
    assert queue.bytes == 2


def test_renumber_continues_from_the_given_sequence() -> None:
    queue = AppendQueue()
    add(queue, b"a")
    add(queue, b"b")
    queue.renumber(40)
    assert sequences(queue) == [(40, (b"a",)), (41, (b"b",))]
    queue.remove(lambda _: True, ValueError("all"))
    assert queue.next_sequence == 40
    queue.remove(lambda _: True, ValueError("none left"))
    assert queue.next_sequence == 40


def test_record_of_a_cancelled_append_is_still_sent() -> None:
    queue = AppendQueue()
    gone, other = add(queue, b"a"), add(queue, b"b")
    gone.cancelled = True
    assert queue.next_batch() == (0, [b"a", b"b"])
    queue.acknowledged(0, 2, 3)
    assert other.offset == 4
