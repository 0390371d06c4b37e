"""Measures workers under a backlog: their memory, how soon a new one is busy, and how busy unequal ones stay.

One worker runs while the jobs are sent. Its resident memory is read before that, and again at the end. Then the other
workers join one after another. A worker's time to get busy runs from the start of its first session, as the cluster
reports it, until it has begun as many jobs as it has room for. Its busy share is the time that its jobs have slept,
divided by the time that it could have, so all that happens between two jobs counts against it.

Every second worker is limited by `concurrency`, and the others only by their threads.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.loads import local_caller, post, run_load
from benchmarks.harness.process_usage import resident_mib
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast_cluster.programs.bench.load import InFlight
from holdfast_proto import admin_pb2, admin_pb2_grpc

SENDERS = 256
WAIT_SECONDS_MAX = 60.0
SPARE_THREADS = 64


class Worker:
    def __init__(self, directory: Path, number: int, size: int, address: str, job_seconds: float) -> None:
        self.size = size
        self.limited_by = "concurrency" if number % 2 else "threads"
        self._begun = directory / f"begun-{number}"
        self._begun.touch()
        environment = {"HOLDFAST_CONNECT": address, "BEGUN": str(self._begun), "JOB_SECONDS": str(job_seconds)}
        if number % 2:
            environment |= {"HOLDFAST_CONCURRENCY": str(size), "STEP_THREADS": str(size + SPARE_THREADS)}
        else:
            environment |= {"STEP_THREADS": str(size)}
        command = [sys.executable, "-m", "benchmarks.apps.backlog"]
        self.process = Process(f"worker-{number}", command, directory / f"worker-{number}.log", environment)

    def begun(self) -> list[float]:
        return sorted(map(float, self._begun.read_text().split("\n")[:-1]))


def _wait(holds: Callable[[], object], what: str) -> None:
    """Raises TimeoutError."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {WAIT_SECONDS_MAX:g} s: {what}")
        time.sleep(0.1)


async def _send(port: int, count: int) -> None:
    """Send the jobs over HTTP. Raises LoadFailed."""
    async with local_caller([port], itertools.repeat(post("/jobs/run/send"))) as caller:
        await run_load(caller, InFlight(SENDERS), calls=count)


def _rows(
    port: int, admin: admin_pb2_grpc.AdminStub, workers: list[Worker], options: argparse.Namespace
) -> Iterator[Row]:
    def listing() -> admin_pb2.ListWorkersResponse:
        return admin.ListWorkers(admin_pb2.ListWorkersRequest(), timeout=WAIT_SECONDS_MAX)

    def listed(worker: Worker) -> list[admin_pb2.Worker]:
        connected = (each for version in listing().versions for each in version.workers)
        return [each for each in connected if f":{worker.process.pid}:" in each.name]

    first, *others = workers
    first.process.start()
    _wait(lambda: [len(each.nodes) for each in listed(first)] == [options.nodes], "the first worker is connected")
    idle_mib = resident_mib(first.process.pid)
    uvloop.run(_send(port, options.jobs))
    for worker in others:
        worker.process.start()
        _wait(lambda worker=worker: len(worker.begun()) >= worker.size, "a new worker is busy")  # type: ignore[misc]
        seconds = worker.begun()[worker.size - 1] - listed(worker)[0].connected_at_ms / 1000
        yield Row("a new worker is busy after", worker.size, seconds, "s", "< 1 s")
    start = time.time()
    time.sleep(options.seconds)
    queued = sum(queue.length for queue in listing().queues)
    if not queued:
        raise RuntimeError("the queue ran empty; send more jobs")
    for worker in workers:
        ends = ((max(at, start), min(at + options.job_seconds, start + options.seconds)) for at in worker.begun())
        share = sum(max(0.0, end - begin) for begin, end in ends) / (worker.size * options.seconds)
        yield Row(f"busy, limited by {worker.limited_by}", worker.size, 100 * share, "%", "> 90 %")
    yield Row("memory of an idle worker", 0, idle_mib, "MiB")
    yield Row("its memory with jobs queued", queued, resident_mib(first.process.pid), "MiB", "level")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    parser.add_argument("--jobs", type=int, default=100_000, help="jobs to send (100,000)")
    parser.add_argument("--job-seconds", type=float, default=1.0, help="duration of a job (1)")
    parser.add_argument("--seconds", type=float, default=20.0, help="measured time with all workers (20)")
    parser.add_argument("--sizes", type=int, nargs="+", default=[2, 8, 32, 1], help="jobs at once, for each worker")
    options = parser.parse_args()
    with work_directory("backlog") as directory:
        cluster = Cluster(directory, [Machine()] * options.nodes)
        address = cluster.grpc[0]
        workers = [Worker(directory, n, size, address, options.job_seconds) for n, size in enumerate(options.sizes)]
        with ExitStack() as stack:
            stack.callback(cluster.close)
            for worker in workers:
                stack.callback(worker.process.kill)
            cluster.start()
            admin = admin_pb2_grpc.AdminStub(stack.enter_context(grpc.insecure_channel(address)))
            for row in _rows(cluster.ports[0], admin, workers, options):
                row.show(options.json)


if __name__ == "__main__":
    main()
