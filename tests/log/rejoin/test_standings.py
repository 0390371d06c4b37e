"""A node's votes and acknowledgements count only once its standing is judged, and a healthy group does not notice."""

from __future__ import annotations

import copy
from collections.abc import Callable

from holdfast_log.network.messages import Content, Parcel, Standing, Verdict
from holdfast_log.raft.membership import Configuration
from tests.log.cluster import Cluster, settled


def drop(cluster: Cluster, is_lost: Callable[[Content], bool]) -> list[Content]:
    """Lose the selected messages from now on, and return the growing list of them."""
    lost: list[Content] = []

    def fate(sender: str, to: str, parcel: Parcel) -> tuple[float, ...]:
        if is_lost(parcel.message):
            lost.append(parcel.message)
            return ()
        return (0.0005,)

    cluster.network.fate = fate
    return lost


def lead(cluster: Cluster, name: str) -> None:
    cluster.nodes[cluster.elect()].group().transfer_leadership(name)
    cluster.until(lambda: cluster.leader() == name)


def replace_c_by_d(cluster: Cluster) -> None:
    lead(cluster, "a")
    cluster.start("d").open()
    for voters, learners in (("abc", "d"), ("abd", "")):
        cluster.nodes["a"].group().change_members(voters, learners)
        cluster.run(2.0)
    cluster.crash("c")


def test_nothing_counts_until_the_standing_arrives() -> None:
    cluster = Cluster("ab")
    lead(cluster, "a")
    drop(cluster, lambda message: isinstance(message, Standing) and message.sender == "b")
    cluster.network.disconnect("a", "b")
    cluster.network.heal()
    leader, reads = cluster.nodes["a"].group(), list[object]()
    term, index = leader.propose(b"waits")
    leader.confirm_read(reads.append)
    cluster.run(0.3)
    assert cluster.nodes["b"].group().last_index == index
    assert (leader.commit_index, reads) == (index - 1, [])
    cluster.nodes["b"].group().raft.campaign = lambda: None  # type: ignore[method-assign]
    cluster.run(5.0)
    assert (leader.is_leader, leader.term) == (False, term)
    drop(cluster, lambda message: False)
    cluster.until(lambda: leader.commit_index > index)


def test_the_first_vote_for_an_unknown_member_counts_without_a_round_trip() -> None:
    cluster = settled()
    lead(cluster, "a")
    for other in "acd":
        cluster.network.disconnect("b", other)
    replace_c_by_d(cluster)
    cluster.crash("a")
    cluster.run(1.0)
    drop(cluster, lambda message: isinstance(message, Standing | Verdict) and message.to == "b")
    cluster.network.heal()
    cluster.run(0.001)
    assert "d" not in cluster.nodes["b"].group().members.members
    candidate = cluster.nodes["d"]
    candidate.group().raft.campaign()
    candidate.log.mark_dirty(candidate.group())
    cluster.until(lambda: candidate.group().is_leader, seconds_max=0.01)


def test_standings_end_once_they_are_answered() -> None:
    cluster = settled()
    replace_c_by_d(cluster)
    lead(cluster, "d")
    cluster.run(1.0)
    standings = drop(cluster, lambda message: isinstance(message, Standing))
    cluster.propose(b"more")
    cluster.run(2.0)
    assert standings == []


def test_a_replica_asks_for_a_standing_that_it_lacks() -> None:
    """A replica that was dropped and opened again lacks those that its predecessor answered on the same connection."""
    cluster = settled()
    leader = cluster.nodes[cluster.elect()].group()
    leader.readmission.judged.clear()
    term, index = leader.propose(b"more")
    cluster.until(lambda: leader.commit_index >= index)
    assert leader.term == term


def test_a_leader_keeps_its_term_while_its_only_follower_waits_for_a_verdict() -> None:
    cluster = settled()
    lead(cluster, "a")
    cluster.crash("c")
    cluster.restart("b")
    leader = cluster.nodes["a"].group()
    term, index = leader.propose(b"more")
    cluster.until(lambda: leader.commit_index == index, seconds_max=0.7)
    assert (leader.is_leader, leader.term) == (True, term)


