"""Adding groups to a running node, dropping them, and changing their membership."""

from __future__ import annotations

from contextlib import suppress

import pytest

from holdfast_log import LogClosed, NotLeader
from holdfast_log.node.replica import Replica
from holdfast_log.raft.membership import Configuration, MembershipChanging, MembershipRefused
from holdfast_log.raft.progress import ProgressState
from holdfast_log.simulated_disk import keep_everything, keep_nothing
from tests.log.cluster import Cluster, Member, with_options


def leader_of(cluster: Cluster, partition: int = 0) -> Replica:
    return cluster.nodes[cluster.elect(partition)].group(partition)


def change(cluster: Cluster, voters: str, learners: str = "") -> None:
    """Request the membership from the current leader until it is committed."""
    wanted = Configuration.of(voters, learners)

    def done() -> bool:
        leader = cluster.leader()
        if leader is None:
            return False
        replica = cluster.nodes[leader].group()
        with suppress(MembershipRefused):
            replica.change_members(voters, learners)
        return replica.settled_members == wanted

    cluster.until(done)


def leave(cluster: Cluster, name: str) -> None:
    """Request dismissal until a leader confirms it, then drop the group."""
    node = cluster.nodes[name]

    for _ in range(100):
        if node.group().dismissed:
            break
        node.group().ask_dismissal()
        cluster.run(0.1)
    node.drop()


def joined(cluster: Cluster, name: str) -> Member:
    node = cluster.nodes.get(name) or cluster.start(name)
    if 0 not in node.log.hosted:
        node.open()
    return node


def wait_for_another_leader(cluster: Cluster, than: str) -> None:
    cluster.until(lambda: cluster.leader() not in (None, than))


def loaded(payloads: int = 20) -> Cluster:
    cluster = Cluster()
    cluster.propose(*[b"%d" % number for number in range(payloads)])
    return cluster


def test_a_node_without_groups_joins_one_by_a_snapshot() -> None:
    cluster = Cluster(options=with_options(tail_entries_max=5))
    cluster.propose(*[b"%d" % number for number in range(50)])
    cluster.settle()
    for node in cluster.nodes.values():
        node.group().trim(node.tables[0].write_back())
    cluster.run(1)
    node = joined(cluster, "d")
    change(cluster, "abc", "d")
    cluster.settle()
    assert node.tables[0].installed != []
    change(cluster, "abcd")
    cluster.restart("d")
    cluster.settle()


def test_a_member_is_never_dismissed() -> None:
    cluster = loaded()
    for name, node in cluster.nodes.items():
        node.group().ask_dismissal()
        cluster.run(1)
        assert not node.group().dismissed
        with pytest.raises(MembershipRefused, match=f"can't be removed from node {name}, which may be a member"):
            node.drop()


def test_a_deposed_leader_cannot_dismiss_a_node() -> None:
    """It knows that the node was removed, but not that it was added again."""
    cluster = loaded()
    joined(cluster, "d")
    change(cluster, "abc", "d")
    change(cluster, "abc")
    old = cluster.elect()
    for other in "abc".replace(old, ""):
        cluster.network.cut((old, other), (other, old))
    wait_for_another_leader(cluster, old)
    change(cluster, "abc", "d")
    cluster.run(1)
    node = cluster.nodes["d"]
    node.group().ask_dismissal()
    cluster.run(3)
    assert not node.group().dismissed


def test_a_node_can_rejoin_a_group_that_it_left() -> None:
    cluster = loaded()
    for _ in range(3):
        joined(cluster, "d")
        change(cluster, "abc", "d")
        change(cluster, "abcd")
        cluster.propose(b"together")
        change(cluster, "abc")
        leave(cluster, "d")
        with pytest.raises(LogClosed, match="is just being removed from node d"):
            cluster.nodes["d"].open()
        cluster.run(0.1)
        cluster.propose(b"without")
    joined(cluster, "d")
    change(cluster, "abc", "d")
    change(cluster, "abd")
    leave(cluster, "c")
    cluster.restart("d")
    cluster.settle()
    assert cluster.payloads()["d"] == cluster.payloads()["a"]


def test_dropping_a_group_frees_its_segments() -> None:
    cluster = loaded(0)
    node = joined(cluster, "d")
    change(cluster, "abc", "d")
    for _ in range(20):
        cluster.propose(*[bytes(900)] * 5)
    cluster.settle()
    before = node.log.wal.segment_count
    change(cluster, "abc")
    leave(cluster, "d")
    cluster.run(1)
    assert before > 4
    assert node.log.wal.segment_count == 1


