"""A cluster of nodes, each a local process that can be killed and restarted."""

from __future__ import annotations

import json
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.harness.processes import (
    PORTS_PER_BLOCK,
    PORTS_PER_NODE,
    READY_SECONDS_MAX,
    Process,
    app_process,
    free_ports,
    register,
)

ASK_SECONDS = 2.0


@dataclass(frozen=True)
class Machine:
    """Where a node runs. ``prefix`` is put before its command, for example to enter a network namespace."""

    host: str = "127.0.0.1"
    prefix: Sequence[str] = ()
    program: Sequence[str] = (str(Path(sys.executable).with_name("holdfast")),)
    environment: Mapping[str, str] = field(default_factory=dict)


@contextmanager
def serving(
    what: str,
    directory: Path,
    machines: Sequence[Machine] = (Machine(),) * 3,
    *,
    host: str = "127.0.0.1",
    settings: Sequence[str] = (),
    **environment: str,
) -> Iterator[tuple[Cluster, Process]]:
    """Run a cluster and a registered app, ``python -m what``, which all nodes reach on ``host``.

    After an exception, the ends of the nodes' logs are printed.
    """
    cluster = Cluster(directory, machines, settings=settings)
    port = free_ports(1)
    app = app_process(what, directory, port, host=host, **environment)
    try:
        app.start()
        cluster.start()
        register(cluster.grpc[0], f"{host}:{port}")
        yield cluster, app
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        app.kill()
        cluster.close()


class Cluster:
    """The nodes of a cluster. ``names``, ``machines``, ``ports`` and ``nodes`` are indexed by node number."""

    def __init__(
        self, directory: Path, machines: Sequence[Machine] = (Machine(),) * 3, *, settings: Sequence[str] = ()
    ) -> None:
        self.directory = directory
        self.machines = list(machines)
        self.names = [f"node-{number}" for number in range(1, len(machines) + 1)]
        self.ports: list[int] = []
        while count := min(PORTS_PER_NODE * (len(machines) - len(self.ports)), PORTS_PER_BLOCK):
            first = free_ports(count)
            self.ports += range(first, first + count, PORTS_PER_NODE)
        if len(machines) > 1:
            settings = [f"cluster.nodes={self._named(self._addresses(3))}", *settings]
        self.nodes = [self._node(number, settings) for number in range(len(machines))]

    @property
    def http(self) -> list[str]:
        """The nodes' HTTP addresses for clients."""
        return self._addresses(0)

    @property
    def grpc(self) -> list[str]:
        return self._addresses(1)

    @property
    def admin(self) -> list[str]:
        return self._addresses(2)

    def data(self, number: int) -> Path:
        return self.directory / self.names[number]

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        self.wait_until_ready(range(len(self.nodes)))

    def close(self) -> None:
        for node in self.nodes:
            node.kill()

    def add(self, *settings: str) -> int:
        """Start one more node, which joins the others; returns its number."""
        members, number = self._named(self._addresses(3)), len(self.nodes)
        self.machines.append(Machine())
        self.names.append(f"node-{number + 1}")
        self.ports.append(free_ports(PORTS_PER_NODE))
        self.nodes.append(self._node(number, [f"cluster.join={members}", *settings]))
        self.nodes[number].start()
        return number

    def wait_until_ready(self, numbers: Iterable[int], seconds: float = READY_SECONDS_MAX) -> None:
        """Wait until each of these nodes can serve all partitions."""
        deadline = time.monotonic() + seconds
        for number in numbers:
            while not self.is_ready(number):
                self.nodes[number].check_alive()
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{self.names[number]} did not get ready, see {self.nodes[number].log}")
                time.sleep(0.05)

    def is_ready(self, number: int) -> bool:
        return self._partitions(number)[0]

    def led_by(self, number: int) -> set[int]:
        """The partitions that a node leads, by their position in its list."""
        return {position for position, role in enumerate(self._partitions(number)[1]) if role == "leading"}

    def leader_of_most(self) -> int:
        """The number of the node that leads most partitions."""
        leads = {number: len(self.led_by(number)) for number in range(len(self.nodes))}
        return max(leads, key=lambda number: leads[number])

    def logs(self) -> str:
        """The ends of what the nodes logged, for the message of a failed test."""
        texts = [f"--- {node.log.name}\n{node.log.read_text(errors='replace')[-4000:]}" for node in self.nodes]
        return "\n".join(texts)

    def _partitions(self, number: int) -> tuple[bool, list[str]]:
        """Return whether the node can serve all partitions, and its role in each."""
        url = f"http://{self.admin[number]}/ready"
        try:
            with urllib.request.urlopen(url, timeout=ASK_SECONDS) as answer:
                return True, list(json.load(answer)["partitions"].values())
        except urllib.error.HTTPError as error:
            return False, list(json.load(error).get("partitions", {}).values())  # A stopping node lists none.
        except OSError:
            return False, []

    def _addresses(self, offset: int) -> list[str]:
        return [f"{machine.host}:{port + offset}" for machine, port in zip(self.machines, self.ports, strict=True)]

    def _named(self, addresses: Sequence[str]) -> str:
        return ",".join(f"{name}={address}" for name, address in zip(self.names, addresses, strict=True))

    def _node(self, number: int, settings: Sequence[str]) -> Process:
        name, machine = self.names[number], self.machines[number]
        command = [*machine.prefix, *machine.program, "server", "--port-base", str(self.ports[number])]
        command += ["--data-dir", str(self.data(number))]
        for setting in (f"node.name={name}", f"listen.host={machine.host}", "security.insecure=true", *settings):
            command += ["--set", setting]
        return Process(name, command, self.directory / f"{name}.log", machine.environment)
