"""The workloads of `invoke.py` on Holdfast and on Restate, one after the other on this machine, and the ratios.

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
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks._invocations import SENT, WORKLOADS, Row, Running, holdfast, measure
from benchmarks._load import LoadFailed
from benchmarks._restate import DIRECTORY, INSTALL, Restate, holdfast_with, sdk_app
from examples.demo import processes

SYSTEMS = ("holdfast", "holdfast+python", "restate-python", "holdfast+javascript", "restate-javascript")
"""With a plus: Holdfast with the very app that the one after it has, in an SDK of Restate."""


@contextmanager
def restate(system: Restate) -> Iterator[Running]:
    try:
        yield system.start()
    finally:
        system.stop()


def run(system: str, running: Running, options: argparse.Namespace, console: Console) -> Iterator[Row]:
    cases = list(itertools.product(options.workloads, options.in_flight))
    with console.status("") as status, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for number, (name, in_flight) in enumerate(cases, 1):
            status.update(f"{system}, {number} of {len(cases)}: {name}, {in_flight} in flight")
            row = runner.run(
                measure(running, name, "http", in_flight, warm_up=options.warm_up, seconds=options.seconds)
            )
            if options.json:
                print(json.dumps({"system": system, **asdict(row)}), flush=True)
            yield row


def show(rows: dict[str, Sequence[Row]], console: Console) -> None:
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
    parser.add_argument("--seconds", type=float, default=2.0, help="measured time per row (2)")
    parser.add_argument("--warm-up", type=float, default=1.0, help="time before it, not measured (1)")
    parser.add_argument("--in-flight", type=int, nargs="+", default=[1, 16, 64, 256], metavar="N")
    parser.add_argument("--workloads", nargs="+", choices=[*WORKLOADS, *SENT], default=list(WORKLOADS))
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False, width=None if sys.stdout.isatty() else 150)
    rows: dict[str, Sequence[Row]] = {}
    for system in options.systems:
        directory = processes.ROOT / ".bench" / f"peers-{os.getpid()}" / system
        directory.mkdir(parents=True)
        if system == "holdfast":
            started = holdfast(directory, options.nodes)
        elif system.startswith("holdfast+"):
            peers = options.peers.expanduser()
            app = sdk_app(peers, system.removeprefix("holdfast+"), processes.free_ports(1), directory)
            if app is None:
                console.print(INSTALL.format(options.peers), soft_wrap=True)
                break
            started = holdfast_with(app, directory, options.nodes)
        else:
            peer = Restate(options.peers.expanduser(), system.removeprefix("restate-"), options.nodes, directory)
            if not peer.is_installed:
                console.print(INSTALL.format(options.peers), soft_wrap=True)  # it is there to be copied
                break
            console.print(f"{system}: {peer.version}")
            started = restate(peer)
        try:
            with started as running:
                rows[system] = list(run(system, running, options, console))
        except (LoadFailed, RuntimeError, TimeoutError) as error:
            print(f"{system} failed: {error!r}\nlogs: {directory}", file=sys.stderr)
            return 1
        shutil.rmtree(directory.parent)
    if rows and not options.json:
        show(rows, console)
    return 0


if __name__ == "__main__":
    sys.exit(main())
