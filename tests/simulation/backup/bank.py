"""The work and the faults of a simulation with a backup: transfers between accounts in different partitions."""

from __future__ import annotations

import random
from typing import NamedTuple

from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation import program as g

PARTITIONS = 3
ACCOUNTS = [f"account-{number}" for number in range(16)]
TRANSFERS = 60
"""Transfer ``number`` moves 2**number, so the balances show how often each side of it was applied."""
FIRST_SECOND, SECONDS = 1.5, 5.0
BURSTS, BURST_SECONDS = 4, 0.3


class Transfer(NamedTuple):
    call: p.ClientCall
    source: str
    target: str


def draw_transfers(rng: random.Random, *, is_rush: bool) -> list[Transfer]:
    """Transfers come in bursts, so that the cluster is idle in between. In a rush, all bursts come at once."""
    bursts, transfers = [rng.uniform(FIRST_SECOND, SECONDS - BURST_SECONDS) for _ in range(BURSTS)], []
    if is_rush:
        bursts = [bursts[0]] * BURSTS
    for number in range(TRANSFERS):
        source, target = rng.sample(ACCOUNTS, 2)
        deposit = g.Program((g.Read(), g.Write(1 << number)))
        program = g.Program((g.Read(), g.Write(-(1 << number)), g.Send(deposit, target)))
        at = rng.choice(bursts) + rng.uniform(0, BURST_SECONDS)
        transfers.append(Transfer(p.ClientCall(at, number, program, source), source, target))
    return transfers


def draw_plan(seed: int, rng: random.Random, transfers: list[Transfer], *, is_one_server: bool) -> p.Plan:
    """Plan three nodes that replicate every partition, or one server whose two processes each have their own."""
    nodes = 2 if is_one_server else 3
    work: list[p.Work] = [each.call for each in transfers]
    work += [p.Append(rng.uniform(FIRST_SECOND, SECONDS), 0, 2) for _ in range(4)]
    if is_one_server:
        work += [p.Members(at, group, (group % nodes,)) for group in range(PARTITIONS + 1) for at in (1.0, 1.2, 1.4)]

    def when() -> float:
        return rng.uniform(FIRST_SECOND, SECONDS)

    faults: list[p.Fault] = [p.Pause(when(), rng.randrange(nodes), rng.choice((0.1, 0.3, 1.2))) for _ in range(4)]
    faults += [p.Crash(when(), rng.randrange(nodes), power=rng.random() < 0.5) for _ in range(rng.randrange(3))]
    faults += [p.Stop(when(), rng.randrange(nodes)) for _ in range(rng.randrange(2))]
    if not is_one_server:
        work += [p.MoveLeader(when(), rng.randrange(PARTITIONS), rng.randrange(nodes)) for _ in range(2)]
        faults += [p.Cut(when(), 1.0, (rng.randrange(nodes),), (0, 1, 2)) for _ in range(rng.randrange(2))]
    settings = p.Settings(nodes=nodes, voters=nodes, partitions=PARTITIONS)
    return p.Plan(seed, round(SECONDS / p.STEP_SECONDS), settings, tuple(work), tuple(faults))


def balances(transfers: list[Transfer]) -> dict[str, int]:
    """Return the balances after each of these transfers has taken effect once."""
    result = dict.fromkeys(ACCOUNTS, 0)
    for call, source, target in transfers:
        result[source] -= 1 << call.number
        result[target] += 1 << call.number
    return result
