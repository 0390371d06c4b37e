"""Backup and restore on real processes, as docs/backup.md describes them, with a folder and with an S3 server."""

import itertools
import json
import os
import random
import shutil
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice

import pytest
from click.testing import CliRunner

from examples.demo.client import Client
from examples.demo.cluster import Cluster, Machine, serving
from holdfast.log import SyncLogClient
from holdfast_cluster.backup.log_reader import format_time
from holdfast_cluster.cli.main import cli
from tests.waiting import eventually

ACCOUNTS = [f"account-{number}" for number in range(12)]
SECONDS_MAX = 400
SKEWS_MS = (-400, 0, 400)
SETTINGS = ("backup.interval=200ms", "backup.snapshot_interval=2s", "log.segment_size=1MiB")


def holdfast(*arguments):
    result = CliRunner().invoke(cli, [*arguments, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def poll(*arguments):
    """Return the command's document whatever its exit code, or None: it may fail while leaderships move."""
    result = CliRunner().invoke(cli, [*arguments, "--json"], catch_exceptions=False)
    return json.loads(result.stdout or "null")


def skewed(ms):
    shift = f"import time; true_ns = time.time_ns; time.time_ns = lambda: true_ns() + {ms} * 10**6"
    return Machine(program=(sys.executable, "-c", f"{shift}; from holdfast_cluster.cli.main import main; main()"))


def now_ms():
    return time.time_ns() // 1_000_000


@contextmanager
def transfers(cluster, rng):
    """Send transfers until the block ends. Yield a dictionary of the accepted ones, with their times."""
    accepted, numbers, stop = {}, itertools.count(), threading.Event()
    client = Client(cluster.http, time.monotonic() + SECONDS_MAX)

    def send():
        while not stop.wait(0.02):
            source, target = rng.sample(ACCOUNTS, 2)
            transfer = {"id": f"t{next(numbers)}", "to": target, "amount": rng.randrange(1, 100)}
            started_ms = now_ms()
            response = client.request(
                "POST", f"/account/{source}/withdraw/send", transfer, idempotency_key=transfer["id"]
            )
            assert response.status in (200, 202), response
            accepted[transfer["id"]] = started_ms, now_ms()

    with ThreadPoolExecutor(3) as pool:
        senders = [pool.submit(send) for _ in range(3)]
        try:
            yield accepted
        finally:
            stop.set()
        for sender in senders:
            sender.result()


def wait_for_more(accepted, count=100):
    wanted = len(accepted) + count
    eventually(lambda: len(accepted) >= wanted, "more transfers are accepted")


def resume_and_audit(cluster):
    """Resume a restored cluster, check that its books balance, and return the ids of its transfers."""
    address = ("--address", cluster.grpc[0])
    eventually(lambda: "PAUSED" in CliRunner().invoke(cli, ["status", *address]).output, "the cluster is paused")
    eventually(lambda: poll("cluster", "resume", *address), "the cluster resumes")
    client = Client(cluster.http, time.monotonic() + SECONDS_MAX)

    def bookings_at_rest():
        unfinished = poll("sql", "select id from sys_invocation where status <> 'completed' limit 1", *address)
        if unfinished is None or unfinished["rows"]:
            return None
        bookings = [row for key in ACCOUNTS for row in client.request("POST", f"/account/{key}/statement").json()]
        return bookings if set(Counter(id for id, _ in bookings).values()) == {2} else None

    bookings = eventually(bookings_at_rest, "every transfer is booked on both sides, once")
    assert sum(amount for _, amount in bookings) == 0
    return {id for id, _ in bookings}


@pytest.mark.slow(25)
@pytest.mark.timeout(SECONDS_MAX)
@pytest.mark.parametrize(
    ("store", "is_long"),
    [("s3", False), *(pytest.param(store, True, marks=pytest.mark.long) for store in ("s3", "folder"))],
)
def test_money_is_conserved_when_all_disks_are_lost(store, is_long, request, tmp_path):
    """The long form also backs up the restored cluster, and restores the old one a second time."""
    url, seed = request.getfixturevalue(store), int(os.environ.get("HOLDFAST_SEED", random.randrange(10**6)))
    print(f"HOLDFAST_SEED={seed}")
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
        (tmp_path / "single").mkdir()
        single = Cluster(tmp_path / "single", [Machine()], settings=["node.cluster=copy"])
        holdfast("restore", archive, "--data-dir", str(single.data(0)), "--set", "node.cluster=copy")
        try:
            single.start()
            assert resume_and_audit(single) >= flushed
        finally:
            single.close()
