"""Repartitioning on real processes, as docs/operations/cluster.md#add-partitions-repartitioning describes it."""

import random

import pytest

from benchmarks.harness.cluster import serving
from holdfast.log import SyncLogClient
from tests.system.backup.books import SECONDS_MAX, holdfast, poll, resume_and_audit, transfers, wait_for_more
from tests.system.cluster.verification import verify
from tests.waiting import eventually

APP = "tests.system.backup.bank"
SMALL_SEGMENTS = "log.segment_size=1MiB"
LONG = pytest.mark.long


def repartition(cluster, partitions, url=None):
    """Kill all nodes, and start them again with more partitions: from their directories, or from the backup."""
    cluster.close()
    numbers = range(len(cluster.nodes))
    old = [cluster.data(each).rename(cluster.directory / f"before-{partitions}-{each}") for each in numbers]
    command = ["cluster", "recover", *map(str, old), "--yes"] if url is None else ["restore", url]
    target = ["--data-dir", str(cluster.data(0)), "--set", SMALL_SEGMENTS]
    assert holdfast(*command, *target, "--partitions", str(partitions))["partitions"] == partitions
    for node in cluster.nodes:
        node.command = [*node.command, "--set", f"node.partitions={partitions}"]
    cluster.start()


@pytest.mark.slow(25)
@pytest.mark.timeout(2 * SECONDS_MAX)
@pytest.mark.parametrize(
    ("source", "counts", "transfers_each"),
    [
        ("directories", [8], 60),
        pytest.param("directories", [12, 24], 400, marks=LONG),
        pytest.param("backup", [12, 24], 400, marks=LONG),
    ],
)
@pytest.mark.long
def test_money_is_conserved_when_a_busy_cluster_is_repartitioned(source, counts, transfers_each, seed, tmp_path):
    """The clients continue throughout, and repeat their open requests with the same idempotency keys."""
    settings = [SMALL_SEGMENTS, *([f"backup.url=file://{tmp_path}/backups"] if source == "backup" else [])]
    with serving(APP, tmp_path, settings=settings) as (cluster, _):
        address, may_be_lost = ("--address", cluster.grpc[0]), set()

        def is_replicated():
            status = poll("cluster", "status", *address)
            return status and all(sum(each["voter"] for each in row["replicas"]) == 3 for row in status["partitions"])

        with SyncLogClient(cluster.grpc) as log:
            log.append(b"before")
        with transfers(cluster, random.Random(seed)) as accepted:
            for partitions in counts:
                wait_for_more(accepted, transfers_each)
                if source == "backup":
                    flushed = set(accepted)
                    url = holdfast("backup", "now", "--timeout", "2m", *address)["status"]["url"]
                    repartition(cluster, partitions, url)
                    may_be_lost |= set(accepted) - flushed
                else:
                    repartition(cluster, partitions)
                if partitions != counts[-1]:
                    eventually(lambda: poll("cluster", "resume", *address), "the cluster resumes")
            wait_for_more(accepted, transfers_each)
        assert set(accepted) - may_be_lost <= resume_and_audit(cluster) <= set(accepted)
        status = eventually(lambda: poll("cluster", "status", *address), "the cluster reports its status")
        assert len(status["partitions"]) == counts[-1]
        with SyncLogClient(cluster.grpc) as log:
            assert next(iter(log.tail(0))).value == b"before"
        if len(counts) > 1:
            eventually(is_replicated, "the other nodes have their replicas", SECONDS_MAX)
            eventually(lambda: verify(cluster)[0] == 0, "the replicas are equal", SECONDS_MAX)
