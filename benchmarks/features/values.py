"""Measures how long the SDK takes to write and to read typical values, without a node.

Each round starts one process for each installation, in turn, so a machine whose speed changes treats them alike.
Figures are medians of the rounds, in CPU time. A ratio is this checkout's time divided by that of the row's
installation in the same round.

    python benchmarks/features/values.py --also OTHER_VENV
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from holdfast.serde import serde_for, serde_of

BATCHES = 5
"""The fastest of these counts, since other processes only ever add time."""


class Visit(BaseModel):
    name: str
    at: datetime
    tags: list[str]


class Diary(BaseModel):
    visits: list[Visit]


@dataclass
class Line:
    sku: str
    count: int


def cases() -> dict[str, tuple[Any, Any, bool]]:
    """Return the reader's type and the value of each case, and whether the writer knows that type."""
    stock = {number: 3 * number for number in range(100)}
    start = datetime(2027, 3, 1, tzinfo=UTC)
    visits = [Visit(name="Ada", at=start + timedelta(hours=number), tags=["new"]) for number in range(100)]
    zoned = [each.model_copy(update={"at": each.at.astimezone(ZoneInfo("Europe/Berlin"))}) for each in visits]
    return {
        "100 text keys, as state": (dict, {str(key): count for key, count in stock.items()}, False),
        "100 int keys, dict[int, int]": (dict[int, int], stock, True),
        "100 int keys, dict": (dict, stock, True),
        "100 int keys, as state": (dict[int, int], stock, False),
        "100 dataclasses, as state": (list[Line], [Line("tea", number) for number in range(100)], False),
        "a model with a datetime": (Visit, visits[0], True),
        "100 models with datetimes": (Diary, Diary(visits=visits), True),
        "100 models with zones": (Diary, Diary(visits=zoned), True),
    }


def microseconds(action: Callable[[], object], seconds: float) -> float:
    times = []
    for _ in range(BATCHES):
        start, count = time.process_time(), 0
        while (elapsed := time.process_time() - start) < seconds / BATCHES:
            for _ in range(10):
                action()
            count += 10
        times.append(elapsed / count * 1e6)
    return min(times)


def measure(seconds: float) -> dict[str, float]:
    found = {}
    for name, (hint, value, is_typed) in cases().items():
        reader = serde_for(hint)
        write = partial((reader if is_typed else serde_of(value)).serialize, value)
        found[f"write {name}"] = microseconds(write, seconds)
        found[f"read {name}"] = microseconds(partial(reader.deserialize, write()), seconds)
    return found


def compare(pythons: dict[str, Path], seconds: float, count: int, as_json: bool) -> None:
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
    from benchmarks.harness.report import Row  # Another installation runs this file without the harness.

    def run(python: Path) -> Any:
        return json.loads(subprocess.check_output([python, __file__, "--measure", "--seconds", str(seconds)]))

    rounds = [{system: run(python) for system, python in pythons.items()} for _ in range(count)]
    for case in rounds[0]["holdfast"]:
        for system in pythons:
            Row(f"{system}: {case}", count, median(each[system][case] for each in rounds), "us").show(as_json)
            if system != "holdfast":
                ratio = median(each["holdfast"][case] / each[system][case] for each in rounds)
                Row(f"{system}: {case}: ratio", count, ratio, "times its CPU").show(as_json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--also", nargs="+", default=[], metavar="VENV", help="environments with other Holdfasts")
    parser.add_argument("--seconds", type=float, default=0.1, help="for each case in a round (0.1)")
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="processes of each installation (5)")
    parser.add_argument("--measure", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(options.seconds)))
        return
    pythons = {"holdfast": Path(sys.executable)} | {venv: Path(venv).absolute() / "bin/python" for venv in options.also}
    compare(pythons, options.seconds, options.rounds, options.json)


if __name__ == "__main__":
    main()
