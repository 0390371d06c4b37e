"""The one test of `make test` with a real cluster: three node processes and an app, of which a node is killed."""

from __future__ import annotations

import time
from pathlib import Path

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import serving
from tests.waiting import SECONDS_MAX

KEYS = [f"key-{number}" for number in range(16)]
"""Enough for every node to lead the partition of some of them."""


def test_a_cluster_that_loses_a_node_neither_loses_nor_doubles_work(tmp_path: Path) -> None:
    def post(addresses: list[str], path: str, body: object = None, idempotency_key: str = "") -> object:
        client = Client(addresses, time.monotonic() + SECONDS_MAX)
        response = client.request("POST", path, body, idempotency_key=idempotency_key)
        assert response.status in (200, 202), response
        return response.json()

    with serving("tests.app", tmp_path) as (cluster, _):
        for key in KEYS:
            post(cluster.http, f"/publish/{key}/run/send", key)
            assert post(cluster.http, f"/counter/{key}/add", 1, "before") == 1

        lost = cluster.leader_of_most()
        cluster.nodes[lost].kill()
        survivors = [address for number, address in enumerate(cluster.http) if number != lost]
        for key in KEYS:
            assert post(survivors, f"/counter/{key}/add", 1, "before") == 1, "the repeated call has its first result"
            assert post(survivors, f"/counter/{key}/add", 10, "after") == 11
            post(survivors, f"/publish/{key}/approve", "Ada", "approval")

        cluster.nodes[lost].start()
        cluster.wait_until_ready([lost])
        returned = Client([cluster.http[lost]], time.monotonic() + SECONDS_MAX)
        for key in KEYS:
            assert returned.request("POST", f"/counter/{key}/value").json() == 11
            assert (
                returned.request("GET", f"/restate/workflow/publish/{key}/attach").json() == f"{key}, approved by Ada"
            )
