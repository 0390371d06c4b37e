"""Under any faults of the voters, no acknowledged change is lost and all voters apply the same changes."""

from __future__ import annotations

import os
import random

import pytest

from tests.cluster.coordination.voters import World

SEEDS = [int(os.environ["HOLDFAST_SEED"])] if "HOLDFAST_SEED" in os.environ else range(1, 25)


@pytest.mark.parametrize("seed", SEEDS)
def test_acknowledged_changes_survive_pauses_partitions_and_power_failures(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    names = tuple("abcde"[: random.Random(seed).choice((1, 3, 3, 3, 5))])
    world = World(monkeypatch, seed, names)
    world.found()
    for _ in range(60):
        voter = world.chance.choice(list(world.voters.values()))
        match world.chance.randrange(10):
            case 0 | 1:
                voter.paused = not voter.paused
            case 2 if len(names) > 1:
                world.toggle(frozenset(world.chance.sample(names, 2)))
            case 3:
                world.crash(voter)
            case 4 if len(names) > 1:
                sender, to = world.chance.sample(names, 2)
                world.lag[sender, to] = world.chance.choice((0, 0.2, 1, 5))
            case _:
                world.write()
        world.run(world.chance.choice((0.1, 0.3, 1.0, 4.0)))
    world.settle()


def test_a_voter_cut_off_from_only_the_leader_does_not_depose_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, 1)
    world.found()
    leader = world.leader()
    other = next(name for name in world.names if name != leader)
    world.toggle(frozenset((leader, other)))
    for _ in range(30):
        world.run(1)
        assert world.leader() == leader
    world.settle()
