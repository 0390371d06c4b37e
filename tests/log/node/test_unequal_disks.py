"""A node whose disk is slower than its peers' writes its own proposals too, and not only their entries."""

from __future__ import annotations

import pytest

from tests.log.cluster import Cluster, with_options


class Writer:
    """Gets a command each millisecond, and proposes the waiting ones when the log is writable, as a processor does."""

    def __init__(self, cluster, group):
        self.waits = []
        self._time, self._waiting = cluster.time, []
        node = cluster.nodes[cluster.elect(group)]
        self._replica = node.group(group)
        node.tables[group].on_writable = self._propose
        self._add()

    def _add(self):
        self._waiting.append(self._time.now())
        self._propose()
        self._time.call_later(0.001, self._add)

    def _propose(self):
        if self._waiting and self._replica.writable:
            self._replica.propose(b"batch")
            self.waits.append(self._time.now() - self._waiting[0])
            self._waiting = []


def busy_cluster(sync_ms):
    cluster = Cluster(partitions=3, options=with_options(segment_bytes=1024 * 1024))
    assert [cluster.elect(group) for group in range(3)] == cluster.names
    for node, ms in zip(cluster.nodes.values(), sync_ms, strict=True):
        for worker in node.workers:
            worker.job_seconds = lambda ms=ms: ms / 1000 * cluster.rng.uniform(0.75, 1.25)
    return cluster


@pytest.mark.parametrize("sync_ms", [(2, 2, 2), (2, 2, 4), (2, 4, 8)])
def test_a_command_waits_for_at_most_one_flush(sync_ms):
    cluster = busy_cluster(sync_ms)
    writers = [Writer(cluster, group) for group in range(3)]
    cluster.run(0.5)
    for writer, ms in zip(writers, sync_ms, strict=True):
        assert len(writer.waits) >= 500 / (1.25 * ms)
        assert max(writer.waits) <= 1.25 * ms / 1000


def test_the_deferred_flush_starts_although_the_consumer_proposes_nothing():
    cluster = busy_cluster((2, 2, 8))
    cluster.run(2.0)
    slow, leader = cluster.nodes["c"], cluster.nodes["a"].group(0)
    leader.propose(b"first")
    cluster.until(slow.log.busy)
    assert not slow.group(2).writable
    _, index = leader.propose(b"second")
    cluster.until(lambda: slow.group(0).raft.durable_index == index - 1)
    cluster.run(0.0)
    assert slow.log.busy()


def test_the_deferred_flush_starts_although_the_consumer_has_become_unwritable():
    cluster = busy_cluster((2, 2, 8))
    cluster.run(2.0)
    slow, leader = cluster.nodes["c"], cluster.nodes["a"].group(0)
    slow.group(2).propose(b"own")
    cluster.until(slow.log.busy)
    assert not slow.group(2).writable
    leader.propose(b"of a peer")
    slow.tables[2].on_committed = lambda entries: slow.group(2).raft.transfer_leadership("a")
    cluster.time.run_until(lambda: slow.group(2).raft.transferring)
    cluster.time.run(0.0)
    assert slow.log.busy()
