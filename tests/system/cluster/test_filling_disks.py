"""Volumes that retained calls have filled are emptied by a purge, without a restart and without elections."""

from __future__ import annotations

import base64
import http.client
import json
import os
import re
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster, serving
from tests.cluster.real_node import run_cli
from tests.skips import needs_privileges
from tests.system.log.small_disk import NoMounts, mounted
from tests.waiting import eventually

SETTINGS = ("node.partitions=2", "log.segment_size=1MiB", "tables.checkpoint_interval=200ms")
SMALL_MIB, LARGE_MIB = 96, 1_024
CALLS_MAX = 1_000


@contextmanager
def cluster_on(directory: Path, *sizes_mib: int) -> Iterator[Cluster]:
    with ExitStack() as stack:
        for number, mib in enumerate(sizes_mib, 1):
            try:
                stack.enter_context(mounted(directory / f"node-{number}", mib))
            except NoMounts as error:
                needs_privileges(str(error))
        yield stack.enter_context(serving("tests.app", directory, settings=SETTINGS))[0]


def call(cluster: Cluster, key: str = "", size: int = 300_000) -> tuple[int, str]:
    """Make one call that is retained, through the last node. The same key sends the same body."""
    body = json.dumps(key or base64.b64encode(os.urandom(size)).decode())
    with closing(http.client.HTTPConnection(cluster.http[-1], timeout=60)) as connection:
        headers = {"content-type": "application/json", "idempotency-key": key or os.urandom(8).hex()}
        connection.request("POST", "/greeter/greet", body, headers)
        response = connection.getresponse()
        return response.status, response.read(300).decode()


def metric(cluster: Cluster, number: int, name: str) -> float:
    with urllib.request.urlopen(f"http://{cluster.admin[number]}/metrics", timeout=30) as page:
        values = re.findall(rf"^holdfast_{name}(?:{{.*}})? (\S+)$", page.read().decode(), re.MULTILINE)
    assert values, name
    return sum(map(float, values))


def purge_and_recover(cluster: Cluster) -> None:
    purged = run_cli("invocations", "purge", "--service", "greeter", "--yes", "--address", cluster.grpc[-1])
    assert purged.code == 0, purged
    eventually(lambda: all(map(cluster.is_ready, range(3))), "all nodes have space and have caught up", 150)
    assert [call(cluster)[0] for _ in range(10)] == [200] * 10
    verified = run_cli("cluster", "verify", "--address", cluster.grpc[-1])
    assert verified.code == 0, verified


@pytest.mark.slow(30)
@pytest.mark.timeout(400)
@pytest.mark.long
def test_three_volumes_that_fill_together_refuse_only_new_work(tmp_path: Path) -> None:
    with cluster_on(tmp_path, SMALL_MIB, SMALL_MIB, SMALL_MIB) as cluster:
        assert call(cluster, "early")[0] == 200
        refusals = (answer for _ in range(CALLS_MAX) if (answer := call(cluster))[0] != 200)
        status, message = next(refusals)
        assert (status, "nearly full" in message) == (503, True), message
        assert call(cluster, "early")[0] == 200
        purge_and_recover(cluster)


@pytest.mark.long
@pytest.mark.slow(90)
@pytest.mark.timeout(600)
def test_a_follower_that_is_filled_to_the_end_stops_nothing_and_recovers_after_a_purge(tmp_path: Path) -> None:
    with cluster_on(tmp_path, SMALL_MIB, LARGE_MIB, LARGE_MIB) as cluster:
        assert {call(cluster)[0] for _ in range(180)} == {200}
        assert (metric(cluster, 0, "journal_full"), cluster.led_by(0)) == (1, set())
        purge_and_recover(cluster)
