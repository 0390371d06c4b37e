"""The arrivals and disturbances that both the reference queue and the cluster get. Times are in seconds."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Literal, NamedTuple

from holdfast_partition_processor.model.ids import limit_id, partition_of_id

LIMIT_NAME = "api"
NODES = 3
HIGH, NORMAL, LOW = 1, 3, 5
CALL_SECONDS = 0.3
"""The mean duration of a call."""


class Rules(NamedTuple):
    """What the handler declares; 0 stands for nothing."""

    limit: int = 0
    rate: int = 0
    period: int = 1
    burst: int = 0

    @property
    def is_plain_rate(self) -> bool:
        """Whether there is a rate with neither a burst nor a concurrency limit."""
        return bool(self.rate and not self.burst and not self.limit)


class Call(NamedTuple):
    at: float
    partition: int
    priority: int = NORMAL
    tenant: str = ""
    seconds: float = CALL_SECONDS


class Disturbance(NamedTuple):
    kind: Literal["fill", "stop", "kill", "failover"]
    """Another service fills all workers, workers stop gracefully or are killed, or a node is killed."""
    at: float
    until: float
    which: tuple[int, ...] = ()
    """The numbers of the workers, or of a partition that the node leads."""


@dataclass(frozen=True)
class Scenario:
    seed: int
    calls: tuple[Call, ...]
    rules: Rules
    disturbances: tuple[Disturbance, ...] = ()
    """They don't overlap."""
    workers: tuple[int, ...] = (2, 2)
    """The concurrency of each."""
    partitions: int = 3
    head_calls_max: int = 1_000

    def places_at(self, now: float) -> int:
        """Return how many calls the workers can run at once."""
        for each in self.disturbances:
            if each.at <= now < each.until and each.kind != "failover":
                return 0 if each.kind == "fill" else sum(self.workers) - sum(self.workers[n] for n in each.which)
        return sum(self.workers)


def draw(seed: int, bursts: int = 3) -> Scenario:
    rng = Random(seed)
    workers, partitions = rng.choice(((2,), (4,), (2, 2), (1, 2, 3))), rng.choice((3, 3, 6))
    rules = _draw_rules(rng)
    per_second = min(sum(workers), rules.limit or sum(workers)) / CALL_SECONDS
    calls = _draw_calls(rng, bursts, partitions, min(per_second, rules.rate / rules.period or per_second))
    if (rules.limit or rules.rate) and rng.random() < 0.5:  # As the ingress does with calls under a small limit.
        calls = tuple(call._replace(partition=partition_of_id(limit_id(LIMIT_NAME), partitions)) for call in calls)
    return Scenario(
        seed=seed,
        calls=calls,
        rules=rules,
        disturbances=_draw_disturbances(rng, len(workers), partitions, calls[-1].at),
        workers=workers,
        partitions=partitions,
        head_calls_max=rng.choice((12, 30, 1_000)),
    )


def _draw_rules(rng: Random) -> Rules:
    limit, period = rng.choice((0, 0, 0, 2, 5)), rng.choice((1, 1, 10))
    if rng.random() < 0.6:
        return Rules(limit)
    return Rules(limit, rate=period * rng.choice((3, 5, 8)), period=period, burst=rng.choice((0, 1, 3)))


def _draw_calls(rng: Random, bursts: int, partitions: int, per_second: float) -> tuple[Call, ...]:
    """Bursts come from one client each, which may reach one partition. Between them, the queue shrinks slowly."""
    priorities = rng.choice(((NORMAL,), (HIGH, LOW), (HIGH, NORMAL, LOW)))
    tenants = rng.choice((("",), ("a", "a", "a", "b", "c")))
    calls, now = list[Call](), 0.0

    def add(partition: int, priority: int, tenant: str) -> None:
        calls.append(Call(now, partition, priority, tenant, CALL_SECONDS * rng.uniform(0.7, 1.3)))

    for _ in range(bursts):
        reached = rng.choice((range(partitions), (rng.randrange(partitions),)))
        priority, tenant = rng.choice(priorities), rng.choice(tenants)
        for _ in range(rng.randint(20, 60)):
            now += 0.002
            add(rng.choice(reached), priority, tenant)
        for _ in range(rng.randint(10, 70)):
            now += rng.expovariate(0.8 * per_second)
            add(rng.randrange(partitions), rng.choice(priorities), rng.choice(tenants))
    return tuple(calls)


def _draw_disturbances(rng: Random, workers: int, partitions: int, last_at: float) -> tuple[Disturbance, ...]:
    drawn, now = list[Disturbance](), rng.uniform(0, 4)
    while now < last_at + 10:
        kind = rng.choice(("fill", "stop", "kill", "failover"))
        some_workers = tuple(rng.sample(range(workers), rng.choice((1, workers))))
        which = {"fill": (), "failover": (rng.randrange(partitions),)}.get(kind, some_workers)
        drawn.append(Disturbance(kind, now, now + rng.uniform(2, 10), which))
        now = drawn[-1].until + rng.uniform(3, 12)
    return tuple(drawn)
