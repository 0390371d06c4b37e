"""Every mutant is detected. A mutant whose original text is missing from the source fails too, and must be updated."""

from __future__ import annotations

import builtins
import subprocess
import symtable
import sys
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import get_args

import pytest

from holdfast_partition_processor.simulation.world import run
from tests.durations import short_and_long
from tests.simulation import mutant as definitions
from tests.simulation.mutant import Mutant
from tests.simulation.mutants import MUTANTS
from tests.simulation.scripts import SCRIPTS, SEEDS, plans_of

ROOT = Path(__file__).parents[2]


def undefined_names(source: str) -> set[str]:
    module = symtable.symtable(source, "mutant", "exec")
    scopes = [module]
    for scope in scopes:
        scopes += scope.get_children()
    used = {symbol.get_name() for scope in scopes for symbol in scope.get_symbols() if symbol.is_global()}
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_assigned() or symbol.is_imported()}
    return used - defined - set(dir(builtins))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_still_matches_the_source(mutant: Mutant) -> None:
    """This check is fast, whereas detecting the mutant takes long."""
    for each in filter(None, (mutant, mutant.together_with)):
        spec = find_spec(each.module)
        assert spec is not None
        assert spec.origin is not None
        source = Path(spec.origin).read_text()
        mutated = each.applied_to(source)
        # A mutant that uses a name which is gone would be detected by its NameError instead of its bug.
        assert undefined_names(mutated) <= undefined_names(source)
    if isinstance(mutant.finder, definitions.Tests):
        assert (ROOT / mutant.finder.where).exists()
    if isinstance(mutant.finder, definitions.Script):
        assert mutant.finder.name in SCRIPTS


@pytest.mark.long
@pytest.mark.slow(10)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_is_detected(mutant: Mutant) -> None:
    assert is_found(mutant)


@pytest.mark.long
@pytest.mark.slow(120)
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("kind", get_args(definitions.Search))
def test_a_random_search_finds_most_of_its_mutants(kind: type) -> None:
    """This shows that the search is worth running. Which of the rare bugs it hits is a matter of luck."""
    mutants = [each for each in MUTANTS if isinstance(each.search, kind)]
    missed = [each.name for each in mutants if not is_found(each, "--search")]
    assert len(missed) <= len(mutants) / 3, missed


@short_and_long("seeds", 1, SEEDS)
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_violates_nothing_without_a_mutant(name: str, seeds: int) -> None:
    for verdict in map(run, islice(plans_of(name), seeds)):
        assert verdict.ok, f"seed {verdict.seed}: {verdict.rule}: {verdict.what}"


def is_found(mutant: Mutant, *options: str) -> bool:
    command = [sys.executable, "-m", "tests.simulation.mutation", mutant.name, *options]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    print(done.stdout, end="")
    assert f"{mutant.name}: {'survived' if done.returncode else 'found by'}" in done.stdout, done.stderr
    return done.returncode == 0
