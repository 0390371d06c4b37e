"""The judge's rules, on small ledgers of two workers."""

import pytest

from tests.system.effects.ledger import EVERY_PROCESS, Event
from tests.system.network.judge import violations

RERUN = "a step began again although its worker was in reach"
EXCESS = "a step began while the limit was used up"


def ran(step: str, worker: int, at: int, until: int, end: str = "returned") -> list[Event]:
    return [Event("began", step, worker, at, execution=at), Event(end, step, worker, until, execution=at)]


def cut(worker: int, at: float, until: float) -> list[Event]:
    return [Event("cut off", pid=worker, at=at, until=until)]


TWICE = ran("pay", 1, 10, 60) + ran("pay", 2, 50, 70)
OVERLAPPING = ran("limited-a", 1, 10, 60) + ran("limited-b", 2, 30, 40)
LEDGERS = {
    "the worker was cut off": (TWICE + cut(1, 20, 55), []),
    "the worker had only just returned": (TWICE + cut(1, 20, 45), []),
    "no outage": (TWICE, [RERUN]),
    "the other worker's outage": (TWICE + cut(2, 20, 45), [RERUN]),
    "an outage of nobody in particular": (TWICE + cut(EVERY_PROCESS, 20, 55), [RERUN]),
    "too short an outage": (TWICE + cut(1, 45, 45.5), [RERUN]),
    "no time to reconnect": (TWICE + cut(1, 49.5, 55), [RERUN]),
    "an outage long ago": (TWICE + cut(1, 15, 25), [RERUN]),
    "an outage before the step": (cut(1, 0, 9) + ran("pay", 1, 10, 11) + ran("pay", 2, 12, 13), [RERUN]),
    "a third run": (TWICE + cut(1, 20, 55) + ran("pay", 1, 65, 80), [RERUN]),
    "a cancellation": (ran("pay", 1, 10, 20, "cancelled") + ran("pay", 1, 30, 40), [RERUN]),
    "limited steps in turn": (ran("limited-a", 1, 10, 20) + ran("limited-b", 2, 21, 30), []),
    "limited steps at once": (OVERLAPPING, [EXCESS]),
    "a lost worker's step that was not replaced": (OVERLAPPING + cut(1, 15, 55), [EXCESS]),
    "a lost worker's step that was replaced": (OVERLAPPING + cut(1, 15, 55) + ran("limited-a", 2, 20, 25), []),
}


@pytest.mark.parametrize(("events", "rules"), LEDGERS.values(), ids=list(LEDGERS))
def test_only_an_outage_of_its_own_worker_excuses_a_step(events: list[Event], rules: list[str]) -> None:
    found = violations(sorted(events, key=lambda event: event.at))
    assert [line.partition(":")[0] for line in found] == rules
