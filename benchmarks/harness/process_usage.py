"""What a process has used, from the operating system's own accounting (Linux)."""

from __future__ import annotations

import os
from pathlib import Path

_TICK_SECONDS = 1 / os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    """User and system time of all threads. The kernel counts in ticks, usually of 10 ms."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * _TICK_SECONDS


def resident_mib(pid: int) -> float:
    """Physical memory in MiB, mapped files that are in the page cache included."""
    return _status_mib(pid, "VmRSS")


def private_mib(pid: int) -> float:
    """Physical memory in MiB that is the process's own: no mapped files."""
    return _status_mib(pid, "RssAnon")


def mapped_mib(pid: int) -> float:
    """Mapped files that are in physical memory, in MiB: the page cache's, which takes them back when it needs room."""
    return _status_mib(pid, "RssFile")


def _status_mib(pid: int, name: str) -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) / 1024
    raise RuntimeError(f"/proc/{pid}/status has no {name} line")
