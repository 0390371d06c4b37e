"""One fault after the other, drawn from a seed, under clients that go on; and the proof afterwards."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from pathlib import Path

from tests.system.cluster.clients import Clients, Refused
from tests.system.cluster.faults import Fault, possible
from tests.system.cluster.testbed import Arena, arena
from tests.system.cluster.verification import verify
from tests.system.log.workload import appending

CLIENTS = 12
ANSWERS = 30
"""That many must come while something is broken, and again when it is mended."""
READY_SECONDS_MAX = 120.0
Weather = Callable[[list[Fault], random.Random], Iterable[Fault]]


def distinct_faults(count: int | None) -> Weather:
    """Return a schedule of this many different faults in random order; with None, of all faults."""
    return lambda faults, source: source.sample(faults, len(faults))[:count]


def for_seconds(seconds: float) -> Weather:
    def draw(faults: list[Fault], source: random.Random) -> Iterable[Fault]:
        ends_at = time.monotonic() + seconds
        while time.monotonic() < ends_at:
            yield source.choice(faults)

    return draw


def storm(
    directory: Path,
    seed: int,
    weather: Weather,
    *,
    nodes: int = 3,
    fault_seconds_max: float,
    seconds_max: float,
    say: Callable[[str], None],
) -> list[str]:
    """What is wrong. Everything that is to be known then is kept in ``directory``."""
    source = random.Random(seed)
    volatile = source.random() < 0.5
    say(f"seed {seed}: {nodes} nodes, kill -9 {'is a power cut' if volatile else 'leaves the page cache'}")
    with arena(directory, nodes, volatile=volatile) as site:
        clients = Clients(site.client(seconds_max), seed, CLIENTS)
        wrong = []
        try:
            # With more nodes not each of them keeps the log.
            with clients, appending(site.cluster.grpc) if nodes == 3 else nullcontext():
                for fault in weather(possible(site), source):
                    say(suffer(fault, site, clients, source.uniform(0, fault_seconds_max), source))
        except (AssertionError, RuntimeError) as error:
            wrong.append(str(error))
        try:
            wrong += clients.wrong(site.client(READY_SECONDS_MAX), site.effects)
            code, partitions = verify(site.cluster)
            assert code == 0, partitions
        except (AssertionError, TimeoutError, Refused) as error:
            wrong.append(f"what is there afterwards can't be read, or differs: {error}")
        clients.history.save(directory / "history.jsonl")
        done = Counter(str(each.kind) for each in clients.history.operations)
        say(f"{sum(done.values())} operations {dict(done)}, {clients.client.retries} retries, {len(wrong)} wrong")
        return wrong


def suffer(fault: Fault, site: Arena, clients: Clients, seconds: float, source: random.Random) -> str:
    """What it was like."""
    began = time.monotonic()
    with fault(site, source):
        clients.progress(ANSWERS)
        time.sleep(seconds)
        clients.progress(ANSWERS)
    site.cluster.wait_until_ready(range(len(site.cluster.nodes)), READY_SECONDS_MAX)
    clients.progress(ANSWERS)
    ended = time.monotonic()
    silence = clients.history.longest_silence(began, ended)
    return f"{fault.__name__.replace('_', ' ')}: {ended - began:.1f} s, the longest without an answer {silence:.1f} s"
