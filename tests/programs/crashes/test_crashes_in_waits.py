"""Wherever the node or the app is lost, a cleanup, a reset and the next run on a key come after a step's thread."""

from __future__ import annotations

import logging

import pytest

from tests.durations import short_and_long
from tests.programs.crashes.waits import WAITS, WaitCrash, crashes_of, faults, play

STRIDE = 11
"""It shares no factor with the number of crashes at one boundary, so a sample has all kinds of them."""


@pytest.fixture(autouse=True)
def without_logs_of_failed_attempts(caplog):
    caplog.set_level(logging.CRITICAL, "holdfast")


@pytest.mark.parametrize(
    ("wait", "verbs", "code"),
    [
        ("cancellation", ["do", "undo"], 409),
        ("deadline", ["do", "undo"], 408),
        ("caller", ["do", "undo"], 408),
        ("failure", ["do", "reset"], 500),
        ("left_task", ["do", "undo"], 500),
        ("cleanup", ["do", "undo"], 500),
        ("key", ["do", "next"], 500),
    ],
)
def test_an_undisturbed_wait_ends_after_the_thread(wait, verbs, code):
    run = play(WaitCrash(wait))
    assert ([verb for verb, _ in run.ledger.lines], run.error.code, list(run.faults())) == (verbs, code, [])
    assert play(WaitCrash(wait)).boundaries == run.boundaries


@pytest.mark.slow
@short_and_long("stride", STRIDE, 1)
@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.sampled(2)
def test_no_crash_lets_anything_overtake_a_thread(wait, stride):
    assert list(faults(crashes_of(wait)[::stride])) == []
