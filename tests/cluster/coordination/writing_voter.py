"""One coordination voter as a separate process, which proposes changes continuously.

    python -m tests.cluster.coordination.writing_voter DIRECTORY NAME NODES

It prints ``leads`` and the time whenever it becomes the controller. On SIGTERM it prints one line of JSON with its
acknowledged changes, and all that it has applied by version.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time

from holdfast_cluster.core.config.rules import parse_members
from holdfast_cluster.core.coordination import member
from holdfast_cluster.core.coordination.changes import Announce, Change, Found, Outcome, apply
from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NotCoordinated
from holdfast_cluster.core.routing.links import Links
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_log.runtime.disk import FileDisk

WRITERS = 8

applied: dict[int, str] = {}


def apply_and_note(view: ClusterView, change: Change) -> tuple[ClusterView, Outcome]:
    after, outcome = apply(view, change)
    if after is not view:
        applied[after.version] = repr(change)
    return after, outcome


async def write(node: Coordination, writer: int, acknowledged: list[str]) -> None:
    """Propose changes forever. Each is unique, so that the test can find it again."""
    number = 0
    while True:
        number += 1
        change = Announce(f"{node.name}-{writer}", Addresses(str(number)))
        try:
            if await node.change(change) is Outcome.DONE:
                acknowledged.append(repr(change))
        except NotCoordinated:
            continue


async def main(directory: str, name: str, nodes: str) -> None:
    addresses = parse_members(nodes)
    transport = TcpTransport("c", name)
    host, _, port = addresses[name].rpartition(":")
    await transport.listen(host, int(port))
    links = Links(transport, name)
    for other, address in addresses.items():
        if other != name:
            links.connect(other, address)
    node = Coordination(
        name,
        list(addresses),
        Found(1, partitions=4, replication=3),
        links=links,
        disk=FileDisk(),
        directory=directory,
        clock_ms=lambda: time.time_ns() // 1_000_000,
    )
    node.subscribe(lambda: print_leadership(node))
    node.start(Announce(name, Addresses(addresses[name])))
    links.start(name.encode())
    stop, acknowledged = asyncio.Event(), list[str]()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    writing = [asyncio.create_task(write(node, writer, acknowledged)) for writer in range(WRITERS)]
    await stop.wait()
    for task in writing:
        task.cancel()
    print(json.dumps({"acknowledged": acknowledged, "applied": applied}), flush=True)


led = ""


def print_leadership(node: Coordination) -> None:
    global led
    if node.controller != led:
        led = node.controller
        if led == node.name:
            print("leads", time.monotonic(), flush=True)


if __name__ == "__main__":
    vars(member)["apply"] = apply_and_note
    asyncio.run(main(*sys.argv[1:]))
