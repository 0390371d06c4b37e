"""Sends transfers to the app in `bank`, and checks its books after a restore."""

import itertools
import json
import os
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from click.testing import CliRunner

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from holdfast_cluster.cli.main import cli
from tests.waiting import eventually

ACCOUNTS = [f"account-{number}" for number in range(12)]
SECONDS_MAX = 400
STALL_SECONDS = 0.3


def holdfast(*arguments):
    result = CliRunner().invoke(cli, [*arguments, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def poll(*arguments):
    """Return the command's document whatever its exit code, or None: it may fail while leaderships move."""
    result = CliRunner().invoke(cli, [*arguments, "--json"], catch_exceptions=False)
    return json.loads(result.stdout or "null")


def now_ms():
    return time.time_ns() // 1_000_000


@contextmanager
def transfers(cluster, rng):
    """Send transfers until the block ends. Yield a dictionary of the accepted ones, with their times."""
    accepted, numbers, stop = {}, itertools.count(), threading.Event()
    client = Client(cluster.http, time.monotonic() + 2 * SECONDS_MAX)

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
    """Wait for more transfers, however slowly they come, unless they stop."""
    wanted = len(accepted) + count
    while (before := len(accepted)) < wanted:
        eventually(lambda: len(accepted) > before, "more transfers are accepted")


def resume_and_audit(cluster):
    """Resume a restored cluster, check that its books balance, and return the ids of its transfers."""
    address = ("--address", cluster.grpc[0])
    eventually(lambda: "PAUSED" in CliRunner().invoke(cli, ["status", *address]).output, "the cluster is paused")
    eventually(lambda: poll("cluster", "resume", *address), "the cluster resumes")
    client = Client(cluster.http, time.monotonic() + SECONDS_MAX)

    bookings = []

    def is_at_rest():
        unfinished = poll("sql", "select id from sys_invocation where status <> 'completed' limit 1", *address)
        if unfinished is None or unfinished["rows"]:
            return False
        bookings[:] = [row for key in ACCOUNTS for row in client.request("POST", f"/account/{key}/statement").json()]
        return set(Counter(id for id, _ in bookings).values()) <= {2}  # An early time has no transfer yet.

    eventually(is_at_rest, "every transfer is booked on both sides, once", SECONDS_MAX / 2)
    assert sum(amount for _, amount in bookings) == 0
    return {id for id, _ in bookings}


def stall(node):
    """Freeze a node for less than an election timeout, as a slow disk or a busy host does."""
    os.kill(node.pid, signal.SIGSTOP)
    try:
        time.sleep(STALL_SECONDS)
    finally:
        os.kill(node.pid, signal.SIGCONT)


def restore_and_audit(url, directory, *options, partitions=4):
    """Restore into a single node, and run it. Return the command's document, and the ids of the transfers."""
    directory.mkdir()
    settings = ["node.cluster=copy", "log.segment_size=1MiB", f"node.partitions={partitions}"]
    single = Cluster(directory, [Machine()], settings=settings)
    overrides = [word for setting in settings for word in ("--set", setting)]
    overrides += ["--partitions", str(partitions)]
    restored = holdfast("restore", url, "--data-dir", str(single.data(0)), *overrides, *options)
    try:
        single.start()
        return restored, resume_and_audit(single)
    finally:
        single.close()
