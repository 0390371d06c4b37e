"""What goes wrong, each as a context: it has happened inside, and is mended when the context ends.

Those of `MINORITY` leave a majority of the nodes whole, so the others have to go on meanwhile.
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

from benchmarks.systems.netlab import NetLab
from examples.demo.cluster import Machine
from tests.system.cluster.testbed import Arena
from tests.system.log.small_disk import filled

Fault = Callable[[Arena, random.Random], AbstractContextManager[None]]
REFILL_SECONDS_MAX = 120.0


def victim(arena: Arena, source: random.Random) -> int:
    """The node that leads most partitions, as often as any."""
    if source.random() < 0.5:
        return arena.cluster.leader_of_most()
    return source.randrange(len(arena.cluster.nodes))


@contextmanager
def killed(arena: Arena, source: random.Random) -> Iterator[None]:
    node = arena.cluster.nodes[victim(arena, source)]
    node.kill()
    yield
    node.start()


@contextmanager
def app_killed(arena: Arena, source: random.Random) -> Iterator[None]:
    arena.app.kill()
    arena.app.start()
    yield


@contextmanager
def paused(arena: Arena, source: random.Random) -> Iterator[None]:
    """It wakes up believing that it still leads."""
    node = arena.cluster.nodes[victim(arena, source)]
    os.kill(node.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.pid, signal.SIGCONT)


@contextmanager
def restarted_in_turn(arena: Arena, source: random.Random) -> Iterator[None]:
    """As for an upgrade: each is stopped in good order, and the next when it is back."""
    for number, node in enumerate(arena.cluster.nodes):
        node.stop()
        node.start()
        arena.cluster.wait_until_ready([number])
    yield


@contextmanager
def disk_replaced(arena: Arena, source: random.Random) -> Iterator[None]:
    number = victim(arena, source)
    node, data = arena.cluster.nodes[number], arena.cluster.data(number).resolve()
    node.kill()
    shutil.rmtree(data)
    data.mkdir()
    yield
    node.start()
    arena.cluster.wait_until_ready([number], REFILL_SECONDS_MAX)  # by then it is filled again, and votes


@contextmanager
def journal_damaged(arena: Arena, source: random.Random) -> Iterator[None]:
    """One bit of what the node had written is another one when it starts again."""
    number = victim(arena, source)
    node = arena.cluster.nodes[number]
    node.kill()
    segment = source.choice(sorted((arena.cluster.data(number) / "journal").glob("*.segment")))
    content = bytearray(segment.read_bytes())
    content[source.randrange(max(1, len(content.rstrip(b"\0"))))] ^= 1 << source.randrange(8)
    segment.write_bytes(content)
    yield
    node.start()
    arena.cluster.wait_until_ready([number], REFILL_SECONDS_MAX)


@contextmanager
def drained(arena: Arena, source: random.Random) -> Iterator[None]:
    """It gives up all that it keeps, one step after the other, and is taken in again."""
    number = victim(arena, source)
    administer(arena, number, "drain", arena.cluster.names[number])
    yield
    administer(arena, number, "add", arena.cluster.names[number])


@contextmanager
def copies_changed(arena: Arena, source: random.Random) -> Iterator[None]:
    """Each partition is kept by more nodes, or by fewer, and by as many as before again."""
    number = victim(arena, source)
    administer(arena, number, "configure", "--replication", str(source.choice((1, 2, 4, 5))))
    yield
    administer(arena, number, "configure", "--replication", "3")


@contextmanager
def trimmed(arena: Arena, source: random.Random) -> Iterator[None]:
    """A node that was away lacks what the logs of the others have no more, and is sent a snapshot."""
    away = victim(arena, source)
    arena.cluster.nodes[away].kill()
    yield
    for number, name in enumerate(arena.cluster.names):
        if number != away:
            administer(arena, number, "trim", "--node", name)
    arena.cluster.nodes[away].start()


def administer(arena: Arena, number: int, *command: str) -> None:
    """``holdfast cluster COMMAND``, asked of this node."""
    program = [*arena.cluster.machines[number].prefix, *Machine().program, "cluster", *command]
    environment = {**os.environ, "HOLDFAST_ADDRESS": arena.cluster.grpc[number]}
    ended = subprocess.run(program, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, f"holdfast cluster {' '.join(command)}: {ended.stdout}{ended.stderr}"


@contextmanager
def disk_full(arena: Arena, source: random.Random) -> Iterator[None]:
    assert arena.disk is not None
    with filled(arena.disk):
        yield


@contextmanager
def cut_off(arena: Arena, source: random.Random) -> Iterator[None]:
    """From the other nodes; clients and the app still reach it."""
    with network(arena) as lab:
        lab.isolate(victim(arena, source))
        yield


@contextmanager
def cut_one_way(arena: Arena, source: random.Random) -> Iterator[None]:
    """What it sends to the others gets lost, or what they send to it."""
    number, outward = victim(arena, source), source.random() < 0.5
    with network(arena) as lab:
        for other in set(range(len(arena.cluster.nodes))) - {number}:
            lab.cut(*((number, other) if outward else (other, number)))
        yield


@contextmanager
def reaches_only_one(arena: Arena, source: random.Random) -> Iterator[None]:
    """One node reaches one other, which reaches all."""
    number = victim(arena, source)
    others = sorted(set(range(len(arena.cluster.nodes))) - {number})
    others.remove(source.choice(others))
    with network(arena) as lab:
        for other in others:
            lab.cut(number, other)
            lab.cut(other, number)
        yield


@contextmanager
def all_killed(arena: Arena, source: random.Random) -> Iterator[None]:
    """On disks that forget what was not synced this is a power cut everywhere."""
    for node in arena.cluster.nodes:
        node.kill()
    time.sleep(source.uniform(0, 1))
    for node in source.sample(arena.cluster.nodes, len(arena.cluster.nodes)):
        node.start()
    yield


@contextmanager
def all_stopped(arena: Arena, source: random.Random) -> Iterator[None]:
    for node in arena.cluster.nodes:
        node.stop()
    for node in arena.cluster.nodes:
        node.start()
    yield


@contextmanager
def network(arena: Arena) -> Iterator[NetLab]:
    assert arena.lab is not None
    try:
        yield arena.lab
    finally:
        arena.lab.heal()


def possible(arena: Arena) -> list[Fault]:
    """Those that can be made to happen on this system."""
    faults: list[Fault] = [
        killed, app_killed, paused, restarted_in_turn, disk_replaced, journal_damaged, all_killed, all_stopped,
        trimmed,
    ]  # fmt: skip
    if len(arena.cluster.nodes) > 3:  # with fewer there is nowhere to go
        faults += [drained, copies_changed]
    if arena.lab is not None:
        faults += [cut_off, cut_one_way, reaches_only_one]
    if arena.disk is not None:
        faults.append(disk_full)
    return faults
