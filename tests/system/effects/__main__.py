"""Counts the effects of steps in a ledger while apps and nodes fail: ``python -m tests.system.effects --minutes 30``.

The run is split into rounds, each with its own seed and a new cluster. At the first violation the program prints where
the ledger and the logs are, and exits with 1.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.system.cluster.rounds import report, run_rounds
from tests.system.cluster.storm import for_seconds
from tests.system.effects.fleet import TRANSPORTS
from tests.system.effects.storm import Setup, storm
from tests.system.harness.releases import environment_of


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0, help="total duration (default: 30)")
    parser.add_argument("--transport", choices=TRANSPORTS, default="workers")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    parser.add_argument("--processes", type=int, default=1, help="processes of each node")
    parser.add_argument("--fault-seconds", type=float, default=8.0, help="longest duration of a fault (default: 8)")
    parser.add_argument("--commit", help="run the nodes and apps of this commit")
    parser.add_argument("--seed", type=int, help="seed of the first round")
    options = parser.parse_args()

    def run_round(directory: Path, seed: int, seconds: float) -> list[str]:
        release = environment_of(options.commit, directory) if options.commit else {}
        setup = Setup(options.transport, options.nodes, options.processes, options.fault_seconds, release)
        return storm(directory, seed, setup, for_seconds(seconds), report)

    return run_rounds(options.minutes, options.seed, run_round)


if __name__ == "__main__":
    sys.exit(main())
