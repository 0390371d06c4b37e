"""Shifts the wall clock of a node's process, and of no other."""

from __future__ import annotations

from pathlib import Path

SITE_CUSTOMIZE = """
import os, time
true_ns, link = time.time_ns, os.path.join(os.path.dirname(__file__), "ahead_seconds")
time.time_ns = lambda: true_ns() + int(os.readlink(link)) * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


class WrongClock:
    """The clock of the processes that have ``directory`` on their module search path."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.set(0)
        (directory / "sitecustomize.py").write_text(SITE_CUSTOMIZE)

    def set(self, ahead_seconds: int) -> None:
        link = self.directory / "next"
        link.symlink_to(str(ahead_seconds))
        link.replace(self.directory / "ahead_seconds")