@pytest.mark.parametrize("survive", [keep_nothing, keep_everything])
def test_joining_and_leaving_survive_a_crash_at_any_moment(survive: object) -> None:
    """The steps are those that a node repeats until it reaches the desired placement."""
    for crash_after in range(1, 24):
        cluster = loaded(3)
        joined(cluster, "d")
        cluster.run(crash_after * 0.0007)
        cluster.crash("d", survive)  # type: ignore[arg-type]
        joined(cluster, "d")
        change(cluster, "abc", "d")
        cluster.run(crash_after * 0.0007)
        cluster.crash("d", survive)  # type: ignore[arg-type]
        joined(cluster, "d")
        change(cluster, "bcd")
        cluster.propose(b"with d")
        leave(cluster, "a")
        cluster.run(crash_after * 0.0003)
        cluster.crash("a", survive)  # type: ignore[arg-type]
        cluster.start("a")
        if cluster.nodes["a"].log.hosted:
            leave(cluster, "a")
        cluster.run(0.5)
        cluster.propose(b"after")
        cluster.settle()
        assert cluster.payloads() == {name: [b"0", b"1", b"2", b"with d", b"after"] for name in "bcd"}


def test_only_one_change_at_a_time_and_only_by_the_leader() -> None:
    cluster = loaded()
    joined(cluster, "d")
    change(cluster, "abc", "d")
    leader = leader_of(cluster)
    follower = next(node.group() for node in cluster.nodes.values() if not node.group().is_leader)
    cluster.until(lambda: leader.member_progress()["d"].ready)
    leader.change_members("abcd")
    assert leader.settled_members is None
    with pytest.raises(MembershipChanging, match=r"it is being changed to \{a b c d\} and \{a b c\}"):
        leader.change_members("abc")
    for refused in (follower.change_members, follower.transfer_leadership):
        with pytest.raises(NotLeader):
            refused("abc")
    with pytest.raises(NotLeader):
        follower.member_progress()
    cluster.until(lambda: leader_of(cluster).settled_members == Configuration.of("abcd"))
    with pytest.raises(MembershipRefused, match="x has no copy of the log; make it a learner first"):
        leader_of(cluster).change_members("abcx")


def test_member_progress_reports_match_index_and_liveness() -> None:
    cluster = loaded()
    cluster.settle()
    leader = leader_of(cluster)
    away = next(name for name in "abc" if name != leader.raft.node)
    cluster.crash(away)
    cluster.run(0.1)
    cluster.propose(b"more")
    cluster.run(0.1)
    progress = leader.member_progress()
    last = leader.last_index
    assert {name: each.match for name, each in progress.items()} == {**dict.fromkeys("abc", last), away: last - 1}
    assert [name for name, each in progress.items() if not each.alive] == [away]
    assert progress[leader.raft.node].state is ProgressState.REPLICATE


def test_leadership_can_be_transferred_to_any_voter() -> None:
    cluster = loaded()
    for name in "abcabc":
        leader = leader_of(cluster)
        if leader.raft.node != name:
            leader.transfer_leadership(name)
            cluster.until(lambda name=name: cluster.leader() == name)  # type: ignore[misc]
    cluster.propose(b"after")


@pytest.mark.parametrize("fault", ["crash", "isolate"])
def test_an_interrupted_membership_change_is_completed_or_rolled_back(fault: str) -> None:
    """The leader is lost at each moment of the change, and its successor continues from its own log."""
    for moment in range(12):
        cluster = loaded(3)
        joined(cluster, "d")
        change(cluster, "abc", "d")
        cluster.settle()
        leader = leader_of(cluster)
        name = leader.raft.node
        others = "abcd".replace(name, "")
        with suppress(MembershipRefused):
            leader.change_members(others)
        cluster.run(moment * 0.0004)
        if fault == "crash":
            cluster.crash(name)
        else:
            cluster.network.isolate(name)
        wait_for_another_leader(cluster, name)
        cluster.propose(b"while it is away")
        if fault == "crash":
            cluster.start(name)
        cluster.network.heal()
        change(cluster, others)
        cluster.propose(b"after")
        leave(cluster, name)
        cluster.settle()
        assert set(cluster.payloads()) == set(others)
        assert cluster.payloads()[others[0]] == [b"0", b"1", b"2", b"while it is away", b"after"]


def test_a_retiring_node_transfers_all_its_leaderships() -> None:
    cluster = Cluster(partitions=4)
    retiring = cluster.elect()
    for partition in range(4):
        cluster.elect(partition)
    cluster.nodes[retiring].log.retire()
    cluster.until(lambda: all(cluster.leader(partition) not in (None, retiring) for partition in range(4)))
    other = leader_of(cluster, 1)
    other.transfer_leadership(retiring)
    cluster.until(lambda: cluster.leader(1) == retiring)
    cluster.until(lambda: cluster.leader(1) not in (None, retiring))


