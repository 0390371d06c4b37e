"""Runs a job queue for `job_queues.py` as local processes: its servers, a replaceable worker, and a sender."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.harness.job_ledger import JobLedger
from benchmarks.harness.loads import LoadFailed
from benchmarks.harness.process_usage import family_cpu_seconds
from benchmarks.harness.processes import ROOT, Process, free_ports
from benchmarks.systems.installed_peers import installed_version
from benchmarks.systems.shapes import Shape, start_nodes
from tests.system.harness.bad_disk import BadDisk

ANSWER_SECONDS_MAX = 300.0
STOP_SECONDS_MAX = 60.0


@dataclass(frozen=True)
class System:
    title: str
    app: str
    """The module that is the sender when it is run."""
    worker: Sequence[str]
    """Arguments of Python."""
    two_processes: Sequence[str]
    """Further arguments for a worker with two processes, of which each runs one job at a time."""
    package: str | None = None
    """Of a peer, whose server is Redis."""
    syncs: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    stops_on: signal.Signals = signal.SIGTERM
    """The signal on which the worker finishes its jobs and ends."""

    def version(self, peers: Path) -> str | None:
        assert self.package is not None
        return installed_version(peers, self.package, "redis-server")


_APPS = "benchmarks.apps"
_CELERY = System(
    "Celery",
    app=f"{_APPS}.peers.celery_jobs",
    worker=["-m", "celery", "--app", f"{_APPS}.peers.celery_jobs", "worker", "--without-mingle", "--without-gossip"],
    two_processes=["--concurrency", "2"],
    package="celery",
)
SYSTEMS = {
    "holdfast": System(
        "Holdfast",
        app=f"{_APPS}.job_queues",
        worker=["-m", f"{_APPS}.job_queues", "worker"],
        two_processes=["--two-processes"],
        syncs=True,
    ),
    "celery": _CELERY,
    "celery-synced": replace(_CELERY, title="Celery, synced", syncs=True),
    "dramatiq": System(
        "Dramatiq",
        app=f"{_APPS}.peers.dramatiq_jobs",
        worker=["-m", "dramatiq", f"{_APPS}.peers.dramatiq_jobs"],
        two_processes=["--processes", "2", "--threads", "1"],
        package="dramatiq",
        # By default it fetches two jobs for each thread and then sleeps, which leaves it idle with short jobs.
        environment={"dramatiq_queue_prefetch": "64"},
    ),
    "huey": System(
        "Huey",
        app=f"{_APPS}.peers.huey_jobs",
        # By default it logs two lines for each job, which the others don't.
        worker=["-m", "huey.bin.huey_consumer", f"{_APPS}.peers.huey_jobs.huey", "--quiet"],
        two_processes=["--workers", "2", "--worker-type", "process"],
        package="huey",
        stops_on=signal.SIGINT,
    ),
}


@dataclass
class RunningQueue:
    system: System
    python: Path
    servers: Sequence[Process]
    worker: Process
    sender: subprocess.Popen[str]
    ledger: JobLedger
    latest_rate: float = 0.0
    """In jobs a second. It sizes the next backlog, since the systems' rates differ too much for one size."""
    backlog: int = 0
    """The number of jobs in the latest one."""

    def start_worker(self, *, two_processes: bool = False) -> None:
        self.worker.command = [str(self.python), *self.system.worker]
        self.worker.command += self.system.two_processes if two_processes else ()
        self.worker.start()

    def stop_worker(self) -> None:
        self.worker.check_alive()
        self.worker.end(self.system.stops_on, STOP_SECONDS_MAX)

    def ask_sender(self, action: str, *, jobs: int = 0, seconds: float = 0.0) -> float | None:
        """Return the figure of an action of `queue_jobs.run_sender`. Raises LoadFailed."""
        request = {"action": action, "first": self.ledger.sent, "jobs": jobs, "seconds": seconds}
        print(json.dumps(request), file=self.sender.stdin, flush=True)
        assert self.sender.stdout is not None
        if not select.select([self.sender.stdout], [], [], seconds + ANSWER_SECONDS_MAX)[0]:
            raise LoadFailed(f"the sender of {self.system.title} has not finished '{action}' in time")
        if not (line := self.sender.stdout.readline()):
            raise LoadFailed(f"the sender of {self.system.title} has failed, and has printed its error")
        sent, figure = json.loads(line)
        self.ledger.sent += sent
        return None if figure is None else float(figure)

    def wait_for_jobs(self) -> None:
        """Raise LoadFailed unless each job that was sent runs exactly once."""
        self.ledger.wait(self._check_alive)
        self.ledger.check()

    def cpu_seconds(self) -> dict[str, float]:
        self._check_alive()
        parts = {
            "sender": [self.sender.pid],
            "server": [each.pid for each in self.servers],
            "worker": [self.worker.pid],
        }
        return {part: sum(map(family_cpu_seconds, pids)) for part, pids in parts.items()}

    def _check_alive(self) -> None:
        for process in (*self.servers, self.worker):
            process.check_alive()


def _start_redis(
    directory: Path, peers: Path, disk: Mapping[str, str], stack: ExitStack, *, syncs: bool
) -> tuple[Process, str]:
    port = free_ports(1)
    command = [f"{peers}/conda/bin/redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
    command += ["--appendonly", "yes", "--appendfsync", "always"] if syncs else []
    server = Process("redis", command, directory / "redis.log", disk)
    stack.callback(server.stop)
    server.start()
    server.wait_for_output("Ready to accept")
    return server, f"redis://127.0.0.1:{port}"


@contextmanager
def running(
    system: System, directory: Path, installed: Path, sync_ms: int, *, is_production: bool = False
) -> Iterator[RunningQueue]:
    """Start a system with its default worker. ``installed`` is Holdfast's virtual environment, or the peers' folder.

    With ``is_production``, Holdfast has the three nodes of that shape; see `shapes`."""
    directory.mkdir()
    with ExitStack() as stack:
        disk: dict[str, str] = {}
        if sync_ms:
            bad_disk = BadDisk(directory, "server")
            stack.enter_context(bad_disk.slow(sync_ms / 1000))
            disk = bad_disk.environment()
        of_sender: dict[str, str] = {}
        if system.package is None:
            python = installed / "bin" / "python"
            shape = Shape(nodes=3 if is_production else 1, is_production=is_production, environment=disk)
            cluster, secrets = start_nodes(directory, shape, python, stack)
            servers, variables = cluster.nodes, dict.fromkeys(("HOLDFAST_ADDRESS", "HOLDFAST_CONNECT"), cluster.grpc[0])
            if secrets is not None:
                variables, of_sender = variables | secrets.environment("worker"), secrets.environment("ingress")
        else:
            python = installed / "python" / "bin" / "python"
            server, address = _start_redis(directory, installed, disk, stack, syncs=system.syncs)
            servers, variables = [server], {"SERVER_ADDRESS": address}
        ledger = JobLedger(directory / "ledger")
        variables |= {"LEDGER": str(ledger.path), **system.environment}
        worker = Process("worker", [], directory / "worker.log", variables)
        stack.callback(worker.end, system.stops_on, STOP_SECONDS_MAX)
        sender = subprocess.Popen(
            [python, "-m", system.app],
            cwd=ROOT,
            env=os.environ | variables | of_sender,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(sender)
        stack.callback(sender.kill)
        queue = RunningQueue(system, python, servers, worker, sender, ledger)
        queue.start_worker()
        if system.package is None:
            worker.wait_for_output("registered")  # The node refuses the jobs of a task that it does not know.
        yield queue
