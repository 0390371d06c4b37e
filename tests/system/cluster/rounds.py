"""Splits a long storm into rounds, each with its own seed and directory."""

from __future__ import annotations

import random
import shutil
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness.processes import ROOT

ROUND_SECONDS = 300.0


def run_rounds(minutes: float, seed: int | None, run_round: Callable[[Path, int, float], list[str]]) -> int:
    """Run rounds until the time is up or one has violations, whose directory is kept. Return the exit status."""
    ends_at = time.monotonic() + minutes * 60
    if seed is None:
        seed = random.SystemRandom().randrange(10**9)
    while (left := ends_at - time.monotonic()) > 0:
        directory = ROOT / ".chaos" / str(seed)
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        if violations := run_round(directory, seed, min(left, ROUND_SECONDS)):
            kinds = Counter(violation.partition(":")[0] for violation in violations)
            print(*violations[:30], *(f"{count:6} {kind}" for kind, count in kinds.most_common(10)), sep="\n")
            print(f"history, logs and data are in {directory}")
            return 1
        shutil.rmtree(directory)
        seed += 1
    return 0


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)