def test_a_retiring_node_keeps_a_leadership_until_it_is_told_otherwise() -> None:
    cluster = Cluster(partitions=2)
    retiring = cluster.elect()
    cluster.elect(1)
    cluster.run(1)
    leader_of(cluster, 1).transfer_leadership(retiring)
    cluster.until(lambda: cluster.leader(1) == retiring)
    cluster.nodes[retiring].log.retire(keeping={0})
    cluster.run(5)
    assert (cluster.leader(0), cluster.leader(1) in (None, retiring)) == (retiring, False)
    cluster.nodes[retiring].log.retire()
    cluster.until(lambda: cluster.leader(0) not in (None, retiring))


def test_a_new_node_replaces_a_member() -> None:
    cluster = loaded()
    node = joined(cluster, "d")
    cluster.run(5)
    assert (node.group().term, node.group().members) == (0, Configuration.of("")), "no membership is known yet"
    change(cluster, "abc", "d")
    cluster.settle()
    change(cluster, "bcd")
    cluster.propose(b"without a")
    leave(cluster, "a")
    cluster.propose(b"after")
    cluster.settle()
    assert {name: len(payloads) for name, payloads in cluster.payloads().items()} == {"b": 22, "c": 22, "d": 22}
    for name in "abcd":
        cluster.restart(name)
    assert cluster.nodes["a"].log.hosted == [], "neither the WAL nor the initial membership restores the group"
    cluster.crash(cluster.elect())
    cluster.propose(b"elected with the vote of the new one")


def test_a_group_grows_from_one_node_to_three_and_shrinks_again() -> None:
    cluster = Cluster("a")
    cluster.propose(b"one")
    for name, voters in (("b", "ab"), ("c", "abc")):
        joined(cluster, name)
        change(cluster, voters[:-1], name)
        change(cluster, voters)
        cluster.propose(name.encode())
    change(cluster, "c")
    leave(cluster, "a")
    leave(cluster, "b")
    cluster.propose(b"alone")
    assert cluster.payloads() == {"c": [b"one", b"b", b"c", b"alone"]}


def test_a_node_is_dismissed_even_if_all_members_were_replaced_while_it_was_down() -> None:
    cluster = loaded()
    cluster.crash("a")
    for name, voters in (("d", "bcd"), ("e", "cde"), ("f", "def")):
        joined(cluster, name)
        change(cluster, "".join(sorted(leader_of(cluster).members.voters.incoming)), name)
        change(cluster, voters)
    leave(cluster, "b")
    leave(cluster, "c")
    cluster.start("a")
    cluster.run(3)
    assert cluster.elect() in "def", "the removed node does not disrupt the group"
    leave(cluster, "a")
    cluster.run(1)
    assert [name for name, node in cluster.nodes.items() if node.log.hosted] == ["d", "e", "f"]


def test_new_founders_do_not_found_an_existing_group_again() -> None:
    """An operator adds four nodes to the list of founders, of which they are then a majority."""
    cluster = loaded()
    cluster.crash("b")
    all_nodes = Configuration.of("abcdefg")
    for name in "defg":
        cluster.start(name, bootstrap=all_nodes)
    cluster.run(2)
    cluster.start("b", bootstrap=all_nodes)
    cluster.run(10)
    assert {name for name, node in cluster.nodes.items() if node.group().is_leader} <= set("abc")
    assert all(not cluster.nodes[name].group().raft.vote_allowed for name in "defg")
    change(cluster, "abc", "de")
    change(cluster, "cde")
    cluster.propose(b"after")
    for name in "fgab":
        leave(cluster, name)
    cluster.settle()


def test_a_dropped_group_stays_dropped_after_its_segments_are_removed() -> None:
    """The heads of later segments record the drop, and likewise that the group was opened again."""
    cluster = Cluster(partitions=2)
    cluster.propose(b"before")
    joined(cluster, "d")
    change(cluster, "abc", "d")
    change(cluster, "bcd")
    leave(cluster, "a")
    for _ in range(40):
        cluster.propose(*[bytes(900)] * 2, partition=1)
        for node in cluster.hosts(1).values():
            node.group(1).trim(node.tables[1].write_back())
    cluster.restart("a")
    assert cluster.nodes["a"].log.hosted == [1]
    cluster.nodes["a"].open()
    change(cluster, "bcd", "a")
    cluster.settle()
    for _ in range(40):
        cluster.propose(*[bytes(900)] * 2, partition=1)
    cluster.restart("a")
    assert cluster.nodes["a"].log.hosted == [0, 1]
    cluster.settle()
