"""Injects random faults into a cluster under load: ``python -m tests.system.cluster --minutes 30``.

The run is split into rounds, each with its own seed and a new cluster. At the first violation the program prints where
the history and the data are, and exits with 1. ``--seed`` repeats the same choices.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import time

from examples.demo.processes import ROOT
from tests.system.cluster.storm import for_seconds, storm

ROUND_SECONDS = 300.0
FAULT_SECONDS_MAX = 8.0
CHECK_SECONDS_MAX = 400.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0, help="total duration (default: 30)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--seed", type=int, help="seed of the first round")
    options = parser.parse_args()
    ends_at = time.monotonic() + options.minutes * 60
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(10**9)
    while (left := ends_at - time.monotonic()) > 0:
        directory = ROOT / ".chaos" / str(seed)
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        seconds = min(left, ROUND_SECONDS)
        violations = storm(
            directory,
            seed,
            for_seconds(seconds),
            nodes=options.nodes,
            fault_seconds_max=FAULT_SECONDS_MAX,
            seconds_max=seconds + CHECK_SECONDS_MAX,
            report=report,
        )
        if violations:
            print(*violations[:30], f"history, logs and data are in {directory}", sep="\n")
            return 1
        shutil.rmtree(directory)
        seed += 1
    return 0


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
