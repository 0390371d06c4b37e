"""Refunds of weights go to the slot in which they were counted."""

import pytest

from holdfast_partition_processor.machine.limits import rate
from holdfast_partition_processor.model.limits.flow import Limit, LimitState

LIMIT = Limit(rate=100, period_ms=60_000)
OLDER_MS, NEWER_MS = 60_000, 90_000
STATE = LimitState("tokens", LIMIT, None, 0, starts=((OLDER_MS, 60), (NEWER_MS, 40)))


def test_a_refund_of_an_older_start_leaves_the_newer_ones_counted():
    state = rate.settled(STATE, 31_000, -30, OLDER_MS)
    assert state.starts == ((OLDER_MS, 30), (NEWER_MS, 40))
    assert rate.due_ms(state, LIMIT, OLDER_MS, weight=70) == NEWER_MS


def test_a_refund_takes_no_more_than_its_slot_holds():
    assert rate.settled(STATE, 31_000, -80, OLDER_MS).starts == ((NEWER_MS, 40),)


@pytest.mark.parametrize(("now_ms", "slot_ms"), [(OLDER_MS, OLDER_MS), (31_000, 0), (31_000, 70_000)])
def test_a_refund_whose_slot_has_expired_or_is_unknown_changes_nothing(now_ms, slot_ms):
    assert rate.settled(STATE, now_ms, -30, slot_ms) == STATE
