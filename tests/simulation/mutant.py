"""A mutant is a bug injected into the product's source, together with the test method that must detect it."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class World:
    """Detection by whole-cluster simulations of ``seeds`` seeds. ``nodes`` and ``faults`` narrow the plans."""

    seeds: int = 40
    steps: int = 120
    nodes: tuple[int, ...] = (3,)
    faults: tuple[str, ...] | None = None
    seed: int = 7_000
    hot_key_share: float = 0.0


@dataclass(frozen=True)
class Backups:
    """Detection by simulations with a backup and restores. With ``rule``, other violations don't count."""

    seeds: int = 30
    seed: int = 0
    rule: str = ""


@dataclass(frozen=True)
class Core:
    """Detection by random runs of the Raft core alone."""

    seeds: int = 400
    steps: int = 2000
    seed: int = 0


@dataclass(frozen=True)
class Transcripts:
    """Detection by the scenarios in tests/transcripts/raft."""


@dataclass(frozen=True)
class Tests:
    """Detection by the tests that the pytest selector ``where`` names."""

    where: str


Finder = World | Backups | Core | Transcripts | Tests


@dataclass(frozen=True)
class Mutant:
    name: str
    bug: str
    module: str
    changes: tuple[tuple[str, str], ...]
    finder: Finder = field(default=Core())
    together_with: Mutant | None = None
    """A bug in another module that is injected too."""

    def applied_to(self, source: str) -> str:
        for old, new in self.changes:
            assert source.count(old) == 1, f"{self.name}: {source.count(old)} times in {self.module}: {old}"
            source = source.replace(old, new)
        return source


def mutant(name: str, bug: str, module: str, old: str, new: str, finder: Finder | None = None) -> Mutant:
    return Mutant(name, bug, module, ((old, new),), finder or Core())
