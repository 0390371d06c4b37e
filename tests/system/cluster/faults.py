"""The faults of a storm. Each is a context manager that injects the fault on entry and repairs it on exit.

Each partition must serve calls inside each context; see `progress`.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from benchmarks.harness.cluster import Machine
from benchmarks.systems.netlab import NetLab
from tests.system.cluster.progress import check_progress
from tests.system.cluster.testbed import PARTITIONS, Testbed
from tests.system.harness.bad_disk import COORDINATION, EVERYTHING, LOG, TABLES
from tests.system.log.small_disk import filled
from tests.waiting import eventually

Fault = Callable[[Testbed, random.Random], AbstractContextManager[None]]
BELOW_THRESHOLD_BYTES = 40 * 1024 * 1024
REFILL_SECONDS_MAX = 120.0
BAD_DISK_SECONDS_MAX = 60.0
RESTART_SECONDS_MAX = 240.0
"""A server's supervisor and its processes start one after the other, which takes a minute on an overloaded machine."""


def victim(testbed: Testbed, source: random.Random) -> int:
    """Return the index of a node: half of the time the one that leads most partitions, otherwise a random one."""
    if source.random() < 0.5:
        return testbed.cluster.leader_of_most()
    return source.randrange(len(testbed.cluster.nodes))


@contextmanager
def killed(testbed: Testbed, source: random.Random) -> Iterator[None]:
    node = testbed.cluster.nodes[victim(testbed, source)]
    node.kill()
    yield
    node.start()


@contextmanager
def app_killed(testbed: Testbed, source: random.Random) -> Iterator[None]:
    testbed.app.kill()
    testbed.app.start()
    yield


