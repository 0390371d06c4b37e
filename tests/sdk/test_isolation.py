"""The order in which a process gives turns to suspects, and what it reports about them."""

from __future__ import annotations

from types import SimpleNamespace

from holdfast._handler.steps.model.step import AWAITING_START
from holdfast._handler.steps.process.isolation import (
    CULPRIT_DELAY_MS,
    HOLD_CHECK_MS,
    HOLD_MS_MAX,
    PATIENCE_MS,
    WAVE_GAP_MS,
    AttemptTurns,
    Isolation,
)
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import HANDLER_CODE, HEADER_BYTES

NO, SHARED, ALONE = ep.Running.NO, ep.Running.SHARED, ep.Running.ALONE


class Process:
    """An `Isolation` and its clock."""

    def __init__(self) -> None:
        self.time_ms, self.timers = 0, {}
        self.isolation = Isolation(self, serves_one_request=False)

    def now_ms(self) -> int:
        return self.time_ms

    def call_later(self, delay_ms, callback):
        self.timers[callback] = self.time_ms + delay_ms
        return SimpleNamespace(cancel=lambda: self.timers.pop(callback, None))

    def pass_time(self, ms: int) -> None:
        self.time_ms += ms
        while due := [callback for callback, at_ms in self.timers.items() if at_ms <= self.time_ms]:
            del self.timers[due[0]]
            due[0]()


class Suspect:
    """An attempt that asks for its replay's turn. ``state`` is what it last reported."""

    def __init__(self, process: Process, crashes: int = 1, culprits=(), asks: bool = True) -> None:
        self.state, self.is_acquitted = None, False
        self.turns = AttemptTurns(process.isolation, self, ep.Open(crashes=crashes, culprits=culprits))
        if asks:
            assert not self.turns.may_replay()

    def send_frames(self, frames) -> None:
        self.state = ep.Running.FromString(frames[0][HEADER_BYTES:]).state

    def send_report(self, report) -> None:
        self.is_acquitted = report.resumed

    def advance(self) -> None: ...


def test_a_turn_begins_only_when_the_node_knows_of_it() -> None:
    suspect = Suspect(Process())
    assert (suspect.state, suspect.turns.may_replay()) == (ALONE, False)
    suspect.turns.answered(HANDLER_CODE)
    assert suspect.turns.may_replay()
    suspect.turns.replayed([])
    assert (suspect.state, suspect.is_acquitted) == (NO, True)


def test_a_suspect_is_not_alone_while_an_impatient_one_runs_beside_it() -> None:
    process = Process()
    first, second = Suspect(process), Suspect(process)
    assert (first.state, second.state) == (ALONE, NO)
    process.pass_time(2 * PATIENCE_MS)
    assert (first.state, second.state) == (SHARED, SHARED)
    first.turns.close()
    assert (second.state, first.is_acquitted) == (ALONE, False)


def test_a_culprit_runs_after_the_suspects_that_arrive_just_behind_it() -> None:
    process = Process()
    culprit, first, second = Suspect(process, 2, [HANDLER_CODE]), Suspect(process, 3), Suspect(process, 3)
    process.pass_time(CULPRIT_DELAY_MS)
    first.turns.replayed([])
    assert (culprit.state, second.state) == (NO, ALONE)
    second.turns.replayed([])
    assert culprit.state == ALONE


def test_the_later_batches_of_a_lost_machine_do_not_wait_again() -> None:
    process = Process()
    Suspect(process)
    process.pass_time(2 * PATIENCE_MS)
    late = Suspect(process)
    process.pass_time(0)
    assert late.state == SHARED
    process.pass_time(WAVE_GAP_MS + 1)
    after_another_crash = Suspect(process)
    process.pass_time(0)
    assert after_another_crash.state == NO


def test_a_suspect_that_is_asked_to_suspend_before_it_has_a_slot_waits_for_no_turn() -> None:
    process = Process()
    Suspect(process)  # It hangs.
    late = Suspect(process, asks=False)
    late.turns.hurry()
    assert not late.turns.may_replay()
    late.turns.answered(HANDLER_CODE)
    assert (late.state, late.turns.may_replay()) == (SHARED, True)


def test_a_suspect_that_waits_for_capacity_says_so() -> None:
    suspect = Suspect(Process(), asks=False)
    suspect.turns.report_held_up()
    assert suspect.state == NO


class Payout:
    """A step that runs at most once, and is about to ask the node."""

    phase = AWAITING_START

    def __init__(self, process: Process) -> None:
        self.is_held = process.isolation.holds_back(self, lambda: setattr(self, "is_held", False))


def test_a_culprit_waits_for_steps_that_run_at_most_once_and_holds_further_ones_for_a_limited_time() -> None:
    process, paying = Process(), [1]
    process.isolation.is_outcome_at_risk = lambda: bool(paying)
    culprit = Suspect(process, 2, [HANDLER_CODE])
    process.pass_time(CULPRIT_DELAY_MS)
    payout = Payout(process)
    assert (culprit.state, payout.is_held) == (NO, True)
    paying.clear()
    process.pass_time(HOLD_CHECK_MS)
    assert (culprit.state, payout.is_held) == (ALONE, True)
    process.pass_time(HOLD_MS_MAX)
    assert not payout.is_held


def test_a_mere_suspect_holds_no_step() -> None:
    process = Process()
    process.isolation.is_outcome_at_risk = lambda: True
    assert (Suspect(process).state, Payout(process).is_held) == (ALONE, False)
