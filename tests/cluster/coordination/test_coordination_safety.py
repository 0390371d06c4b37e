"""No change that was acknowledged is ever lost, whatever happens to the voters, and all apply the same ones."""

from __future__ import annotations

import os
import random

import pytest

from tests.cluster.coordination.voters import World

SEEDS = [int(os.environ["HOLDFAST_SEED"])] if "HOLDFAST_SEED" in os.environ else range(1, 25)


@pytest.mark.parametrize("seed", SEEDS)
def test_what_was_acknowledged_survives_pauses_cuts_and_power_failures(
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


def test_who_is_cut_off_from_the_leader_alone_does_not_unseat_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, 1)
    world.found()
    leader = world.leader()
    other = next(name for name in world.names if name != leader)
    world.toggle(frozenset((leader, other)))
    for _ in range(30):
        world.run(1)
        assert world.leader() == leader
    world.settle()
