"""Runs Restate, with an app in its Python or JavaScript SDK, as local processes.

Restate is not part of Holdfast or of this repository; `make peers` installs it.
"""

from __future__ import annotations

import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path

from benchmarks.harness.processes import ROOT, Process, free_ports
from benchmarks.harness.running import Running

READY_SECONDS_MAX = 60.0
PORTS_PER_NODE = 4  # HTTP, gRPC (it has none), admin, node to node
PARTITIONS = 4


def sdk_app(installed: Path, sdk: str, port: int, directory: Path) -> Process | None:
    """Return the app's process for the SDK "python" or "javascript", or None if that SDK is not installed."""
    modules = installed / "node_modules"
    if sdk == "python":
        program = [str(installed / "python" / "bin" / "python"), str(ROOT / "benchmarks/apps/restate_python.py")]
        is_installed = Path(program[0]).exists()
    else:
        own = installed / "conda" / "bin" / "node"
        program = [str(own) if own.exists() else "node", str(ROOT / "benchmarks/apps/restate_javascript.cjs")]
        is_installed = (modules / "@restatedev" / "restate-sdk").exists()
    # Like Holdfast's SDK, they then log nothing for a call that succeeds.
    environment = {"NODE_PATH": str(modules), "RESTATE_LOGGING": "WARN", "RESTATE_CORE_LOG": "warn"}
    return Process("app", [*program, str(port)], directory / "app.log", environment) if is_installed else None


class Restate:
    """A Restate cluster with its app. ``sdk`` is as in `sdk_app`; ``settings`` are the nodes' environment."""

    def __init__(
        self, installed: Path, sdk: str, nodes: int, directory: Path, settings: Mapping[str, str] | None = None
    ) -> None:
        self._settings = settings or {}
        modules = installed / "node_modules"
        self._binary = next(modules.glob("@restatedev/restate-server-*/bin/restate-server"), None)
        self._first = free_ports(PORTS_PER_NODE * nodes + 1)
        self._nodes = [self._node(number, nodes, directory) for number in range(nodes)] if self._binary else []
        app = sdk_app(installed, sdk, self._first + PORTS_PER_NODE * nodes, directory)
        self.is_installed = self._binary is not None and app is not None
        self._app = app or Process("app", [], directory)

    @property
    def version(self) -> str:
        """The server's version, such as "restate-server 1.7.12"."""
        assert self._binary is not None
        return subprocess.run([self._binary, "--version"], capture_output=True, text=True, check=True).stdout.strip()

    def start(self) -> Running:
        for process in (self._app, *self._nodes):
            process.start()
        ports = [self._port(number, 0) for number in range(len(self._nodes))]
        self._register()
        for port in ports:
            self._wait_for_answer(port)
        return Running(ports, [node.pid for node in self._nodes], self._app.pid)

    def stop(self) -> None:
        for process in (*self._nodes, self._app):
            process.kill()

    def _port(self, node: int, offset: int) -> int:
        return self._first + PORTS_PER_NODE * node + offset

    def _node(self, number: int, nodes: int, directory: Path) -> Process:
        name = f"restate-{number + 1}"
        fabric = [f"http://127.0.0.1:{self._port(each, 3)}" for each in range(nodes)]
        settings = {
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_CLUSTER_NAME": directory.name,
            "RESTATE_AUTO_PROVISION": json.dumps(number == 0),
            "RESTATE_DEFAULT_NUM_PARTITIONS": str(PARTITIONS),
            "RESTATE_DEFAULT_REPLICATION": str(min(nodes, 2)),
            "RESTATE_METADATA_CLIENT__ADDRESSES": json.dumps(fabric),
            "RESTATE_BIND_ADDRESS": fabric[number].removeprefix("http://"),
            "RESTATE_ADVERTISED_ADDRESS": fabric[number],
            "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{self._port(number, 0)}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{self._port(number, 2)}",
            **self._settings,
        }
        command = [str(self._binary), "--node-name", name, "--base-dir", str(directory / name), "--no-logo"]
        return Process(name, command, directory / f"{name}.log", settings)

    def _register(self) -> None:
        """Register the app, retrying until the cluster has formed and the app responds."""
        app = self._app.command[-1]
        self._post(self._port(0, 2), "/deployments", {"uri": f"http://127.0.0.1:{app}"})

    def _wait_for_answer(self, port: int) -> None:
        self._post(port, "/bench/greet", "Ada")

    def _post(self, port: int, path: str, body: object) -> None:
        head, content = {"content-type": "application/json"}, json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", content, head, method="POST")
        deadline = time.monotonic() + READY_SECONDS_MAX
        while True:
            try:
                with urllib.request.urlopen(request, timeout=10):
                    return
            except (urllib.error.URLError, OSError) as error:
                for process in (self._app, *self._nodes):
                    process.check_alive()
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{path} got no answer from Restate: {error}") from error
            time.sleep(0.2)
