"""Fixed seeds in which every pair of features meets. `python -m tests.programs.pairs` searches further."""

from __future__ import annotations

import logging
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.programs.pairs import coverage
from tests.programs.pairs import scenario as s
from tests.programs.pairs.drawing import draw
from tests.programs.pairs.run import run
from tests.programs.pairs.search import run_seed, violations_in

SEEDS = range(1, 81)
SHORT_SEEDS = SEEDS[:20]


@pytest.fixture(autouse=True)
def without_logs_of_failed_attempts(caplog):
    caplog.set_level(logging.CRITICAL, "holdfast")


@pytest.mark.slow
@pytest.mark.parametrize("seed", SHORT_SEEDS)
@pytest.mark.sampled(7)
def test_guarantees_hold_in_a_random_scenario(seed) -> None:
    assert not run_seed(seed).violations, f"python -m tests.programs.pairs --seed {seed} --history"


@pytest.mark.long
@pytest.mark.slow(40)
@pytest.mark.timeout(600)
def test_promises_hold_where_features_meet_and_every_pair_meets() -> None:
    pairs, violations = Counter(), []
    for seed in SEEDS:
        verdict = run_seed(seed)
        pairs += verdict.pairs
        violations += [f"--seed {seed} --history: {name}: {detail}" for name, detail in verdict.violations]
    print(coverage.matrix(pairs))
    assert not violations, "\n".join(violations)
    assert not coverage.missing(pairs), coverage.matrix(pairs)


@pytest.mark.slow
def test_a_seed_gives_the_same_history_each_time() -> None:
    assert run(draw(6)).describe() == run(draw(6)).describe()


def scenario_of(*timeline, schedules=()) -> s.Scenario:
    planned = tuple(s.Planned(second, 0, action) for second, action in timeline)
    return s.Scenario(0, 1, 0.0, False, 60, 1, (s.Version(bank=2, own=1),), schedules, planned)


def violated(history) -> set[str]:
    return {violation.property for violation in violations_in(history)}


@pytest.mark.parametrize(("size", "expected"), [(2, set()), (1, {"limit.at_once"}), (3, {"limit.uses_its_room"})])
def test_the_model_accepts_only_the_limit_that_was_in_force(size, expected) -> None:
    calls = [s.ScriptedCall(f"call{number}", s.JOBS, "declares", (s.Work(8),), tenant="t0") for number in range(3)]
    history = run(scenario_of(*[(1, s.Send(call)) for call in calls]))
    history.scenario = replace(history.scenario, versions=(s.Version(bank=size, own=1),))
    assert violated(history) == expected


def test_a_thread_keeps_its_permit_if_its_call_is_killed_before_the_step_is_stored() -> None:
    first = s.ScriptedCall("first", s.JOBS, "own", (s.Work(3, in_thread=True),), tenant="t0")
    sends = [s.Planned(1, 0, s.Send(call)) for call in (first, replace(first, name="second"))]
    history = run(replace(scenario_of(), timeline=(*sends, s.Planned(1, 10, s.Cancel("first", kill=True)))))
    assert [str(history.invocations[name].executions[0]) for name in ("first", "second")] == ["1..4", "4..7"]


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_cancellation_spares_only_a_shared_callee(is_shared: bool) -> None:
    callee = s.ScriptedCall("", s.JOBS, "free", (s.Sleep(9),), tenant="t0")
    call = s.ScriptedCall("call", s.JOBS, "free", (s.Invoke(callee, is_shared),), tenant="t0")
    history = run(scenario_of((1, s.Send(call)), (3, s.Cancel("call"))))
    assert (violated(history), history.invocations["call/0"].failure is None) == (set(), is_shared)


def test_the_model_notices_a_dropped_success_and_a_thread_beside_the_next_run() -> None:
    first = s.ScriptedCall("first", s.ACCOUNTS, "hurried", (s.Work(5, in_thread=True), s.Sleep(1)), "ada", tenant="t0")
    history = run(scenario_of((1, s.Send(first)), (2, s.Send(replace(first, name="second", handler="free")))))
    assert violated(history) == set()
    history.invocations["first"].executions[0].end += 1
    assert "step.ends_before_next_run" in violated(history)
    history.invocations["second"].recorded.clear()
    history.invocations["second"].visits[0].result = None
    assert "step.success_counts" in violated(history)


def test_the_model_notices_a_run_that_was_dropped() -> None:
    schedule = s.Schedule(s.ScriptedCall("plan", s.JOBS, "free", (s.Work(1),)), 5, 4, "skip", "none", in_code=True)
    history = run(scenario_of((7, s.NodeDown(10)), schedules=(schedule,)))
    assert violated(history) == set()
    del history.invocations["plan@10"]
    assert violated(history) == {"schedule.late_is_on_time"}


@pytest.mark.parametrize(("ttl", "expected"), [(1, {("checkpoints", "state expiry")}), (8, set())])
def test_a_pair_counts_only_if_both_features_took_effect(ttl, expected) -> None:
    """The call's limit is never reached, and with a long ``ttl`` nothing expires."""
    operations = s.Set("a", ttl), s.Checkpoint(), s.Sleep(2), s.Get("a")
    call = s.ScriptedCall("call", s.ACCOUNTS, "declares", operations, key="ada", tenant="t0")
    assert set(coverage.pairs_in(run(scenario_of((1, s.Send(call)))))) == expected
