"""Groups of two voters in which one has lost its disk.

The other has every acknowledged entry but can't be elected alone, so the forgetful voter must vote and become a full
member again.
"""

from __future__ import annotations

import copy
from contextlib import suppress

import pytest

from holdfast_log.raft.membership import Configuration, MembershipRefused
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import NotLeader
from tests.log.cluster import Cluster, other_than, settle_membership, settled


def lose_disk(cluster: Cluster, name: str, how: str) -> None:
    disk = cluster.disks[name]
    if how == "replaced":
        cluster.wipe(name)
    elif how == "damaged":
        disk.flip(min(path for path in disk.paths() if path.endswith(".segment")), 512 + 32 + 40)
    else:
        for path in disk.paths():
            if "/journal/" in path:
                disk.unlink(path)


def pair() -> tuple[Cluster, str, str]:
    """Return a cluster reduced from three voters to two, its leader, and the other voter."""
    cluster = settled()
    leader = cluster.elect()
    other = other_than(cluster, leader)
    gone = other_than(cluster, leader, other)
    cluster.nodes[leader].group().change_members({leader, other})
    settled_pair = Configuration.of({leader, other})
    cluster.until(lambda: all(cluster.nodes[name].group().settled_members == settled_pair for name in (leader, other)))
    cluster.crash(gone)
    cluster.names.remove(gone)
    return cluster, leader, other


def check_all_count(cluster: Cluster) -> None:
    """Assert that every node can lead, and that no entry is missing."""
    cluster.propose(b"more")
    cluster.settle()
    cluster.until(lambda: all(node.group().recovered for node in cluster.nodes.values()))
    for name in cluster.names:
        if cluster.elect() != name:
            cluster.nodes[cluster.elect()].group().transfer_leadership(name)
            cluster.until(lambda name=name: cluster.leader() == name)  # type: ignore[misc]
        cluster.propose(b"led by " + name.encode())
    cluster.settle()
    [payloads] = set(map(tuple, cluster.payloads().values()))
    assert payloads[-1 - len(cluster.names) :] == (b"more", *(b"led by " + name.encode() for name in cluster.names))


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
def test_the_voter_that_lost_its_disk_elects_the_other(how: str) -> None:
    cluster = Cluster("ab")
    cluster.propose(b"kept")
    cluster.settle()
    lost = cluster.elect()
    cluster.crash(lost)
    lose_disk(cluster, lost, how)
    cluster.start(lost)
    check_all_count(cluster)
    assert cluster.payloads()["a"][0] == b"kept"


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
def test_a_pair_recovers_although_an_initial_member_was_removed(how: str) -> None:
    """The empty disk knows only the initial members."""
    cluster, leader, lost = pair()
    for name in (leader, lost):
        cluster.crash(name)
    lose_disk(cluster, lost, how)
    for name in (leader, lost):
        cluster.start(name)
    check_all_count(cluster)


def older_copy(cluster: Cluster, name: str) -> SimulatedDisk:
    """Copy the disk of ``name``, restart the node so that the copy is outdated, and return the copy."""
    cluster.crash(name)
    copied = copy.deepcopy(cluster.disks[name])
    cluster.start(name)
    cluster.settle()
    return copied


def check_nothing_is_decided(cluster: Cluster) -> None:
    cluster.run(2.0)
    leader = cluster.leader()  # possibly a deposed leader that has not noticed yet
    if leader is not None:
        cluster.nodes[leader].group().propose(b"not acknowledged")
    cluster.run(20.0)
    assert not any(b"not acknowledged" in payloads for payloads in cluster.payloads().values())


@pytest.mark.parametrize("empty", [True, False])
@pytest.mark.parametrize("is_retained", [True, False])
def test_an_uncommitted_change_does_not_let_a_voter_that_lost_its_disk_decide(is_retained: bool, empty: bool) -> None:
    """An isolated leader starts reducing three voters to two or one, and the other two continue without it. If one of
    them loses its disk, its vote must not re-elect the old leader, which lacks acknowledged entries.
    """
    cluster = settled()
    old = cluster.elect()
    lost = other_than(cluster, old)
    replacement = SimulatedDisk() if empty else older_copy(cluster, lost)
    keeper = other_than(cluster, old, lost)
    cluster.network.isolate(old)
    cluster.nodes[old].group().change_members({old, lost} if is_retained else {old})
    cluster.until(lambda: cluster.leader() in (lost, keeper))
    cluster.propose(b"acknowledged")
    cluster.crash(keeper)
    cluster.crash(lost)
    cluster.disks[lost] = replacement
    cluster.network.heal()
    cluster.start(lost)
    check_nothing_is_decided(cluster)
    cluster.start(keeper)
    cluster.until(lambda: cluster.leader() == keeper)
    cluster.propose(b"after")
    settle_membership(cluster)
    cluster.settle()
    assert cluster.payloads()[old][-2:] == [b"acknowledged", b"after"]


