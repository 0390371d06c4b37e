"""Runs DBOS on PostgreSQL, Celery on Redis, and Temporal's development server, with the apps in `apps/peers`.

Each has one server with its default settings, and a *driver*, the process that calls through the system's own client.
As for Holdfast, the CPU of the server and the workers counts, and that of a mere client does not.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.harness.loads import DRAIN_SECONDS_MAX, LoadFailed
from benchmarks.harness.measuring import Row
from benchmarks.harness.process_usage import family_cpu_seconds, resident_mib
from benchmarks.harness.processes import READY_SECONDS_MAX, ROOT, Process, free_ports
from benchmarks.harness.workloads import Workload
from benchmarks.systems.installed_peers import installed_version

CHECKOUT_PROCESSES = 16
"""Of Celery's worker for the checkout. Its tasks mostly wait, so the default of one for each core would be too few."""


@dataclass(frozen=True)
class Commands:
    """How to run a peer, whose server listens on a given port."""

    server: Sequence[str]
    address: str
    """The server's, as the app needs it."""
    app: str
    workers: Sequence[Sequence[str]] = ()
    """Arguments of Python. Without a worker, the driver runs the workflows, and its CPU counts."""
    before: Sequence[str] = ()
    """It prepares the server's data."""
    is_ready: Sequence[str] = ()
    """It succeeds when the server takes requests, if an open port does not show that."""
    environment: Mapping[str, str] = field(default_factory=dict)


def _dbos(programs: Path, data: Path, port: int) -> Commands:
    # PostgreSQL refuses to run as root, and another user may not reach the folders.
    user = ["unshare", "--user", "--map-user=1000", "--map-group=1000"] if os.getuid() == 0 else []
    return Commands(
        before=[*user, f"{programs}/initdb", "-D", str(data), "-U", "postgres", "--auth=trust", "--no-sync"],
        server=[*user, f"{programs}/postgres", "-D", str(data), "-h", "127.0.0.1", "-p", str(port), "-k", ""],
        is_ready=[f"{programs}/pg_isready", "-h", "127.0.0.1", "-p", str(port), "-U", "postgres"],
        address=f"postgresql://postgres@127.0.0.1:{port}/postgres",
        app="benchmarks.apps.peers.dbos_app",
    )


def _celery(programs: Path, data: Path, port: int) -> Commands:
    app = "benchmarks.apps.peers.celery_app"
    worker = ["-m", "celery", "--app", app, "worker"]
    return Commands(
        server=[f"{programs}/redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(data)],
        address=f"redis://127.0.0.1:{port}",
        app=app,
        workers=[
            [*worker, "--hostname", "jobs"],
            [*worker, "--hostname", "checkout", "--queues", "checkout", "--concurrency", str(CHECKOUT_PROCESSES)],
        ],
    )


def _temporal(programs: Path, data: Path, port: int) -> Commands:
    app, address = "benchmarks.apps.peers.temporal_app", f"127.0.0.1:{port}"
    server = [f"{programs}/temporal", "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--port", str(port)]
    server += ["--db-filename", str(data / "temporal.db")]
    return Commands(
        server=[*server, "--dynamic-config-value", "frontend.enableServerVersionCheck=false"],
        is_ready=[f"{programs}/temporal", "operator", "namespace", "describe", "-n", "default", "--address", address],
        environment={"TEMPORAL_VERSION_CHECK_DISABLED": "true"},
        address=address,
        app=app,
        workers=[["-m", app, "worker"]],
    )


@dataclass(frozen=True)
class Peer:
    commands: Callable[[Path, Path, int], Commands]
    package: str
    program: str

    def version(self, installed: Path) -> str | None:
        return installed_version(installed, self.package, self.program)

    @contextmanager
    def running(self, installed: Path, directory: Path) -> Iterator[RunningPeer]:
        port, data, python = free_ports(2), directory / "data", str(installed / "python" / "bin" / "python")
        data.mkdir(mode=0o700)
        commands = self.commands(installed / "conda" / "bin", data, port)
        if commands.before:
            subprocess.run(commands.before, capture_output=True, check=True)
        # The driver imports the load generator, which needs only the standard library.
        variables = {"SERVER_ADDRESS": commands.address, "DRIVER_PORT": str(port + 1), "PYTHONPATH": f"{ROOT}/cluster"}
        with ExitStack() as stack:

            def start(name: str, command: Sequence[str], ends_on: signal.Signals) -> Process:
                process = Process(name, command, directory / f"{name}.log", {**variables, **commands.environment})
                stack.callback(process.end, ends_on)
                process.start()
                return process

            server = start("server", commands.server, signal.SIGINT)
            _wait_until_ready(server, port, commands.is_ready)
            # SIGKILL would leave the children of Celery's workers behind.
            workers = [start(f"worker-{n}", [python, *each], signal.SIGTERM) for n, each in enumerate(commands.workers)]
            driver = start("driver", [python, "-m", commands.app], signal.SIGKILL)
            _wait_until_ready(driver, port + 1)
            yield RunningPeer(port + 1, server, workers or [driver])


PEERS = {
    "dbos": Peer(_dbos, package="dbos", program="postgres"),
    "celery": Peer(_celery, package="celery", program="redis-server"),
    "temporal": Peer(_temporal, package="temporalio", program="temporal"),
}


@dataclass(frozen=True)
class RunningPeer:
    driver_port: int
    server: Process
    apps: Sequence[Process]

    async def answer(self, name: str, run: Workload) -> object:
        return await self._ask({"workload": name, "input": json.loads(run.body)}, READY_SECONDS_MAX)

    async def measure(self, name: str, in_flight: int, *, seconds: float, rest: float) -> Row:
        """Like `measuring.measure`, with the database or broker as the node."""
        server_before, apps_before = self._cpu_seconds()
        request = {"workload": name, "in_flight": in_flight, "seconds": seconds}
        figures = await self._ask(request, seconds + 2 * DRAIN_SECONDS_MAX)
        await asyncio.sleep(rest)
        server, apps = self._cpu_seconds()
        return Row(
            workload=name,
            transport="client",
            nodes=1,
            in_flight=in_flight,
            node_cpu_us=round((server - server_before) / figures["calls"] * 1e6, 1),
            app_cpu_us=round((apps - apps_before) / figures["calls"] * 1e6, 1),
            node_rss_mib=round(resident_mib(self.server.pid), 1),
            **figures,
        )

    def _cpu_seconds(self) -> tuple[float, float]:
        for process in (self.server, *self.apps):
            process.check_alive()
        return family_cpu_seconds(self.server.pid), sum(family_cpu_seconds(app.pid) for app in self.apps)

    async def _ask(self, request: Mapping[str, object], seconds_max: float) -> Any:
        """Raises LoadFailed, TimeoutError."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.driver_port)
        with closing(writer):
            writer.write(json.dumps(request).encode() + b"\n")
            if not (line := await asyncio.wait_for(reader.readline(), seconds_max)):
                raise LoadFailed(f"{request['workload']} has failed, see {self.server.log.with_name('driver.log')}")
        return json.loads(line)


def _wait_until_ready(process: Process, port: int, command: Sequence[str] = ()) -> None:
    def is_ready() -> bool:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                return False
        return not command or subprocess.run(command, capture_output=True, check=False).returncode == 0

    deadline = time.monotonic() + READY_SECONDS_MAX
    while not is_ready():
        process.check_alive()
        if time.monotonic() > deadline:
            raise TimeoutError(f"the {process.name} did not get ready, see {process.log}")
        time.sleep(0.2)