def test_the_grace_period_ends_on_a_node_that_becomes_the_only_member_meanwhile() -> None:
    cluster = settled()
    lead(cluster, "a")
    cluster.crash("c")
    leader = cluster.nodes["a"].group()
    leader.change_members("b")
    cluster.until(lambda: not leader.members.joint)
    cluster.restart("b")
    cluster.until(lambda: cluster.leader() == "b")


def test_an_emptied_founder_does_not_count_for_a_joiner_that_never_saw_its_disk() -> None:
    cluster = settled()
    cluster.network.disconnect("b", "d")
    replace_c_by_d(cluster)
    lead(cluster, "d")
    cluster.crash("a")
    cluster.crash("b")
    cluster.wipe("b")
    cluster.network.heal()
    emptied, leader = cluster.start("b").group(), cluster.nodes["d"].group()
    _, index = leader.propose(b"a and b may have elected another leader")
    cluster.run(3.0)
    assert leader.commit_index < index == emptied.last_index
    cluster.start("a")
    cluster.until(lambda: emptied.recovered)


def test_a_copy_accepts_the_verdict_of_a_voter_that_joined_after_it_was_made() -> None:
    cluster = settled()
    cluster.crash("b")
    older = copy.deepcopy(cluster.disks["b"])
    cluster.start("b")
    replace_c_by_d(cluster)
    cluster.crash("a")
    cluster.crash("b")
    cluster.disks["b"] = older
    restored = cluster.start("b").group()
    cluster.until(lambda: restored.trust.flagged, seconds_max=0.01)


def test_a_copy_of_a_learners_disk_waits_for_verdicts_before_it_votes() -> None:
    cluster = settled()
    lead(cluster, "a")
    cluster.nodes["a"].group().change_members("ab", "c")
    cluster.until(lambda: cluster.nodes["c"].group().settled_members == Configuration.of("ab", "c"))
    cluster.run(0.1)
    learner = cluster.restart("c").group().raft
    assert not learner.vote_allowed
    cluster.until(lambda: learner.vote_allowed, seconds_max=0.01)


def test_a_witness_remembers_a_joiner_after_replaying_the_memberships_before_it() -> None:
    cluster = settled()
    replace_c_by_d(cluster)
    cluster.crash("d")
    older = copy.deepcopy(cluster.disks["d"])
    cluster.start("d")
    cluster.propose(b"more")
    cluster.run(2.0)
    for name in "abd":
        cluster.crash(name)
    cluster.start("a")
    cluster.run(1.0)
    cluster.disks["d"] = older
    restored = cluster.start("d").group()
    cluster.until(lambda: restored.trust.flagged)


def test_a_node_that_was_cut_off_during_a_readmission_does_not_expect_the_lost_disk() -> None:
    cluster = Cluster("abcde")
    lead(cluster, "a")
    cluster.network.disconnect("b", "c")
    cluster.crash("c")
    cluster.wipe("c")
    emptied = cluster.start("c").group()
    cluster.until(lambda: emptied.recovered)
    restarted = cluster.restart("c").group()
    cluster.network.heal()
    cluster.run(0.1)
    assert restarted.recovered


def test_a_node_tells_its_leader_at_once_that_a_witness_has_flagged_it() -> None:
    cluster = settled()
    lead(cluster, "a")
    flagged = cluster.nodes["b"].group()
    flagged.readmission.handle_verdict(Verdict("c", "b", flagged.term, trusted=False))
    cluster.run(0.001)
    assert cluster.nodes["a"].group().trust.distrusted == {"b"}


def test_a_node_trusts_a_peer_whose_readmission_a_snapshot_has_skipped() -> None:
    cluster = Cluster("abcde")
    lead(cluster, "a")
    cluster.crash("b")
    cluster.crash("c")
    cluster.wipe("c")
    emptied = cluster.start("c").group()
    cluster.until(lambda: emptied.recovered)
    cluster.settle()
    for node in cluster.nodes.values():
        node.group().trim_now(node.tables[0].write_back())
    cluster.run(0.1)
    late = cluster.start("b")
    cluster.settle()
    assert late.tables[0].installed
    assert not late.group().trust.distrusted
