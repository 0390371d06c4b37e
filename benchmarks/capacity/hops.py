"""Counts the syncs and the one-way network hops that a caller waits for in a row, with three nodes and a worker.

Every connection passes a link that holds its bytes until the next tick of a clock, so a call takes as many ticks as it
has hops. Then the links are fast and each sync of the log is slow, so the call's duration counts its syncs.
Calls are made one at a time over HTTP, with keys that choose their partitions. Opening a connection is not counted.

    python benchmarks/capacity/hops.py
    python benchmarks/capacity/hops.py --only checkout-other-node --repeats 15 --tick-ms 100

A busy machine, or a sync of the nodes' own bookkeeping, can only raise a count. So each figure is the least of several
calls. Longer ticks and syncs help too, but a rate's grant that takes half a second to reach its step is renewed, which
adds to the counts of that call. The script needs Linux and a C compiler.
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from threading import Thread
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import PORTS_PER_NODE, READY_SECONDS_MAX, Process
from benchmarks.harness.running import REQUEST_SECONDS_MAX
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.slow_link import relay
from benchmarks.systems.wired_cluster import FABRIC_PORT_OFFSET, NODES
from holdfast_partition_processor.model.ids import limit_id, partition_key_of, partition_of, partition_of_id
from tests.system.harness.bad_disk import LOG, BadDisk

LINK_HOST = "127.0.0.2"
"""The links listen here, on the nodes' port numbers. Nodes take this host for their own, and name it to the worker."""
HOME, OTHER, HIDDEN = range(NODES)
"""The nodes. The gRPC port of the last has no link, so another node relays the worker's session with it."""
GRPC_PORT_OFFSET = 1
PARTITIONS = 2 * NODES
REST_UNITS = 3
"""The ticks or syncs before each call, in which the work that the previous call has left behind ends."""


class Call(NamedTuple):
    node: int
    path: str
    body: object


class LinkedCluster(Cluster):
    """Nodes that are reached through links, which are fast while ``tick_seconds`` is 0."""

    def __init__(self, directory: Path) -> None:
        self.disk = BadDisk(directory, "nodes")
        self.tick_seconds = 0.0
        machines = [Machine(environment=self.disk.environment())] * NODES
        super().__init__(directory, machines, settings=[f"node.partitions={PARTITIONS}"])

    def start(self) -> None:
        ports = {first + offset for first in self.ports for offset in range(PORTS_PER_NODE)}
        for port in ports - {self.ports[HIDDEN] + GRPC_PORT_OFFSET}:
            listener = socket.create_server((LINK_HOST, port))
            Thread(target=relay, args=(listener, port, self._seconds_to_tick), daemon=True).start()
        super().start()

    def leaderships(self) -> list[list[int]]:
        """Return the partitions that each node leads."""
        return [sorted(self.led_by(node)) for node in range(NODES)]

    @contextmanager
    def ticking(self, seconds: float) -> Iterator[None]:
        self.tick_seconds = seconds
        try:
            yield
        finally:
            self.tick_seconds = 0.0

    def _seconds_to_tick(self) -> float:
        tick = self.tick_seconds
        return tick - time.monotonic() % tick if tick else 0.0

    def _addresses(self, offset: int) -> list[str]:
        if offset != FABRIC_PORT_OFFSET:
            return super()._addresses(offset)
        return [f"{LINK_HOST}:{port + offset}" for port in self.ports]


@contextmanager
def serving_worker(directory: Path) -> Iterator[LinkedCluster]:
    """Run the cluster and a worker. Each node leads two partitions, and has a session with the worker."""
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(LinkedCluster(directory)))
        cluster.start()
        environment = {"HOLDFAST_CONNECT": f"{LINK_HOST}:{cluster.ports[HOME] + GRPC_PORT_OFFSET}"}
        command = [sys.executable, "-m", "benchmarks.apps.hops"]
        worker = Process("worker", command, directory / "worker.log", environment)
        stack.callback(worker.kill)
        worker.start()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not all(
            len(led) == PARTITIONS // NODES and "session with worker" in node.log.read_text()
            for node, led in zip(cluster.nodes, cluster.leaderships(), strict=True)
        ):
            worker.check_alive()
            if time.monotonic() > deadline:
                raise RuntimeError("the worker did not connect, or the leaders were not spread evenly")
            time.sleep(0.2)
        yield cluster


def new_name(fits: Callable[[str], bool]) -> str:
    while True:
        if fits(name := uuid.uuid4().hex):
            return name


