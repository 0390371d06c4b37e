"""For how long a process with a hard time limit may be silent, and when its threads count as hung."""

from math import inf
from unittest.mock import Mock

import pytest

from holdfast._handler.capacity.threads import Job
from holdfast._handler.steps.model.step import PROPOSED, RUNNING, StepPolicy
from holdfast._handler.steps.process import abandoned_threads, hard_limit
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.process.hard_limit import CHECK_SECONDS, HardLimit


class Process:
    """A limit of 10 s, and its clock."""

    def __init__(self):
        self.now, self.killed_at, self.abandoned = 0, inf, AbandonedThreads()
        self.attempt = Mock(running_steps=[], works_for_saga=False)
        self.limit = HardLimit(10, self.abandoned, Mock(owners={"id": self.attempt}), self.announce, ends_process=True)

    def announce(self, seconds):
        self.killed_at = self.now + seconds - CHECK_SECONDS

    def begin(self, timeout=None, heartbeat=None):
        step = Mock(phase=RUNNING, thread=Job(print), is_settled=False, is_commit=False, is_interruptible=True)
        step.policy = StepPolicy(timeout_seconds=timeout, heartbeat_seconds=heartbeat)
        self.attempt.running_steps.append(step)
        self.limit.begin(step)
        return step

    def check_at(self, now):
        self.now = now
        self.limit.check()


@pytest.fixture
def process(monkeypatch):
    process = Process()
    for module in (hard_limit, abandoned_threads):
        monkeypatch.setattr(module, "monotonic", lambda: process.now)
    return process


@pytest.mark.parametrize(
    ("timeouts", "killed_at"),
    [([5], 15), ([600, 5], 610), ([5, 600], 610), ([None], inf), ([5, None], 40), ([None, 600], 610)],
)
def test_the_most_patient_step_decides(process, timeouts, killed_at):
    for timeout in timeouts:
        process.begin(timeout)
    assert process.killed_at == killed_at


@pytest.mark.parametrize(("timeout", "killed_at"), [(5, 15), (None, inf)])
def test_a_step_that_has_just_ended_does_not_count(process, timeout, killed_at):
    process.begin(600).phase = PROPOSED
    process.begin(timeout)
    assert process.killed_at == killed_at


def test_a_heartbeat_timeout_moves_up_to_the_steps_timeout(process):
    step = process.begin(timeout=100, heartbeat=5)
    for now, killed_at in [(50, 65), (99, 110)]:
        process.check_at(now)
        assert process.killed_at == killed_at
    step.phase = PROPOSED
    process.check_at(100)
    assert process.killed_at == inf


def test_the_time_of_a_cancelled_thread_does_not_start_again_with_the_end_of_its_attempt(process):
    step = process.begin(600)
    step.is_settled = True
    process.check_at(1)
    process.check_at(10)
    assert (process.limit.must_exit, process.killed_at) == (False, 20)
    process.abandoned.add(process.attempt.running_steps.pop(), step.thread)
    process.check_at(11)
    assert process.limit.must_exit


def test_a_cancelled_commit_counts_only_from_its_timeout(process):
    step = process.begin(600)
    step.is_settled = step.is_commit = True
    for now in (1, 600):
        process.check_at(now)
    assert (process.limit.must_exit, process.killed_at) == (False, 610)
    process.abandoned.add(step, step.thread)
    process.check_at(610)
    assert process.limit.must_exit
