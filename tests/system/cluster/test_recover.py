"""Recovery from the loss of two of three disks, following docs/operations/runbook.md."""

import itertools
import json
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import serving
from benchmarks.harness.processes import Process
from holdfast.log import SyncLogClient
from tests.system.cluster.verification import verify
from tests.waiting import eventually

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
SECONDS_MAX = 120
ACCOUNTS = [f"account-{number}" for number in range(8)]


def holdfast(*arguments):
    done = subprocess.run([SCRIPT, *map(str, arguments)], capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow(20)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_long", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_cluster_is_recovered_from_one_disk_and_shuts_out_the_old_members(tmp_path, is_long):
    """In the long form the cluster also grows back, and survives the loss of the recovered node."""
    with serving("tests.app", tmp_path, settings=["log.segment_size=1MiB"]) as (cluster, _):
        numbers, stopping, old_commands = itertools.count(), threading.Event(), [node.command for node in cluster.nodes]
        finished = []

        def request(path, body=None, seconds=SECONDS_MAX):
            client = Client(cluster.http[:1], time.monotonic() + seconds)
            return client.request("POST", path, body, idempotency_key=str(next(numbers)))

        def transfer(number, seconds=SECONDS_MAX):
            return request(
                "/job/transfer", {"source": ACCOUNTS[number % 8], "target": ACCOUNTS[(number + 3) % 8]}, seconds
            )

        def load(first):
            for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count(first)):
                with suppress(TimeoutError):
                    finished.append(transfer(number, seconds=2))

        def total():
            return sum(request(f"/counter/{account}/add", 0).json() for account in ACCOUNTS)

        def start_on(number, command, *options):
            cluster.nodes[number].command = [*command, *options]
            cluster.nodes[number].start()

        def is_replicated():
            command = [SCRIPT, "cluster", "status", "--json", "--address", cluster.grpc[0]]
            done = subprocess.run(command, capture_output=True, timeout=SECONDS_MAX)  # It may fail during the growth.
            partitions = json.loads(done.stdout or "{}").get("partitions")
            return partitions and all(sum(each["voter"] for each in row["replicas"]) == 3 for row in partitions)

        assert request("/counter/kept/add", 5).json() == 5
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"before")
        eventually(lambda: verify(cluster)[0] == 0, "every node has the first call", SECONDS_MAX)
        with ThreadPoolExecutor(6) as pool:
            loads = [pool.submit(load, first) for first in range(6)]
            try:
                eventually(lambda: len(finished) > 200, "the transfers are under way", SECONDS_MAX)
                cluster.close()
            finally:
                stopping.set()
            for each in loads:
                each.result()
        survivor, *lost = (cluster.data(number).rename(tmp_path / f"old-{number}") for number in range(3))

        renamed = ["--set", "node.cluster=recovered"]
        report = json.loads(
            holdfast("cluster", "recover", survivor, "--data-dir", cluster.data(0), *renamed, "--yes", "--json")
        )
        print(report)
        start_on(0, old_commands[0], *renamed)
        cluster.wait_until_ready([0], SECONDS_MAX)
        status = subprocess.run([SCRIPT, "status", "--address", cluster.grpc[0]], capture_output=True, text=True)
        assert status.stdout.startswith("PAUSED")  # It exits with 1 until a node coordinates.

        # The lost disks return, as a majority and at their old addresses.
        returned = [
            Process(f"old-{number}", [*old_commands[number], "--data-dir", str(disk)], tmp_path / f"old-{number}.log")
            for number, disk in enumerate(lost, 1)
        ]
        try:
            for each in returned:
                each.start()
            eventually(lambda: all((disk / "replaced-by").exists() for disk in lost), "they are marked", SECONDS_MAX)
            eventually(lambda: not any(each.is_alive() for each in returned), "they exit", SECONDS_MAX)
        finally:
            for each in returned:
                each.kill()
        again = subprocess.run(returned[0].command, capture_output=True, text=True, timeout=SECONDS_MAX)
        assert (again.returncode, "replaced with cluster 'recovered'" in again.stderr) == (2, True)

        holdfast("cluster", "resume", "--address", cluster.grpc[0])
        assert request("/counter/kept/add", 1).json() == 6
        assert [transfer(number).status for number in range(16)] == [200] * 16
        if not report["repairs"]["lost"] and not report["repairs"]["forgotten"]:
            eventually(lambda: total() == 0, "every transfer is finished once", SECONDS_MAX)
        if not is_long:
            return

        for number in (1, 2):
            start_on(number, old_commands[number], *renamed)
        eventually(is_replicated, "all three nodes host every partition", SECONDS_MAX)
        voter = "log 0: this node has caught up and is a voter"
        eventually(lambda: all(voter in node.log.read_text() for node in cluster.nodes[1:]), voter, SECONDS_MAX)
        cluster.wait_until_ready(range(3), SECONDS_MAX)
        eventually(lambda: verify(cluster)[0] == 0, "the replicas are equal", SECONDS_MAX)
        cluster.nodes[0].kill()
        shutil.rmtree(cluster.data(0))
        others = Client(cluster.http[1:], time.monotonic() + SECONDS_MAX)
        assert others.request("POST", "/counter/kept/add", 1, idempotency_key="last").json() == 7
        with SyncLogClient(cluster.grpc[1:]) as log:
            log.append(b"after")
            assert [record.value for record in itertools.islice(log.tail(0), 2)] == [b"before", b"after"]
