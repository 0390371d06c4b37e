"""Injects one bug into this process and tries to detect it: ``python -m tests.simulation.mutation MUTANT``.

The source of a module is changed as it is imported; no file is modified. The exit code is 0 if the bug was detected
and 1 if it survived. Without an argument, the program lists the mutants. With ``--search``, the mutant's random
search looks for the bug instead of its scripted history.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.machinery
import io
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from types import CodeType, ModuleType

import pytest

from tests.simulation.mutant import Backups, Core, Finder, Mutant, Script, Search, Tests, Transcripts, World
from tests.simulation.mutants import MUTANTS

SURVIVED = 1


class MutatedLoader(importlib.machinery.SourceFileLoader):
    mutant: Mutant

    def get_code(self, fullname: str) -> CodeType:
        source = self.get_source(fullname)
        assert source is not None
        code = compile(self.mutant.applied_to(source), self.path, "exec")
        assert isinstance(code, CodeType)
        return code


class MutatingFinder(MetaPathFinder):
    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant
        self.applied = False

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._mutant.module:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path)
        assert spec is not None
        assert spec.origin is not None
        loader = MutatedLoader(fullname, spec.origin)
        loader.mutant = self._mutant
        spec.loader = loader
        self.applied = True
        return spec


def inject(mutant: Mutant) -> MutatingFinder:
    loaded = [name for name in sys.modules if name.startswith(("holdfast_log", "holdfast_partition_processor"))]
    assert not loaded, f"imported before the bug was injected: {loaded}"
    finder = MutatingFinder(mutant)
    sys.meta_path.insert(0, finder)
    return finder


def find(finder: Finder | Search) -> str | None:
    """Return a description of how the bug was detected, or None if it survived."""
    match finder:
        case World():
            return find_by_world(finder)
        case Backups():
            return find_by_backups(finder)
        case Core():
            return find_by_core(finder)
        case Script():
            return find_by_script(finder)
        case Transcripts():
            return find_by_transcripts()
        case Tests():
            return find_by_tests(finder)


def find_by_script(finder: Script) -> str | None:
    from holdfast_partition_processor.simulation.world import run
    from tests.simulation.scripts import plans_of

    verdicts = [run(plan) for plan in plans_of(finder.name)]
    if any(verdict.ok for verdict in verdicts):
        return None
    return f"script {finder.name!r}: {verdicts[0].rule}: {verdicts[0].what[:200]}"


def find_by_world(finder: World) -> str | None:
    from holdfast_partition_processor.simulation.plan_generator import Focus, draw_plan
    from holdfast_partition_processor.simulation.world import run

    focus = Focus(nodes=finder.nodes, faults=finder.faults, hot_key_share=finder.hot_key_share)
    for seed in range(finder.seeds):
        verdict = run(draw_plan(seed, finder.steps, focus))
        if not verdict.ok:
            return f"world, seed {seed}: {verdict.rule}: {verdict.what[:200]}"
    return None


def find_by_backups(finder: Backups) -> str | None:
    from holdfast_log.simulation.history import Violation
    from tests.simulation.backup.run import run

    for seed in range(finder.seeds):
        try:
            run(seed)
        except Violation as violation:
            if finder.rule in ("", violation.rule):
                return f"backups, seed {seed}: {violation.rule}: {violation.what[:300]}"
    return None


def find_by_core(finder: Core) -> str | None:
    from tests.log.raft.simulation import run

    for seed in range(finder.seeds):
        try:
            run(seed, finder.steps)
        except Exception as error:  # noqa: BLE001 - any exception reveals the bug
            return f"core, seed {seed}: {type(error).__name__}: {str(error)[:200]}"
    return None


def find_by_transcripts() -> str | None:
    from tests.log.raft.script import play
    from tests.log.raft.test_transcripts import TRANSCRIPTS

    for path in TRANSCRIPTS:
        text = path.read_text()
        try:
            same = play(text) == text
        except Exception as error:  # noqa: BLE001 - any exception reveals the bug
            return f"transcript {path.stem}: {type(error).__name__}: {str(error)[:200]}"
        if not same:
            return f"transcript {path.stem}"
    return None


def listing() -> str:
    """Return each mutant's name, its bug, and the method that detects it."""
    return "\n".join(
        f"{each.name}: {each.bug}\n    in {each.module}, detected by {describe_finder(each.finder)}" for each in MUTANTS
    )


def describe_finder(finder: Finder) -> str:
    match finder:
        case Script():
            return f"the script {finder.name!r}"
        case Transcripts():
            return "tests/transcripts/raft"
        case Tests():
            return finder.where


class FirstFailure:
    """A pytest plugin that records the first failing test."""

    found: str | None = None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and self.found is None:
            self.found = f"test {report.nodeid.rpartition('::')[2]}"


def find_by_tests(finder: Tests) -> str | None:
    seen = FirstFailure()
    with contextlib.redirect_stdout(io.StringIO()):
        code = pytest.main(["-q", "-x", "-p", "no:cacheprovider", "-p", "no:xdist", finder.where], plugins=[seen])
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), f"{finder.where} did not run: {code}"
    return seen.found


def main(name: str, *, searches: bool) -> int:
    mutant = next(mutant for mutant in MUTANTS if mutant.name == name)
    injected = [inject(each) for each in (mutant, mutant.together_with if searches else None) if each is not None]
    finder = mutant.search if searches else mutant.finder
    assert finder is not None, f"{name} has no random search"
    found = find(finder)
    assert all(each.applied for each in injected), f"{mutant.module} was never imported"
    print(f"{name}: {f'found by {found}' if found else 'survived'}")
    return 0 if found else SURVIVED


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mutant", nargs="?")
    parser.add_argument("--search", action="store_true")
    options = parser.parse_args()
    if options.mutant is None:
        print(listing())
    else:
        sys.exit(main(options.mutant, searches=options.search))
