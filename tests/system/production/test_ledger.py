"""The drill's checks notice each kind of failed, lost or doubled work, and allow what a crash may cause."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast import Unavailable
from tests.system.production.ledger import Entry, violations
from tests.system.production.load import History, Request

UPGRADED_AT = 10.0
ANSWERED = Request(began=20.0, ended=21.0, result=True)
UNKNOWN = replace(ANSWERED, result=False)


def step(name: str, process: str = "healthy", *, last: str = "end", reference: str = "first") -> list[Entry]:
    return [Entry(event, name, "order", reference, process, "v1") for event in ("begin", last)]


CHARGE, BOOK, NOTIFY = step("charge"), step("book"), step("notify")
COMPLETE = CHARGE + BOOK + NOTIFY
CRASH = step("charge", "crashed", last="crash")


def judge(
    ledger: list[Entry], order: Request = ANSWERED, *, points: int = 1, items: tuple[int, ...] = (7,)
) -> list[str]:
    history = History({"order": order}, {7: ANSWERED}, points=points, items=list(items))
    return violations(ledger, history, upgraded_at=UPGRADED_AT)


@pytest.mark.parametrize(
    ("ledger", "problem"),
    [
        (CHARGE + NOTIFY, "book is lost"),
        (CHARGE + BOOK[:1] + NOTIFY, "book is lost"),
        (CHARGE + BOOK, "notify is lost"),
        (step("charge", "other")[:1] + COMPLETE, "charge was repeated without a crash"),
        (CHARGE + COMPLETE, "charge was repeated without a crash"),
        (step("charge", "crashed", last="crash", reference="other") + COMPLETE, "charge has changed its reference"),
        (CRASH + step("notify", "crashed")[:1] + COMPLETE, "notify was repeated"),
    ],
)
def test_a_lost_or_repeated_step_is_found(ledger: list[Entry], problem: str) -> None:
    [found] = judge(ledger)
    assert problem in found


def test_only_a_crash_excuses_a_repeated_step_or_an_unknown_outcome() -> None:
    assert judge(COMPLETE) == judge(CRASH + COMPLETE) == []
    assert judge(CRASH + CHARGE + BOOK + step("notify", "crashed")[:1], UNKNOWN) == []
    assert judge(CRASH + CHARGE + BOOK + step("notify", "crashed", last="reach")[1:], UNKNOWN) == []
    assert len(judge(CRASH + COMPLETE, UNKNOWN)) == len(judge(CRASH + CHARGE + BOOK, UNKNOWN)) == 1


def test_lost_or_doubled_state_is_found() -> None:
    assert len(judge(COMPLETE, points=0)) == len(judge(COMPLETE, points=2)) == 1
    assert len(judge(COMPLETE, items=())) == len(judge(COMPLETE, items=(7, 7))) == 1


def test_a_call_may_be_unavailable_only_before_the_upgrade_and_then_runs_whole_or_not_at_all() -> None:
    early = Request(began=5.0, ended=15.0, error=Unavailable("the node has stopped"))
    assert judge(COMPLETE, early) == judge([], early, points=0) == []
    assert judge(CHARGE, early)
    assert judge(COMPLETE, replace(early, began=11.0))
    assert judge(COMPLETE, replace(early, error=TimeoutError()))
