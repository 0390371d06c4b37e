"""Runs jobs of which a tenth hang, hold the GIL, segfault, leak or fail with large locals, with no operator.

Each system has one worker with four processes and the same limits of time and memory; see apps/peers/faulty_jobs.py.
"processes" is Holdfast with a process for each job, as the manual recommends for Celery's tasks. In "threads", four
jobs share each process, and have three attempts.

All jobs are sent at the start, and the run ends when the client has an outcome for each. The jobs append their begins
and ends to a ledger outside the system. A healthy job is completed if the ledger and the client both say so. Memory is
the resident size of all the worker's processes, sampled twice a second: its median in each third of the run, and its
peak. The exit status is 1 if Holdfast loses a healthy job, or begins one twice although it has its own process.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))


from benchmarks.apps.peers.faulty_jobs import HEALTHY, kind_of
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.process_usage import children, resident_mib
from benchmarks.harness.processes import Process, free_ports
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.installed_peers import DIRECTORY, how_to_install
from benchmarks.systems.python_peers import PEERS

JOBS_PER_PROCESS = {"processes": 1, "threads": 4}
SYSTEMS = (*JOBS_PER_PROCESS, "celery")
SAMPLE_SECONDS = 0.5
STANDSTILL_SECONDS_MAX = 180.0
"""A system that writes nothing to the ledger for this long needs an operator, so its run ends."""


@dataclass(frozen=True)
class Row:
    system: str
    healthy: int
    healthy_completed: int
    healthy_begun_twice: int
    bad_begun_twice: int
    without_outcome: int
    memory_mib_by_third: list[int]
    memory_mib_peak: int
    seconds: int


def start(process: Process, ready_text: str, stack: ExitStack) -> Process:
    stack.callback(process.end, signal.SIGTERM, 60)
    process.start()
    process.wait_for_output(ready_text)
    return process


def start_holdfast(ledger: Path, jobs_per_process: int, stack: ExitStack) -> tuple[Process, list[str]]:
    """Return the worker, and the client's command."""
    cluster = Cluster(ledger.parent, [Machine()])
    stack.callback(cluster.close)
    cluster.start()
    command = [sys.executable, "-m", "benchmarks.apps.bad_jobs"]
    variables = {"SERVER_ADDRESS": cluster.grpc[0], "LEDGER": str(ledger), "JOBS_PER_PROCESS": str(jobs_per_process)}
    return start(Process("worker", command, ledger.with_name("worker.log"), variables), "registered", stack), command


def start_celery(ledger: Path, installed: Path, stack: ExitStack) -> tuple[Process, list[str]]:
    """Return the worker, and the client's command."""
    port, python, app = free_ports(1), f"{installed}/python/bin/python", "benchmarks.apps.peers.celery_bad_jobs"
    redis = [f"{installed}/conda/bin/redis-server", "--bind", "127.0.0.1", "--port", str(port)]
    start(Process("redis", redis, ledger.with_name("redis.log"), cwd=ledger.parent), "Ready to accept", stack)
    command = [python, "-m", "celery", "--app", app, "worker", "--loglevel", "INFO"]
    variables = {"SERVER_ADDRESS": f"redis://127.0.0.1:{port}", "LEDGER": str(ledger)}
    worker = start(Process("worker", command, ledger.with_name("worker.log"), variables), " ready.", stack)
    return worker, [python, "-m", app]


def family_mib(pid: int) -> float:
    total = 0.0
    for each in (pid, *children(pid)):
        with suppress(OSError, RuntimeError):  # It has just exited.
            total += resident_mib(each)
    return total


def count_events(path: Path, event: str) -> Counter[int]:
    lines = (line.partition(" ") for line in path.read_text().splitlines())
    return Counter(int(number) for name, _, number in lines if name == event)


def measure(system: str, directory: Path, jobs: int, installed: Path) -> Row:
    directory.mkdir()
    ledger = directory / "ledger"
    with ExitStack() as stack:
        if system == "celery":
            worker, command = start_celery(ledger, installed, stack)
        else:
            worker, command = start_holdfast(ledger, JOBS_PER_PROCESS[system], stack)
        ledger.touch()
        client = Process("client", [*command, str(jobs)], directory / "client.log", worker.environment)
        stack.callback(client.kill)
        client.start()
        started_at, samples = time.monotonic(), list[float]()
        while len(samples) < 3 or (client.is_alive() and time.time() - ledger.stat().st_mtime < STANDSTILL_SECONDS_MAX):
            worker.check_alive()
            samples.append(family_mib(worker.pid))
            time.sleep(SAMPLE_SECONDS)
        seconds = time.monotonic() - started_at
    healthy = {number for number in range(jobs) if kind_of(number) == HEALTHY}
    repeated = {number for number, count in count_events(ledger, "began").items() if count > 1}
    succeeded = count_events(client.log, "succeeded")
    thirds = [samples[len(samples) * part // 3 : len(samples) * (part + 1) // 3] for part in range(3)]
    return Row(
        system=system,
        healthy=len(healthy),
        healthy_completed=len(healthy.intersection(succeeded, count_events(ledger, "completed"))),
        healthy_begun_twice=len(repeated & healthy),
        bad_begun_twice=len(repeated - healthy),
        without_outcome=jobs - len(succeeded + count_events(client.log, "failed")),
        memory_mib_by_third=[round(median(third)) for third in thirds],
        memory_mib_peak=round(max(samples)),
        seconds=round(seconds),
    )


def keeps_promises(row: Row) -> bool:
    has_repeated = row.system == "processes" and row.healthy_begun_twice + row.bad_begun_twice > 0
    return row.healthy_completed == row.healthy and not row.without_outcome and not has_repeated


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=5_000)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--peers", type=Path, default=DIRECTORY, help="the folder of `make peers`")
    parser.add_argument("--keep", action="store_true", help="keep the ledgers and the logs in .bench")
    parser.add_argument("--json", action="store_true", help="print one JSON object for each system")
    options = parser.parse_args()
    with work_directory("bad-jobs", keep=options.keep) as directory:
        rows = []
        for system in options.systems:
            if system == "celery" and PEERS[system].version(options.peers) is None:
                print(how_to_install(system, options.peers), file=sys.stderr)
                continue
            rows.append(measure(system, directory / system, options.jobs, options.peers.absolute()))
            fields = asdict(rows[-1])
            lines = (f"{name:<22}{value}\n" for name, value in fields.items())
            print(json.dumps(fields) if options.json else "".join(lines), flush=True)
        if broken := [row.system for row in rows if row.system != "celery" and not keeps_promises(row)]:
            raise RuntimeError(f"jobs were lost or repeated with {' and '.join(broken)}")


if __name__ == "__main__":
    main()
