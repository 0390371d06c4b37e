"""``python -m tests.system.oracle``: run the same random programs on the previous release and on this code.

Prints each difference between their results, journals and SQL rows, and then keeps the data directories and logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from tests.system.oracle.comparison import PROGRAMS, compare_releases

SEEDS_PER_NODE = 3
"""A node runs only this many seeds, so that reading a table stays within the time and size limits of a query."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.oracle", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--seeds", type=int, default=20, help=f"how many; each has {PROGRAMS} programs (default: 20)")
    options = parser.parse_args()
    end = options.seed + options.seeds
    for first in range(options.seed, end, SEEDS_PER_NODE):
        directory, seeds = Path(tempfile.mkdtemp(prefix="oracle-")), range(first, min(first + SEEDS_PER_NODE, end))
        if found := compare_releases(directory, seeds):
            print(*found, f"seeds {seeds[0]} to {seeds[-1]} differ; data and logs are in {directory}", sep="\n\n")
            return 1
        shutil.rmtree(directory)
    print(f"{options.seeds * PROGRAMS:,} programs did the same on both releases")
    return 0


if __name__ == "__main__":
    sys.exit(main())
