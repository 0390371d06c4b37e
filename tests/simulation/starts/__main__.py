"""Compares the simulated cluster with the reference queue, and prints each rule's largest deviation and tolerance."""

from __future__ import annotations

import argparse
import logging
import sys

from tests.simulation.starts.comparison import compare, is_promised
from tests.simulation.starts.scenario import draw

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="how many to run")
options = parser.parse_args()
logging.disable(logging.WARNING)
has_failed = False
for seed in range(options.seed, options.seed + options.seeds):
    deviations = compare(scenario := draw(seed))
    print(
        seed, scenario.rules, *(f"{each.rule} {each.found:.3g}/{each.allowed:.3g}" for each in deviations), flush=True
    )
    for each in deviations:
        if each.found > each.allowed and is_promised(each.rule, scenario.rules):
            has_failed = True
            print(f"    violates {each.rule}: {each.where}")
sys.exit(has_failed)
