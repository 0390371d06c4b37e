"""`RecentInvocations` has every invocation created after the time that it reports."""

from __future__ import annotations

import random

from holdfast_partition_processor.leader.tracking.recent import END_OF_TIME_MS, RETAINED_MAX, RecentInvocations
from holdfast_partition_processor.model.command import HandlerType, InvokedBy, Target
from holdfast_partition_processor.model.invocation import Invocation, Status


def row(number, created_ms, modified_ms=None):
    target = Target("greeter", "greet", None, HandlerType.SERVICE)
    modified_ms = created_ms if modified_ms is None else modified_ms
    return Invocation(
        number.to_bytes(24, "big"), target, Status.SCHEDULED, created_ms, modified_ms, InvokedBy.INGRESS, b"", (), None,
        0, 0, 0,
    )  # fmt: skip


def test_no_invocation_is_missing_after_complete_after_ms():
    """Earlier invocations are scanned late, and old ones that have not started are reported again."""
    rng = random.Random(3)
    before = [row(number, 1_000 + number // 2) for number in range(rng.randrange(RETAINED_MAX * 2))]
    recent, there = RecentInvocations(), list(before)
    assert recent.after(0) is None
    assert recent.complete_after_ms == END_OF_TIME_MS
    unread = list(before)
    for number in range(10_000, 10_000 + RETAINED_MAX * 2):
        now_ms = number
        if rng.random() < 0.1:
            old = rng.choice(there)
            recent.created(row(int.from_bytes(old.id, "big"), old.created_ms, now_ms))
        there.append(row(number, now_ms))
        recent.created(there[-1])
        if rng.random() < 0.05:  # The copy of an earlier run.
            there.append(row(number + 10**6, rng.choice(there).created_ms, now_ms))
            recent.copied(there[-1])
        if unread and rng.random() < 0.5:
            recent.found(unread.pop())
        recent.is_scanned = not unread
        if number % 50 == 0:
            after_ms = recent.complete_after_ms
            found = recent.after(after_ms)
            assert len(found) == len(set(found))
            assert set(found) == {each.id for each in there if each.created_ms > after_ms}
            assert recent.after(after_ms - 1) is None


def test_a_small_partition_is_known_completely():
    recent = RecentInvocations()
    recent.found(row(1, 5))
    recent.is_scanned = True
    recent.created(row(2, 7))
    assert sorted(recent.after(-1)) == [row(1, 5).id, row(2, 7).id]
