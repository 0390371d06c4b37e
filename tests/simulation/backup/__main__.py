"""Searches for bugs of the backup: ``python -m tests.simulation.backup --seeds 200``."""

import argparse
import sys
from collections import Counter

from holdfast_log.simulation.history import Violation
from tests.simulation.backup.run import run

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
options = parser.parse_args()
reached, failures = Counter[str](), 0
for seed in range(options.seed, options.seed + options.seeds):
    try:
        reached += run(seed).milestones
    except Violation as violation:
        failures += 1
        print(f"seed {seed}: {violation.rule}: {violation.what}", flush=True)
print(*(f"{count:8,} {name}" for name, count in sorted(reached.items())), sep="\n")
print(f"{failures} of {options.seeds} seeds failed")
sys.exit(1 if failures else 0)
