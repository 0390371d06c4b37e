"""The ids of callees are deterministic and unique, and sort next to each other in the tables."""

from __future__ import annotations

from holdfast_partition_processor.model.ids import derived_fresh_id
from holdfast_partition_processor.model.tables import sortable_id

CALLER = bytes(range(24))


def test_callee_ids_sort_in_the_order_of_the_calls() -> None:
    callees = [sortable_id(derived_fresh_id(CALLER, number)) for number in range(1, 1_000)]
    assert callees == sorted(callees)
    assert {callee[:6] for callee in callees} == {CALLER[8:14]}, "callees sort next to their caller"


def test_callee_ids_differ_by_caller_completion_id_and_incarnation() -> None:
    other = CALLER[:-1] + b"x"
    ids = [
        derived_fresh_id(caller, number, incarnation)
        for caller in (CALLER, other)
        for number in (1, 2, 1 + 2**16)  # The first and the last have the same low 16 bits.
        for incarnation in (5, 6)
    ]
    assert len({callee[8:] for callee in ids}) == len(ids)
    assert derived_fresh_id(CALLER, 1, 5) == ids[0]
