"""Behaviour of groups with several members that the transcripts in tests/transcripts/raft can't show."""

from __future__ import annotations

import random
import statistics

import pytest

from holdfast_log.raft.membership import ConfigChange, Configuration, MembershipRefused, SnapshotMeta
from holdfast_log.raft.message import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVote,
    PreVoteReply,
    SnapshotReply,
    TimeoutNow,
)
from holdfast_log.raft.options import RaftOptions
from holdfast_log.raft.raft import Raft, Role
from holdfast_log.raft.raft_log import SafetyViolation
from holdfast_log.raft.ready import HardState
from holdfast_log.types import Entry, EntryKind, NotLeader, Overloaded
from tests.log.raft.world import BYTES_MAX, Host, Image, World


def test_a_group_elects_a_candidate_and_replicates_its_entries() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world.propose("a", b"one", b"two")
    world.beat("a")
    assert world.log("a") == world.log("b") == world.log("c") == [(1, 1), (2, 1), (3, 1)]
    assert {name: world[name].leader for name in "abc"} == dict.fromkeys("abc", "a")
    assert [len(host.applied) for host in world.hosts.values()] == [3, 3, 3]


# ---------------------------------------------------------------- safety violations


def test_two_leaders_in_one_term_are_refused() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    with pytest.raises(SafetyViolation, match="a and b both lead in term 1"):
        world["c"].step(Heartbeat("b", "c", 1, 0, 0))
    with pytest.raises(SafetyViolation, match="b leads in term 1, and so does this node"):
        world["a"].step(Heartbeat("b", "a", 1, 0, 0))


def test_replacing_a_committed_entry_is_a_safety_violation() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world.propose("a", b"one")
    world.beat("a")
    with pytest.raises(SafetyViolation, match="entry 2 would be replaced"):
        world["b"].step(Append("c", "b", 9, 1, 1, (Entry(9, 2, EntryKind.NORMAL, b"other"),), 0))
    with pytest.raises(SafetyViolation, match="entry 2 of b differs"):
        world["c"].step(Append("b", "c", 9, 2, 8, (), 0))
    assert world.log("b") == world.log("c") == [(1, 1), (2, 1)]


def test_out_of_order_advance_and_misrouted_messages_are_asserted() -> None:
    world = World("a", "b", "c")
    leader = world.elect("a")
    leader.propose(b"one")
    first = leader.ready(BYTES_MAX)
    leader.propose(b"two")
    second = leader.ready(BYTES_MAX)
    with pytest.raises(AssertionError, match="in the order"):
        leader.advance(second)
    leader.advance(first)
    with pytest.raises(AssertionError, match="misrouted"):
        leader.step(Heartbeat("b", "c", 1, 0, 0))


# ---------------------------------------------------------------- several writes, slow disks


def test_an_acknowledgement_covers_only_the_durable_part_of_a_large_append() -> None:
    """The Append is written in pieces, each of which is acknowledged once it is durable."""
    world = World("a", "b", "c")
    leader = world.elect("a")
    for _ in range(4):
        leader.propose(bytes(100))
    world.hosts["a"].settle()
    world.deliver(lambda message: message.to == "b")
    follower = world.hosts["b"]
    for _ in range(4):
        follower.take(bytes_max=1)
    acknowledged = []
    for _ in range(4):
        follower.sync()
        follower.take()
        acknowledged += [m.index for m in world.mail if isinstance(m, AppendReply) and m.sender == "b"]
        world.drop(lambda message: message.sender == "b")
    assert acknowledged == [2, 3, 4, 5]


def test_has_ready_is_false_after_a_ready_is_taken() -> None:
    """Otherwise the node would spin while it waits for its disk or its peers."""
    world = World("a", "b", "c")
    leader = world.elect("a")
    leader.propose(b"x")
    world.hosts["a"].take()
    assert not leader.has_ready()
    world.deliver()
    world.hosts["b"].take()
    assert not world["b"].has_ready()
    world["c"].campaign()
    world.hosts["c"].take()
    assert not world["c"].has_ready()


def test_memory_holds_no_more_than_the_tail_for_a_member_that_lags() -> None:
    options = RaftOptions(tail_bytes_max=2000, inflight_bytes_max=1000, append_bytes_max=500)
    world = World("a", "b", "c", options=options)
    leader = world.elect("a")
    for _ in range(100):
        leader.propose(bytes(100))
        world.run("c")
    assert leader.log.unstable.bytes <= 2000
    world.run()
    world.beat("a")
    world.beat("a")
    assert world.log("c") == world.log("a")
    assert leader.log.unstable.bytes == 0


# ---------------------------------------------------------------- reads from the WAL


