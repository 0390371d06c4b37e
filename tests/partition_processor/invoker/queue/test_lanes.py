"""The order in which the lanes of several handlers and partitions are served."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest

from holdfast_partition_processor.invoker.attempt.attempt import QUEUED
from holdfast_partition_processor.invoker.queue.lanes import Lane, LaneKey, LaneOrder
from holdfast_partition_processor.model.invocation import Place
from holdfast_partition_processor.model.limits.flow import LOW_PRIORITY_INTERVAL

HIGH, NORMAL, LOW = 1, 3, 5
_sequence = count()


def lane(priority: int, fairness_key: str = "") -> Lane:
    made, sequence = Lane(LaneKey("jobs", "run", "", False, False)), next(_sequence)
    place = Place(priority, fairness_key, True, sequence)
    made.add(SimpleNamespace(phase=QUEUED, place=place, sequence=sequence), returns=False)
    return made


@pytest.mark.parametrize("earlier_choices", range(2 * LOW_PRIORITY_INTERVAL))
def test_earlier_choices_let_no_lane_overtake_that_has_just_begun_to_wait(earlier_choices: int) -> None:
    order = LaneOrder()
    for _ in range(earlier_choices):
        order.choose([lane(NORMAL), lane(NORMAL)])
    low, urgent = lane(LOW), lane(HIGH)
    assert order.choose([low, urgent]) is urgent


def test_lanes_of_a_lower_priority_share_one_choice_in_each_interval() -> None:
    order, urgent, behind = LaneOrder(), lane(HIGH), [lane(LOW) for _ in range(3)]
    chosen = [order.choose([*behind, urgent]) for _ in range(6 * LOW_PRIORITY_INTERVAL)]
    assert chosen[LOW_PRIORITY_INTERVAL - 1 :: LOW_PRIORITY_INTERVAL] == 2 * behind
    assert chosen.count(urgent) == len(chosen) - 6


def test_lanes_with_fairness_keys_take_turns() -> None:
    order, lanes = LaneOrder(), [lane(NORMAL, key) for key in "abc"]
    assert [order.choose(lanes) for _ in range(30)] == 10 * lanes
