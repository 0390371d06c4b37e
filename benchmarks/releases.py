"""Measures what clients notice of healthy releases, in the production shape and under the load of its drill.

Three nodes and two worker pods run as deploy/kubernetes says, which needs `make tools`. Orders arrive at 70 % of the
workers' capacity, and open workflows get four updates a second. A release lasts from the start of its first pod until
five seconds after the last old one has ended.

before             completed orders a second, before the first release
worst release      the lowest rate over a whole release, as a share of that
worst 5 s          the same for any five seconds of a release, since an average hides a stall that is caught up later
longest update     the longest wait of an update that was open during a release
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import pytest

from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from tests.system.production.drill import drill
from tests.system.production.load import History

WINDOW_SECONDS = 5.0
WINDOW_STEP_SECONDS = 0.1
Period = tuple[float, float]


def play(directory: Path, releases: int, seconds_before: float) -> tuple[History, Period, list[Period]]:
    """Return what the client saw, the period before the releases, and that of each."""
    with drill(directory) as played:
        time.sleep(WINDOW_SECONDS)  # The first orders wait for connections, and then end in a burst.
        times = [time.monotonic()]
        time.sleep(seconds_before)
        times.append(time.monotonic())
        for _ in range(releases):
            played.release()
            time.sleep(WINDOW_SECONDS)
            times.append(time.monotonic())
    before, *during = itertools.pairwise(times)
    return played.history, before, during


def rows(history: History, before: Period, releases: list[Period]) -> list[Row]:
    ends = [order.ended for order in history.orders.values() if order.ended is not None]

    def count(start: float, end: float) -> int:
        return sum(start <= each < end for each in ends)

    def rate(period: Period) -> float:
        return count(*period) / (period[1] - period[0])

    first, last = releases[0][0], releases[-1][1]
    starts = (
        first + n * WINDOW_STEP_SECONDS for n in range(int((last - first - WINDOW_SECONDS) / WINDOW_STEP_SECONDS))
    )
    worst_release = min(releases, key=rate)
    worst_window = min(((start, start + WINDOW_SECONDS) for start in starts), key=rate)
    waits = [each.ended - each.began for each in history.updates.values() if each.ended and each.ended > first]
    return [
        Row("before", count(*before), rate(before), "orders/s"),
        Row("worst release", count(*worst_release), 100 * rate(worst_release) / rate(before), "%", "> 90"),
        Row("worst 5 s", count(*worst_window), 100 * rate(worst_window) / rate(before), "%"),
        Row("longest update", len(waits), max(waits), "s", "<= 2"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--releases", type=int, default=5, metavar="N", help="one after another (5)")
    parser.add_argument("--seconds", type=float, default=20, help="of load before the first release (20)")
    options = parser.parse_args()
    try:
        with work_directory("releases") as directory:
            for row in rows(*play(directory, options.releases, options.seconds)):
                row.show(options.json)
    except pytest.skip.Exception as missing:  # `make bench` goes on with the other benchmarks.
        print(f"not measured: the production shape {missing}", file=sys.stderr)


if __name__ == "__main__":
    main()
