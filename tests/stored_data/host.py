"""The processes of a recording or of a test: one node, an app at an address, and a worker, all in one directory.

Nothing that the node stores depends on the real time or on a port. The processes have a clock of their own, and the
app's address is a Unix socket with a relative path.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness.processes import PORTS_PER_NODE, ROOT, Process, free_ports, wait_until_healthy
from tests.waiting import SECONDS_MAX

RECORDED_AT = datetime(2022, 1, 1, tzinfo=UTC)
"""When the first life begins. It lies years back, so a test that depended on the real time would fail today."""
APP_ADDRESS = "unix:app.sock"
HOST_NAME = "recorder"
NAMESPACE = "team"
WORKERS_FORMAT, NAMESPACES_FORMAT = 3, 4
"""The apps of formats 3 and later run in the worker. From format 4 on, the worker is in `NAMESPACE`."""
PARTITIONS = 2
HOLDFAST = (sys.executable, "-c", "from holdfast_cluster.cli.main import main; main()")
SITE_CUSTOMIZE = """
import socket, sys, time, types
import grpc.aio, grpc._channel, grpc._server  # They keep the true clock, with which their C core compares deadlines.
shifted = sys.modules["time"] = types.ModuleType("time")
vars(shifted).update(vars(time))
shifted.time_ns = lambda: time.time_ns() + {ahead_seconds} * 10**9
shifted.time = lambda: shifted.time_ns() / 1e9
socket.gethostname = lambda: "{host_name}"
"""


class Host:
    """A context manager that kills all processes on exit. It starts none by itself.

    ``node_code`` and ``sdk_code`` are the paths of an earlier release's packages, or empty for today's.
    """

    def __init__(self, directory: Path, format: int, now: datetime) -> None:
        self.directory, self.format = directory, format
        self.node_code: Sequence[str] = ()
        self.sdk_code: Sequence[str] = ()
        self.life = "second"
        self.settings = ["log.segment_size=1MiB", f"node.partitions={PARTITIONS}"]
        self.port = free_ports(PORTS_PER_NODE)
        self.address = f"127.0.0.1:{self.port + 1}"
        self.processes: dict[str, Process] = {}
        (directory / "code").mkdir()
        (directory / "code" / "tests").symlink_to(ROOT / "tests")  # Journals and stack traces name the apps' files.
        program = SITE_CUSTOMIZE.format(ahead_seconds=math.ceil(now.timestamp() - time.time()), host_name=HOST_NAME)
        (directory / "code" / "sitecustomize.py").write_text(program)

    def __enter__(self) -> Host:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()
        if error[0] is not None:
            for process in self.processes.values():
                print(f"--- {process.name}\n{process.log.read_text(errors='replace')[-6000:]}")

    def kill(self) -> None:
        for process in self.processes.values():  # The node is the first, so it does not see its apps end.
            process.kill()

    def namespace_of(self, app_format: int) -> str:
        return NAMESPACE if app_format >= WORKERS_FORMAT and self.format >= NAMESPACES_FORMAT else ""

    def start_node(self) -> None:
        command = [*HOLDFAST, "server", "--data-dir", "data", "--port-base", str(self.port), *self.setting_options()]
        wait_until_healthy(self._start("node", command, self.node_code), self.port)

    def setting_options(self) -> list[str]:
        return [word for setting in self.settings for word in ("--set", setting)]

    def start_apps(self) -> None:
        program = [sys.executable, "-m", "tests.stored_data.apps"]
        formats = [str(number) for number in range(1, self.format + 1)]
        at_address, in_worker = formats[: WORKERS_FORMAT - 1], formats[WORKERS_FORMAT - 1 :]
        self._start("app", [*program, "with-remote", *at_address], self.sdk_code, HOLDFAST_BIND=APP_ADDRESS)
        if in_worker:
            namespace = self.namespace_of(WORKERS_FORMAT)
            variables = {"HOLDFAST_CONNECT": self.address, "HOLDFAST_VERSION": "v1", "HOLDFAST_BLOBS": "blobs"}
            variables |= {"HOLDFAST_NAMESPACE": namespace} if namespace else {}
            command = [*program, "with-remote" if namespace else "without-remote", *in_worker]
            self._start("worker", command, self.sdk_code, **variables)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the ``holdfast`` command of the node's release, with the host's clock."""
        environment = os.environ | self._environment(self.node_code)
        return subprocess.run(
            [*HOLDFAST, *arguments],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            timeout=2 * SECONDS_MAX,
            check=False,
        )

    def _start(self, name: str, command: list[str], code: Sequence[str], **variables: str) -> Process:
        log = self.directory / f"{name}.log"
        process = self.processes[name] = Process(
            name, command, log, self._environment(code) | variables, self.directory
        )
        process.start()
        return process

    def _environment(self, code: Sequence[str]) -> dict[str, str]:
        paths = [str(self.directory / "code"), *code]
        return {"PYTHONPATH": os.pathsep.join(paths), "LIFE": self.life}
