"""A node whose disk was replaced, or is an older copy of itself: it has forgotten what it promised. It neither votes
nor counts before its peers have taken it in again, and nothing that was acknowledged is lost."""

from __future__ import annotations

import copy

import pytest

from holdfast_log.network.messages import Parcel, Standing, Verdict
from holdfast_log.raft.membership import ConfigChange, Configuration, MembershipRefused
from holdfast_log.raft.message import Append
from holdfast_log.simulated_disk import SimulatedDisk
from tests.log.cluster import Cluster, other_than, settle_membership, settled, with_options


def test_an_empty_disk_is_rebuilt_and_its_node_becomes_a_voter_again() -> None:
    cluster = settled()
    lost = other_than(cluster, cluster.elect())
    cluster.crash(lost)
    cluster.wipe(lost)
    node = cluster.start(lost)
    cluster.until(lambda: node.group().trust.flagged)
    assert not node.group().raft.vote_allowed
    settle_membership(cluster)
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1
    cluster.crash(cluster.elect())
    cluster.propose(b"elected with the vote of the one that lost its disk")


def test_an_empty_disk_is_rebuilt_though_a_first_member_is_gone_for_good() -> None:
    """All that the empty disk knows is who the first members were: it must not wait for one that left long ago."""
    cluster = Cluster("abcd", start=False)
    for name in "abcd":
        cluster.start(name, bootstrap=Configuration.of("abc" if name != "d" else ""))
    leader = cluster.elect()
    gone, lost = (name for name in "abc" if name != leader)
    replica, voters = cluster.nodes[leader].group(), frozenset({leader, lost})
    for change in (ConfigChange(voters, frozenset("d")), ConfigChange(voters | {"d"}, frozenset())):
        replica.raft.change_membership(change)
        cluster.nodes[leader].log.mark_dirty(replica)
        cluster.until(
            lambda: (
                not replica.raft.configuration.joint
                and replica.commit_index == replica.last_index == cluster.nodes["d"].tables[0].applied_index
            )
        )
    cluster.crash(gone)
    cluster.crash(lost)
    cluster.wipe(lost)
    node = cluster.start(lost, bootstrap=Configuration.of("abc"))
    now = Configuration.of({leader, lost, "d"})
    cluster.until(lambda: node.group().raft.configuration == now and node.group().raft.vote_allowed)


def test_an_empty_disk_that_needs_a_snapshot_is_rebuilt_too() -> None:
    cluster = Cluster(options=with_options(tail_entries_max=5))
    cluster.propose(*[b"%d" % number for number in range(50)])
    cluster.settle()
    for node in cluster.nodes.values():
        node.group().trim(node.tables[0].checkpoint())
    cluster.propose(b"behind")
    cluster.run(2.0)
    lost = other_than(cluster, cluster.elect())
    cluster.crash(lost)
    cluster.wipe(lost)
    node = cluster.start(lost)
    settle_membership(cluster)
    cluster.settle()
    assert node.tables[0].installed != []
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_the_leader_itself_may_lose_its_disk() -> None:
    cluster = settled()
    leader = cluster.elect()
    cluster.crash(leader)
    cluster.wipe(leader)
    cluster.start(leader)
    settle_membership(cluster)
    cluster.settle()
    assert len(cluster.payloads()[leader]) == 20


def test_a_node_without_its_disk_does_not_help_a_candidate_that_lacks_what_was_acknowledged() -> None:
    """`behind` lacks an entry that the leader and `lost` had. With the vote of the latter, which has forgotten it,
    `behind` could be elected while the old leader is away; what was acknowledged would be gone."""
    cluster = settled()
    leader = cluster.elect()
    behind = other_than(cluster, leader)
    lost = other_than(cluster, leader, behind)
    cluster.network.isolate(behind)
    cluster.propose(b"acknowledged")
    cluster.crash(lost)
    cluster.wipe(lost)
    cluster.crash(leader)
    cluster.network.heal()
    cluster.start(lost)
    cluster.run(20.0)
    assert cluster.leader() is None
    cluster.start(leader)
    cluster.propose(b"after")
    cluster.settle()
    assert cluster.payloads()[behind][-2:] == [b"acknowledged", b"after"]
    settle_membership(cluster)


