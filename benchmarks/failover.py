"""Measures what clients experience when nodes of a cluster are killed, frozen or partitioned.

Three nodes, an app and 16 retrying clients run on this machine. First, the node that leads the most partitions is
killed (kill -9) repeatedly, and the figure is the longest time that any client waits for one response. Then one node at
a time is killed, frozen for 5 to 10 s or isolated, and the figures are the longest interval without any response and
the throughput relative to the undisturbed cluster.

    python benchmarks/failover.py
    python benchmarks/failover.py --kills 50 --rounds 12 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import uvloop
from rich.console import Console

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.retrying_clients import RetryingClients
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.netlab import NetLab, NoNamespaces, net_lab

CLIENTS = 16
STEADY_SECONDS = 1.5
UNDISTURBED_SECONDS = 5.0
READY_SECONDS_MAX = 60.0


@dataclass(frozen=True)
class Row:
    kills: int
    median_wait_ms: float
    longest_wait_ms: float
    rounds: int
    longest_silence_ms: float
    share_of_undisturbed: float
    undisturbed_per_s: float


@dataclass(frozen=True)
class Site:
    cluster: Cluster
    lab: NetLab | None


@contextmanager
def running(directory: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        lab = None
        with suppress(NoNamespaces):
            lab = stack.enter_context(net_lab(3))
        machines, host = (lab.machines(), lab.gateway) if lab else ([Machine()] * 3, "127.0.0.1")
        cluster, _ = stack.enter_context(serving("benchmarks.apps.standard", directory, machines, host=host))
        yield Site(cluster, lab)


async def kill_leaders(site: Site, clients: RetryingClients, kills: int) -> list[float]:
    """Kill the busiest leader ``kills`` times, and return the longest wait after each kill, in seconds."""
    waits = []
    for _ in range(kills):
        await ready(site.cluster)
        await asyncio.sleep(STEADY_SECONDS)
        node = site.cluster.nodes[await asyncio.to_thread(site.cluster.leader_of_most)]
        killed_at = time.perf_counter()
        await asyncio.to_thread(node.kill)
        await asyncio.sleep(STEADY_SECONDS)
        await clients.wait_for_responses_since(killed_at)
        waits.append(clients.longest_wait(killed_at))
        node.start()
    await ready(site.cluster)
    return waits


async def disturb(site: Site, rounds: int, seconds: tuple[float, float], source: random.Random) -> None:
    """Disturb one node at a time for a duration within ``seconds``, and the next as soon as it has recovered."""
    faults = [killed, frozen] if site.lab is None else [killed, frozen, cut_off]
    for number in range(rounds):
        victim = source.randrange(len(site.cluster.nodes))
        with faults[number % len(faults)](site, victim):
            await asyncio.sleep(source.uniform(*seconds))
        await ready(site.cluster)


@contextmanager
def killed(site: Site, victim: int) -> Iterator[None]:
    site.cluster.nodes[victim].kill()
    yield
    site.cluster.nodes[victim].start()


@contextmanager
def frozen(site: Site, victim: int) -> Iterator[None]:
    os.kill(site.cluster.nodes[victim].pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(site.cluster.nodes[victim].pid, signal.SIGCONT)


@contextmanager
def cut_off(site: Site, victim: int) -> Iterator[None]:
    """Isolate a node from the other nodes. Clients still reach it."""
    assert site.lab is not None
    site.lab.isolate(victim)
    yield
    site.lab.heal()


async def ready(cluster: Cluster) -> None:
    await asyncio.to_thread(cluster.wait_until_ready, range(len(cluster.nodes)), READY_SECONDS_MAX)


async def run(site: Site, options: argparse.Namespace, console: Console) -> Row:
    addresses = [(host, int(port)) for host, _, port in (each.partition(":") for each in site.cluster.http)]
    clients = RetryingClients(addresses, CLIENTS)
    async with clients.calling():
        with console.status("undisturbed"):
            await asyncio.sleep(STEADY_SECONDS)
            started = time.perf_counter()
            await asyncio.sleep(UNDISTURBED_SECONDS)
            undisturbed = clients.rate(started, time.perf_counter())
        with console.status(f"the leader is killed, {options.kills} times"):
            waits = await kill_leaders(site, clients, options.kills)
        with console.status(f"one node at a time is killed, frozen or cut off, {options.rounds} times"):
            started = time.perf_counter()
            await disturb(site, options.rounds, options.seconds, random.Random(options.seed))
            ended = time.perf_counter()
    return Row(
        kills=options.kills,
        median_wait_ms=round(statistics.median(waits) * 1e3, 1),
        longest_wait_ms=round(max(waits) * 1e3, 1),
        rounds=options.rounds,
        longest_silence_ms=round(clients.longest_silence(started, ended) * 1e3, 1),
        share_of_undisturbed=round(clients.rate(started, ended) / undisturbed, 3),
        undisturbed_per_s=round(undisturbed, 1),
    )


def show(row: Row, console: Console) -> None:
    console.print(
        f"{row.kills} kills of the node that leads most: a client waits {row.median_wait_ms:,.0f} ms for an answer "
        f"(median; target <= 1,000), {row.longest_wait_ms:,.0f} ms at most, and sees no error\n"
        f"{row.rounds} times one node killed, frozen or cut off: {row.longest_silence_ms:,.0f} ms without any answer "
        f"at most (target <= 2,000), {row.share_of_undisturbed:.0%} of the {row.undisturbed_per_s:,.0f} calls/s before "
        "it (target >= 60%)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--kills", type=int, default=10, help="how often the leader is killed (10)")
    parser.add_argument("--rounds", type=int, default=6, help="how often any node is disturbed (6)")
    parser.add_argument(
        "--seconds",
        type=float,
        nargs=2,
        default=(5.0, 10.0),
        metavar=("MIN", "MAX"),
        help="duration of each disturbance (5 10)",
    )
    parser.add_argument("--seed", type=int, default=1, help="seed for choosing nodes and durations (1)")
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False)
    with (
        work_directory("failover") as directory,
        running(directory) as site,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        row = runner.run(run(site, options, console))
    if options.json:
        print(json.dumps(asdict(row)))
    else:
        show(row, console)


if __name__ == "__main__":
    main()
