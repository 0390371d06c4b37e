"""A node whose disk was replaced, or restored from an older copy, has forgotten its promises.

Its votes and acknowledgements must not count until its peers have readmitted it, and no acknowledged entry may be lost.
"""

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


def test_another_node_may_fail_as_soon_as_the_rebuilt_one_has_recovered() -> None:
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    cluster.crash(lost)
    cluster.wipe(lost)
    replica = cluster.start(lost).group()
    cluster.until(lambda: replica.trust.flagged)
    cluster.until(lambda: replica.recovered)
    cluster.crash(leader)
    cluster.propose(b"committed by the two that remain")


def test_a_node_keeps_returning_while_other_members_change() -> None:
    """It would otherwise restart as an ordinary learner, which reports that it has recovered."""
    cluster = settled()
    leader = cluster.nodes[cluster.elect()].group()
    lost = other_than(cluster, leader.raft.node)
    cluster.crash(lost)
    cluster.wipe(lost)
    cluster.start(lost)
    cluster.until(lambda: lost in leader.members.returning)
    cluster.crash(lost)
    cluster.until(lambda: leader.settled_members is not None)
    leader.change_members(leader.members.voters.incoming, {lost, "d"})
    assert leader.members.returning == {lost}


def test_an_empty_disk_is_rebuilt_although_an_initial_member_was_removed() -> None:
    """The empty disk knows only the initial members, and must not wait for one that left long ago."""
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
        node.group().trim(node.tables[0].write_back())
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


def test_a_node_that_waits_for_a_leader_logs_that_once(caplog) -> None:
    cluster = settled()
    leader = cluster.elect()
    lost = other_than(cluster, leader)
    cluster.crash(lost)
    cluster.wipe(lost)
    node = cluster.start(lost)
    with caplog.at_level("INFO", logger="holdfast_log.rejoin.readmission"):
        cluster.crash(leader)
        cluster.until(lambda: node.group().trust.flagged)
        cluster.run(10.0)
    lines = [message for message in caplog.messages if "voters are not known" in message]
    assert lines
    assert len(lines) == len(set(lines))


def test_the_leader_itself_may_lose_its_disk() -> None:
    cluster = settled()
    leader = cluster.elect()
    cluster.crash(leader)
    cluster.wipe(leader)
    cluster.start(leader)
    settle_membership(cluster)
    cluster.settle()
    assert len(cluster.payloads()[leader]) == 20


def test_a_node_with_an_empty_disk_does_not_elect_a_candidate_that_lacks_acknowledged_entries() -> None:
    """`behind` lacks an entry that the leader and `lost` had. If `lost` voted, `behind` could be elected while the old
    leader is down, and the acknowledged entry would be lost.
    """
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


def test_an_older_copy_does_not_elect_a_candidate_that_lacks_acknowledged_entries() -> None:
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
    cluster.network.cut((behind, leader), (leader, behind))  # the leader can't reach `behind`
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


def test_followers_detect_an_older_copy_of_the_leaders_disk() -> None:
    """The leader sent no acknowledgements, but it counted itself, and its heartbeats reported that."""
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


def test_an_older_copy_is_detected_by_a_node_that_received_no_promise_from_it() -> None:
    """The leader, the only node that knows what was acknowledged, is down before the copy is used."""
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


def test_a_leader_that_loses_power_before_syncing_a_committed_entry_is_not_flagged() -> None:
    """Its followers synced the entry first. If they treated that as data loss, a power failure everywhere could keep
    two of three nodes from voting, and no leader could ever be elected.
    """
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


def test_a_membership_that_would_rely_on_a_distrusted_node_is_refused() -> None:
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


def test_a_node_trusts_a_peer_that_restarted_many_times_while_it_was_down() -> None:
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


def test_a_cluster_restarts_with_one_empty_disk() -> None:
    cluster = settled()
    for name in "abc":
        cluster.crash(name)
    cluster.wipe("b")
    for name in "abc":
        cluster.start(name)
    settle_membership(cluster)
    cluster.settle()
    assert len(cluster.payloads()["b"]) == 20


def test_acknowledgements_from_a_voter_with_an_empty_disk_do_not_commit() -> None:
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


def test_a_new_cluster_needs_all_of_its_members_to_form() -> None:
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


def test_restarted_nodes_are_trusted_even_if_their_entries_were_replaced() -> None:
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
    """Return whether ``parcel`` replicates to ``name``. Dropping those prevents its readmission."""
    message = parcel.message
    return isinstance(message, Append) and message.to == name


def test_acknowledgements_from_a_distrusted_node_do_not_commit() -> None:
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
@pytest.mark.slow
@pytest.mark.sampled(2)
def test_disks_are_lost_one_after_the_other_under_load(seed: int) -> None:
    cluster = Cluster(seed=seed, options=with_options(tail_entries_max=20))
    acknowledged: list[bytes] = []
    for round_number in range(6):
        for number in range(10):
            payload = b"%d %d" % (round_number, number)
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
                node.group().trim(node.tables[0].write_back())
        settle_membership(cluster)
    cluster.settle()
    for payloads in cluster.payloads().values():
        assert [payload for payload in payloads if payload in set(acknowledged)] == acknowledged


def test_a_standing_is_not_compared_with_promises_made_after_the_start() -> None:
    """The witness missed the suspect's standing at its start, but received its later promises."""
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
    cluster.run(2.0)  # let the nodes save their notes about their peers
    cluster.crash(witness)
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    cluster.start(witness)
    cluster.propose(b"goes on")
    assert not cluster.nodes[suspect].group().trust.flagged


def test_a_sole_voter_accepts_verdicts_from_former_voters() -> None:
    """Their verdicts were lost until it was the only voter. Without them it could not lead, and no other node can."""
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


def test_a_running_group_ignores_a_member_that_refounded_it_alone() -> None:
    """The member lost its disk and was restarted with a configuration that omits the others. If they flagged themselves
    because of its verdicts, the flags would survive a restart.
    """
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
