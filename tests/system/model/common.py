"""Steps that the services share, and marks that count runs across processes."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path

from holdfast import TerminalError

marks = Path(os.environ.get("MARKS", "."))


def mark(name: str) -> int:
    """Record a run under ``name`` with the current time, and return the number of runs so far."""
    with (marks / name).open("ab", buffering=0) as file:
        file.write(f"{time.time():17.6f}\n".encode())
        return file.tell() // 18


async def until_marked(name: str) -> None:
    """Wait until another invocation has called `mark` with ``name``."""
    while not (marks / name).exists():  # noqa: ASYNC110 - another process may create the file
        await asyncio.sleep(0.01)


attempt = mark
"""The name of `mark` where a handler calls it outside of a step, so that it counts attempts."""


async def double(n: int) -> int:
    return 2 * n


def triple(n: int) -> int:
    return 3 * n


def refuse(name: str) -> None:
    mark(name)
    raise TerminalError("too much", code=402, limit="9")


@dataclass
class Plain:
    name: str
    tags: list[str]
