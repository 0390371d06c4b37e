"""Each remedy for a deleted data directory keeps all the jobs that were accepted before and after the deletion."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine, serving
from tests.cluster.real_node import CommandResult, run_cli
from tests.system.runbook.text import Section
from tests.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.timeout(400)

SETTINGS = ("node.partitions=4", "log.segment_size=4MiB")
JOBS = 40
HEADING = "A node's files are gone"


def cli(cluster: Cluster, *words: str) -> CommandResult:
    return run_cli(*words, "--address", cluster.grpc[-1])


def send_jobs(cluster: Cluster) -> None:
    client = Client(cluster.http, time.monotonic() + SECONDS_MAX)
    for _ in range(JOBS):
        key = str(time.monotonic_ns())
        assert client.request("POST", "/greeter/greet/send?delay=1h", "ada", idempotency_key=key).status == 202


def jobs(cluster: Cluster) -> int:
    return int(cli(cluster, "sql", "select count(*) n from sys_invocation", "--json").json["rows"][0]["n"])


def reported(cluster: Cluster) -> list[str]:
    troubles = cli(cluster, "status", "--json").json["troubles"]
    return [each["circumstance"] for each in troubles if each["kind"] == "files_gone"]


def delete_between_jobs(cluster: Cluster, count: int, expected: list[str]) -> None:
    """The first jobs are left only in the tables, and the others are at first only in the log."""
    send_jobs(cluster)
    for command in ("snapshot", "trim"):
        assert cli(cluster, "cluster", command).code == 0
    for number in range(count):
        delete(cluster, number)
    send_jobs(cluster)
    eventually(lambda: reported(cluster) == expected, "the status shows the loss")


def delete(cluster: Cluster, number: int) -> None:
    """A running node may create a small file or a folder meanwhile."""
    shutil.rmtree(cluster.data(number), ignore_errors=True)
    assert not (cluster.data(number) / "journal").exists()


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), 2, pytest.param(3, marks=pytest.mark.long)])
def test_the_nodes_of_a_cluster_are_refilled_one_at_a_time(tmp_path: Path, count: int) -> None:
    with serving("tests.app", tmp_path, settings=SETTINGS) as (cluster, _):
        delete_between_jobs(cluster, count, ["has_peers"] * count)
        for number in range(count):
            cluster.nodes[number].stop()
            delete(cluster, number)
            cluster.nodes[number].start()
            cluster.wait_until_ready([number])
        assert reported(cluster) == []
        cluster.close()
        cluster.start()
        assert jobs(cluster) == 2 * JOBS


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the open files of a process")
@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.long)])
def test_the_open_files_of_a_single_node_are_copied(tmp_path: Path, processes: int) -> None:
    settings, text = (*SETTINGS, f"node.processes={processes}"), Section(HEADING)
    with serving("tests.app", tmp_path, [Machine()], settings=settings) as (cluster, _):
        eventually(lambda: len(list(cluster.data(0).glob("processes/1/partitions/*"))) == 2 * (processes - 1), "moves")
        delete_between_jobs(cluster, 1, ["ordinary"] * processes)
        [node], data = cluster.nodes, cluster.data(0)
        script = text.blocks[0] + text.code("kill -KILL").replace("systemctl stop holdfast", "")
        script = script.replace("systemctl show --property MainPID --value holdfast", f"echo {node.pid}")
        subprocess.run(["bash", "-euc", script.replace("/var/lib/holdfast", str(data))], check=True, timeout=60)
        node.kill()
        delete(cluster, 0)
        Path(f"{data}.saved").rename(data)
        cluster.start()
        assert (jobs(cluster), reported(cluster)) == (2 * JOBS, [])


@pytest.mark.long
def test_a_single_node_is_restored_from_its_backup(tmp_path: Path) -> None:
    url, flush = (tmp_path / "backup").as_uri(), Section(HEADING).code("backup now").split()[1:]
    with serving("tests.app", tmp_path, [Machine()], settings=(*SETTINGS, f"backup.url={url}")) as (cluster, _):
        assert cli(cluster, *flush).code == 0
        delete_between_jobs(cluster, 1, ["ordinary"])
        assert cli(cluster, *flush).code == 0
        cluster.nodes[0].stop()
        delete(cluster, 0)
        assert run_cli("restore", url, "--data-dir", str(cluster.data(0))).code == 0
        cluster.start()
        assert (jobs(cluster), reported(cluster)) == (2 * JOBS, [])
