"""A group of two, one of which has lost its disk. The other has all that was acknowledged, and can't be elected without
the one that has forgotten: so that one has to vote, and to be a full member again."""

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
    """Left of three. The third is gone for good."""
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
    """Each can lead, and nothing is missing."""
    cluster.propose(b"goes on")
    cluster.settle()
    cluster.until(lambda: all(node.group().recovered for node in cluster.nodes.values()))
    for name in cluster.names:
        if cluster.elect() != name:
            cluster.nodes[cluster.elect()].group().transfer_leadership(name)
            cluster.until(lambda name=name: cluster.leader() == name)  # type: ignore[misc]
        cluster.propose(b"led by " + name.encode())
    cluster.settle()
    [payloads] = set(map(tuple, cluster.payloads().values()))
    assert payloads[-1 - len(cluster.names) :] == (b"goes on", *(b"led by " + name.encode() for name in cluster.names))


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
def test_the_one_that_lost_its_disk_helps_the_other_to_lead(how: str) -> None:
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
def test_it_does_so_though_a_first_member_is_gone_for_good(how: str) -> None:
    """All that its disk knows is who the first members were."""
    cluster, leader, lost = pair()
    for name in (leader, lost):
        cluster.crash(name)
    lose_disk(cluster, lost, how)
    for name in (leader, lost):
        cluster.start(name)
    check_all_count(cluster)


def older_copy(cluster: Cluster, name: str) -> SimulatedDisk:
    """Of the disk of ``name``, which has started again since."""
    cluster.crash(name)
    copied = copy.deepcopy(cluster.disks[name])
    cluster.start(name)
    cluster.settle()
    return copied


def check_nothing_is_decided(cluster: Cluster) -> None:
    cluster.run(2.0)
    leader = cluster.leader()  # one that has not noticed yet that others went on, perhaps
    if leader is not None:
        cluster.nodes[leader].group().propose(b"not acknowledged")
    cluster.run(20.0)
    assert not any(b"not acknowledged" in payloads for payloads in cluster.payloads().values())


@pytest.mark.parametrize("empty", [True, False])
def test_one_of_three_is_not_one_of_two_before_that_is_committed(empty: bool) -> None:
    """A leader that is cut off has only begun to cut three voters down to two, and the other two go on without it. If
    the one of them that it would keep loses its disk, its vote must not bring back the old leader, which lacks what was
    acknowledged since."""
    cluster = settled()
    old = cluster.elect()
    lost = other_than(cluster, old)
    replacement = SimulatedDisk() if empty else older_copy(cluster, lost)
    keeper = other_than(cluster, old, lost)
    cluster.network.isolate(old)
    cluster.nodes[old].group().change_members({old, lost})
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
def test_one_of_three_is_not_one_of_two_though_the_other_one_believes_so(empty: bool) -> None:
    """Two voters become three, and the new majority goes on without one of the two, which still believes that both
    memberships count. If the other one loses its disk, its vote must not bring to power who lacks what was
    acknowledged since."""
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
def test_a_third_voter_comes_when_nobody_relies_on_what_is_lost(how: str, seconds: float) -> None:
    """With three of them somebody would rely again on what it has forgotten."""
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

    def begins() -> bool:
        leading = cluster.leader()
        if leading is None:
            return False
        try:
            cluster.nodes[leading].group().change_members(cluster.names)
        except MembershipRefused:
            return False
        return True

    cluster.until(begins)
    three = Configuration.of(cluster.names)
    cluster.until(lambda: all(node.group().settled_members == three for node in cluster.nodes.values()))
    check_all_count(cluster)


@pytest.mark.parametrize("how", ["replaced", "damaged", "removed"])
@pytest.mark.parametrize("milliseconds", [0, 1, 2, 4])
@pytest.mark.parametrize("grows", [True, False])
def test_one_of_two_may_lose_its_disk_while_a_third_one_comes_or_goes(grows: bool, milliseconds: int, how: str) -> None:
    """Both of the two are needed until that is over. Of the three the others decide, who have forgotten nothing."""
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
    check_all_count(cluster) if grows else cluster.propose(b"goes on")


@pytest.mark.parametrize("seed", range(20))
def test_disks_are_lost_one_after_the_other_while_two_become_three_and_three_two(seed: int) -> None:
    cluster = Cluster(seed=seed)
    rng, everybody, acknowledged = cluster.rng, frozenset(cluster.names), list[bytes]()

    def change(voters: frozenset[str]) -> None:
        with suppress(MembershipRefused, NotLeader):  # not yet; then the disk is lost at another moment
            cluster.nodes[cluster.elect()].group().change_members(voters, everybody - voters)

    def recovered() -> bool:
        groups = [node.group() for node in cluster.nodes.values()]
        agreed = groups[0].settled_members is not None and len({group.raft.configuration for group in groups}) == 1
        return (
            agreed
            and cluster.leader() is not None
            and not any(group.trust.flagged or group.trust.distrusted or group.trust.awaited for group in groups)
            and not groups[0].raft.configuration.returning
        )

    for turn in range(8):
        payload = b"%d" % turn
        cluster.propose(payload)
        acknowledged.append(payload)
        victim = rng.choice(cluster.names)
        replacement = older_copy(cluster, victim) if rng.random() < 0.5 else SimulatedDisk()
        cluster.until(recovered)
        cluster.propose(payload + b" again")
        acknowledged.append(payload + b" again")
        change(everybody - {rng.choice(cluster.names)} if rng.random() < 0.6 else everybody)
        cluster.run(rng.choice([0, 0.001, 0.002, 0.004, 0.1]))
        cluster.crash(victim)
        cluster.disks[victim] = replacement
        cluster.run(rng.choice([0, 0.05, 2.0]))
        cluster.start(victim)
        cluster.until(recovered)
    cluster.settle()
    for payloads in cluster.payloads().values():
        assert [payload for payload in payloads if payload in set(acknowledged)] == acknowledged
