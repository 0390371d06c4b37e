"""A job and the audit log survive the loss of the node that drives the job and leads the audit table."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from benchmarks.harness.cluster import serving
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

CALLS = 60


@pytest.mark.slow(20)
@pytest.mark.long
def test_each_invocation_is_restarted_once_across_a_fail_over(tmp_path: Path) -> None:
    with serving("tests.cluster.selection.app", tmp_path) as (cluster, _):
        nodes = {
            name: RealNode(tmp_path, process, port, port + 1, port + 2)
            for name, process, port in zip(cluster.names, cluster.nodes, cluster.ports, strict=True)
        }
        first = nodes["node-1"]
        client = first.client(60)
        sent = [client.request("POST", "/jobs/fail/send", idempotency_key=str(number)) for number in range(CALLS)]
        failed = "SELECT id FROM sys_invocation WHERE completion_result = 'failure'"
        eventually(lambda: len(first.json("sql", failed)["rows"]) == CALLS, "all have failed")

        def leader() -> str:  # The command exits with 1 while any election goes on.
            return str(first.cli("cluster", "status", "--json").json["partitions"][0]["leader"])

        driver = nodes.pop(eventually(leader, "partition 0 has a leader"))
        survivor = next(iter(nodes.values()))
        job_id = driver.done("invocations", "restart", "--service", "jobs", "--yes", "--rate", "15/s", "--detach")
        eventually(lambda: survivor.json("jobs", "describe", job_id)["done"], "the job is under way")
        eventually(lambda: survivor.json("audit", "--operation", "CreateJob")["records"], "the job has its record")
        driver.process.kill()

        job = survivor.json("jobs", "wait", job_id)
        assert (job["state"], job["total"], job["done"]) == ("completed", CALLS, CALLS)
        restarts = "SELECT restarted_from FROM sys_invocation WHERE restarted_from IS NOT NULL"
        restarted = Counter(row["restarted_from"] for row in survivor.json("sql", restarts)["rows"])
        assert restarted == {answer.json()["invocationId"]: 1 for answer in sent}

        [record] = survivor.json("audit", "--operation", "CreateJob")["records"]
        assert (record["node"], record["outcome"], record["detail"]) == (driver.process.name, "done", job_id)
