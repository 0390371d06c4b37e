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
from holdfast_cluster.backup.archive import open_store
from holdfast_cluster.backup.log_reader import format_time
from holdfast_cluster.backup.object_store import BadObject, StoreUnavailable
from holdfast_cluster.cli.main import cli
from tests.system.backup.seaweed import BUCKET, s3_server
from tests.waiting import eventually

ACCOUNTS = [f"account-{number}" for number in range(12)]
SECONDS_MAX = 400
SKEWS_MS = (-400, 0, 400)
SETTINGS = ("backup.interval=200ms", "backup.snapshot_interval=2s", "log.segment_size=1MiB")


@pytest.fixture(scope="module")
def s3_environment(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("seaweedfs")) as environment:
        yield environment


@pytest.fixture
def s3(s3_environment, monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in s3_environment.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{tmp_path.name}"


@pytest.fixture
def folder(tmp_path):
    return f"file://{tmp_path}/backups"


def holdfast(*arguments):
    result = CliRunner().invoke(cli, [*arguments, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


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
    assert "paused" in CliRunner().invoke(cli, ["status", *address]).output
    holdfast("cluster", "resume", *address)
    client = Client(cluster.http, time.monotonic() + SECONDS_MAX)

    def bookings_at_rest():
        if holdfast("sql", "select id from sys_invocation where status <> 'completed' limit 1", *address)["rows"]:
            return None
        bookings = [row for key in ACCOUNTS for row in client.request("POST", f"/account/{key}/statement").json()]
        return bookings if set(Counter(id for id, _ in bookings).values()) == {2} else None

    bookings = eventually(bookings_at_rest, "every transfer is booked on both sides, once")
    assert sum(amount for _, amount in bookings) == 0
    return {id for id, _ in bookings}


@pytest.mark.slow(40)
@pytest.mark.timeout(SECONDS_MAX)
@pytest.mark.parametrize("store", ["s3", pytest.param("folder", marks=pytest.mark.long)])
def test_money_is_conserved_when_all_disks_are_lost(store, request, tmp_path):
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

        def replicated():
            partitions = holdfast("cluster", "status", *address)["partitions"]
            return all([each["voter"] for each in partition["replicas"]] == [True] * 3 for partition in partitions)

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


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "s3"])
def test_a_store_never_overwrites_and_lists_in_order(kind, request):
    store = open_store(request.getfixturevalue(kind))
    store.prepare()
    with ThreadPoolExecutor(4) as pool:
        created = list(pool.map(lambda number: store.create("log/2", b"%d" % number), range(4)))
    assert created.count(True) == 1
    assert store.read("log/2", 1) == b"%d" % created.index(True)
    assert all(store.create(key, b"four") for key in ("log/3", "log/1", "logs/9"))
    assert list(store.objects("log", after="log/1")) == [("log/2", 1), ("log/3", 4)]
    assert {"log", "logs"} <= set(store.folders())
    with pytest.raises(BadObject, match="log/3 has 4 bytes"):
        store.read("log/3", 3)
    store.delete(["log/3", "log/4"])
    with pytest.raises(BadObject, match="log/3 is missing"):
        store.read("log/3", 4)


@pytest.mark.slow
def test_refused_credentials_are_reported_without_the_secret(s3, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    with pytest.raises(StoreUnavailable, match="403") as refused:
        open_store(s3).create("key", b"")
    assert "wrong-secret" not in str(refused.value)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StoreUnavailable, match="credentials"):
        open_store(s3).create("key", b"")
