"""The invariants of `steps.references`.

Release 0.5.0 (cc24cdc6) computed the fixed values. Never update them: a step that is repeated after an upgrade would
send another idempotency key, and charge a customer twice.
"""

from __future__ import annotations

import sys
from itertools import count

import pytest
from msgspec.structs import replace

from holdfast._handler.steps.model.references import StepDraws, StepOrigin, drawn_uuid, recorded_task, task_field
from holdfast_proto import endpoint_pb2 as ep

ITEM = b"0123456789abcdef" * 2
STEP_KEY = 13208415743273810361
ORIGINAL = "e360a6b0ec2de420e93d27113b202ba1"
OF_FIRST_RESET = "8fe79161928c27c11e4261c99a9853a0"
OF_SECOND_RESET = "d6e4b3a728902ce967d3a0f05ce4e31c"
OF_ITEM = "9fbd16775063fd9067509ee46e5ee112"
UUIDS = ["9b71044c-7161-4273-b366-f5f96a64ed4e", "21dbb86b-50be-4614-9b4b-f5fddbb89379"]


def origin(resets=(), **changes) -> StepOrigin:
    """Return the step of the module's example, with changes."""
    opening = ep.Open(term=1, attempt=1, resets=resets)
    example = StepOrigin(
        seed=7, opening=opening, task=0, item=b"", name="charge", number=2, position=3,
        is_in_batch=False, clock_readings_ms=(), was_recorded=False, latest_opening=opening,
    )  # fmt: skip
    return replace(example, **changes)


def execution_of(step: StepOrigin) -> StepDraws:
    return StepDraws(step, function=None, result=None)


def reset(commands=2, renews=True, **fields) -> ep.ResetPoint:
    return ep.ResetPoint(commands=commands, renews=renews, **fields)


def keeping(previous_seed: int) -> ep.ResetPoint:
    return reset(standing_steps=[STEP_KEY], previous_seed=previous_seed)


REFERENCES = {
    "the example": (origin(), ORIGINAL),
    "another invocation": (origin(seed=2**64 - 1), "15e3d340d3bfbacb25ee3f0cb5c7d779"),
    "another task": (origin(task=2**64 - 1), "2399b183e72e9ccbeec7ddeead62eae0"),
    "another name": (origin(name="prélever 2 €"), "6b0f8a0a2f6e3ba0d4954cc11d2c31a7"),
    "another number": (origin(number=1), "7f7867447985cbfcced869336e054d83"),
    "a later attempt": (origin(opening=ep.Open(term=4, attempt=9), was_recorded=True), ORIGINAL),
    "other tasks came first": (origin(position=40), ORIGINAL),
    "a reset just before the step": (origin([reset()]), OF_FIRST_RESET),
    "a reset just after the step": (origin([reset(commands=3)]), ORIGINAL),
    "a reset that does not renew": (origin([reset(renews=False)]), ORIGINAL),
    "renewed twice": (origin([reset(), reset()]), OF_SECOND_RESET),
    "only the first reset renews": (origin([reset(), reset(renews=False)]), OF_FIRST_RESET),
    "only the second reset renews": (origin([reset(renews=False), reset()]), OF_SECOND_RESET),
    "its work remains": (origin([keeping(7)], seed=8), ORIGINAL),
    "its work remains twice": (origin([keeping(7), keeping(8)], seed=9), ORIGINAL),
    "renewed and then kept": (origin([reset(), keeping(7)], seed=8), OF_FIRST_RESET),
    "kept and then renewed": (origin([keeping(6), reset()]), OF_SECOND_RESET),
    "another step's work remains": (origin([reset(standing_steps=[1], previous_seed=6)]), OF_FIRST_RESET),
    "an item": (origin(item=ITEM), OF_ITEM),
    "the item in another batch": (origin([reset()], item=ITEM, seed=8, task=5), OF_ITEM),
}


@pytest.mark.parametrize(("step", "expected"), REFERENCES.values(), ids=REFERENCES)
def test_a_reference_is_the_released_one(step, expected):
    assert step.reference().hex() == expected


def test_each_execution_draws_the_released_values_from_separate_sequences():
    step = origin()
    for draws in (execution_of(step), execution_of(step)):
        assert str(draws.next_uuid()) == UUIDS[0]
        assert draws.generator.random() == 0.1939042664010926
        number = draws.next_number("transaction take")
        assert str(drawn_uuid(step.reference(), number, "transaction take")) == "885f61d7-2160-4a5f-be67-84ecb3e723e7"
        for part in (draws.for_part(b"part"), draws.for_part(b"part")):
            assert str(part.next_uuid()) == "6f7f0e47-19ae-401a-90a9-8493274357d9"
            assert part.generator.random() == 0.7122473662947642
        assert str(draws.next_uuid()) == UUIDS[1]


def test_a_uuid_marks_the_reference_as_used():
    draws = execution_of(origin())
    draws.generator.random()
    assert not draws.origin.has_used_reference
    draws.for_part(b"part").next_uuid()
    assert draws.origin.has_used_reference


def interrupted_draws(draw, switch_at: int) -> list:
    """Draw a value, and a second one in the middle of that, at a call or a return where Python may switch threads."""
    draws, events, values, profiler = execution_of(origin()), count(), [], sys.getprofile()

    def other_thread(*_):
        if next(events) == switch_at:
            values.append(draw(draws))

    sys.setprofile(other_thread)
    try:
        values.append(draw(draws))
    finally:
        sys.setprofile(profiler)
    return values


@pytest.mark.parametrize("draw", [StepDraws.next_uuid, lambda draws: draws.generator.random()], ids=["uuid", "random"])
def test_two_threads_of_a_step_never_draw_the_same_value(draw):
    alone, switch_at = execution_of(origin()), 0
    expected = {draw(alone), draw(alone)}
    while len(values := interrupted_draws(draw, switch_at)) == 2:
        assert set(values) == expected
        switch_at += 1
    assert switch_at > 0
    assert len(expected) == 2


def test_a_command_records_its_task_as_released():
    path, field = 0x0102030405060708, bytes.fromhex("f93e0807060504030201")
    assert task_field(path) == field
    assert (recorded_task(field), recorded_task(b"")) == (path, 0)


@pytest.mark.parametrize(
    ("is_in_batch", "item", "is_stable"), [(False, b"", True), (True, ITEM, True), (True, b"", False)]
)
def test_in_a_batch_only_the_step_of_one_item_is_stable(is_in_batch, item, is_stable):
    assert origin(is_in_batch=is_in_batch, item=item).is_stable is is_stable


@pytest.mark.parametrize(
    ("term", "attempt", "is_open", "is_adopted"),
    [(1, 2, True, True), (1, 3, True, False), (2, 2, True, False), (2, 3, False, True)],
)
def test_an_open_transaction_is_adopted_only_if_no_attempt_can_lie_between(term, attempt, is_open, is_adopted):
    step = origin(uncommitted={b"part": None} if is_open else {})
    adopter = ep.Open(term=term, attempt=attempt)
    assert step.pass_to(adopter) is is_adopted
    assert step.latest_opening is (adopter if is_adopted else step.opening)


def test_an_open_transaction_passes_from_one_adopter_to_the_next():
    step = origin(uncommitted={b"part": None})
    assert [step.pass_to(ep.Open(term=1, attempt=each)) for each in (2, 3, 5)] == [True, True, False]
    assert step.latest_opening.attempt == 3
