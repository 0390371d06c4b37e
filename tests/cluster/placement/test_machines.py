"""A machine never holds two replicas of a partition or two coordination votes, in examples and in random histories."""

from __future__ import annotations

import json
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from holdfast_cluster.core.coordination.changes import Announce, Forget, Outcome, SetState, apply, encode_change
from holdfast_cluster.core.coordination.maintenance import better_voters, next_change
from holdfast_cluster.core.coordination.metadata import (
    Addresses,
    ClusterView,
    DesiredPlacement,
    NodeState,
    format_location,
)
from holdfast_cluster.core.placement.group_steps import ChangeMembers, GroupState, next_step
from holdfast_log.raft.progress import MemberProgress, ProgressState
from holdfast_log.types import process_name, public_log_group, server_of
from tests.cluster.placement.test_planner import LOST, NOW_MS, SILENT, founded, leads, loads, planned, with_row

LOG = public_log_group(0)
HERE = Addresses("here:5122")


def with_processes(view: ClusterView, server: str, count: int, location: str = "") -> ClusterView:
    for number in range(count):
        view, _ = apply(view, Announce(process_name(server, number), HERE, location))
    return view


def machines(count: int, processes: int, partitions: int) -> ClusterView:
    view = founded(partitions, 3, count)
    for server in list(view.nodes):
        view = with_processes(view, server, processes)
    return planned(view)


def random_event(view: ClusterView, rng: random.Random) -> ClusterView:
    server, node = f"n{rng.randrange(6)}", rng.choice(list(view.nodes))
    match rng.choice(["start", "start", "declare", "state", "retire", "fail", "fail machine", "return", "replication"]):
        case "start":
            location = view.nodes[server].location if server in view.nodes else ""
            return with_processes(view, server, rng.randint(1, 4), location)
        case "declare":
            location = format_location(rng.choice(["", "z1", "z2"]), rng.choice(["", "m1", "m2"]))
            return with_processes(view, server, rng.randint(1, 2), location)
        case "state":
            return apply(view, SetState(server, rng.choice(list(NodeState))))[0]
        case "retire":
            return view if node == server_of(node) else apply(view, SetState(node, NodeState.DRAINING))[0]
        case "fail":
            return with_row(view, node, **rng.choice([LOST, SILENT]))
        case "fail machine":
            for name in [name for name in view.nodes if view.machine_of(name) == view.machine_of(node)]:
                view = with_row(view, name, **LOST)
            return view
        case "return":
            return with_row(view, node, alive=True)
        case _:
            return replace(view, replication=rng.randint(1, 5))


@pytest.mark.parametrize("seed", range(100))
@pytest.mark.slow
def test_no_history_puts_two_replicas_or_two_votes_on_one_machine(seed: int) -> None:
    rng = random.Random(seed)
    view = founded(rng.randint(1, 12), rng.randint(1, 5), rng.randint(1, 4))
    view = replace(view, placements={**view.placements, LOG: view.placements[0]}, voters=("n0",))
    for _ in range(20):
        view = planned(random_event(view, rng))
        assert planned(view) == view, "planning converges at once"
        active = [row for row in view.nodes.values() if row.state is NodeState.ACTIVE]
        wanted = min(view.replication, len({view.machine_of(row.name) for row in active}))
        for group, desired in view.placements.items():
            assert len({view.machine_of(name) for name in desired.voters}) == len(desired.voters) > 0
            if active and all(row.alive for row in active):
                assert len(desired.voters) == wanted
            if group == LOG:
                assert all(name == server_of(name) for name in desired.voters)
        voters = better_voters(view, NOW_MS)
        if voters != view.voters or all(row.alive and row.state is NodeState.ACTIVE for row in view.nodes.values()):
            assert len({view.machine_of(name) for name in voters}) == len(voters)
        view = replace(view, voters=voters)


@pytest.mark.parametrize(
    ("count", "processes", "partitions"), [(1, 4, 4), (1, 3, 12), (3, 2, 6), (3, 4, 24), (5, 2, 10)]
)
def test_all_processes_host_and_lead_equal_shares(count: int, processes: int, partitions: int) -> None:
    view = machines(count, processes, partitions)
    assert loads(view) == dict.fromkeys(view.nodes, partitions * min(3, count) // len(view.nodes))
    assert leads(view.placements) == dict.fromkeys(view.nodes, partitions // len(view.nodes))


def test_servers_that_declare_the_same_machine_hold_one_replica_between_them() -> None:
    view = with_row(with_row(founded(6, 3, 4), "n0", location="/big"), "n1", location="/big")
    assert loads(planned(view)) == {"n0": 3, "n1": 3, "n2": 6, "n3": 6}


def test_the_replicas_of_a_lost_process_are_rebuilt_on_its_own_machine_if_no_other_is_free() -> None:
    after = planned(with_row(machines(3, 2, 6), "n0+1", **LOST))
    assert (loads(after)["n0"], loads(after)["n0+1"]) == (6, 0)


def test_a_drain_takes_all_processes_including_one_that_starts_later() -> None:
    view, _ = apply(machines(4, 2, 8), SetState("n0", NodeState.DRAINING))
    after = planned(with_processes(view, "n0", 3))
    assert {server_of(name) for name in loads(after)} == {"n1", "n2", "n3"}


def test_a_retiring_process_drains_itself_and_is_forgotten_once_it_has_no_replicas() -> None:
    view, own = machines(1, 2, 4), Announce("n0+1", HERE)
    drain = next_change(view, own, None, {}, controls=False, now_ms=NOW_MS, retiring=True)
    view, _ = apply(view, drain)
    assert apply(view, Forget("n0+1")) == (view, Outcome.REFUSED)
    needed_again = next_change(view, own, None, {}, controls=False, now_ms=NOW_MS)
    assert needed_again == SetState("n0+1", NodeState.ACTIVE)
    view, _ = apply(planned(view), Forget("n0+1"))
    assert list(view.nodes) == ["n0"]
    assert loads(view) == {"n0": 4}


def test_an_announcement_has_only_the_fields_that_earlier_releases_store() -> None:
    encoded = json.loads(encode_change(Announce("n0", HERE, format_location("z1", "m1"))))
    assert encoded.keys() == {"type", "name", "addresses", "zone", "at_ms"}
    view = with_row(founded(1, 1, 1), "n0", location=encoded["zone"])
    assert (view.nodes["n0"].zone, view.machine_of("n0+1")) == ("z1", "m1")


@pytest.mark.parametrize("seed", range(50))
def test_no_intermediate_membership_has_two_voters_on_one_machine(seed: int) -> None:
    rng = random.Random(seed)
    voters, desired = (
        frozenset(process_name(f"n{machine}", rng.randrange(3)) for machine in rng.sample(range(4), 3)) for _ in "ab"
    )
    learners, caught_up = frozenset[str](), set(voters)
    for _ in range(100):
        caught_up.add(rng.choice(sorted(desired)))
        members = voters | learners
        progress = {name: MemberProgress(1, ProgressState.REPLICATE, True, ready=name in caught_up) for name in members}
        leader = min(voters & desired or voters)
        group = GroupState(leader, voters, learners, False, 1, progress, machines={n: server_of(n) for n in members})
        step = next_step(group, DesiredPlacement(tuple(sorted(desired))))
        if isinstance(step, ChangeMembers):
            voters, learners = step.voters, step.learners
        assert list(Counter(map(server_of, voters)).values()) == [1, 1, 1]
    assert voters & desired
