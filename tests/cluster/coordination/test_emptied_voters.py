"""A voter that has lost its disk can't fork the metadata, and the voters continue when most of them have."""

from __future__ import annotations

import pytest

from tests.cluster.coordination.voters import World

SEEDS = pytest.mark.parametrize("seed", range(3))
SIZES = pytest.mark.parametrize("names", ["abc", "abcde"])


def founded(patch: pytest.MonkeyPatch, seed: int, names: str = "abc") -> World:
    world = World(patch, seed, tuple(names))
    world.found()
    return world


def work(world: World, seconds: int) -> int:
    """Propose changes for a while, and return how many were acknowledged."""
    before = len(world.acknowledged)
    for _ in range(seconds):
        world.write()
        world.run(1)
    return len(world.acknowledged) - before


def followers(world: World) -> list[str]:
    return [name for name in world.names if name != world.leader()]


@SEEDS
@SIZES
@pytest.mark.parametrize("restarts", [False, True])
def test_an_emptied_voter_elects_no_voter_that_lags(monkeypatch, seed, names, restarts):
    world = founded(monkeypatch, seed, names)
    emptied, *lagging = followers(world)[: len(names) // 2 + 1]
    world.split(lagging)
    assert work(world, 3)
    world.voters[emptied].empty()
    world.split([emptied, *lagging])
    if restarts:
        world.run(1)
        world.crash(world.voters[emptied])
    work(world, 12)
    world.split([])
    world.run(10)
    world.settle()
    assert world.voters[emptied].member.has_log


@SEEDS
def test_an_emptied_voter_does_not_acknowledge_a_deposed_leader(monkeypatch, seed):
    world = founded(monkeypatch, seed)
    deposed, emptied = world.leader(), followers(world)[0]
    world.voters[deposed].paused = True
    world.split([deposed])
    assert work(world, 10)
    world.voters[emptied].empty()
    world.split([deposed, emptied])
    world.voters[deposed].resume_unaware()
    work(world, 10)
    world.settle()


@SEEDS
def test_an_emptied_voter_that_has_heard_all_but_lacks_entries_does_not_vote(monkeypatch, seed):
    world = founded(monkeypatch, seed)
    leader, (emptied, lagging) = world.leader(), followers(world)
    world.split([lagging])
    assert work(world, 3)
    world.voters[emptied].empty()
    world.crash(world.voters[leader])  # It answers, but no longer leads.
    world.toggle(frozenset((emptied, lagging)))
    world.run(1.2)
    world.voters[leader].paused = True
    work(world, 12)
    world.settle()


@SEEDS
@pytest.mark.parametrize(("names", "down"), [("abc", 0), ("abcde", 1)])
def test_an_emptied_voter_counts_again_once_it_has_caught_up(monkeypatch, seed, names, down):
    world = founded(monkeypatch, seed, names)
    leader, (emptied, *others) = world.leader(), followers(world)
    world.split(others[:down])
    world.voters[emptied].empty()
    work(world, 8)
    world.split([leader, *others[:down]])
    world.run(10)
    assert work(world, 3)
    world.settle()


@SEEDS
@SIZES
def test_the_only_remaining_copy_is_kept(monkeypatch, seed, names):
    world = founded(monkeypatch, seed, names)
    assert work(world, 3)
    world.run(2)
    for name in names[1:]:
        world.voters[name].empty()
    world.settle()


@SEEDS
@pytest.mark.parametrize(("seconds_before", "seconds_after"), [(1, 1), (10, 1), (1, 10)])
def test_a_voter_that_has_missed_a_rebuild_discards_its_history(monkeypatch, seed, seconds_before, seconds_after):
    world = founded(monkeypatch, seed)
    work(world, seconds_before)
    world.split(["a"])
    world.run(5)
    for name in "bc":
        world.voters[name].empty()
    world.history.clear()
    world.acknowledged.clear()
    world.voters["a"].may_conflict = True
    world.found()
    work(world, seconds_after)
    world.settle()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@SIZES
def test_disks_that_are_lost_one_at_a_time_among_other_faults_lose_no_change(monkeypatch, seed, names):
    world = founded(monkeypatch, seed, names)
    for _ in range(40):
        voter = world.voters[world.chance.choice(names)]
        match world.chance.randrange(6):
            case 0 | 1 if all(each.member.has_log for each in world.voters.values()):
                voter.empty()
            case 2:
                world.split(world.chance.sample(names, world.chance.randrange(3)))
            case 3:
                world.crash(voter)
            case _:
                world.write()
        world.run(world.chance.choice((0.1, 0.3, 1.0, 4.0)))
    world.split([])
    world.run(10)
    world.settle()
