"""Injects random faults into a cluster under load: ``python -m tests.system.cluster --minutes 30``.

The run is split into rounds, each with its own seed and a new cluster. At the first violation the program prints where
the history and the data are, and exits with 1. ``--seed`` repeats the same choices.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.system.cluster.rounds import report, run_rounds
from tests.system.cluster.storm import for_seconds, storm

FAULT_SECONDS_MAX = 8.0
CHECK_SECONDS_MAX = 400.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0, help="total duration (default: 30)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--seed", type=int, help="seed of the first round")
    options = parser.parse_args()

    def run_round(directory: Path, seed: int, seconds: float) -> list[str]:
        return storm(
            directory,
            seed,
            for_seconds(seconds),
            nodes=options.nodes,
            fault_seconds_max=FAULT_SECONDS_MAX,
            seconds_max=seconds + CHECK_SECONDS_MAX,
            report=report,
        )

    return run_rounds(options.minutes, options.seed, run_round)


if __name__ == "__main__":
    sys.exit(main())
