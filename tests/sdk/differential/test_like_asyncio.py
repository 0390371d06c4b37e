"""Random programs behave on Holdfast as on plain asyncio, and the previous release's journals of them still replay."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import TASK_RULES
from holdfast.replaying import replay
from holdfast_proto import admin_pb2
from tests.durations import short_and_long
from tests.repository.sources import ROOT
from tests.sdk.differential.programs import KINDS_WITH_VARIABLES
from tests.sdk.differential.recording import SERVICE
from tests.sdk.differential.worlds import differences
from tests.system.harness.releases import THIRD, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")]


@pytest.mark.parametrize(("first", "replay"), [(0, "always"), (10_000, "never")])
@short_and_long("count", 100, 2_000)
def test_the_same_steps_begin_and_the_same_errors_are_raised(first: int, replay: str, count: int) -> None:
    found, compared = differences(range(first, first + count), KINDS_WITH_VARIABLES, replay)
    assert not found, "python -m tests.sdk.differential.worlds SEED 1"
    assert compared > 0.8 * count


@pytest.fixture(scope="module")
def previous_release(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return os.environ | environment_of(THIRD, tmp_path_factory.mktemp("release"))


def run_module(environment: dict[str, str], name: str, *arguments: object) -> str:
    command = [sys.executable, "-m", f"tests.sdk.differential.{name}", *map(str, arguments)]
    done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("kinds", "fault"),
    [
        ("step sequence", None),
        ("step gather_all", "only on asyncio: [(*, '`except Cancelled` runs')"),
        ("step group", "raised group("),
        ("receive sequence", "signal 0"),
    ],
)
@pytest.mark.long
def test_the_comparison_finds_the_faults_of_format_3(previous_release, kinds: str, fault: str | None):
    """It swallowed a cancellation in gather, wrapped it in a group's error, and lost signals after a timeout."""
    *found, _ = run_module(previous_release, "worlds", 0, 12, *kinds.split()).splitlines()
    if fault is None:
        assert found == []
    else:
        assert any(all(part in line for part in fault.split("*")) for line in found), found


@short_and_long("count", 60, 600)
def test_journals_of_format_3_replay_unchanged(
    previous_release, tmp_path: Path, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_module(previous_release, "recording", count, tmp_path)
    details = {path.stem: admin_pb2.InvocationDetail.FromString(path.read_bytes()) for path in tmp_path.iterdir()}
    assert len(details) == count

    def diverging() -> dict[str, str]:
        replays = {seed: replay([SERVICE], detail) for seed, detail in details.items()}
        return {seed: each.message for seed, each in replays.items() if each.end != "ended"}

    assert diverging() == {}
    monkeypatch.setattr(journal, "rules_of", lambda _: TASK_RULES)
    assert len(diverging()) > count // 10, "the programs depend on the rules"


def test_a_timeout_that_expires_during_cleanup_does_not_hide_the_cancellation() -> None:
    assert differences(range(1378, 1379)) == ({}, 1)
