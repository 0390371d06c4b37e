"""The checker rejects each history that violates a guarantee, and accepts all others."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.system.cluster.checker import FinalState, check
from tests.system.cluster.history import NEVER, Kind, Operation

NOTHING = FinalState({}, {}, [])


def add(name: str, result: int, requested: float, answered: float, counter: str = "c") -> Operation:
    return Operation(Kind.ADD, counter, name, requested, answered, result, {counter: 1})


def read(name: str, result: int, requested: float, answered: float) -> Operation:
    return Operation(Kind.READ, "c", name, requested, answered, result)


def steps(name: str, *marks: str) -> Operation:
    return Operation(Kind.STEPS, "job", name, 0, 1, list(marks))


def appended(count: int) -> list[Operation]:
    return [Operation(Kind.APPEND, "l", f"l-{n}", n, n + 0.5) for n in range(count)]


OVERLAPPING = [add("a", 2, 0, 5), add("b", 1, 1, 4), read("r", 0, 0, 3), read("s", 2, 3, 6)]


VALID: dict[str, tuple[Sequence[Operation], FinalState]] = {
    "overlapping": (OVERLAPPING, FinalState({"c": 2}, {}, [])),
    "repeated later": ([add("a", 1, 0, 1), add("a", 1, 7, 8), add("b", 2, 2, 3)], FinalState({"c": 2}, {}, [])),
    "a run was cut off": ([steps("j", "m2")], FinalState({}, {}, [("j", "m1"), ("j", "m2")])),
    "in line": (appended(3), FinalState({}, {"l": [0, 1, 2]}, [])),
    "moved": ([Operation(Kind.CHANGE, "t", "t", 0, 1, None, {"x": -1, "y": 1})], FinalState({"x": -1, "y": 1}, {}, [])),
}

INVALID: dict[str, tuple[Sequence[Operation], FinalState, str]] = {
    "lost": ([add("a", 1, 0, 1)], NOTHING, "holds 0 instead of 1"),
    "doubled": ([add("a", 1, 0, 1)], FinalState({"c": 2}, {}, []), "holds 2 instead of 1"),
    "lost update": (
        [add("a", 1, 0, 1), add("b", 1, 2, 3)],
        FinalState({"c": 2}, {}, []),
        "2 additions returned the sum 1",
    ),
    "duplicate seen": (
        [add("a", 1, 0, 1), add("b", 3, 2, 3)],
        FinalState({"c": 2}, {}, []),
        "reached 3 with 2 additions",
    ),
    "against the clock": (
        [add("a", 1, 4, 5), add("b", 2, 2, 3)],
        FinalState({"c": 2}, {}, []),
        "b returned 2 before add a was requested",
    ),
    "stale read": (
        [add("a", 1, 0, 1), read("r", 0, 2, 3)],
        FinalState({"c": 1}, {}, []),
        "add a returned 1 before read r was requested, which returned 0",
    ),
    "read from the future": (
        [add("a", 1, 4, 5), read("r", 1, 2, 3)],
        FinalState({"c": 1}, {}, []),
        "r returned 1 before add a was requested",
    ),
    "two results": ([add("a", 1, 0, 1), add("a", 2, 2, 3)], FinalState({"c": 1}, {}, []), "returned 1, and then 2"),
    "a workflow ran twice": (
        [steps("w", "m1"), steps("w", "m2")],
        FinalState({}, {}, [("w", "m1"), ("w", "m2")]),
        "returned ['m1'], and then",
    ),
    "no such run": ([steps("j", "m1")], NOTHING, "returned run m1, which never happened"),
    "no request": ([], FinalState({}, {}, [("ghost", "m")]), "a step of ghost ran"),
    "out of order": (appended(3), FinalState({}, {"l": [0, 2, 1]}, []), "3 were accepted in order"),
    "item lost": (appended(3), FinalState({}, {"l": [0, 1]}, []), "3 were accepted in order"),
    "item duplicated": (appended(2), FinalState({}, {"l": [0, 1, 1]}, []), "2 were accepted in order"),
    "stuck": ([replace(add("a", 1, 0, 1), answered_at=NEVER)], NOTHING, "add a on c was never answered"),
}


@pytest.mark.parametrize(("history", "found"), VALID.values(), ids=VALID)
def test_a_valid_history_is_accepted(history: Sequence[Operation], found: FinalState) -> None:
    assert check(history, found) == []


@pytest.mark.parametrize(("history", "found", "message"), INVALID.values(), ids=INVALID)
def test_an_invalid_history_is_rejected(history: Sequence[Operation], found: FinalState, message: str) -> None:
    violations = check(history, found)
    assert [line for line in violations if message in line], violations


@pytest.mark.parametrize("done", [False, True])
def test_an_unanswered_operation_may_or_may_not_have_taken_effect(done: bool) -> None:
    history = [replace(add("a", 0, 0, 1), answered_at=NEVER, answer=None), add("b", 1 + done, 0, 1)]
    assert check(history, FinalState({"c": 1 + done}, {}, [])) == ["add a on c was never answered"]


@pytest.mark.parametrize("seed", range(20))
def test_a_sequential_counter_is_linearizable(seed: int) -> None:
    """Random histories of a correct counter are accepted, and rejected once one result is off by one."""
    source, history, value = random.Random(seed), [], 0
    for number in range(200):
        at = number + source.random()
        requested, answered = at - source.expovariate(0.2), at + source.expovariate(0.2)
        adds = source.random() < 0.6
        value += adds
        history.append((add if adds else read)(str(number), value, requested, answered))
    source.shuffle(history)
    found = FinalState({"c": value}, {}, [])
    assert check(history, found) == []
    victim = next(n for n, each in enumerate(history) if each.kind is Kind.ADD)
    result = history[victim].answer
    assert isinstance(result, int)
    history[victim] = replace(history[victim], answer=result + 1)
    assert check(history, found) != []
