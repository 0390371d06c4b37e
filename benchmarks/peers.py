"""The workloads of `invoke.py` on Holdfast and on Restate, and the ratios.

All systems are up at once and get each workload in turn, for some rounds; the table has the medians. So a machine whose
speed changes treats them alike.

Restate runs with its Python and its JavaScript SDK, as it is installed by default: each answer is on the disk. Holdfast
runs with its own SDK, and with the apps that Restate has. Restate is no part of Holdfast; where it is not installed,
that is said and Holdfast is measured alone.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import shutil
import statistics
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks._invocations import MIXED, OVER_HTTP, WORKLOADS, Row, Running, holdfast, measure
from benchmarks._load import LoadFailed
from benchmarks._restate import DIRECTORY, INSTALL, Restate, holdfast_with, sdk_app
from examples.demo import processes

SYSTEMS = ("holdfast", "holdfast+python", "restate-python", "holdfast+javascript", "restate-javascript")
"""With a plus: Holdfast with the very app that the one after it has, in an SDK of Restate."""
REST_SECONDS = 0.6
"""Between two systems: for what the first one writes behind."""


@contextmanager
def restate(system: Restate) -> Iterator[Running]:
    try:
        yield system.start()
    finally:
        system.stop()


def starter(system: str, options: argparse.Namespace, directory: Path) -> AbstractContextManager[Running] | None:
    """None: what it needs is not installed."""
    peers = options.peers.expanduser()
    directory.mkdir(parents=True)
    if system == "holdfast":
        return holdfast(directory, options.nodes)
    if system.startswith("holdfast+"):
        app = sdk_app(peers, system.removeprefix("holdfast+"), processes.free_ports(1), directory)
        return None if app is None else holdfast_with(app, directory, options.nodes)
    peer = Restate(peers, system.removeprefix("restate-"), options.nodes, directory)
    if not peer.is_installed:
        return None
    print(f"{system}: {peer.version}", file=sys.stderr)
    return restate(peer)


async def compare(up: dict[str, Running], name: str, in_flight: int, options: argparse.Namespace) -> dict[str, Row]:
    rounds: dict[str, list[Row]] = {system: [] for system in up}
    for _, system in itertools.product(range(options.rounds), up):
        row = await measure(up[system], name, "http", in_flight, warm_up=options.warm_up, seconds=options.seconds)
        rounds[system].append(row)
        await asyncio.sleep(REST_SECONDS)
    return {system: median_of(rows) for system, rows in rounds.items()}


def median_of(rows: list[Row]) -> Row:
    figures = [name for name, value in asdict(rows[0]).items() if isinstance(value, float)]
    medians: dict[str, Any] = {name: statistics.median(getattr(row, name) for row in rows) for name in figures}
    return replace(rows[0], **medians)


def run(up: dict[str, Running], options: argparse.Namespace, console: Console) -> dict[str, list[Row]]:
    rows: dict[str, list[Row]] = {system: [] for system in up}
    cases = list(itertools.product(options.workloads, options.in_flight))
    with console.status("") as status:
        for number, (name, in_flight) in enumerate(cases, 1):
            status.update(f"{number} of {len(cases)}: {name}, {in_flight} in flight")
            for system, row in uvloop.run(compare(up, name, in_flight, options)).items():
                rows[system].append(row)
                if options.json:
                    print(json.dumps({"system": system, **asdict(row)}), flush=True)
    return rows


def show(rows: dict[str, list[Row]], console: Console) -> None:
    table = Table(title="The same workloads over HTTP; in brackets how many times as fast Holdfast is")
    table.add_column("workload")
    table.add_column("in flight", justify="right")
    for system in rows:
        table.add_column(f"{system}\ncalls/s", justify="right")
        table.add_column("p50 ms", justify="right")
        table.add_column("CPU us", justify="right")
    for case in zip(*rows.values(), strict=True):
        cells = [case[0].workload, str(case[0].in_flight)]
        for row in case:
            ratio = f" ({case[0].calls_per_s / row.calls_per_s:.1f})" if row is not case[0] else ""
            cells += [f"{row.calls_per_s:,.0f}{ratio}", f"{row.p50_ms:.1f}", f"{row.node_cpu_us + row.app_cpu_us:.0f}"]
        table.add_row(*cells)
    console.print(table)
    console.print("CPU: microseconds of nodes and app per call.")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--peers", type=Path, default=DIRECTORY, help=f"where Restate is installed ({DIRECTORY})")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="of each system (1)")
    parser.add_argument("--rounds", type=int, default=3, help="for each row (3)")
    parser.add_argument("--seconds", type=float, default=2.0, help="measured time per round and system (2)")
    parser.add_argument("--warm-up", type=float, default=1.0, help="time before it, not measured (1)")
    parser.add_argument("--in-flight", type=int, nargs="+", default=[1, 64, 256], metavar="N")
    parser.add_argument("--workloads", nargs="+", choices=[*WORKLOADS, *OVER_HTTP, *MIXED], default=list(WORKLOADS))
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False, width=None if sys.stdout.isatty() else 150)
    directory = processes.ROOT / ".bench" / f"peers-{os.getpid()}"
    try:
        with ExitStack() as stack:
            up: dict[str, Running] = {}
            for system in options.systems:
                started = starter(system, options, directory / system)
                if started is None:
                    console.print(INSTALL.format(options.peers), soft_wrap=True)  # it is there to be copied
                    break
                up[system] = stack.enter_context(started)
            rows = run(up, options, console)
    except (LoadFailed, RuntimeError, TimeoutError) as error:
        print(f"failed: {error!r}\nlogs: {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    if rows and not options.json:
        show(rows, console)
    return 0


if __name__ == "__main__":
    sys.exit(main())
