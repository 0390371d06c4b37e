"""Followers deliver in batches if their consumer allows it, but nothing that needs their state waits for a batch."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_log.raft.message import Append
from tests.log.cluster import RAFT, Cluster, with_options
from tests.log.node.test_message_counts import record_messages

NEVER = 10**6


def batching(**raft: int) -> Cluster:
    cluster = Cluster(options=with_options(raft=replace(RAFT, **raft)))
    cluster.run(2.02)
    assert cluster.leader() == "a"
    for node in cluster.nodes.values():
        node.group().batch_deliveries()
    return cluster


def with_a_waiting_entry(**raft: int) -> Cluster:
    cluster = batching(batch_ticks=NEVER, **raft)
    cluster.propose(b"x")
    cluster.run(0.2)
    assert cluster.payloads() == {"a": [b"x"], "b": [], "c": []}
    return cluster


def test_a_follower_delivers_four_times_a_second() -> None:
    cluster, seen = batching(), set()
    for _ in range(50):
        cluster.nodes["a"].group().propose(b"x")
        cluster.run(0.02)
        seen.add(len(cluster.payloads()["b"]))
    assert len(seen - {0}) in (3, 4)
    cluster.run(0.35)
    assert len(cluster.payloads()["b"]) == 50


def test_the_leader_sends_no_commit_notices() -> None:
    cluster = batching()
    sent = record_messages(cluster, "a", "b")
    for _ in range(4):
        cluster.propose(b"x")
        cluster.run(0.35)
    assert [len(message.entries) for _, message in sent if isinstance(message, Append)] == [1] * 4


def test_a_read_does_not_wait() -> None:
    cluster, seen = with_a_waiting_entry(), []
    cluster.nodes["b"].group().confirm_read(lambda error: seen.append((error, cluster.payloads()["b"])))
    cluster.run(0.005)
    assert seen == [(None, [b"x"])]


def test_a_membership_does_not_wait() -> None:
    cluster = with_a_waiting_entry()
    cluster.nodes["a"].group().change_members("ab", "c")
    cluster.run(0.11)
    assert cluster.nodes["b"].group().delivered == cluster.nodes["a"].group().last_index


def test_followers_catch_up_before_the_election() -> None:
    cluster = with_a_waiting_entry()
    cluster.crash("a")
    cluster.run(0.001)
    assert cluster.payloads() == {"b": [b"x"], "c": [b"x"]}


@pytest.mark.parametrize("sizes", [[RAFT.batch_bytes_max], [1] * 256])
def test_a_full_batch_does_not_wait(sizes: list[int]) -> None:
    cluster = with_a_waiting_entry()
    cluster.propose(*map(bytes, sizes))
    cluster.run(0.11)
    assert len(cluster.payloads()["b"]) == 1 + len(sizes)


def test_a_group_that_stops_its_ticks_leaves_nothing_undelivered() -> None:
    cluster = with_a_waiting_entry(quiesce_ticks=10)
    cluster.run(1.0)
    assert cluster.payloads()["b"] == [b"x"]
