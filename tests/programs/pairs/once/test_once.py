"""No step runs twice without a crash. `python -m tests.programs.pairs --once` searches further."""

from __future__ import annotations

import logging
from collections import Counter
from typing import get_args

import pytest

from tests.programs.pairs.once import coverage
from tests.programs.pairs.once import scenario as s
from tests.programs.pairs.once.ledger import Work, check
from tests.programs.pairs.once.minimising import minimise
from tests.programs.pairs.once.run import run
from tests.programs.pairs.once.search import run_seed

QUICK_SEEDS = {6: "refusal", 19: "refusal", 20: "advised reset", 21: "refusal"}
"""Each has the disturbance with which release 0.9.0 repeats a step."""
FRESH_SCENARIOS = 400
KNOWN_GAP = "once.advice_beside_a_related_restart"
WHY_KNOWN = "a remedy leaves out restarted runs, but not the callers and callees of restarted runs"


@pytest.fixture(autouse=True)
def without_logs_of_failed_attempts(caplog):
    for name in ("holdfast", "holdfast_cluster", "holdfast_partition_processor"):
        caplog.set_level(logging.CRITICAL, name)


def command_for(seed: int, violated: str) -> str:
    return f"python -m tests.programs.pairs --once --seed {seed} --minimise {violated}"


@pytest.mark.parametrize(("number", "disturbance"), QUICK_SEEDS.items())
def test_no_step_runs_twice_in_a_random_scenario(number, disturbance) -> None:
    verdict = run_seed(number)
    assert not verdict.violations, command_for(number, verdict.violations[0].property)
    assert verdict.pairs["steps", disturbance]


@pytest.mark.long
@pytest.mark.slow(400)
@pytest.mark.timeout(1_800)
def test_no_step_runs_twice_in_fresh_scenarios(seed) -> None:
    pairs, violations, known = Counter(), [], []
    for number in range(seed, seed + FRESH_SCENARIOS):
        verdict = run_seed(number)
        pairs += verdict.pairs
        for name, detail in dict(verdict.violations).items():
            (known if name == KNOWN_GAP else violations).append(f"{command_for(number, name)}: {detail}")
    print(coverage.matrix(pairs))
    assert not violations, "\n".join(violations)
    assert not coverage.unused(pairs), coverage.matrix(pairs)
    if known:
        pytest.xfail("\n".join((WHY_KNOWN, *known)))


def scenario_of(*timeline: tuple[float, s.Action]) -> s.Scenario:
    return s.Scenario(tuple(s.At(*each) for each in timeline))


def test_only_an_operators_choice_excuses_the_repeat_that_it_causes() -> None:
    ledger = run(scenario_of((1, s.Send(s.Call("call", (s.Step(),)))), (2, s.Steer("restart", "call"))))
    assert [each.outcome for each in ledger.executions[Work("call", "0")]] == ["succeeded", "succeeded"]
    assert not list(check(ledger))
    ledger.choices.clear()
    assert [each.property for each in check(ledger)] == ["once.otherwise"]


def test_a_restart_sends_again_while_the_first_callee_has_not_begun() -> None:
    call = s.Call("call", (s.Invoke(s.Call("", (s.Step(),), "def"), is_sent=True),))
    ledger = run(
        scenario_of((0, s.PauseService("def", paused=True)), (1, s.Send(call)), (2, s.Steer("restart", "call")))
    )
    (executions,) = ledger.executions.values()
    assert len(executions) == len({each.invocation_id for each in executions}) == 2
    assert not list(check(ledger))
    ledger.choices.clear()
    assert [each.property for each in check(ledger)] == ["once.otherwise"]


def test_a_restart_that_takes_over_failed_work_does_not_allow_it_twice() -> None:
    call = s.Call("call", (s.Step(is_declined=True),))
    restart = (3, s.Outage(False)), (4, s.Steer("restart", "call"))
    ledger = run(scenario_of((0, s.Outage(True)), (1, s.Send(call)), *restart, (5, s.Steer("reset", "call"))))
    assert [each.outcome for each in ledger.executions[Work("call", "0")]] == ["failed", "succeeded", "succeeded"]
    assert not list(check(ledger))
    del ledger.choices[-1]  # As if the cluster had advised the reset.
    assert len(list(check(ledger))) == 1


@pytest.mark.xfail(strict=True, raises=AssertionError, reason=WHY_KNOWN)
@pytest.mark.parametrize(("is_sent", "restarted"), [(False, "many.0/1"), (True, "many.0")], ids=["callee", "sender"])
def test_advice_leaves_out_the_work_of_a_restarted_relative(is_sent, restarted) -> None:
    callee = s.Call("", (s.Step(is_declined=True),), "def")
    send = s.Send(s.Call("many", (s.Sleep(1), s.Invoke(callee, is_sent))), copies=12)
    repair = (20, s.Outage(False)), (21, s.Steer("restart", restarted)), (25, s.FollowAdvice())
    assert KNOWN_GAP not in dict(check(run(scenario_of((0, s.Outage(True)), (1, send), *repair))))


def test_a_cleanup_runs_once_in_each_worker_while_its_command_is_refused() -> None:
    call = s.Call("call", (s.Guarded((s.Sleep(100),), (s.BadCommand("unknown_service"), s.Step())),))
    resume = s.Steer("resume", "call", on="latest")
    moves = (6, s.Release()), (7, resume), (12, s.Release()), (13, resume)
    ledger = run(scenario_of((1, s.Send(call)), (2, s.Steer("cancel", "call")), *moves))
    (executions,) = ledger.executions.values()
    assert len(executions) == len({each.worker for each in executions}) == 3
    assert not list(check(ledger))


def test_a_call_that_never_ends_is_a_violation() -> None:
    ledger = run(scenario_of((1, s.Send(s.Call("call", (s.Sleep(10_000), s.Step()))))))
    assert [each.property for each in check(ledger)] == ["once.calls_end"]


@pytest.mark.parametrize("is_repaired", [False, True])
def test_the_node_refuses_each_bad_command_until_it_is_repaired(is_repaired) -> None:
    faults = get_args(s.Fault)
    sends = [(2, s.Send(s.Call(fault, (s.BadCommand(fault), s.Step())))) for fault in faults]
    ledger = run(scenario_of((1, s.Repair() if is_repaired else s.ReadAdvice()), *sends))
    pairs = coverage.pairs_in(ledger)
    assert [pairs[fault, "refusal"] for fault in faults] == [int(not is_repaired)] * len(faults)
    assert not list(check(ledger))


def test_minimising_keeps_only_what_the_failure_needs() -> None:
    block = s.Together(((s.Step(3, in_thread=True, limit=s.DB), s.Sleep(1)), (s.Step(),)))
    scenario = scenario_of((1, s.Promote()), (2, s.Send(s.Call("call", (s.Sleep(2), block), "def"))), (3, s.Repair()))
    smallest = minimise(scenario, lambda each: "in_thread=True" in repr(each))
    assert smallest == scenario_of((2, s.Send(s.Call("call", (s.Step(in_thread=True),)))))
