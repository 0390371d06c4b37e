"""Ids of calls: made from the log alone, never twice the same, and in an order that is kind to the tables."""

from __future__ import annotations

from holdfast_partition_processor.model.ids import derived_fresh_id
from holdfast_partition_processor.model.tables import sortable_id

CALLER = bytes(range(24))


def test_what_one_handler_called_lies_side_by_side_in_the_order_of_its_calls() -> None:
    callees = [sortable_id(derived_fresh_id(CALLER, number)) for number in range(1, 1_000)]
    assert callees == sorted(callees)
    assert {callee[:6] for callee in callees} == {CALLER[8:14]}, "beside the caller itself"


def test_calls_that_differ_in_anything_have_ids_of_their_own() -> None:
    other = CALLER[:-1] + b"x"
    made = [
        derived_fresh_id(caller, number, incarnation)
        for caller in (CALLER, other)
        for number in (1, 2, 1 + 2**16)  # the first and the last come to the same place
        for incarnation in (5, 6)
    ]
    assert len({callee[8:] for callee in made}) == len(made)
    assert derived_fresh_id(CALLER, 1, 5) == made[0]