@pytest.mark.parametrize("empty", [True, False])
def test_a_stale_joint_configuration_does_not_enable_the_pair_rule(empty: bool) -> None:
    """Two voters become three, and the new majority continues without one of the two, which still has the joint
    configuration. If the other loses its disk, its vote must not elect the node that lacks acknowledged entries.
    """
    cluster = settled()
    leader = cluster.elect()
    behind = other_than(cluster, leader)
    replacement = SimulatedDisk()
    new = other_than(cluster, leader, behind)
    change = cluster.nodes[leader].group().change_members
    change({leader, behind}, {new})
    two = Configuration.of({leader, behind}, {new})
    cluster.until(lambda: all(node.group().settled_members == two for node in cluster.nodes.values()))
    if not empty:
        replacement = older_copy(cluster, leader)
        cluster.until(lambda: cluster.leader() is not None)
        cluster.nodes[cluster.elect()].group().transfer_leadership(leader)
        cluster.until(lambda: cluster.leader() == leader)
        change = cluster.nodes[leader].group().change_members
    change({leader, behind, new})
    raft = {name: node.group().raft for name, node in cluster.nodes.items()}
    three = Configuration.of(cluster.names)
    cluster.until(lambda: raft[leader].configuration == three)
    cluster.network.isolate(behind)
    cluster.until(lambda: cluster.nodes[leader].group().settled_members == three)
    assert raft[behind].configuration.joint
    cluster.propose(b"acknowledged")
    cluster.crash(new)
    cluster.crash(leader)
    cluster.disks[leader] = replacement
    cluster.network.heal()
    cluster.start(leader)
    check_nothing_is_decided(cluster)
    cluster.start(new)
    cluster.until(lambda: cluster.leader() == new)
    cluster.propose(b"after")
    settle_membership(cluster)
    cluster.settle()
    assert cluster.payloads()[behind][-2:] == [b"acknowledged", b"after"]


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
@pytest.mark.parametrize("seconds", [0.1, 0.3, 1.0])
def test_a_third_voter_is_added_only_after_the_data_loss_is_resolved(how: str, seconds: float) -> None:
    """With three voters, the group would rely on the forgotten promises again."""
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    new = other_than(cluster, leader, lost)
    group = cluster.nodes[leader].group()
    group.change_members({leader, lost}, {new})
    two = Configuration.of({leader, lost}, {new})
    cluster.until(lambda: all(node.group().settled_members == two for node in cluster.nodes.values()))
    cluster.crash(lost)
    cluster.run(seconds)
    lose_disk(cluster, lost, how)
    cluster.start(lost)

    def change_started() -> bool:
        leading = cluster.leader()
        if leading is None:
            return False
        try:
            cluster.nodes[leading].group().change_members(cluster.names)
        except MembershipRefused:
            return False
        return True

    cluster.until(change_started)
    three = Configuration.of(cluster.names)
    cluster.until(lambda: all(node.group().settled_members == three for node in cluster.nodes.values()))
    check_all_count(cluster)


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
@pytest.mark.parametrize("milliseconds", [0, 1, 2, 4])
@pytest.mark.parametrize("grows", [True, False])
def test_one_of_two_voters_may_lose_its_disk_while_a_third_joins_or_leaves(
    grows: bool, milliseconds: int, how: str
) -> None:
    """Both voters of the pair are needed until the change completes. Among the three, the two intact ones decide."""
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    third = other_than(cluster, leader, lost)
    change = cluster.nodes[leader].group().change_members
    two, three = Configuration.of({leader, lost}, {third}), Configuration.of(cluster.names)
    if grows:
        change({leader, lost}, {third})
        cluster.until(lambda: all(node.group().settled_members == two for node in cluster.nodes.values()))
        change(cluster.names)
    else:
        change({leader, lost}, {third})
    cluster.run(milliseconds / 1000)
    cluster.crash(lost)
    lose_disk(cluster, lost, how)
    cluster.start(lost)
    wanted = three if grows else two
    cluster.until(lambda: all(node.group().settled_members == wanted for node in cluster.nodes.values()))
    check_all_count(cluster) if grows else cluster.propose(b"more")


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
@pytest.mark.sampled(2)
def test_successive_disk_losses_while_the_group_alternates_between_two_and_three_voters(seed: int) -> None:
    cluster = Cluster(seed=seed)
    rng, all_nodes, acknowledged = cluster.rng, frozenset(cluster.names), list[bytes]()

    def change(voters: frozenset[str]) -> None:
        with suppress(MembershipRefused, NotLeader):  # if refused, the disk is lost at a different moment
            cluster.nodes[cluster.elect()].group().change_members(voters, all_nodes - voters)

    def recovered() -> bool:
        groups = [node.group() for node in cluster.nodes.values()]
        agreed = groups[0].settled_members is not None and len({group.raft.configuration for group in groups}) == 1
        return (
            agreed
            and cluster.leader() is not None
            and not any(group.trust.flagged or group.trust.distrusted or group.trust.awaited for group in groups)
            and not groups[0].raft.configuration.returning
        )

    for round_number in range(8):
        payload = b"%d" % round_number
        cluster.propose(payload)
        acknowledged.append(payload)
        victim = rng.choice(cluster.names)
        replacement = older_copy(cluster, victim) if rng.random() < 0.5 else SimulatedDisk()
        cluster.until(recovered)
        cluster.propose(payload + b" again")
        acknowledged.append(payload + b" again")
        change(all_nodes - {rng.choice(cluster.names)} if rng.random() < 0.6 else all_nodes)
        cluster.run(rng.choice([0, 0.001, 0.002, 0.004, 0.1]))
        cluster.crash(victim)
        cluster.disks[victim] = replacement
        cluster.run(rng.choice([0, 0.05, 2.0]))
        cluster.start(victim)
        cluster.until(recovered)
    cluster.settle()
    for payloads in cluster.payloads().values():
        assert [payload for payload in payloads if payload in set(acknowledged)] == acknowledged