def test_an_older_copy_of_a_disk_is_noticed_and_brought_up_to_date() -> None:
    cluster = settled()
    leader = cluster.elect()
    restored = other_than(cluster, leader)
    cluster.crash(restored)
    older = copy.deepcopy(cluster.disks[restored])
    cluster.start(restored)
    cluster.propose(b"acknowledged by the one that is restored later")
    cluster.settle()
    cluster.crash(restored)
    cluster.disks[restored] = older
    node = cluster.start(restored)
    cluster.until(lambda: node.group().trust.flagged)
    settle_membership(cluster)
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_an_older_copy_does_not_vote_for_a_candidate_that_lacks_what_was_acknowledged() -> None:
    cluster = settled()
    leader = cluster.elect()
    behind = other_than(cluster, leader)
    restored = other_than(cluster, leader, behind)
    cluster.crash(restored)
    older = copy.deepcopy(cluster.disks[restored])
    cluster.start(restored)
    cluster.settle()
    cluster.network.isolate(behind)
    cluster.propose(b"acknowledged")
    cluster.crash(restored)
    cluster.disks[restored] = older
    cluster.network.heal()
    cluster.network.cut((behind, leader), (leader, behind))  # the leader can't reach the one that lacks it
    node = cluster.start(restored)
    cluster.until(lambda: node.group().trust.flagged)
    cluster.crash(leader)
    cluster.network.heal()
    cluster.run(10.0)
    assert cluster.leader() is None
    cluster.start(leader)
    cluster.propose(b"after")
    cluster.settle()
    assert cluster.payloads()[behind][-2:] == [b"acknowledged", b"after"]


def test_an_older_copy_of_the_leaders_disk_is_noticed_by_those_who_followed() -> None:
    """It acknowledged nothing to anybody, but counted itself, and its heartbeats say so."""
    cluster = settled()
    leader = cluster.elect()
    behind = other_than(cluster, leader)
    follower = other_than(cluster, leader, behind)
    older = copy.deepcopy(cluster.disks[leader])
    older.crash()
    cluster.network.isolate(behind)
    cluster.propose(b"acknowledged")
    cluster.run(0.1)
    cluster.crash(leader)
    cluster.disks[leader] = older
    cluster.network.heal()
    cluster.network.cut((behind, follower), (follower, behind))
    node = cluster.start(leader)
    cluster.until(lambda: node.group().trust.flagged)
    cluster.crash(follower)
    cluster.network.heal()
    cluster.run(10.0)
    assert cluster.leader() is None
    cluster.start(follower)
    cluster.propose(b"after")
    cluster.settle()
    assert cluster.payloads()[behind][-2:] == [b"acknowledged", b"after"]


def test_an_older_copy_is_noticed_even_by_a_node_to_which_it_never_promised_anything() -> None:
    """The leader, which alone knows what was acknowledged, is gone before the copy is used."""
    cluster = settled()
    leader = cluster.elect()
    behind = other_than(cluster, leader)
    restored = other_than(cluster, leader, behind)
    cluster.crash(restored)
    older = copy.deepcopy(cluster.disks[restored])
    cluster.start(restored)
    cluster.settle()
    cluster.run(0.1)
    cluster.crash(behind)
    cluster.propose(b"acknowledged")
    cluster.crash(restored)
    cluster.crash(leader)
    cluster.disks[restored] = older
    cluster.start(behind)
    node = cluster.start(restored)
    cluster.until(lambda: node.group().trust.flagged)
    cluster.run(10.0)
    assert cluster.leader() is None
    cluster.start(leader)
    cluster.propose(b"after")
    cluster.settle()
    assert cluster.payloads()[behind][-2:] == [b"acknowledged", b"after"]
    settle_membership(cluster)


def test_a_leader_that_loses_power_before_its_disk_has_what_others_have_is_no_liar() -> None:
    """Its followers had it first. If they took that for a loss, two of three might be kept from voting after all had
    lost power, and nobody could lead ever again."""
    cluster = settled()
    leader = cluster.elect()
    for worker in cluster.nodes[leader].workers:
        worker.job_seconds = lambda: 10.0
    _, index = cluster.nodes[leader].group().propose(b"committed by the others")
    follower = other_than(cluster, leader)
    cluster.until(lambda: cluster.nodes[follower].tables[0].applied_index == index)
    for name in "abc":
        cluster.crash(name)
    for name in "abc":
        cluster.start(name)
    cluster.propose(b"goes on")
    assert not any(node.group().trust.flagged for node in cluster.nodes.values())


