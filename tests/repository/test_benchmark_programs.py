"""The benchmark programs are in the index, can be imported, and judge their figures correctly.

`make test-long` also runs them.
"""

import importlib
import json
import re
from types import SimpleNamespace

import pytest

from benchmarks import comparison, soak
from benchmarks.harness.rounds import Method
from tests.repository.sources import ROOT

PROGRAMS = sorted(path.stem for path in (ROOT / "benchmarks").glob("*.py"))
INDEX = ROOT / "benchmarks/README.md"


def programs_with_a_row(text):
    return re.findall(r"^\| \[(\w+)\.py\]\(\1\.py\) \|", text, re.MULTILINE)


def test_the_index_has_one_row_for_each_program():
    assert sorted(programs_with_a_row(INDEX.read_text())) == PROGRAMS


def test_make_bench_runs_the_programs_that_the_index_lists_for_the_hot_path():
    recipe = (ROOT / "Makefile").read_text().split("\nbench:")[1].split("\n\n")[0]
    section = INDEX.read_text().split("\n## The hot path\n")[1].split("\n## ")[0]
    assert re.findall(r"benchmarks/(\w+)\.py", recipe) == programs_with_a_row(section)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_benchmark_program_can_be_imported(name):
    assert callable(importlib.import_module(f"benchmarks.{name}").main)
    source = (ROOT / "benchmarks" / f"{name}.py").read_text()
    if found := re.search(r"^from (benchmarks|examples|tests)\b", source, re.MULTILINE):
        assert "sys.path.insert" in source[: found.start()], "it is run by its path"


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


def test_the_tables_and_the_chart_show_the_recorded_figures():
    for path, text in comparison.render(json.loads(comparison.FIGURES.read_text())).items():
        assert path.read_text() == text, "run benchmarks/comparison.py --recorded"