def leader_reading_entries() -> tuple[World, Host, list[Entry]]:
    """Return a world in which leader a has requested entries 2 to 4 from its WAL for c, and those entries."""
    world = World("a", "b", "c", options=RaftOptions(tail_bytes_max=1))
    leader = world.elect("a")
    for _ in range(3):
        leader.propose(b"x")
        world.run("c")
    leader.peer_connected("c")
    host = world.hosts["a"]
    for _ in range(20):
        leader.tick()
        ready = leader.ready(BYTES_MAX)
        if ready.entries_wanted:
            break
        for message in ready.messages:
            world[message.to].step(message)
        for name in "bc":
            world.hosts[name].settle()
        world.deliver(lambda message: message.to == "a")
    assert [(wanted.peer, wanted.start) for wanted in ready.entries_wanted] == [("c", 2)]
    return world, host, [host.image.entry(index) for index in (2, 3, 4)]


def test_entries_that_were_read_are_sent_once() -> None:
    _, host, entries = leader_reading_entries()
    host.raft.entries_read("c", entries)
    appends = [m for m in host.raft.ready(BYTES_MAX).messages if isinstance(m, Append) and m.entries]
    assert [(m.to, m.prev_index, len(m.entries)) for m in appends] == [("c", 1, 3)]
    host.raft.entries_read("c", entries)
    assert [m for m in host.raft.ready(BYTES_MAX).messages if isinstance(m, Append) and m.entries] == []


def test_entries_that_were_replaced_while_they_were_read_are_not_sent() -> None:
    _, host, entries = leader_reading_entries()
    outdated = [Entry(7, entry.index, entry.kind, b"of another leader") for entry in entries]
    host.raft.entries_read("c", outdated)
    ready = host.raft.ready(BYTES_MAX)
    assert [m for m in ready.messages if isinstance(m, Append) and m.entries] == []
    assert [wanted.start for wanted in ready.entries_wanted] == [2], "it is read again"


def test_a_snapshot_is_wanted_when_the_entries_were_trimmed_while_they_were_read() -> None:
    _, host, _ = leader_reading_entries()
    host.image.trim(4)
    host.raft.entries_read("c", [])
    assert host.raft.ready(BYTES_MAX).snapshots_wanted == ("c",)


# ---------------------------------------------------------------- snapshots


def offered() -> tuple[Raft, SnapshotMeta]:
    """Return a follower that was offered a snapshot, and the snapshot."""
    configuration = Configuration.of("abc")
    raft = Raft("c", configuration, HardState(), Image(configuration), rng=random.Random(1))
    meta = SnapshotMeta(10, 1, configuration)
    raft.step(InstallSnapshot("a", "c", 1, meta))
    ready = raft.ready(BYTES_MAX)
    raft.advance(ready)
    offer = ready.snapshot_offer
    assert offer is not None
    assert (offer.sender, offer.meta) == ("a", meta)
    return raft, meta


def test_nothing_changes_while_a_snapshot_is_installed() -> None:
    raft, meta = offered()
    assert raft.start_install(meta)
    assert not raft.start_install(meta)
    raft.step(Append("a", "c", 1, 0, 0, (Entry(1, 1, EntryKind.EMPTY, b""),), 1))
    raft.step(Heartbeat("a", "c", 1, 0, 3))
    raft.campaign()
    assert (raft.last_index, raft.commit_index, raft.term) == (0, 0, 1)
    assert raft.ready(BYTES_MAX).messages == (HeartbeatReply("c", "a", 1, 3),), "it still answers heartbeats"
    raft.snapshot_installed(meta)
    assert (raft.last_index, raft.commit_index, raft.applied_index) == (10, 10, 10)


def test_a_member_that_has_missed_its_leader_during_the_fetch_ends_its_pre_vote_and_installs() -> None:
    raft, meta = offered()
    raft.campaign()
    assert raft.role is Role.PRE_CANDIDATE
    assert raft.start_install(meta)
    raft.step(PreVoteReply("b", "c", 2, True))
    assert (raft.role, raft.term) == (Role.FOLLOWER, 1)
    raft.snapshot_installed(meta)
    raft.advance(raft.ready(BYTES_MAX))
    assert raft.ready(BYTES_MAX).messages == (SnapshotReply("c", "a", 1, 10, True),)


def test_a_snapshot_being_installed_is_not_fetched_again() -> None:
    """The offer was just repeated. A second fetch would write into the file that becomes the consumer's state."""
    raft, meta = offered()
    raft.step(InstallSnapshot("a", "c", 1, meta))
    assert raft.start_install(meta)
    assert raft.ready(BYTES_MAX).snapshot_offer is None


