"""The same programs on Holdfast and on Restate: CPU per run (nodes plus app), runs per second, and the ratios.

  checkout   a workflow: 4 steps of 5 to 20 ms, of which 2 % fail once, its status as state, a call to an object
  agent      a service: 20 steps of 10 ms in a row, with 4 kB each
  agentflow  the same as a workflow
  fanout     100 concurrent calls, each with a step of 5 ms
  approval   a workflow: a step, an awakeable that is resolved over HTTP, a sleep of 200 ms
  hot        one key of an object: get and set
  large      1 MB of JSON in and out
  greet, steps3, counter, call and others: the short calls of `invoke.py`

All systems are up at once and get each workload in turn, for several rounds, so a machine whose speed changes treats
them alike. Figures are medians of the rounds, and ratios are medians of the ratios within each round. Before the
rounds, all systems must give the same answer to the same request.

Restate runs with its default settings: each answer is on the disk. It is no part of Holdfast; where it is not
installed, Holdfast is measured alone.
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
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.approval_desk import Desk, exchange
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.workloads import (
    ALL,
    LIMITED,
    PROGRAMS,
    Row,
    Running,
    Workload,
    holdfast,
    http_requests,
    measure,
)
from benchmarks.systems.restate import DIRECTORY, INSTALL, Restate, sdk_app
from examples.demo import processes

SYSTEMS = ("holdfast", "restate-javascript", "holdfast+javascript", "restate-python", "holdfast+python")
"""With a plus: Holdfast with the app in that SDK of Restate. The app in Python has only the short calls."""
REST_SECONDS = 1.2
"""Time after each round for what the system writes behind."""
COLUMNS = {
    "calls_per_s": "runs/s", "p50_ms": "p50 ms", "p99_ms": "p99 ms", "node_cpu_us": "node us", "app_cpu_us": "app us",
    "cpu_us": "CPU us", "times_by_cpu": "by CPU", "times_by_rate": "by runs/s",
}  # fmt: skip


@contextmanager
def restate(system: Restate) -> Iterator[Running]:
    try:
        yield system.start()
    finally:
        system.stop()


def starter(system: str, options: argparse.Namespace, directory: Path) -> AbstractContextManager[Running] | None:
    """Return a context manager that runs the system, or None if it is not installed."""
    peers = options.peers.expanduser()
    directory.mkdir(parents=True)
    if system == "holdfast":
        return holdfast(directory, options.nodes)
    if system in options.also:
        return holdfast(directory, options.nodes, Path(system).absolute() / "bin" / "python")
    if system.startswith("holdfast+"):
        app = sdk_app(peers, system.removeprefix("holdfast+"), processes.free_ports(1), directory)
        return None if app is None else holdfast(directory, options.nodes, restate_app=app)
    peer = Restate(peers, system.removeprefix("restate-"), options.nodes, directory)
    if not peer.is_installed:
        return None
    print(f"{system}: {peer.version}", file=sys.stderr)
    return restate(peer)


async def answer_of(running: Running, request: bytes) -> object:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.ports[0])
    try:
        return json.loads(await exchange(reader, writer, request))
    finally:
        writer.close()


async def compare(
    up: dict[str, Running], name: str, in_flight: int, desk: Desk, options: argparse.Namespace
) -> dict[str, list[Row]]:
    """Return the rounds of each system."""
    if name in PROGRAMS:
        up = {system: running for system, running in up.items() if not system.endswith("python")}
        request, answers = next(http_requests(ALL[name])), []
        for running in up.values():
            async with desk.resolving_at(running.ports[0]):
                answers.append(await answer_of(running, request))
        if any(answer != answers[0] for answer in answers):
            raise LoadFailed(f"{name}: the answers differ: {answers!r:.1000}")
    rounds: dict[str, list[Row]] = {system: [] for system in up}
    for number, system in itertools.product(range(options.rounds), up):
        timing = {"warm_up": 0 if number else options.warm_up, "seconds": options.seconds, "rest": REST_SECONDS}
        async with desk.resolving_at(up[system].ports[0]):
            rounds[system].append(await measure(up[system], name, "http", in_flight, **timing))
    return rounds


def summary(rows: list[Row], first: list[Row]) -> dict[str, Any]:
    """Return the medians of ``rows``, and how many times better than them the system of ``first`` is."""
    rounds = [
        {
            **asdict(row),
            "cpu_us": cpu_us(row),
            "times_by_cpu": cpu_us(row) / cpu_us(other),
            "times_by_rate": other.calls_per_s / row.calls_per_s,
        }
        for row, other in zip(rows, first, strict=True)
    ]
    figures = [name for name, value in rounds[0].items() if isinstance(value, float)]
    return rounds[0] | {name: round(statistics.median(each[name] for each in rounds), 3) for name in figures}


def cpu_us(row: Row) -> float:
    return row.node_cpu_us + row.app_cpu_us


async def run(up: dict[str, Running], desk: Desk, options: argparse.Namespace) -> None:
    width = max(map(len, up))
    if not options.json:
        print(f"CPU is in microseconds per run. The last columns say how many times better {next(iter(up))} is.")
        print(f"{'workload':11}in flight {'':{width}}", *[f"{title:>10}" for title in COLUMNS.values()])
    with closing(await desk.listen()):
        for name in options.workloads:
            workload = ALL[name]
            usual = (workload if isinstance(workload, Workload) else workload[0]).in_flight
            for in_flight in options.in_flight or [usual]:
                rounds = await compare(up, name, in_flight, desk, options)
                for system, rows in rounds.items():
                    row = summary(rows, next(iter(rounds.values())))
                    cells = " ".join(f"{row[column]:10,.{2 if row[column] < 100 else 0}f}" for column in COLUMNS)
                    line = f"{name:11}{in_flight:9} {system:{width}} {cells}"
                    print(json.dumps({"system": system, **row}) if options.json else line, flush=True)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--peers", type=Path, default=DIRECTORY, help=f"where Restate is installed ({DIRECTORY})")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS[:2], help="(the first two)")
    parser.add_argument("--also", nargs="+", default=[], metavar="VENV", help="environments with other Holdfasts")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="of each system (1)")
    parser.add_argument("--rounds", type=int, default=3, help="for each row (3)")
    parser.add_argument("--seconds", type=float, default=4.0, help="for how long a round starts new runs (4)")
    parser.add_argument("--warm-up", type=float, default=2.0, help="the same for a first round that is ignored (2)")
    parser.add_argument("--in-flight", type=int, nargs="+", metavar="N", help="instead of each workload's own number")
    names = [name for name in ALL if name not in LIMITED]
    parser.add_argument("--workloads", nargs="+", choices=names, default=[*PROGRAMS, "greet", "steps3"])
    return parser.parse_args()


def main() -> int:
    options = arguments()
    desk, directory = Desk(processes.free_ports(1)), processes.ROOT / ".bench" / f"peers-{os.getpid()}"
    os.environ["DESK_PORT"] = str(desk.port)
    try:
        with ExitStack() as stack:
            up: dict[str, Running] = {}
            for number, system in enumerate([*options.systems, *options.also]):
                started = starter(system, options, directory / f"{number}-{Path(system).name.strip('.')}")
                if started is None:
                    print(INSTALL.format(options.peers), file=sys.stderr)
                else:
                    up[system] = stack.enter_context(started)
            if up:
                uvloop.run(run(up, desk, options))
    except (LoadFailed, RuntimeError, TimeoutError) as error:
        print(f"failed: {error!r}\nlogs: {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
