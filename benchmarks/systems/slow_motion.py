"""Emulates a core for each of many Python processes, on a machine that has only a few.

A preloaded library slows the processes' clocks by a factor, and makes each event loop rest until its process has used
no more than that fraction of the real time. By its own clock, a process then has exactly one core, and a sync of the
WAL takes at least 1 ms. The system's clock does not change. It needs Linux with glibc, uvloop and a C compiler.
"""

from __future__ import annotations

import struct
import subprocess
import time
from pathlib import Path

NOTICE_SECONDS = 0.5
"""The slow motion begins this long after it is announced, so that no process sees its clock go back."""
_PLAN = struct.Struct("ddd")
"""`plan` in slow_motion.c."""


class SlowMotion:
    def __init__(self, directory: Path) -> None:
        library, source = directory.absolute() / "slow_motion.so", Path(__file__).with_suffix(".c")
        command = ["cc", "-std=gnu11", "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
        subprocess.run(command, check=True, timeout=120)
        self._plan = library.with_suffix(".plan")
        self._plan.write_bytes(bytes(_PLAN.size))
        self.environment = {"LD_PRELOAD": str(library), "SLOW_MOTION_PLAN": str(self._plan)}
        """The variables for the processes, which run at full speed until `begin`."""

    def begin(self, factor: float) -> None:
        """Slow all processes down, for the rest of their lives."""
        with self._plan.open("r+b") as file:
            file.write(_PLAN.pack(time.monotonic() + NOTICE_SECONDS, time.time() + NOTICE_SECONDS, factor))
        time.sleep(NOTICE_SECONDS)