def key_in(partition: int, service: str) -> str:
    return new_name(lambda key: partition_of(partition_key_of(service, key), PARTITIONS) == partition)


def limit_in(partition: int) -> str:
    return new_name(lambda name: partition_of_id(limit_id(name), PARTITIONS) == partition)


def new_calls(led: list[list[int]]) -> dict[str, Call]:
    """Return the calls by name, with unused keys. ``led`` has the partitions that each node leads."""
    own, neighbour = led[HOME]
    probe, hidden = (f"/probe/{key_in(partition, 'probe')}" for partition in (own, led[HIDDEN][0]))
    calls = {
        "send": Call(HOME, f"{probe}/steps/send", 0),
        "no-step": Call(HOME, f"{probe}/steps", 0),
        "one-step": Call(HOME, f"{probe}/steps", 1),
        "three-steps": Call(HOME, f"{probe}/steps", 3),
        "saga-step": Call(HOME, f"{probe}/saga_steps", 1),
        "forwarded-client": Call(OTHER, f"{probe}/steps", 0),
        "forwarded-client-one-step": Call(OTHER, f"{probe}/steps", 1),
        "relayed-worker": Call(HIDDEN, f"{hidden}/steps", 0),
        "relayed-worker-one-step": Call(HIDDEN, f"{hidden}/steps", 1),
        "service": Call(HOME, "/bench/greet", "Ada"),
        "call-service": Call(HOME, f"{probe}/call_service", "Ada"),
    }
    for place, partition in {"same-partition": own, "same-node": neighbour, "other-node": led[OTHER][0]}.items():
        order, sku = key_in(own, "checkout"), key_in(partition, "inventory")
        calls[f"limited-step-{place}"] = Call(HOME, f"{probe}/limited_step", limit_in(partition))
        calls[f"call-object-{place}"] = Call(HOME, f"{probe}/call_object", sku)
        calls[f"checkout-{place}"] = Call(HOME, f"/checkout/{order}/run", {"id": order, "sku": sku})
    return calls


def duration(cluster: Cluster, call: Call, unit_seconds: float) -> int:
    """Begin a call just after a multiple of ``unit_seconds``, and return how many more pass until its response."""
    with closing(HTTPConnection(LINK_HOST, cluster.ports[call.node], timeout=REQUEST_SECONDS_MAX)) as connection:
        connection.connect()
        time.sleep(REST_UNITS * unit_seconds - time.monotonic() % unit_seconds)
        began = time.monotonic()
        connection.request("POST", call.path, json.dumps(call.body), {"content-type": "application/json"})
        response = connection.getresponse()
        body, ended = response.read(), time.monotonic()
    if response.status not in (200, 202):
        raise RuntimeError(f"{call.path} failed with status {response.status}: {body!r}")
    return int(ended // unit_seconds - began // unit_seconds)


def count(cluster: LinkedCluster, led: list[list[int]], name: str, options: argparse.Namespace) -> tuple[int, int]:
    """Return the syncs and the hops of a call."""

    def least(unit_seconds: float) -> int:
        return min(duration(cluster, new_calls(led)[name], unit_seconds) for _ in range(options.repeats))

    with cluster.ticking(options.tick_ms / 1000):
        hops = least(options.tick_ms / 1000)
    with cluster.disk.slow(options.sync_ms / 1000, only=LOG):
        syncs = least(options.sync_ms / 1000)
    if cluster.leaderships() != led:
        raise RuntimeError(f"a leader has changed, so {name} may have taken another path")
    return syncs, hops


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object for each call")
    parser.add_argument("--only", nargs="+", default=[], metavar="CALL", help="names from the first column (all)")
    parser.add_argument("--repeats", type=int, default=7, help="calls for each figure (7)")
    parser.add_argument("--tick-ms", type=int, default=60, help="time between two ticks of the links (60)")
    parser.add_argument("--sync-ms", type=int, default=200, help="delay of a slow sync (200)")
    options = parser.parse_args()
    with work_directory("hops") as directory, serving_worker(directory) as cluster:
        led = cluster.leaderships()
        names = list(new_calls(led))
        if not set(options.only) <= set(names):
            parser.error(f"--only takes these names: {', '.join(names)}")
        for name in options.only or names:
            syncs, hops = count(cluster, led, name, options)
            row = {"call": name, "syncs": syncs, "hops": hops}
            print(json.dumps(row) if options.json else f"{name:<30}{syncs:>3} syncs{hops:>5} hops", flush=True)


if __name__ == "__main__":
    main()