def test_no_membership_is_made_to_depend_on_a_node_that_has_forgotten() -> None:
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    cluster.crash(lost)
    cluster.wipe(lost)
    cluster.start(lost)
    replica = cluster.nodes[leader].group()
    cluster.until(lambda: lost in replica.trust.distrusted)
    with pytest.raises(MembershipRefused, match=f"{lost} may have lost acknowledged data"):
        replica.change_members({leader, lost})
    settle_membership(cluster)


def test_a_node_that_was_away_for_many_starts_of_another_trusts_it() -> None:
    cluster = settled()
    away = other_than(cluster, cluster.elect())
    restless = other_than(cluster, cluster.elect(), away)
    cluster.crash(away)
    for _ in range(20):
        cluster.restart(restless)
        cluster.run(0.2)
    cluster.start(away)
    cluster.settle()
    assert not any(node.group().trust.distrusted for node in cluster.nodes.values())


def test_all_are_restarted_and_one_of_them_has_an_empty_disk() -> None:
    cluster = settled()
    for name in "abc":
        cluster.crash(name)
    cluster.wipe("b")
    for name in "abc":
        cluster.start(name)
    settle_membership(cluster)
    cluster.settle()
    assert len(cluster.payloads()["b"]) == 20


def test_what_a_node_without_its_disk_acknowledges_counts_only_when_it_is_a_learner() -> None:
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    away = other_than(cluster, leader, lost)
    cluster.crash(away)
    cluster.crash(lost)
    cluster.wipe(lost)
    cluster.start(lost)
    node = cluster.nodes[leader].group()
    cluster.until(lambda: lost in node.trust.distrusted)
    commit = node.commit_index
    node.propose(b"not to be committed by two of which one has forgotten")
    cluster.run(5.0)
    assert node.commit_index == commit
    cluster.start(away)
    settle_membership(cluster)


def test_a_new_cluster_needs_all_of_its_members_once() -> None:
    cluster = Cluster(start=False)
    for name in "ab":
        cluster.start(name)
    cluster.run(10.0)
    assert cluster.leader() is None
    cluster.start("c")
    cluster.propose(b"formed")
    cluster.settle()
    cluster.crash("c")
    cluster.restart("a")
    cluster.restart("b")
    cluster.propose(b"two are enough from now on")


def test_restarts_with_their_own_disks_are_trusted_whatever_was_replaced_meanwhile() -> None:
    cluster = settled()
    for _ in range(6):
        leader = cluster.elect()
        cluster.network.isolate(leader)
        for number in range(5):
            cluster.nodes[leader].group().propose(b"lost %d" % number)
        cluster.run(0.1)
        cluster.until(lambda leader=leader: cluster.leader() not in (None, leader))  # type: ignore[misc]
        cluster.propose(b"kept")
        cluster.network.heal()
        cluster.settle()
        for name in "abc":
            cluster.restart(name)
            cluster.run(0.05)
        cluster.settle()
        assert not any(node.group().trust.flagged for node in cluster.nodes.values())


def test_the_flag_survives_a_restart() -> None:
    cluster = settled()
    lost = other_than(cluster, cluster.elect())
    cluster.crash(lost)
    cluster.wipe(lost)
    cluster.network.fate = lambda sender, to, parcel: () if blocks(parcel, lost) else (0.0005,)
    node = cluster.start(lost)
    cluster.until(lambda: node.group().trust.flagged)
    cluster.run(2.0)
    node = cluster.restart(lost)
    assert node.group().trust.flagged
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    settle_membership(cluster)


def blocks(parcel: Parcel, name: str) -> bool:
    """Nothing is replicated to ``name``, so it is not taken in again."""
    message = parcel.message
    return isinstance(message, Append) and message.to == name


def test_what_a_node_acknowledges_that_is_not_trusted_commits_nothing() -> None:
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    cluster.crash(other_than(cluster, leader, lost))
    replica = cluster.nodes[leader].group()
    replica.trust.distrusted.add(lost)
    _, index = replica.propose(b"only on two, of whom one has forgotten")
    cluster.run(0.2)
    leadership = replica.raft.leadership
    assert leadership is not None
    assert leadership.replication.match(lost) == index > replica.commit_index


