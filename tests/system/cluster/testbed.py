"""The testbed of a storm: a cluster and an app. If the system permits it, each node has its own network namespace, and
the first node has a small disk of its own.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.processes import Process
from benchmarks.systems.netlab import NetLab, NoNamespaces, net_lab
from examples.podcast.outside import Ledger
from tests.system.cluster.checker import Effect
from tests.system.harness.bad_disk import BadDisk
from tests.system.log.small_disk import NoMounts, mounted

VOLATILE = (sys.executable, "-m", "tests.system.log.volatile_node")
ATTEMPT_SECONDS = 3.0
"""Time after which a client tries another node, since its node may be frozen or cut off."""
PARTITIONS = 4
DISK_MIB = 256
SETTINGS = (
    f"node.partitions={PARTITIONS}",
    "log.public_logs=1",
    "log.segment_size=1MiB",  # so that new segments start during the faults
)


@dataclass
class Testbed:
    cluster: Cluster
    app: Process
    ledger: Ledger
    lab: NetLab | None
    """The nodes' network. None if namespaces can't be created, in which case no network faults are injected."""
    disk: Path | None
    """The first node's disk, which can be filled. None if nothing can be mounted."""
    bad_disks: list[BadDisk]
    """The nodes' disks, which can hang or be slow. Empty without a C compiler."""

    def client(self, seconds: float) -> Client:
        return Client(self.cluster.http, time.monotonic() + seconds, ATTEMPT_SECONDS)

    def effects(self) -> list[Effect]:
        return [(str(row["key"]), str(row["take"])) for row in self.ledger.rows()]

    def logs(self) -> str:
        return f"{self.cluster.logs()}\n--- app.log\n{self.app.log.read_text(errors='replace')[-4000:]}"


@contextmanager
def start_testbed(directory: Path, nodes: int, *, volatile: bool) -> Iterator[Testbed]:
    """Start a testbed. With ``volatile``, killing a node discards its unsynced writes, as a power cut would."""
    with ExitStack() as stack:
        lab = disk = None
        with suppress(NoNamespaces):
            lab = stack.enter_context(net_lab(nodes))
        with suppress(NoMounts):
            disk = stack.enter_context(mounted(directory / "disk", DISK_MIB))
        machines = lab.machines() if lab else [Machine()] * nodes
        if volatile:
            machines = [Machine(each.host, each.prefix, VOLATILE) for each in machines]
        bad_disks = [BadDisk(directory, str(number)) for number in range(nodes)] if shutil.which("cc") else []
        for number, bad_disk in enumerate(bad_disks):
            machines[number] = replace(machines[number], environment=bad_disk.environment())
        if disk:
            (disk / "data").mkdir()
            (directory / "node-1").symlink_to(disk / "data")
        host = lab.gateway if lab else "127.0.0.1"
        ledger = Ledger(directory / "effects.jsonl")
        cluster, app = stack.enter_context(
            serving("tests.app", directory, machines, host=host, settings=SETTINGS, EFFECTS=str(ledger.path))
        )
        yield Testbed(cluster, app, ledger, lab, disk, bad_disks)
