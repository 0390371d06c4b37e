"""The faults of real networks, and what must keep working while each lasts."""

from __future__ import annotations

import shutil
import time

from tests.cluster.real_node import run_cli
from tests.system.network.lab import NAME_SERVERS
from tests.system.network.testbed import NODES, PARTITIONS, WORKERS, Testbed, say

MB = 1_000_000
FLAPS = ((2, 3), (6, 1), (1, 2), (4, 12), (3, 2))
"""The seconds for which a link is down, and then up. After ten seconds of contact, a node gets leadership back."""


def rebuild(bed: Testbed) -> None:
    """An emptied node gets its data about once over a narrow link. This comes first, while that size is known."""
    node, size = bed.cluster.nodes[2], 32 * MB
    node.kill()
    shutil.rmtree(bed.cluster.data(2))
    for _ in range(8):
        bed.expect_results(8, size // 64)
    for command in ("snapshot", "trim"):
        for name, address in zip(NODES[:2], bed.cluster.grpc, strict=False):
            done = run_cli("cluster", command, "--node", name, "--address", address)
            assert done.code == 0, done

    def logged(text: bytes) -> int:
        return node.log.read_bytes().count(text, node.starts[-1][0])

    with bed.lab.narrowed(node.name, mbit=10):
        node.start()
        bed.expect_progress(lasting=20)
        bed.expect(lambda: logged(b" is installed") >= PARTITIONS, "the snapshots are installed", within=60)
        sent = bed.lab.bytes_sent_to(node.name)
        say(f"  {sent / MB:.0f} MB were sent for {size / MB:.0f} MB")
        # The link also carries the packets' headers and the load.
        bed.expect(lambda: size < sent < 1.5 * size, "the data is sent about once", within=0)


def narrow_workers(bed: Testbed) -> None:
    """A result takes longer to upload than a worker may be silent."""
    with bed.lab.narrowed(*WORKERS, mbit=4):
        # One crossing takes 22 s. Each change of leader adds up to two, since the next attempt replays the result.
        bed.expect_results(1, 10 * MB, within=150)
        bed.expect_progress()


def narrow_relay(bed: Testbed) -> None:
    """The workers reach only one node, which relays their slow uploads to the others."""
    with bed.lab.dropping(*bed.lab.between(WORKERS, NODES[1:])), bed.lab.narrowed(*WORKERS, mbit=4):
        bed.expect_progress(lasting=10)
        bed.expect_results(3, 5 * MB, within=90)
        bed.expect_progress()


def narrow_node(bed: Testbed) -> None:
    """Large entries fill the link of a node that leads some partitions and follows in the others."""
    with bed.lab.narrowed("node-1", mbit=10):
        bed.expect_results(6, 2 * MB)
        bed.expect_progress(lasting=10)


def loss(bed: Testbed) -> None:
    """Every link loses 3 % of its packets in each direction."""
    with bed.lab.dropping("numgen random mod 100 < 3"):
        bed.expect_results(3, 2 * MB)
        bed.expect_progress(lasting=30)


def mtu_hole(bed: Testbed) -> None:
    """Packets of full size vanish between one node and the others, as in a tunnel with a wrong MTU."""
    with bed.lab.dropping(*(f"{match} meta length > 1450" for match in bed.lab.between(NODES[2:], NODES[:2]))):
        bed.expect_progress(lasting=40)


def flapping_node(bed: Testbed) -> None:
    """Both workers always reach a majority, so no step may run again."""
    _flap(bed, "node-2")


def flapping_zone(bed: Testbed) -> None:
    """A node and a worker fail together. The other worker, whose steps must run once, is the last to get through."""
    _flap(bed, "node-3", "worker-2")
    with bed.lab.dropping(*bed.lab.between(["worker-1"], ["node-3"])):
        with bed.cut_off("node-3", "worker-2"):
            bed.expect_progress(lasting=15, within=90)  # A lost worker's step keeps its permit for up to 60 s.
            bed.begin_spanning_steps()
        time.sleep(3)


def dead_name_server(bed: Testbed) -> None:
    """A node restarts while the first name server is silent, so that each look-up takes 5 s."""
    with bed.lab.dropping(f"ip daddr {NAME_SERVERS[0]} udp dport 53"):
        bed.processes["node-1"].kill()
        bed.processes["node-1"].start()
        bed.expect_progress()
        bed.expect(bed.is_balanced, "the node leads again", within=60)
        bed.expect_progress(lasting=10)


def _flap(bed: Testbed, *machines: str) -> None:
    has_progressed = bed.load.progress()
    for down, up in FLAPS:
        with bed.cut_off(*machines):
            time.sleep(down)
        time.sleep(up)
    bed.expect(has_progressed, "every client completes a call while the link flaps", within=0)


SCENARIOS = {
    play.__name__: play
    for play in (
        rebuild,
        narrow_workers,
        narrow_relay,
        narrow_node,
        loss,
        mtu_hole,
        flapping_node,
        flapping_zone,
        dead_name_server,
    )
}