@pytest.mark.parametrize("seed", range(20))
def test_disks_are_lost_one_after_the_other_under_load(seed: int) -> None:
    cluster = Cluster(seed=seed, options=with_options(tail_entries_max=20))
    acknowledged: list[bytes] = []
    for turn in range(6):
        for number in range(10):
            payload = b"%d %d" % (turn, number)
            cluster.propose(payload)
            acknowledged.append(payload)
        victim = cluster.rng.choice(cluster.names)
        older: SimulatedDisk | None = None
        if cluster.rng.random() < 0.5:
            older = copy.deepcopy(cluster.disks[victim])
            older.crash()
            cluster.propose(b"more")
            acknowledged.append(b"more")
        cluster.crash(victim)
        cluster.disks[victim] = older or SimulatedDisk()
        cluster.run(cluster.rng.random())
        cluster.start(victim)
        if cluster.rng.random() < 0.5:
            settle_membership(cluster)
            cluster.settle()
            for node in cluster.nodes.values():
                node.group().trim(node.tables[0].checkpoint())
        settle_membership(cluster)
    cluster.settle()
    for payloads in cluster.payloads().values():
        assert [payload for payload in payloads if payload in set(acknowledged)] == acknowledged


def test_a_node_is_not_accused_of_lacking_what_it_promised_since_it_started() -> None:
    """What its disk held then did not reach the one that accuses, but later promises did."""
    cluster = settled()
    witness = other_than(cluster, cluster.elect())
    suspect = other_than(cluster, cluster.elect(), witness)
    cluster.crash(suspect)

    def fate(sender: str, to: str, parcel: Parcel) -> tuple[float, ...]:
        return () if isinstance(parcel.message, Standing) and (sender, to) == (suspect, witness) else (0.0005,)

    cluster.network.fate = fate
    cluster.start(suspect)
    cluster.crash(other_than(cluster, witness, suspect))
    cluster.propose(b"in a later term")
    cluster.run(2.0)  # what is remembered of peers is written down
    cluster.crash(witness)
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    cluster.start(witness)
    cluster.propose(b"goes on")
    assert not cluster.nodes[suspect].group().trust.flagged


def test_the_last_voter_learns_from_those_before_it_that_it_is_trusted() -> None:
    """Their answers were lost until it was the only one. Without them it could not lead, and nobody else can."""
    cluster = Cluster(start=False)
    lonely = "c"

    def fate(sender: str, to: str, parcel: Parcel) -> tuple[float, ...]:
        return () if isinstance(parcel.message, Verdict) and to == lonely else (0.0005,)

    cluster.network.fate = fate
    for name in cluster.names:
        cluster.start(name)
    cluster.propose(b"kept")
    assert cluster.elect() != lonely
    cluster.settle()
    cluster.nodes[cluster.elect()].group().change_members({lonely}, set(cluster.names) - {lonely})
    cluster.run(5.0)
    assert cluster.leader() is None
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    cluster.until(lambda: cluster.leader() == lonely)


def test_voters_at_work_are_no_newcomers_to_a_group_that_one_of_them_has_founded_alone() -> None:
    """Its disk was lost, and its configuration did not name the others when it was started again. What the others
    believed of themselves then would stay beyond a restart."""
    cluster = settled()
    alone = other_than(cluster, cluster.elect())
    others = [name for name in cluster.names if name != alone]
    cluster.crash(alone)
    cluster.wipe(alone)
    for name in others:
        cluster.network.disconnect(alone, name)
    founder = cluster.start(alone, bootstrap=Configuration.of(alone))
    cluster.time.run_until(lambda: founder.group().raft.serves, 5.0)
    cluster.network.heal()
    cluster.time.run(5.0)
    leader = next(name for name in others if cluster.nodes[name].group().raft.serves)
    cluster.nodes[leader].group().propose(b"goes on")
    cluster.time.run(1.0)
    for name in others:
        assert cluster.nodes[name].tables[0].payloads == [*(b"%d" % number for number in range(20)), b"goes on"]
