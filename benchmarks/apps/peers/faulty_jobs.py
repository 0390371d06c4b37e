"""The jobs of bad_jobs.py and their limits, which are the same for all systems. Each job writes to the ledger."""

from __future__ import annotations

import ctypes
import os
import re
import resource
import socket
import time

PROCESSES = 4
TIMEOUT_SECONDS = 2
HUNG_SECONDS = 1
MEMORY_MIB_MAX = 200
LARGE_MIB = 50
HEALTHY = "healthy"
FAULTS = ("hangs", "holds the GIL", "segfaults", "leaks", "fails")

_leaked: list[bytes] = []


def kind_of(number: int) -> str:
    return FAULTS[number // 10 % len(FAULTS)] if number % 10 == 5 else HEALTHY


def run_job(number: int) -> None:
    _note("began", number)
    time.sleep(0.01)
    match kind_of(number):
        case "hangs":
            ours, _theirs = socket.socketpair()
            ours.recv(1)
        case "holds the GIL":
            re.fullmatch("(a+)+b", "a" * 64)
        case "segfaults":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            ctypes.string_at(0)
        case "leaks":
            _leaked.extend(_large_table())
        case "fails":
            table = _large_table()
            raise ValueError(f"a table of {len(table)} MiB has a bad row")
    _note("completed", number)


def _large_table() -> list[bytes]:
    return [b"x" * (1 << 20) for _ in range(LARGE_MIB)]


def _note(event: str, number: int) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{event} {number}\n")
