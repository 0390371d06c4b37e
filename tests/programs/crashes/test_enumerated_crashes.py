"""Wherever the node or the app is lost, and whatever follows, a saga ends complete or wholly undone."""

from __future__ import annotations

import logging
from itertools import product

import pytest

from holdfast._handler.features.sagas.attempt_sagas import AttemptSagas
from holdfast._handler.features.sagas.callee import SagaCallee
from holdfast._handler.features.sagas.pair import PairedStep
from holdfast._handler.steps.process.detached import DetachedSteps
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from tests.durations import short_and_long
from tests.programs.crashes.enumeration import LOSSES, Crash, crashes_of, faults, play
from tests.programs.crashes.programs import PROGRAMS

STRIDE = 23
"""It shares no factor with the number of crashes at one boundary, so a sample has all kinds of them."""
SHORT_STRIDE = 47
"""Likewise, for CI."""


@pytest.fixture(autouse=True)
def _no_logs():
    """Pytest would keep the records of thousands of runs."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("name", PROGRAMS)
def test_an_undisturbed_program_has_its_effects_and_repeats_its_boundaries(name):
    program, outcome = PROGRAMS[name], play(Crash(name))
    done = sorted(outcome.ledger.names("undo")) if program.declines else outcome.standing
    assert (done, outcome.error is not None) == (program.effects, program.declines)
    assert play(Crash(name)).boundaries == outcome.boundaries


@pytest.mark.slow
@short_and_long("stride", SHORT_STRIDE, 1)
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.sampled(4)
def test_no_crash_leaves_a_program_half_done(name, stride):
    assert list(faults(list(crashes_of(name))[::stride])) == []


@pytest.mark.parametrize("name", ["task", "task_at_most_once"])
def test_no_crash_around_a_task_s_only_commit_loses_or_repeats_it(name):
    boundaries = play(Crash(name)).boundaries
    first, last = boundaries.index("after do charge"), boundaries.index("before OUTPUT_STORED reaches the app") + 1
    crashes = product(range(first, last + 1), LOSSES, ("nothing", "cancellation"), (False, True))
    assert list(faults(Crash(name, *each) for each in crashes)) == []


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, program in PROGRAMS.items() if program.has_saga])
def test_no_crash_leaves_a_saga_half_done_that_suspends_at_each_wait(name):
    assert list(faults(list(crashes_of(name, replays=True))[::STRIDE])) == []


@pytest.mark.slow
@short_and_long("stride", SHORT_STRIDE, 1)
@pytest.mark.parametrize("name", ["two_steps", "own_cleanup", "callees_without_sagas"])
def test_no_crash_leaves_a_program_half_done_whose_attempts_are_spilled(name, stride):
    assert list(faults(list(crashes_of(name, spills=True))[::stride])) == []


def test_the_enumeration_reaches_both_kinds_of_stored_queues():
    assert play(Crash("two_steps", boundary=0, lost="app", spills=True)).queues_seen == {"long", "absent"}


@pytest.mark.parametrize("sequel", ["deadline", "expires"])
def test_a_saga_whose_first_step_has_only_asked_to_begin_expires_without_running(sequel):
    boundary = play(Crash("two_steps", sequel=sequel)).boundaries.index("before RUN reaches the node")
    outcome = play(Crash("two_steps", boundary, "node", sequel, lingers=True))
    assert (outcome.ledger.lines, outcome.error.code) == ([], 408)


@pytest.mark.parametrize(
    ("before", "lost", "count"),
    [
        ("OPEN reaches the app", "node", 0),
        ("RUN reaches the node", "node", 1),
        ("PROPOSE_RUN_COMPLETION reaches the node", "node", 1),
        ("RUN reaches the node", "both", 0),
    ],
)
def test_a_restarted_node_asks_the_app_once_what_it_holds(monkeypatch, before, lost, count):
    answers, held = [], DetachedSteps.held
    monkeypatch.setattr(DetachedSteps, "held", lambda detached: answers.append(held(detached)) or answers[-1])
    play(Crash("own_cleanup", play(Crash("own_cleanup")).boundaries.index(f"before {before}"), lost))
    assert [len(each) for each in answers] == [count]


def steps_begin_at_once(monkeypatch):
    issue_step = AttemptSagas._issue_step

    def without_waiting(sagas, issue, step):
        recorded = issue_step(sagas, issue, step)
        if not step.is_commit:
            step.durable_first = sagas._outcome_index
        return recorded

    monkeypatch.setattr(AttemptSagas, "_issue_step", without_waiting)


def undos_begin_at_once(monkeypatch):
    monkeypatch.setattr(AttemptSagas, "note_outcome", lambda sagas: None)


def callees_end_at_once(monkeypatch):
    monkeypatch.setattr(SagaCallee, "advance", lambda callee, outcome: outcome)


def steps_in_doubt_count_as_failed(monkeypatch):
    monkeypatch.setattr(PairedStep, "seal", lambda step: None)


def overdue_calls_expire_unasked(monkeypatch):
    monkeypatch.setattr(Attempt, "is_in_doubt", False)


def overdue_calls_always_continue(monkeypatch):
    end_doubt = Attempt.end_doubt
    monkeypatch.setattr(Attempt, "end_doubt", lambda attempt, was_begun: end_doubt(attempt, was_begun=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant_bug", "name", "lost", "sequel", "fault"),
    [
        (steps_begin_at_once, "two_steps", "both", "deadline", "half done"),
        (steps_begin_at_once, "transaction", "both", "expires", "half done"),
        (steps_begin_at_once, "branches", "app", "release", "half done"),
        (steps_begin_at_once, "by_the_clock", "node", "nothing", "half done"),
        (steps_in_doubt_count_as_failed, "paired", "app", "cancellation", "half done"),
        (undos_begin_at_once, "declined", "app", "release", "half done"),
        (callees_end_at_once, "callees_without_sagas", "node", "deadline", "half done"),
        (overdue_calls_expire_unasked, "own_cleanup", "node", "deadline", "half done"),
        (overdue_calls_expire_unasked, "own_cleanup", "node", "expires", "half done"),
        (overdue_calls_always_continue, "two_steps", "node", "expires", "began too late"),
    ],
)
@pytest.mark.long
def test_the_enumeration_finds_a_planted_bug(monkeypatch, plant_bug, name, lost, sequel, fault):
    def find():
        return faults(each for each in crashes_of(name) if (each.lost, each.sequel) == (lost, sequel) and each.lingers)

    assert list(find()) == []
    plant_bug(monkeypatch)
    assert fault in next(find(), "nothing")