def test_an_installed_snapshot_is_acknowledged_only_after_the_log_records_it() -> None:
    raft, meta = offered()
    assert raft.start_install(meta)
    while raft.has_ready():
        raft.advance(raft.ready(BYTES_MAX))
    raft.snapshot_installed(meta)
    ready = raft.ready(BYTES_MAX)
    assert ready.snapshot == meta
    assert ready.number > 0
    assert ready.messages == ()
    assert not raft.has_ready()
    raft.advance(ready)
    assert raft.ready(BYTES_MAX).messages == (SnapshotReply("c", "a", 1, 10, True),)


def test_a_snapshot_that_holds_nothing_new_is_not_installed() -> None:
    raft, meta = offered()
    assert raft.start_install(meta)
    raft.snapshot_installed(meta)
    assert not raft.start_install(meta)
    assert not raft.start_install(SnapshotMeta(7, 1, meta.configuration))


def test_a_late_snapshot_does_not_discard_acknowledged_entries() -> None:
    """During the fetch, another leader with a lower commit index sent the entries."""
    raft, meta = offered()
    entries = tuple(Entry(1, index, EntryKind.NORMAL, b"") for index in range(1, 13))
    raft.step(Append("b", "c", 2, 0, 0, (*entries, Entry(2, 13, EntryKind.EMPTY, b"")), 9))
    raft.advance(raft.ready(BYTES_MAX))
    assert raft.ready(BYTES_MAX).messages == (AppendReply("c", "b", 2, 13),)
    assert not raft.start_install(meta)
    assert (raft.last_index, raft.commit_index) == (13, 10)


def test_entries_are_accepted_again_after_a_failed_installation() -> None:
    raft, meta = offered()
    assert raft.start_install(meta)
    raft.snapshot_failed(meta)
    raft.step(Append("a", "c", 1, 0, 0, (Entry(1, 1, EntryKind.EMPTY, b""),), 1))
    assert raft.last_index == 1


# ---------------------------------------------------------------- reads, limits


def test_a_read_fails_if_its_request_is_lost() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world["b"].read_index(7)
    world.hosts["b"].settle()
    world.drop()
    for _ in range(world.options.election_ticks_min):
        world["b"].tick()
        world.tick("a")
        world.run()
    assert [ready.reads_lost for ready in world.hosts["b"].readies] == [(7,)]


def test_reads_are_limited() -> None:
    world = World("a", "b", "c", options=RaftOptions(reads_max=2))
    leader = world.elect("a")
    for name in "ab":
        world[name].read_index(1)
        world[name].read_index(2)
        with pytest.raises(Overloaded, match="2 reads of partition 0 are already waiting"):
            world[name].read_index(3)
    world.run()
    leader.read_index(3)


def test_a_single_voter_confirms_its_reads_itself() -> None:
    world = World("a", options=RaftOptions())
    leader = world.elect("a")
    leader.read_index(5)
    assert leader.has_ready()
    confirmed = leader.ready(BYTES_MAX).reads_confirmed
    assert [(read.context, read.index) for read in confirmed] == [(5, 1)]


def test_uncommitted_bytes_are_limited_but_one_proposal_is_always_accepted() -> None:
    world = World("a", "b", "c", options=RaftOptions(uncommitted_bytes_max=100))
    leader = world.elect("a")
    leader.propose(bytes(500))
    with pytest.raises(Overloaded, match="500 uncommitted bytes, 1 more would exceed 100"):
        leader.propose(bytes(1))
    world.run()
    assert leader.leadership.uncommitted_bytes == 0
    leader.propose(bytes(100))


def test_entries_of_earlier_leaders_do_not_count_as_uncommitted_bytes() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world["a"].propose(bytes(500))
    world.hosts["a"].settle()
    world.deliver(lambda message: message.to == "b")
    world.drop()
    world.hosts["b"].settle()
    world.drop()
    del world.hosts["a"]
    leader = world.elect("b")
    assert leader.leadership.uncommitted_bytes == 0
    assert leader.commit_index == 3


def test_not_leader_names_the_leader() -> None:
    world = World("a", "b", "c")
    with pytest.raises(NotLeader) as refused:
        world["b"].propose(b"x")
    assert refused.value.leader is None
    world.elect("a")
    for ask in (
        lambda: world["b"].propose(b"x"),
        lambda: world["b"].transfer_leadership("c"),
        lambda: world["b"].change_membership(ConfigChange(frozenset("ab"))),
    ):
        with pytest.raises(NotLeader) as refused:
            ask()
        assert refused.value.leader == "a"


def test_a_membership_change_is_refused_during_another() -> None:
    world = World("a", "b", "c")
    leader = world.elect("a")
    leader.change_membership(ConfigChange(frozenset("ab")))
    with pytest.raises(MembershipRefused, match=r"it is being changed to \{a b\} and \{a b c\}"):
        leader.change_membership(ConfigChange(frozenset("abc")))
    world.run()
    assert leader.configuration == Configuration.of("ab")


# ---------------------------------------------------------------- failures


