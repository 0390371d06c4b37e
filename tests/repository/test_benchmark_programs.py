"""The benchmark programs are in the index, can be imported, and judge their figures correctly.

`make test-long` also runs them.
"""

import importlib
import json
import re
from types import SimpleNamespace

import pytest

from benchmarks import comparison, job_queues
from benchmarks.capacity import soak
from benchmarks.harness import job_ledger
from benchmarks.harness.loads import LoadFailed
from benchmarks.harness.rounds import Method
from tests.repository.sources import ROOT

BENCHMARKS = ROOT / "benchmarks"
PROGRAMS = sorted(
    path.relative_to(BENCHMARKS).with_suffix("").as_posix()
    for path in BENCHMARKS.rglob("*.py")
    if path.relative_to(BENCHMARKS).parts[0] not in ("apps", "harness", "systems")
)
INDEX = BENCHMARKS / "README.md"


def programs_with_a_row(text):
    return re.findall(r"^\| \[\w+\.py\]\(([\w/]+)\.py\) \|", text, re.MULTILINE)


def test_the_index_has_one_row_for_each_program():
    assert sorted(programs_with_a_row(INDEX.read_text())) == PROGRAMS


def test_make_bench_runs_the_programs_that_the_index_lists_for_the_hot_path():
    recipe = (ROOT / "Makefile").read_text().split("\nbench:")[1].split("\n\n")[0]
    section = INDEX.read_text().split("\n## The hot path\n")[1].split("\n## ")[0]
    assert re.findall(r"benchmarks/(\w+)\.py", recipe) == programs_with_a_row(section)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_benchmark_program_can_be_imported(name):
    assert callable(importlib.import_module(f"benchmarks.{name.replace('/', '.')}").main)
    source = (BENCHMARKS / f"{name}.py").read_text()
    if found := re.search(r"^from (benchmarks|examples|tests)\b", source, re.MULTILINE):
        root = f"Path(__file__).resolve().parents[{name.count('/') + 1}]"
        assert f"sys.path.insert(0, str({root}))" in source[: found.start()], "it is run by its path"


@pytest.mark.parametrize(
    ("figure", "at_minute", "is_level"),
    [
        pytest.param("WAL MiB", lambda minute: min(minute, 10) * 50, True, id="fills during the warm-up"),
        pytest.param("WAL MiB", lambda minute: 400 + minute % 4 * 64, True, id="rises and falls"),
        pytest.param("node-1 MiB", lambda minute: 150 + minute, False, id="leaks a mebibyte a minute"),
        pytest.param("p99 ms", lambda minute: 5_000 if minute == 50 else 200, True, id="stalls once"),
        pytest.param("p99 ms", lambda minute: 200 + 5 * minute, False, id="slows down"),
    ],
)
def test_the_soak_tells_growth_from_noise(figure, at_minute, is_level):
    lines = [soak.Line(minute, per_second=100, errors=0, figures={figure: at_minute(minute)}) for minute in range(60)]
    assert [verdict.is_level for verdict in soak.verdicts(lines)] == [is_level]


def test_a_failed_call_fails_a_level_soak():
    lines = [soak.Line(minute, per_second=100, errors=minute == 0, figures={"p99 ms": 9}) for minute in range(4)]
    assert len(soak.conclude(lines, as_json=True)) == 1
    assert soak.conclude(lines[1:], as_json=True) == []


async def modelled_load(system, in_flight, seconds):
    """A run takes 0.1 s unless it queues. Each system has its own capacity."""
    rate = min(in_flight / 0.1, {"fast": 2_000, "slow": 100}[system])
    return SimpleNamespace(in_flight=in_flight, calls_per_s=rate, p50_ms=in_flight / rate * 1e3, seconds=seconds)


async def test_each_system_gets_the_least_number_in_flight_that_fills_it():
    method = Method(modelled_load, seconds_min=2, medians_min=10)
    assert [(await method.find_best(system)).in_flight for system in ("fast", "slow")] == [256, 16]


async def test_a_round_lasts_for_ten_medians_of_its_slowest_system():
    rows = await Method(modelled_load, seconds_min=2, medians_min=10).run_round({"fast": 200, "slow": 200})
    assert rows["fast"].seconds == rows["slow"].seconds >= 20


def ledger_with(path, runs, *, sent):
    ledger = job_ledger.JobLedger(path / "ledger")
    ledger.path.write_text("".join(f"{number} {at}\n" for number, at in runs))
    ledger.sent = sent
    return ledger


@pytest.mark.parametrize(
    ("numbers", "fault"),
    [
        ([0, 2], r"1 never ran, such as \[1\]"),
        ([0, 1, 2, 1], r"1 ran more than once, such as \[1\]"),
        ([0, 2, 2], "1 never ran.*1 ran more than once"),
        ([0, 1, 2, 3], r"1 were never sent, such as \[3\]"),
    ],
)
def test_the_ledger_fails_unless_each_job_ran_once(tmp_path, monkeypatch, numbers, fault):
    monkeypatch.setattr(job_ledger, "STANDSTILL_SECONDS_MAX", 0)
    ledger = ledger_with(tmp_path, [(number, 0) for number in numbers], sent=3)
    ledger.wait(check_alive=lambda: None)
    with pytest.raises(LoadFailed, match=fault):
        ledger.check()


def test_the_rate_of_a_backlog_leaves_out_earlier_jobs_and_the_workers_start(tmp_path):
    times = [0, 1, 50, *(100 + job / 4 for job in range(8)), 200]
    ledger = ledger_with(tmp_path, enumerate(times), sent=len(times))
    ledger.check()
    assert ledger.rate_of_last(10) == 4


def test_an_installation_without_send_each_gets_empty_cells():
    ours = {"system": "holdfast", "sync_ms": 0, "figures": {"send": 400, "send-each": 5_000}}
    other = {"system": "old", "sync_ms": 0, "figures": {"send": 320}, "ratios": {"send": 1.25}}
    _, _, send, send_each, _ = (
        [cell.strip() for cell in line.split("|")[2:-1]] for line in job_queues.tables([ours, other])
    )
    assert (send, send_each) == (["400", "320", "1.250"], ["5,000", "", ""])


def test_the_tables_and_the_chart_show_the_recorded_figures():
    for path, text in comparison.render(json.loads(comparison.FIGURES.read_text())).items():
        assert path.read_text() == text, "run benchmarks/comparison.py --recorded"
