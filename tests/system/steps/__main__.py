"""``python -m tests.system.steps``: run random programs whose steps fail, time out, are given up or are cancelled.

Each runs on `Engine`, on a worker, and on a worker of the previous release. Prints each broken promise, and then keeps
the ledgers and the logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from tests.system.steps.checks import search
from tests.system.steps.programs import draw

PROGRAMS_PER_WORKER = 150
"""These run at once, and so share the long waits."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.steps", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed; program p7 has the seed 7 (default: 1)")
    parser.add_argument("--seeds", type=int, default=PROGRAMS_PER_WORKER, help="how many (default: %(default)s)")
    parser.add_argument("--short", action="store_true", help="draw no program that waits for 30 or 60 s")
    parser.add_argument("--subject", metavar="COMMIT", help="judge the SDK of this commit instead of this code")
    options = parser.parse_args()
    end = options.seed + options.seeds
    for first in range(options.seed, end, PROGRAMS_PER_WORKER):
        directory, seeds = Path(tempfile.mkdtemp(prefix="steps-")), range(first, min(first + PROGRAMS_PER_WORKER, end))
        if found := search(directory, [draw(seed, long_waits=not options.short) for seed in seeds], options.subject):
            print(*found, f"{len(found)} findings; the ledgers and logs are in {directory}", sep="\n")
            return 1
        shutil.rmtree(directory)
    print(f"{options.seeds:,} programs kept all promises")
    return 0


if __name__ == "__main__":
    sys.exit(main())
