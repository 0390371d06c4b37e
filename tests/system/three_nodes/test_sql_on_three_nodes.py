"""Each node reports on all partitions and nodes, and a new leader lists the same invocations as the old one."""

from __future__ import annotations

import http.client
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from benchmarks.harness.cluster import serving
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from tests.waiting import eventually

CALLS = 30


def call(port: int, key: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request("POST", f"/counter/{key}/add", b"1", {"content-type": "application/json"})
    assert connection.getresponse().status == 200
    connection.close()


def query(address: str, statement: str) -> list[list[str]]:
    """Return the rows of a query. Repeat it while a partition is missing, which happens when its leader changes."""
    with grpc.insecure_channel(address) as channel:

        def complete_response() -> pb.QueryResponse | None:
            response = admin_pb2_grpc.AdminStub(channel).Query(pb.QueryRequest(statement=statement), timeout=30)
            return None if response.missing else response

        return json.loads(eventually(complete_response, "all partitions respond").rows)


def pages(address: str, size: int = 7) -> Iterator[list[str]]:
    """Yield all invocations, the newest first, by pages that each start after the last row of the previous page."""
    condition = "true"
    while page := query(
        address,
        f"SELECT created_at, id FROM sys_invocation WHERE {condition} ORDER BY created_at DESC, id LIMIT {size}",
    ):
        yield from page
        created_at, last = page[-1]
        condition = f"created_at <= '{created_at}' AND (created_at < '{created_at}' OR id > '{last}')"


def get_admin(port: int, path: str) -> Any:
    with urllib.request.urlopen(f"http://127.0.0.1:{port + 2}/{path}", timeout=30) as answer:
        return json.load(answer)


def completed(port: int) -> int:
    (handler,) = get_admin(port, "metrics/history?minutes=15")["handlers"]
    count: int = handler["completed"]
    return count


@pytest.mark.slow
def test_each_node_reports_the_metrics_of_all_nodes(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        for number in range(CALLS):
            call(cluster.ports[0], f"key-{number}")
        for port in cluster.ports:
            # In its first seconds, and after a stall, a node is not yet in contact with all others.
            eventually(
                lambda port=port: get_admin(port, "troubles") == {"troubles": [], "silent": []}, "it reports no problem"
            )
            eventually(lambda port=port: completed(port) == CALLS, "it counts the calls of all nodes")


@pytest.mark.slow
@pytest.mark.long
def test_all_nodes_list_the_same_invocations_after_a_leader_died(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        for number in range(CALLS):
            call(cluster.ports[number % 3], f"before-{number}")
        leader = cluster.leader_of_most()
        cluster.nodes[leader].kill()
        cluster.nodes[leader].start()
        cluster.wait_until_ready(range(3))
        for number in range(CALLS):
            call(cluster.ports[number % 3], f"after-{number}")
        every = sorted(query(cluster.grpc[0], "SELECT created_at, id FROM sys_invocation"), key=lambda row: row[1])
        every.sort(key=lambda row: row[0], reverse=True)
        assert len(every) == 2 * CALLS
        middle = every[CALLS + 5][0]  # created before the leader changed
        for address in cluster.grpc:
            newest = "SELECT created_at, id FROM sys_invocation ORDER BY created_at DESC, id"
            assert query(address, f"{newest} LIMIT {CALLS + 9}") == every[: CALLS + 9]
            assert list(pages(address)) == every
            oldest = "SELECT created_at, id FROM sys_invocation ORDER BY created_at, id"
            assert query(address, f"{oldest} LIMIT {CALLS}") == sorted(every)[:CALLS]
            assert query(address, f"{newest} LIMIT 5 OFFSET 1000") == []
            since = query(address, f"SELECT id FROM sys_invocation WHERE created_at > '{middle}'")
            assert len(since) == sum(row[0] > middle for row in every)