@contextmanager
def paused(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Freeze a node. It may still consider itself a leader when it continues."""
    node = testbed.cluster.nodes[victim(testbed, source)]
    children = subprocess.run(["pgrep", "-P", str(node.pid)], capture_output=True, text=True, check=False).stdout
    pids = [node.pid, *map(int, children.split())]  # A server may have several processes.
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextmanager
def rolling_restart(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Restart the nodes gracefully, one at a time, as in an upgrade."""
    for number, node in enumerate(testbed.cluster.nodes):
        node.stop()
        node.start()
        testbed.cluster.wait_until_ready([number], RESTART_SECONDS_MAX)
    yield


@contextmanager
def disk_replaced(testbed: Testbed, source: random.Random) -> Iterator[None]:
    number = victim(testbed, source)
    node, data = testbed.cluster.nodes[number], testbed.cluster.data(number).resolve()
    node.kill()
    shutil.rmtree(data)
    data.mkdir()
    yield
    node.start()
    testbed.cluster.wait_until_ready([number], REFILL_SECONDS_MAX)  # by then the node has caught up and is a voter


@contextmanager
def wal_damaged(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Kill a node, and flip one bit of its WAL before it restarts."""
    number = victim(testbed, source)
    node = testbed.cluster.nodes[number]
    node.kill()
    segment = source.choice(sorted((testbed.cluster.data(number) / "journal").glob("*.segment")))
    content = bytearray(segment.read_bytes())
    content[source.randrange(max(1, len(content.rstrip(b"\0"))))] ^= 1 << source.randrange(8)
    segment.write_bytes(content)
    yield
    node.start()
    testbed.cluster.wait_until_ready([number], REFILL_SECONDS_MAX)


@contextmanager
def drained(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Move all partitions off a node, and then add the node again."""
    number = victim(testbed, source)
    administer(testbed, number, "drain", testbed.cluster.names[number])
    yield
    administer(testbed, number, "add", testbed.cluster.names[number])


@contextmanager
def replication_changed(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Raise or lower the replication factor, and then restore it."""
    number = victim(testbed, source)
    administer(testbed, number, "configure", "--replication", str(source.choice((1, 2, 4, 5))))
    yield
    administer(testbed, number, "configure", "--replication", "3")


@contextmanager
def trimmed(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Trim the logs while a node is down, so that it needs a snapshot."""
    away = victim(testbed, source)
    testbed.cluster.nodes[away].kill()
    yield
    for number, name in enumerate(testbed.cluster.names):
        if number != away:
            administer(testbed, number, "trim", "--node", name)
    testbed.cluster.nodes[away].start()


def administer(testbed: Testbed, number: int, *command: str) -> None:
    """Run ``holdfast cluster COMMAND`` against this node."""
    program = [*testbed.cluster.machines[number].prefix, *Machine().program, "cluster", *command]
    environment = {**os.environ, "HOLDFAST_ADDRESS": testbed.cluster.grpc[number]}
    ended = subprocess.run(program, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, f"holdfast cluster {' '.join(command)}: {ended.stdout}{ended.stderr}"


@contextmanager
def disk_full(testbed: Testbed, source: random.Random) -> Iterator[None]:
    assert testbed.disk is not None
    with filled(testbed.disk):
        yield


@contextmanager
def disk_filling(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Fill a disk to below its threshold, check that this stops nothing, and then fill the rest."""
    assert testbed.disk is not None
    with filled(testbed.disk, left_bytes=BELOW_THRESHOLD_BYTES, name="first ballast"):
        eventually(lambda: not testbed.cluster.is_ready(0), "the node notices", REFILL_SECONDS_MAX)
        check_progress(testbed.cluster.http[:1], PARTITIONS, REFILL_SECONDS_MAX)
        with filled(testbed.disk, left_bytes=0):
            yield


@contextmanager
def disk_hung(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Hang a node's disk, or one part of its data. That node's own ingress must keep serving too."""
    number, only = victim(testbed, source), source.choice((EVERYTHING, EVERYTHING, LOG, TABLES, COORDINATION))
    with testbed.bad_disks[number].hung(only=only):
        for address in testbed.cluster.http:
            check_progress([address], PARTITIONS, BAD_DISK_SECONDS_MAX)
        yield


@contextmanager
def disk_slow(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Slow down a node's disk until it has given up the partitions that it led."""
    number, cluster = victim(testbed, source), testbed.cluster
    with testbed.bad_disks[number].slow(source.choice((0.08, 0.3, 1.0))):
        eventually(lambda: not cluster.led_by(number), "the slow node leads nothing", BAD_DISK_SECONDS_MAX)
        check_progress([cluster.http[number]], PARTITIONS, BAD_DISK_SECONDS_MAX)
        yield


@contextmanager
def cut_off(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Cut a node off from the other nodes. Clients and the app still reach it."""
    with network(testbed) as lab:
        lab.isolate(victim(testbed, source))
        yield


@contextmanager
def cut_one_way(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Drop everything that a node sends to the others, or everything that they send to it."""
    number, outward = victim(testbed, source), source.random() < 0.5
    with network(testbed) as lab:
        for other in set(range(len(testbed.cluster.nodes))) - {number}:
            lab.cut(*((number, other) if outward else (other, number)))
        yield


@contextmanager
def reaches_only_one(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Cut a node off from all other nodes but one, which still reaches them all."""
    number = victim(testbed, source)
    others = sorted(set(range(len(testbed.cluster.nodes))) - {number})
    others.remove(source.choice(others))
    with network(testbed) as lab:
        for other in others:
            lab.cut(number, other)
            lab.cut(other, number)
        yield


@contextmanager
def all_killed(testbed: Testbed, source: random.Random) -> Iterator[None]:
    """Kill all nodes. With volatile disks, this is a power cut of the whole cluster."""
    for node in testbed.cluster.nodes:
        node.kill()
    time.sleep(source.uniform(0, 1))
    for node in source.sample(testbed.cluster.nodes, len(testbed.cluster.nodes)):
        node.start()
    yield


@contextmanager
def all_stopped(testbed: Testbed, source: random.Random) -> Iterator[None]:
    for node in testbed.cluster.nodes:
        node.stop()
    for node in testbed.cluster.nodes:
        node.start()
    yield


@contextmanager
def network(testbed: Testbed) -> Iterator[NetLab]:
    assert testbed.lab is not None
    try:
        yield testbed.lab
    finally:
        testbed.lab.heal()


def available_faults(testbed: Testbed) -> list[Fault]:
    """Return the faults that can be injected into this testbed."""
    faults: list[Fault] = [
        killed, app_killed, paused, rolling_restart, disk_replaced, wal_damaged, all_killed, all_stopped,
        trimmed,
    ]  # fmt: skip
    if len(testbed.cluster.nodes) > 3:  # with three nodes, a replica has no other node to move to
        faults += [drained, replication_changed]
    if testbed.lab is not None:
        faults += [cut_off, cut_one_way, reaches_only_one]
    if testbed.bad_disks:
        faults += [disk_hung, disk_slow]
    if testbed.disk is not None:
        faults += [disk_full, disk_filling]
    return faults
