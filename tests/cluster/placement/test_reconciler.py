"""Partitions move automatically as nodes join, leave and fail, without losing acknowledged entries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from holdfast_cluster.core.coordination.changes import Announce, SetAlive, SetPlacements, SetState
from holdfast_cluster.core.coordination.metadata import Addresses, DesiredPlacement, NodeState
from tests.cluster.placement.world import OPTIONS, PlacementWorld
from tests.log.cluster import other_than

Found = Callable[..., PlacementWorld]


@pytest.fixture
def found() -> Iterator[Found]:
    """Yield a factory for simulated clusters, and shut them down afterwards."""
    worlds: list[PlacementWorld] = []

    def make(founders: str = "abc", **settings: int) -> PlacementWorld:
        worlds.append(PlacementWorld(founders, **settings))
        return worlds[-1]

    yield make
    for world in worlds:
        world.end()


def hosted(world: PlacementWorld) -> dict[str, int]:
    return {name: len(node.tables) for name, node in world.cluster.nodes.items()}


def led(world: PlacementWorld) -> Counter[str | None]:
    return Counter(world.cluster.leader(partition) for partition in range(world.view.partitions))


def test_the_founders_share_the_leadership(found: Found) -> None:
    world = found()
    world.propose(b"before")
    world.settle()
    assert led(world) == {"a": 2, "b": 2, "c": 2}
    world.cluster.run(1)
    assert all(not reconciler.current_steps for reconciler in world.reconcilers.values())
    world.check()


def test_a_slow_node_gets_its_leaderships_back_only_after_it_has_recovered(found: Found) -> None:
    world = found(partitions=3)
    world.settle()
    log_worker = world.cluster.nodes["a"].workers[0]
    log_worker.job_seconds = lambda: 0.08
    world.cluster.until(lambda: led(world).keys() == {"b", "c"})
    assert not world.cluster.time.run_until(lambda: led(world).keys() != {"b", "c"}, 8.0)
    log_worker.job_seconds = lambda: 0.001
    assert not world.cluster.time.run_until(lambda: led(world).keys() != {"b", "c"}, 10.0)
    world.settle()


def test_a_fourth_node_gets_its_share(found: Found) -> None:
    world = found()
    world.settle()
    world.propose(b"before")
    world.start("d")
    for number in range(30):
        world.propose(b"%d" % number)
        world.cluster.run(0.2)
    world.settle()
    assert sorted(hosted(world).values()) == [4, 4, 5, 5]
    assert sorted(led(world).values()) == [1, 1, 2, 2]
    world.check()


def test_a_drained_node_hands_over_all_partitions(found: Found) -> None:
    world = found("abcd")
    world.settle()
    world.drain("b")
    for number in range(30):
        world.propose(b"%d" % number)
        world.cluster.run(0.2)
    world.settle()
    assert hosted(world) == {"a": 6, "b": 0, "c": 6, "d": 6}
    world.check()


@pytest.mark.slow
def test_a_node_that_is_lost_for_good_is_replaced_after_the_delay(found: Found) -> None:
    world = found("abcd")
    world.settle()
    world.propose(b"before")
    world.crash("c")
    world.cluster.run(OPTIONS.replace_after_ms / 1000 - 5)
    assert sorted(hosted(world).values()) != [6, 6, 6]
    world.propose(b"while it is away")
    world.settle()
    assert sorted(hosted(world).values()) == [6, 6, 6]
    world.check()
    world.start("c")
    world.settle()
    assert sorted(hosted(world).values()) == [4, 4, 5, 5]
    world.check()


def test_the_first_placement_keeps_a_node_whose_disk_is_being_rebuilt(found: Found) -> None:
    """Without it, the node would be removed just after it has reported that another one may be stopped."""
    world = found(partitions=1)
    world.metadata.elect("")
    world.propose(b"before")
    world.cluster.run(2)
    leader = world.cluster.nodes[world.cluster.elect()].group()
    lost = other_than(world.cluster, leader.raft.node)
    world.crash(lost)
    world.cluster.wipe(lost)
    world.start(lost)
    world.cluster.until(lambda: lost in leader.members.returning)
    world.crash(lost)
    assert not world.view.placements
    world.metadata.elect(leader.raft.node)
    world.cluster.until(lambda: bool(world.view.placements))
    assert world.view.placements[0].voters == ("a", "b", "c")


def test_a_cluster_grows_from_one_node(found: Found) -> None:
    world = found("a", partitions=3)
    world.propose(b"alone")
    for name in "bcd":
        world.start(name)
        world.propose(name.encode())
    world.settle()
    assert sum(hosted(world).values()) == 9
    world.crash("a")
    world.propose(b"without the first")


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_partitions_move_while_nodes_fail(found: Found, seed: int) -> None:
    """One node at a time is down, briefly or for longer than the delay; other nodes are drained or added."""
    world = found("abcd", partitions=4, seed=seed)
    world.settle()  # All founders must have been up together once.
    rng = world.cluster.rng
    for number in range(8):
        name = rng.choice(sorted(world.cluster.nodes))
        match rng.choice(["crash", "crash", "drain", "join"]):
            case "crash":
                world.crash(name)
                for step in range(rng.choice([1, 5, 30])):
                    world.propose(b"%d %d" % (number, step))
                    world.cluster.run(rng.random() * 2)
                world.start(name)
            case "drain" if len(world.cluster.nodes) > 3:
                world.drain(name)
            case "join" if len(world.cluster.nodes) < 6:
                world.start("efghijklm"[number])
        world.propose(b"%d" % number)
        world.cluster.run(rng.random() * 8)
    world.settle(120)
    world.check()


def test_a_restarted_cluster_follows_no_placement_until_it_has_a_controller(found: Found) -> None:
    """A node starts with the view that it stored last, which may be from before the latest moves."""
    world = found("abc", partitions=2, replication=2)
    world.settle()
    world.propose(b"before")
    old_view = world.view
    world.drain("b")
    world.settle()
    world.cluster.run(1)  # The last drop becomes durable.
    current_view, names = world.view, list(world.reconcilers)
    for name in names:
        world.crash(name)
    world.metadata.view = old_view
    for name in names:
        world.start(name)
    world.cluster.run(3)
    assert hosted(world) == {"a": 2, "b": 0, "c": 2}
    world.metadata.view = current_view
    world.metadata.elect("a")
    world.metadata.change(SetState("b", NodeState.ACTIVE))
    world.settle()
    assert hosted(world)["b"] > 0
    world.check()


def choose_leader(world: PlacementWorld, name: str) -> None:
    world.metadata.change(SetPlacements({0: DesiredPlacement(("a", "b", "c"), name, held=True)}, world.view.version))


def restart_after_a_while(world: PlacementWorld, name: str) -> None:
    world.crash(name)
    world.cluster.run(2 * OPTIONS.steady_seconds)
    world.start(name)


def leads_within(world: PlacementWorld, name: str, seconds: float) -> bool:
    return world.cluster.time.run_until(lambda: name in led(world), seconds)


@pytest.mark.parametrize("was_chosen", [False, True])
def test_a_returning_node_leads_after_ten_seconds_of_unbroken_contact(found: Found, was_chosen: bool) -> None:
    world = found(partitions=3)
    world.settle()
    if was_chosen:
        choose_leader(world, "c")
        world.settle()
        world.cluster.run(1)
    restart_after_a_while(world, "c")
    assert not leads_within(world, "c", 8)
    for other in "ab":
        world.cluster.network.disconnect("c", other)
        world.cluster.network.reconnect("c", other)
    assert not leads_within(world, "c", 10)
    assert leads_within(world, "c", 2)


def test_leaders_that_started_during_its_absence_wait_for_a_returning_node_too(found: Found) -> None:
    world = found(partitions=3)
    world.settle()
    world.crash("c")
    for name in "ab":
        world.crash(name)
        world.start(name)
    world.cluster.run(2 * OPTIONS.steady_seconds)
    world.start("c")
    assert not leads_within(world, "c", 10)
    assert leads_within(world, "c", 2)


def test_an_operator_need_not_wait_for_a_returning_node(found: Found) -> None:
    world = found(partitions=3)
    world.settle()
    restart_after_a_while(world, "c")
    choose_leader(world, "c")
    assert leads_within(world, "c", 2)


def test_a_node_that_starts_for_the_first_time_need_not_wait(found: Found) -> None:
    world = found(partitions=4)
    world.settle()
    world.metadata.change(Announce("d", Addresses("d:5122")))  # The row of a founder that is late.
    world.metadata.change(SetAlive("d", False, world.now_ms()))
    world.cluster.run(OPTIONS.steady_seconds)
    world.start("d")
    assert leads_within(world, "d", 8)
