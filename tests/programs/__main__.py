"""``python -m tests.programs``: run random programs until one disagrees with the model.

Prints how many passed, and the seed of the first that failed, from which ``--seed`` can start again.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import sys
import time
import traceback

from tests.programs.engine_run import PROGRAMS, run_seed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.programs", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--programs", type=int, default=1_000, help=f"how many; a seed has {PROGRAMS} (default: 1000)")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="start no further seed after this time")
    parser.add_argument("--json", action="store_true", help="print the result as one line of JSON")
    options = parser.parse_args()
    logging.getLogger("holdfast").setLevel(logging.ERROR)  # attempts fail all the time here
    started, seed, failed = time.monotonic(), options.seed, None
    while (seed - options.seed) * PROGRAMS < options.programs and time.monotonic() - started < options.seconds:
        try:
            asyncio.run(run_seed(seed))
        except KeyboardInterrupt:
            break
        except Exception:  # noqa: BLE001 - any exception fails the seed
            traceback.print_exc()
            failed = seed
            break
        seed += 1
    clean = (seed - options.seed) * PROGRAMS
    if options.json:
        print(json.dumps({"clean": clean, "failed_seed": failed, "seconds": round(time.monotonic() - started, 1)}))
    else:
        print(f"{clean:,} programs ran clean" + (f"; --seed {failed} failed" if failed is not None else ""))
    return failed is not None


if __name__ == "__main__":
    sys.exit(main())
