"""A transaction step's row counts in a restored cluster, but not in a new one, and is pruned only by its own."""

import shutil

import pytest

from benchmarks.harness.cluster import Cluster, Machine, serving
from tests.sdk.transactions.shops import Shop
from tests.system.backup.books import holdfast, poll
from tests.waiting import eventually

SETTINGS = ["log.segment_size=1MiB", "node.partitions=2"]


@pytest.mark.slow(20)
def test_a_restore_keeps_the_clusters_id_and_a_wipe_does_not(tmp_path, monkeypatch):
    shop = Shop("sqlite3", str(tmp_path / "shop.db"))
    shop.create()
    monkeypatch.setenv("SHOP_DATABASE", shop.address)
    for name in ("first", "restored", "wiped"):
        (tmp_path / name).mkdir()

    def buy(cluster, key):
        return holdfast("call", "shop/buy", "--idempotency-key", key, "--address", cluster.grpc[0])

    def prune(cluster):
        return holdfast("transactions", "prune", shop.address, "--address", cluster.grpc[0])

    settings = [*SETTINGS, f"backup.url=file://{tmp_path}/backups"]
    with serving("tests.system.backup.stock", tmp_path / "first", [Machine()], settings=settings) as (first, _):
        holdfast("backup", "now", "--timeout", "2m", "--address", first.grpc[0])
        shutil.copytree(tmp_path / "backups", tmp_path / "before", ignore=shutil.ignore_patterns(".incoming"))
        result = buy(first, "a")
        buy(first, "not repeated")
        [app] = [each["address"] for each in holdfast("deployments", "list", "--address", first.grpc[0])["deployments"]]
        first.close()

        restored = Cluster(tmp_path / "restored", [Machine()], settings=[*SETTINGS, "backup.retention=1s"])
        overrides = [word for setting in SETTINGS for word in ("--set", setting)]
        holdfast("restore", f"file://{tmp_path}/before", "--data-dir", str(restored.data(0)), *overrides)
        try:
            restored.start()
            eventually(lambda: poll("cluster", "resume", "--address", restored.grpc[0]), "the cluster resumes")
            assert (buy(restored, "a"), shop.taken) == (result, 2)
            buy(restored, "b")
            [(purged,)] = shop.query("SELECT invocation FROM holdfast_transactions WHERE history > 0")
            assert prune(restored) == {"deleted": 0, "needed": 2, "waiting": 0, "in_doubt": 1, "dry_run": False}
            holdfast("invocations", "purge", purged, "--address", restored.grpc[0])
            eventually(lambda: prune(restored)["deleted"], "the row is deleted")
            assert shop.rows == 2
        finally:
            restored.close()

        wiped = Cluster(tmp_path / "wiped", [Machine()], settings=SETTINGS)
        try:
            wiped.start()
            holdfast("deployments", "register", app, "--address", wiped.grpc[0])
            assert (buy(wiped, "a") != result, shop.taken) == (True, 4)
            assert prune(wiped)["in_doubt"] == 2
        finally:
            wiped.close()
