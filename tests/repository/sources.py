"""Lists the product's source files and their imports, without running them."""

from __future__ import annotations

import ast
import functools
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

PACKAGES = {
    "holdfast_proto": ROOT / "proto" / "holdfast_proto",
    "holdfast_log": ROOT / "log" / "holdfast_log",
    "holdfast_partition_processor": ROOT / "partition_processor" / "holdfast_partition_processor",
    "holdfast_cluster": ROOT / "cluster" / "holdfast_cluster",
    "holdfast": ROOT / "sdk" / "holdfast",
}


@dataclass(frozen=True)
class Module:
    """A source file. Its ``name`` is relative to the package, such as "machine.state_machine"; "" is the package
    itself.
    """

    package: str
    name: str
    path: Path

    @property
    def title(self) -> str:
        return f"{self.package}.{self.name}".rstrip(".")


@functools.cache
def modules() -> tuple[Module, ...]:
    found = []
    for package, directory in PACKAGES.items():
        for path in sorted(directory.rglob("*.py")):
            parts = path.relative_to(directory).with_suffix("").parts
            if "_pb2" not in path.name:
                found.append(Module(package, ".".join(part for part in parts if part != "__init__"), path))
    return tuple(found)


STATEMENTS = (ast.stmt, ast.excepthandler, ast.match_case)
"""The only nodes that can contain imports. Skipping all others saves most of the traversal."""


def imports(path: Path, *, at_run_time_only: bool = False) -> frozenset[str]:
    """Full names of the imported modules; of ``from a import b`` both ``a`` and ``a.b``, since b may be a module.
    ``at_run_time_only`` leaves out what stands under ``if TYPE_CHECKING``."""
    return _imports(path)[at_run_time_only]


@functools.cache
def _imports(path: Path) -> tuple[frozenset[str], frozenset[str]]:
    """All, and those at run time. No tree is kept: the memory of all of them costs more time than they do."""
    found: tuple[set[str], set[str]] = set(), set()
    pending: list[tuple[ast.AST, bool]] = [(ast.parse(path.read_text()), True)]
    while pending:
        node, runs = pending.pop()
        names: list[str] = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: relative import; write the full name"
            assert node.module is not None
            names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
        for known in found if runs else found[:1]:
            known.update(names)
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            pending += [(child, False) for child in node.body] + [(child, runs) for child in node.orelse]
        else:
            pending += [(child, runs) for child in ast.iter_child_nodes(node) if isinstance(child, STATEMENTS)]
    return frozenset(found[0]), frozenset(found[1])