def test_a_member_with_a_failed_disk_sends_no_promises() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world["a"].propose(b"x")
    world.hosts["a"].settle()
    world.deliver(lambda message: message.to == "b")
    follower = world.hosts["b"]
    taken = follower.take()
    assert taken.number > 0
    follower.raft.disk_failed()
    follower.raft.advance(taken)
    follower.raft.step(PreVote("c", "b", 9, 99, 9))
    for _ in range(100):
        follower.raft.tick()
    assert not follower.raft.has_ready()


def test_the_same_leader_refills_a_member_that_returns_with_an_empty_disk() -> None:
    world = World("a", "b", "c")
    leader = world.elect("a")
    world.propose("a", b"one", b"two")
    world.hosts["c"].image = Image(world.bootstrap)
    world.restart("c", vote_allowed=False)
    leader.peer_restarted("c")
    leadership = leader.leadership
    assert leadership is not None
    assert leadership.replication.match("c") == 0
    for _ in range(3):
        world.beat("a")
    assert world.log("c") == world.log("a") == [(1, 1), (2, 1), (3, 1)]


def test_a_leader_with_a_failed_disk_picks_a_connected_successor() -> None:
    world = World("a", "b", "c")
    leader = world.elect("a")
    leader.peer_disconnected("c")
    leader.disk_failed()
    assert leader.ready(BYTES_MAX).messages == (TimeoutNow("a", "b", 1),)
    assert not leader.is_leader


def test_a_killed_leader_is_replaced_within_a_few_ticks() -> None:
    """The followers notice the broken connections one after the other. The median is what users experience."""
    ticks_needed = []
    for seed in range(60):
        rng = random.Random(seed)
        world = World("a", "b", "c")
        world.elect("a")
        world["a"].propose(b"x")
        world.hosts["a"].settle()
        world.deliver(lambda message: message.to == "b" or rng.random() < 0.5)  # noqa: B023 - called at once
        world.settle()
        world.drop()
        del world.hosts["a"]
        for name in "bc":
            world[name]._timer._rng = rng
        order = rng.sample("bc", 2)
        ticks = 0
        while not any(host.raft.is_leader for host in world.hosts.values()):
            if ticks < 2:
                world[order[ticks]].peer_disconnected("a")
            for name in order:
                world.tick(name)
            world.run("a")
            ticks += 1
        ticks_needed.append(ticks)
    assert statistics.median(ticks_needed) <= 4
    assert max(ticks_needed) <= 30


def test_a_quiescent_group_needs_no_ticks() -> None:
    world = World("a", "b", "c", options=RaftOptions(quiesce_ticks=5))
    world.elect("a")
    for _ in range(10):
        world.tick("a")
        world.run()
    assert all(host.raft.quiescent for host in world.hosts.values())
    for host in world.hosts.values():
        for _ in range(1000):
            host.raft.tick()
        assert not host.raft.has_ready()


def test_a_quiescent_group_elects_a_leader_after_an_unnoticed_leader_restart() -> None:
    """The leader's machine lost power, so no connection was closed, and it returned before the next request."""
    world = World("a", "b", "c", options=RaftOptions(quiesce_ticks=5))
    world.elect("a")
    for _ in range(10):
        world.tick("a")
        world.run()
    assert all(host.raft.quiescent for host in world.hosts.values())
    world.restart("a")
    for _ in range(100):
        for name in world.hosts:
            world.tick(name)
        world.run()
        if any(host.raft.is_leader for host in world.hosts.values()):
            return
    raise AssertionError("the group stays without a leader")


# ---------------------------------------------------------------- large entries


def test_patience_delays_an_election_and_a_step_down_by_as_many_ticks_and_no_more() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    timeout, patience = RaftOptions().election_ticks_min, 60
    for ticks, is_calm in ((patience + timeout - 1, True), (patience + timeout + 1, False)):
        for _ in range(ticks):
            world["a"].tick(patience)
            world["b"].tick(patience)
        assert world["a"].is_leader is is_calm
        assert (world["b"].leader == "a") is is_calm


def test_a_leader_whose_connection_breaks_gets_no_patience() -> None:
    world = World("a", "b", "c")
    world.elect("a")
    world["b"].peer_disconnected("a")
    for _ in range(RaftOptions().disconnect_ticks_max):
        world["b"].tick(60)
    assert any(isinstance(message, PreVote) for message in world["b"].ready(0).messages)


def test_a_large_entry_is_not_repeated_with_every_probe() -> None:
    world = World("a", "b", "c")
    leader = world.elect("a")
    leader.report_unreachable("b")
    leader.propose(bytes(2 << 20))
    appends = [each for each in leader.ready(0).messages if isinstance(each, Append)]
    assert {each.to: len(each.entries) for each in appends} == {"b": 0, "c": 1}
