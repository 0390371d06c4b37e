"""The same programs on Holdfast and on its peers: CPU per run (servers plus app), runs per second, and the ratios.

  checkout   a workflow: 4 steps of 5 to 20 ms, of which 2 % fail once, its status as state, a call to an object
  job        a service with one step that does not wait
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

With `--medians 10`, a round lasts for at least ten times the median latency of its slowest system. `--in-flight best`
first finds for each system the number in flight with which it completes most runs.

The CPU of a run includes its purge: the systems retain runs for as long as a workload's rounds take, and then delete
them. That wait takes over a minute for each workload, and three on three nodes; `--no-purge` leaves it out.

`--production` measures the checkout and the job as users deploy them: with `def` steps, pydantic, an idempotency key on
the inner call, a worker and the Python client, three nodes, TLS and tokens, and a backup to a folder.

`make peers` installs the other systems; one that is missing is left out. Restate, PostgreSQL under DBOS, and Redis
under Celery have their default settings, but for those of Restate's purge. So Redis does not sync, while the other
two have each answer on the disk. Temporal's is its development server on SQLite, which says little about a cluster.
DBOS, Celery and Temporal have the checkout and the job, and are called through their Python clients, as is Holdfast.

    python benchmarks/peers.py --systems holdfast dbos celery temporal --in-flight best --medians 10 --no-purge
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness import processes, profile, purge
from benchmarks.harness.approval_desk import Desk, exchange
from benchmarks.harness.loads import (
    LoadFailed,
)
from benchmarks.harness.measuring import Row, call_through, measure, python_client
from benchmarks.harness.rounds import IN_FLIGHT_TRIED, Method, slowest_ms
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import ALL, PROGRAMS, Workload, http_requests
from benchmarks.systems.installed_peers import DIRECTORY, how_to_install
from benchmarks.systems.python_peers import PEERS, RunningPeer
from benchmarks.systems.restate import Restate, sdk_app
from benchmarks.systems.shapes import Shape, holdfast

SYSTEMS = ("holdfast", "restate-javascript", "holdfast+javascript", "restate-python", "holdfast+python", *PEERS)
"""With a plus: Holdfast with the app in that SDK of Restate. The app in Python has only the short calls."""
COMMON = ["checkout", "job"]
"""The workloads that the production shape, DBOS, Celery and Temporal have."""
REST_SECONDS = 1.2
"""Time after each round for what the system writes behind."""
COLUMNS = {
    "calls_per_s": "runs/s", "p50_ms": "p50 ms", "p99_ms": "p99 ms", "node_cpu_us": "node us", "app_cpu_us": "app us",
    "purge_cpu_us": "purge us", "cpu_us": "CPU us", "times_by_cpu": "by CPU", "times_without_purge": "no purge",
    "times_by_rate": "by runs/s",
}  # fmt: skip
PURGE_COLUMNS = ("purge_cpu_us", "times_without_purge")
LAST_RUN_SECONDS = 2.0
"""The time that is planned for the runs that are in flight when a round ends."""


@dataclass
class Rounds:
    """The measurements of one workload on one system."""

    rows: list[Row] = field(default_factory=list)
    warm_up_runs: int = 0
    purge_cpu_us: float = 0.0

    @property
    def runs(self) -> int:
        return self.warm_up_runs + sum(row.calls for row in self.rows)


@contextmanager
def restate(system: Restate) -> Iterator[Running]:
    try:
        yield system.start()
    finally:
        system.stop()


def starter(
    system: str, shape: Shape, options: argparse.Namespace, directory: Path
) -> AbstractContextManager[Running | RunningPeer] | None:
    """Return a context manager that runs the system, or None if it is not installed."""
    peers = options.peers.expanduser().absolute()
    directory.mkdir(parents=True)
    if system == "holdfast":
        return holdfast(directory, replace(shape, is_profiled=options.profile))
    if system in options.also:
        return holdfast(directory, shape, python=Path(system).absolute() / "bin" / "python")
    if system.startswith("holdfast+"):
        app = sdk_app(peers, system.removeprefix("holdfast+"), processes.free_ports(1), directory)
        return None if app is None else holdfast(directory, shape, restate_app=app)
    if system in PEERS:
        if (version := PEERS[system].version(peers)) is None:
            return None
        print(f"{system}: {version}", file=sys.stderr)
        return PEERS[system].running(peers, directory)
    settings = {"RESTATE_WORKER__CLEANUP_INTERVAL": f"{purge.SCAN_SECONDS}s"} if options.purge else {}
    peer = Restate(peers, system.removeprefix("restate-"), options.nodes, directory, settings)
    if not peer.is_installed:
        return None
    print(f"{system}: {peer.version}", file=sys.stderr)
    return restate(peer)


@dataclass(frozen=True)
class Ingress:
    """Holdfast or Restate, with the methods of `RunningPeer`."""

    running: Running
    transport: str
    desk: Desk
    rate: float | None

    async def answer(self, name: str, run: Workload) -> object:
        port = self.running.ports[0]
        if self.transport == "client":
            async with python_client(self.running, port) as client:
                return await call_through(client, run)
        async with self.desk.resolving_at(port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                return json.loads(await exchange(reader, writer, next(http_requests(run))))

    async def measure(self, name: str, in_flight: int, *, seconds: float, rest: float) -> Row:
        async with self.desk.resolving_at(self.running.ports[0]):
            return await measure(
                self.running, name, self.transport, in_flight, warm_up=0, seconds=seconds, rest=rest, rate=self.rate
            )


System = Ingress | RunningPeer


def ingresses(up: dict[str, System]) -> dict[str, Running]:
    return {name: system.running for name, system in up.items() if isinstance(system, Ingress)}


async def check_answers(up: dict[str, System], name: str) -> None:
    """Raise LoadFailed unless all systems give the same answer to one request of the workload."""
    run = PROGRAMS[name].new_run()
    answers = [await system.answer(name, run) for system in up.values()]
    if any(answer != answers[0] for answer in answers):
        raise LoadFailed(f"{name}: the answers differ: {answers!r:.1000}")


def retention_seconds(systems: int, options: argparse.Namespace) -> int:
    """Return a retention that outlasts the rounds of one workload."""
    pauses = (options.rounds + 1) * (LAST_RUN_SECONDS + REST_SECONDS)
    planned = math.ceil(systems * (options.warm_up + options.rounds * options.seconds + pauses))
    return max(planned, purge.CLUSTER_RETENTION_SECONDS_MIN if options.nodes > 1 else 0)


async def compare(
    up: dict[str, System], name: str, in_flight: int | None, options: argparse.Namespace
) -> dict[str, Rounds]:
    """Return the rounds of each system. Without ``in_flight``, each gets the number that is best for it."""
    retention = retention_seconds(len(up), options)
    if name in PROGRAMS:
        up = {system: running for system, running in up.items() if not system.endswith("python")}
    kept: dict[str, int] = {}
    if options.purge:
        for system, running in ingresses(up).items():
            purge.set_retention(running, retention)
            kept[system] = purge.count_invocations(running)
        await asyncio.sleep(REST_SECONDS)  # The other nodes learn of the new retention.
    started_at = time.monotonic()
    if name in PROGRAMS:
        await check_answers(up, name)

    async def load(system: str, number: int, seconds: float) -> Row:
        return await up[system].measure(name, number, seconds=seconds, rest=REST_SECONDS)

    method, results = Method(load, options.seconds, options.medians), {system: Rounds() for system in up}
    latest: dict[str, Row] = {}
    for system in up:
        if options.warm_up:
            latest[system] = await load(system, in_flight or IN_FLIGHT_TRIED[0], options.warm_up)
            results[system].warm_up_runs = latest[system].calls
        if in_flight is None:
            latest[system] = await method.find_best(system)
    numbers = {system: in_flight or latest[system].in_flight for system in up}
    for _ in range(options.rounds):
        latest = await method.run_round(numbers, slowest_ms(latest))
        for system, row in latest.items():
            results[system].rows.append(row)
    if options.purge:
        purges = [
            purge.measure(each, running, retention, started_at, kept[each]) for each, running in ingresses(up).items()
        ]
        used = await asyncio.gather(*purges)
        for rounds, seconds in zip(results.values(), used, strict=True):
            rounds.purge_cpu_us = seconds / rounds.runs * 1e6
    return results


def summary(rounds: Rounds, first: Rounds) -> dict[str, Any]:
    """Return the medians of ``rounds``, and how many times better than them the system of ``first`` is."""
    rows = [
        {
            **asdict(row),
            "purge_cpu_us": rounds.purge_cpu_us,
            "cpu_us": cpu_us(row) + rounds.purge_cpu_us,
            "times_by_cpu": (cpu_us(row) + rounds.purge_cpu_us) / (cpu_us(other) + first.purge_cpu_us),
            "times_without_purge": cpu_us(row) / cpu_us(other),
            "times_by_rate": other.calls_per_s / row.calls_per_s,
        }
        for row, other in zip(rounds.rows, first.rows, strict=True)
    ]
    figures = [name for name, value in rows[0].items() if isinstance(value, float)]
    return rows[0] | {name: round(statistics.median(each[name] for each in rows), 3) for name in figures}


def cpu_us(row: Row) -> float:
    return row.node_cpu_us + row.app_cpu_us


def print_rows(results: dict[str, Rounds], width: int, options: argparse.Namespace) -> None:
    for system, rounds in results.items():
        row = summary(rounds, next(iter(results.values())))
        if not options.purge:
            row = {name: value for name, value in row.items() if name not in PURGE_COLUMNS}
        cells = " ".join(f"{row[name]:10,.{2 if row[name] < 100 else 0}f}" for name in COLUMNS if name in row)
        line = f"{row['workload']:11}{row['in_flight']:9} {system:{width}} {cells}"
        print(json.dumps({"system": system, **row}) if options.json else line, flush=True)


async def run(up: dict[str, System], directories: dict[str, Path], desk: Desk, options: argparse.Namespace) -> None:
    width = max(map(len, up))
    if not options.json:
        titles = [f"{title:>10}" for name, title in COLUMNS.items() if options.purge or name not in PURGE_COLUMNS]
        print(f"CPU is in microseconds per run. The last columns say how many times better {next(iter(up))} is.")
        print(f"{'workload':11}in flight {'':{width}}", *titles)
    with closing(await desk.listen()):
        for name in options.workloads:
            workload = ALL[name]
            usual = (workload if isinstance(workload, Workload) else workload[0]).in_flight
            for in_flight in options.in_flight or [usual]:
                if options.profile:
                    profile.start(ingresses(up)["holdfast"].node_pids)
                results = await compare(up, name, in_flight, options)
                print_rows(results, width, options)
                if options.profile:
                    sampled = await profile.stop(ingresses(up)["holdfast"].node_pids, directories["holdfast"])
                    print(*profile.lines(sampled, results["holdfast"].runs), sep="\n", file=sys.stderr)


def number_or_best(text: str) -> int | None:
    if text == "best":
        return None
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument(
        "--peers", type=Path, default=DIRECTORY, help=f"where `make peers` installed them ({DIRECTORY})"
    )
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="(the first two)")
    parser.add_argument("--also", nargs="+", default=[], metavar="VENV", help="environments with other Holdfasts")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="of each system (1, and 3 with --production)")
    parser.add_argument("--production", action="store_true", help="Holdfast alone, in the production shape")
    parser.add_argument(
        "--transport", choices=("http", "client"), help="of Holdfast (the Python client where others use theirs)"
    )
    parser.add_argument("--processes", type=int, nargs="+", default=[1], metavar="N", help="of each Holdfast node (1)")
    parser.add_argument("--sync-ms", type=int, default=0, help="added to each sync of Holdfast; needs a C compiler (0)")
    parser.add_argument("--round-trip-ms", type=float, default=0.0, help="added between Holdfast's nodes (0)")
    parser.add_argument("--rounds", type=int, default=3, help="for each row (3)")
    parser.add_argument("--seconds", type=float, default=4.0, help="for how long a round starts new runs (4)")
    parser.add_argument("--warm-up", type=float, default=2.0, help="the same for a first round that is ignored (2)")
    parser.add_argument(
        "--in-flight", type=number_or_best, nargs="+", metavar="N|best", help="instead of each workload's own number"
    )
    parser.add_argument("--medians", type=float, default=0.0, help="a round's least length, in median latencies (0)")
    parser.add_argument("--rate", type=float, help="runs that start each second, for a light load (as many as finish)")
    parser.add_argument("--no-purge", dest="purge", action="store_false", help="keep the default retention of a day")
    parser.add_argument("--profile", action="store_true", help="print where Holdfast's nodes spend their CPU")
    parser.add_argument("--workloads", nargs="+", choices=list(ALL))
    options = parser.parse_args()
    is_holdfast_only = options.production or options.sync_ms or options.round_trip_ms
    options.nodes = options.nodes or (3 if options.production else 1)
    options.systems = options.systems or (["holdfast"] if is_holdfast_only else SYSTEMS[:2])
    has_python_peers = not PEERS.keys().isdisjoint(options.systems)
    options.transport = options.transport or ("client" if options.production or has_python_peers else "http")
    is_common = options.transport == "client" or has_python_peers
    options.workloads = options.workloads or (COMMON if is_common else [*PROGRAMS, "greet", "steps3"])
    if is_holdfast_only and options.systems != ["holdfast"]:
        parser.error("--production, --sync-ms and --round-trip-ms apply only to --systems holdfast, and to --also")
    if is_common and not set(options.workloads) <= set(COMMON):
        parser.error(f"the Python client, DBOS, Celery and Temporal have only the workloads {' and '.join(COMMON)}")
    if options.production and options.transport != "client":
        parser.error("--production calls through the Python client")
    if has_python_peers and (options.nodes > 1 or options.purge):
        parser.error("DBOS, Celery and Temporal run on one node, and need --no-purge")
    if options.rate is not None and (has_python_peers or options.rate <= 0):
        parser.error("--rate must be above 0, and applies only to Holdfast and Restate")
    if (options.medians or None in (options.in_flight or ())) and (options.purge or options.profile or options.rate):
        parser.error("--medians and --in-flight best need --no-purge, and don't work with --profile or --rate")
    if options.round_trip_ms and (options.nodes == 1 or options.processes != [1]):
        parser.error("--round-trip-ms needs three nodes with one process each")
    if options.profile and ("holdfast" not in options.systems or options.processes != [1]):
        parser.error("--profile needs holdfast among --systems, with one process")
    return options


def main() -> None:
    options = arguments()
    desk = Desk(processes.free_ports(1))
    os.environ["DESK_PORT"] = str(desk.port)
    with work_directory("peers") as directory, ExitStack() as stack:
        up: dict[str, System] = {}
        directories: dict[str, Path] = {}
        for system in [*options.systems, *options.also]:
            for count in options.processes if system.startswith("holdfast") or system in options.also else [1]:
                name = system if count == 1 else f"{system}, {count} processes"
                directories[name] = directory / f"{len(directories)}-{Path(system).name.strip('.')}"
                shape = Shape(
                    nodes=options.nodes, processes=count, is_production=options.production,
                    sync_ms=options.sync_ms, round_trip_ms=options.round_trip_ms,
                )  # fmt: skip
                started = starter(system, shape, options, directories[name])
                if started is None:
                    print(how_to_install(system, options.peers), file=sys.stderr)
                else:
                    running = stack.enter_context(started)
                    transport = "http" if system.startswith("restate") else options.transport
                    up[name] = (
                        running if isinstance(running, RunningPeer) else Ingress(running, transport, desk, options.rate)
                    )
        if up:
            uvloop.run(run(up, directories, desk, options))


if __name__ == "__main__":
    main()
