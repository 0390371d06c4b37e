"""The ``holdfast simulate`` command."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from holdfast_cluster.cli.main import cli
from holdfast_log.wal.wal import Wal


def simulate(*arguments: str) -> Result:
    return CliRunner().invoke(cli, ["simulate", *arguments], prog_name="holdfast")


def test_a_run_prints_its_seed_hash_and_verdict() -> None:
    shown = simulate("--seed", "3", "--steps", "50")
    assert shown.exit_code == 0, shown.output
    assert "seed" in shown.output
    assert "3, 50 steps" in shown.output
    assert "all invariants held" in shown.output
    assert shown.output == simulate("--seed", "3", "--steps", "50").output


def test_json_has_one_document_with_all_runs() -> None:
    shown = simulate("--seed", "3", "--steps", "50", "--runs", "2", "--json")
    documents = json.loads(shown.stdout)
    assert [document["seed"] for document in documents] == [3, 4]
    assert all(document["ok"] and document["digest"] for document in documents)


def test_without_a_seed_a_fresh_one_is_drawn_and_printed() -> None:
    seeds = {json.loads(simulate("--steps", "1", "--json").stdout)[0]["seed"] for _ in range(3)}
    assert len(seeds) > 1


def test_a_violation_is_printed_with_the_command_that_reproduces_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(Wal, "_make_durable", lambda self, segments, recovery: None)
    scenario = Path(__file__).parent / "scenarios" / "page_cache_after_a_failed_sync.json"
    file = tmp_path / "failing.json"
    shown = simulate("--plan", str(scenario), "--shrink", "--save-plan", str(file))
    assert shown.exit_code == 1
    assert "BROKEN: majority" in shown.output
    assert "reproduce with: holdfast simulate" in shown.output
    assert "DiskError" in shown.output
    again = simulate("--plan", str(file))
    assert again.exit_code == 1
    assert "BROKEN: majority" in again.output
    monkeypatch.undo()
    assert simulate("--plan", str(file)).exit_code == 0


def test_an_invalid_plan_file_is_refused_with_its_name(tmp_path: Path) -> None:
    file = tmp_path / "nonsense.json"
    file.write_text('{"seed": "x"}')
    shown = simulate("--plan", str(file))
    assert shown.exit_code == 2
    assert "nonsense.json" in shown.output
