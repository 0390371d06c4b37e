"""The benchmark programs can be imported. `make test-long` also runs them."""

import importlib
import re

import pytest

from tests.repository.sources import ROOT


@pytest.mark.parametrize("name", sorted(path.stem for path in (ROOT / "benchmarks").glob("*.py")))
def test_a_benchmark_program_can_be_imported(name):
    assert callable(importlib.import_module(f"benchmarks.{name}").main)
    source = (ROOT / "benchmarks" / f"{name}.py").read_text()
    if found := re.search(r"^from (benchmarks|examples|tests)\b", source, re.MULTILINE):
        assert "sys.path.insert" in source[: found.start()], "`make bench` runs it by its path"
