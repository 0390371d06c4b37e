"""Random programs behave on Holdfast as on plain asyncio, and their journals from earlier releases still replay."""

from __future__ import annotations

import sys
from fnmatch import fnmatchcase

import pytest

from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import CURRENT_RULES, FUTURE_RULES, TASK_RULES, rules_field
from holdfast._handler.runners import async_runner, loop, open_calls
from holdfast._handler.steps.attempt.left_steps import LeftSteps
from holdfast.replaying import replay
from tests.durations import short_and_long
from tests.sdk.differential.comparison import compare
from tests.sdk.differential.programs import KINDS_WITH_VARIABLES, RUNNING_KINDS
from tests.sdk.differential.recording import COUNT, SERVICE
from tests.sdk.differential.worlds import ENDS_CANCELLED
from tests.stored_data.journals import journals_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")]


@pytest.mark.parametrize(("first", "replay"), [(0, "always"), (10_000, "never")])
@short_and_long("count", 100, 2_000)
def test_the_same_steps_begin_and_the_same_errors_are_raised(first: int, replay: str, count: int) -> None:
    result = compare(range(first, first + count), KINDS_WITH_VARIABLES, replay)
    assert not result.found, f"python -m tests.sdk.differential.comparison SEED 1 {replay}"
    assert len(result.compared) > 0.8 * count, result.skipped
    assert result.count(ENDS_CANCELLED) > 0


@pytest.mark.parametrize(("first", "replay"), [(0, "always"), (10_000, "never")])
@short_and_long("count", 40, 1_000)
def test_running_steps_and_calls_are_stopped_alike(first: int, replay: str, count: int) -> None:
    result = compare(range(first, first + count), RUNNING_KINDS, replay)
    assert not result.found, f"python -m tests.sdk.differential.comparison SEED 1 {replay} running"
    assert len(result.compared) > 0.7 * count, result.skipped
    assert result.count(" interrupted") > 0.5 * count


@pytest.mark.parametrize(
    ("owner", "name", "value", "kinds", "fault"),
    [
        (loop, "GIVING_UP_RULES", CURRENT_RULES + 1, "busy fall_back", "only on asyncio: * interrupted"),
        (open_calls, "GIVING_UP_RULES", CURRENT_RULES + 1, "busy errand race", "only on asyncio: *e interrupted"),
        (async_runner, "CLEANUP_RULES", CURRENT_RULES + 1, "busy survive", "only on Holdfast: * began"),
        (LeftSteps, "hold_back", lambda *_: None, "busy fall_back", "work * began before work * left"),
    ],
    ids=["a step runs on", "a callee runs on", "a cancelled handler works", "a step overtakes an interrupted one"],
)
def test_the_comparison_finds_the_faults_of_the_previous_rules(
    owner: object, name: str, value: object, kinds: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert compare(range(4), kinds.split(), "never").found == {}
    monkeypatch.setattr(owner, name, value)
    found = compare(range(4), kinds.split(), "never").found.values()
    assert any(fnmatchcase(line, f"*{fault}*") for line in found), found


@pytest.mark.parametrize(
    ("kinds", "fault"),
    [
        ("step sequence", None),
        ("step gather_all", "only on asyncio: [(*, '`except Cancelled` runs')"),
        ("step group", "raised group("),
        ("receive sequence", "signal 0"),
    ],
)
def test_the_comparison_finds_the_faults_of_the_first_rules(
    kinds: str, fault: str | None, monkeypatch: pytest.MonkeyPatch
):
    """They swallow a cancellation in gather, wrap it in a group's error, and lose signals after a timeout."""
    monkeypatch.setattr(journal, "CURRENT_RULES", FUTURE_RULES)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(FUTURE_RULES))
    found = list(compare(range(12), kinds.split()).found.values())
    if fault is None:
        assert found == []
    else:
        assert any(all(part in line for part in fault.split("*")) for line in found), found


def diverging(name: str) -> dict[str, str]:
    journals = journals_of(name)
    assert len(journals) == COUNT
    if sys.version_info >= (3, 12):  # They were recorded on 3.11, whose `wait_for` passes on a cancellation otherwise.
        journals = {seed: each for seed, each in journals.items() if b'"wait_for"' not in each.journal[0].raw}
    replays = {seed: replay([SERVICE], detail) for seed, detail in journals.items()}
    return {seed: each.message for seed, each in replays.items() if each.end != "ended"}


@pytest.mark.parametrize("version", ["0.3.0", "0.10.0"])
def test_stored_journals_replay_unchanged(version: str) -> None:
    assert diverging(f"programs-{version}") == {}


def test_the_stored_journals_depend_on_their_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "rules_of", lambda _: TASK_RULES)
    assert len(diverging("programs-0.3.0")) > COUNT // 10


def test_a_timeout_that_expires_during_cleanup_does_not_hide_the_cancellation() -> None:
    result = compare([1378])
    assert (result.found, len(result.compared)) == ({}, 1)
