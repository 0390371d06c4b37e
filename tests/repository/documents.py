"""Finds the code blocks in the manual, and how each is tested.

Python blocks are executed, and sh blocks are run against a node, unless a comment on the line before the fence marks
them otherwise:

* ``<!-- doc: endpoint -->``: Python handlers, which are collected per document and served to its other blocks.
* ``<!-- doc: client -->``: a Python program that calls the document's handlers.
* ``<!-- doc: engine -->``: the same with `holdfast.testing`, so it needs no node. It asserts its results, or prints
  them for an output block.
* ``<!-- doc: file NAME -->``: a file that is written under this name before the sh blocks run.
* ``<!-- doc: background -->``: one shell command that keeps running, such as ``holdfast dev``.
* ``<!-- doc: edit NAME -->``: a diff that is applied to this file while ``holdfast dev`` serves it.
* ``<!-- doc: until TEXT -->``: a sh block that is repeated until its output contains this text.
* ``<!-- doc: output -->``: the output of the previous block, ignoring white space.
* ``<!-- doc: skip: REASON -->``: not run.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from tests.repository.sources import ROOT

_IN_THE_ROOT = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
DOCUMENTS = [*(ROOT / name for name in _IN_THE_ROOT), *sorted((ROOT / "docs").rglob("*.md"))]
CODE = {"python", "sh", "diff"}
MARKS = {"", "endpoint", "client", "engine", "file", "background", "edit", "until", "output", "skip"}

_FENCE = re.compile(r"^```(\w*)\s*$")
_MARK = re.compile(r"^<!-- doc: (.+?) -->$")


@dataclass(frozen=True)
class Block:
    document: Path
    line: int
    language: str
    mark: str
    argument: str
    text: str

    @property
    def place(self) -> str:
        return f"{self.document.relative_to(ROOT)}:{self.line}"


def blocks(document: Path) -> list[Block]:
    found: list[Block] = []
    lines = document.read_text().splitlines()
    position = 0
    while position < len(lines):
        fence = _FENCE.match(lines[position])
        if fence is None:
            position += 1
            continue
        end = lines.index("```", position + 1)
        mark = _MARK.match(lines[position - 1]) if position else None
        kind, _, argument = mark[1].replace(":", "", 1).partition(" ") if mark else ("", "", "")
        text = "\n".join(lines[position + 1 : end]) + "\n"
        found.append(Block(document, position + 1, fence[1], kind, argument, text))
        position = end + 1
    return found


def handlers(document: Path) -> str:
    """Return the document's endpoint blocks as the source of one module."""
    return "\n".join(block.text for block in blocks(document) if block.mark == "endpoint")


def load(page: str) -> ModuleType:
    """Return the handlers of a page, such as ``handlers/steps.md``, as a module."""
    module = ModuleType("__document__")
    exec(compile(handlers(ROOT / "docs" / page), page, "exec", dont_inherit=True), vars(module))  # noqa: S102 - the repository's own text
    return module


def output_of(block: Block) -> Block | None:
    """Return the block that shows what this block prints, if there is one."""
    following = next((each for each in blocks(block.document) if each.line > block.line), None)
    return following if following and following.mark == "output" else None
