"""A mutant is a bug injected into the product's source, together with the test method that must detect it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class World:
    """Detection by whole-cluster simulations of ``seeds`` seeds. ``nodes`` and ``faults`` narrow the plans."""

    seeds: int = 40
    steps: int = 120
    nodes: tuple[int, ...] = (3,)
    faults: tuple[str, ...] | None = None
    hot_key_share: float = 0.0


@dataclass(frozen=True)
class Backups:
    """Detection by simulations with a backup and restores. With ``rule``, other violations don't count."""

    seeds: int = 30
    rule: str = ""


@dataclass(frozen=True)
class Core:
    """Detection by random runs of the Raft core alone."""

    seeds: int = 400
    steps: int = 2000


@dataclass(frozen=True)
class Script:
    """Detection by a history of scripts.py, with each of its seeds."""

    name: str


@dataclass(frozen=True)
class Transcripts:
    """Detection by the scenarios in tests/transcripts/raft."""


@dataclass(frozen=True)
class Tests:
    """Detection by the tests that the pytest selector ``where`` names."""

    where: str


Finder = Script | Transcripts | Tests
"""These need no luck."""
Search = World | Backups | Core
"""These draw their histories, which change with the product. So they may miss any one mutant."""


@dataclass(frozen=True)
class Mutant:
    name: str
    bug: str
    module: str
    changes: tuple[tuple[str, str], ...]
    finder: Finder
    search: Search | None = None
    """A random search that usually finds the bug too."""
    together_with: Mutant | None = None
    """A bug in another module without which the search can't reach this one."""

    def applied_to(self, source: str) -> str:
        for old, new in self.changes:
            assert source.count(old) == 1, f"{self.name}: {source.count(old)} times in {self.module}: {old}"
            source = source.replace(old, new)
        return source


def mutant(
    name: str, bug: str, module: str, old: str, new: str, finder: Finder, search: Search | None = None
) -> Mutant:
    return Mutant(name, bug, module, ((old, new),), finder, search)
