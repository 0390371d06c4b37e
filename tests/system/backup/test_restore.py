"""Backup and restore on real processes, as in docs/operations/backup.md, with a folder and with an S3 server."""

import random
import shutil
import sys
from itertools import islice

import pytest

from benchmarks.harness.cluster import Machine, serving
from holdfast.log import SyncLogClient
from holdfast_cluster.core.backup.log_reader import format_time
from tests.system.backup.books import (
    SECONDS_MAX,
    holdfast,
    now_ms,
    poll,
    restore_and_audit,
    resume_and_audit,
    transfers,
    wait_for_more,
)
from tests.waiting import eventually

SKEWS_MS = (-400, 0, 400)
SETTINGS = ("backup.interval=200ms", "backup.snapshot_interval=2s", "log.segment_size=1MiB")


def skewed(ms):
    shift = f"import time; true_ns = time.time_ns; time.time_ns = lambda: true_ns() + {ms} * 10**6"
    return Machine(program=(sys.executable, "-c", f"{shift}; from holdfast_cluster.cli.main import main; main()"))


@pytest.mark.slow(25)
@pytest.mark.timeout(SECONDS_MAX)
@pytest.mark.parametrize(
    ("store", "is_long"),
    [("s3", False), *(pytest.param(store, True, marks=pytest.mark.long) for store in ("s3", "folder"))],
)
def test_money_is_conserved_when_all_disks_are_lost(store, is_long, seed, request, tmp_path):
    """The long form also backs up the restored cluster, and restores the old one a second time."""
    url = request.getfixturevalue(store)
    rng, settings = random.Random(seed), [f"backup.url={url}", *SETTINGS]
    with serving("tests.system.backup.bank", tmp_path, list(map(skewed, SKEWS_MS)), settings=settings) as (cluster, _):
        address = ("--address", cluster.grpc[0])
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"before")
        holdfast("backup", "now", "--timeout", "2m", *address)
        with transfers(cluster, rng) as accepted:
            wait_for_more(accepted)
            earliest_ms = now_ms() + 2 * max(SKEWS_MS)
            victim = cluster.leader_of_most()
            cluster.nodes[victim].kill()
            wait_for_more(accepted)
            cluster.nodes[victim].start()
            cluster.wait_until_ready([victim])
            eventually(lambda: now_ms() > earliest_ms, "the clocks of all nodes have passed that time")
            until_ms = rng.randint(earliest_ms, now_ms())
            wait_for_more(accepted)
            flushed = set(accepted)
            archive = holdfast("backup", "now", "--timeout", "2m", *address)["status"]["url"]
            for node in cluster.nodes:
                node.kill()
            for number in range(3):
                shutil.rmtree(cluster.data(number))
            restored = holdfast("restore", url, "--data-dir", str(cluster.data(0)), "--until", format_time(until_ms))
            assert restored["archive"] == archive
            before_loss = dict(accepted)
            cluster.start()

        # The same three nodes, at an earlier time.
        booked = resume_and_audit(cluster)
        margin_ms = 3 * max(SKEWS_MS)
        assert booked >= {id for id, (_, accepted_ms) in before_loss.items() if accepted_ms < until_ms - margin_ms}
        assert not booked & {id for id, (sent_ms, _) in before_loss.items() if sent_ms > until_ms + margin_ms}
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"after")
            assert [record.value for record in islice(log.tail(0), 2)] == [b"before", b"after"]
        if not is_long:
            return

        def replicated():
            status = poll("cluster", "status", *address)
            return status and all(sum(each["voter"] for each in row["replicas"]) == 3 for row in status["partitions"])

        eventually(replicated, "the other nodes have their replicas")
        assert holdfast("backup", "now", "--timeout", "2m", *address)["status"]["url"] != archive
        holdfast("backup", "verify", "--all", *address)
        cluster.close()

        # One node with other names, at the latest time.
        assert restore_and_audit(archive, tmp_path / "single")[1] >= flushed
