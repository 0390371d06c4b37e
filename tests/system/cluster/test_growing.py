"""A single node grows into a cluster of three, following the runbook."""

import itertools
import shutil
import subprocess
import time

import grpc
import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Machine, serving
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from tests.system.cluster.verification import verify
from tests.waiting import eventually

SECONDS_MAX = 100


@pytest.mark.slow(25)
@pytest.mark.timeout(400)
def test_a_single_node_grows_into_three_and_can_then_lose_its_disk(tmp_path):
    with serving("benchmarks.apps.standard", tmp_path, [Machine()]) as (cluster, _):
        first, plain = cluster.nodes[0], cluster.nodes[0].command

        def add(through):
            client = Client([cluster.http[through]], time.monotonic() + SECONDS_MAX)
            return client.request("POST", "/counter/a/add", 1, idempotency_key=str(next(numbers))).json()

        def restart_first(*settings):
            first.stop()
            first.command = [*plain, *(word for setting in settings for word in ("--set", setting))]
            first.start()
            cluster.wait_until_ready([0], SECONDS_MAX)

        def replicated():
            with grpc.insecure_channel(cluster.grpc[0]) as channel:
                status = admin_pb2_grpc.AdminStub(channel).GetClusterStatus(pb.GetClusterStatusRequest(), timeout=60)
            voters = [sum(replica.voter for replica in partition.replicas) for partition in status.partitions]
            return voters == [3] * 4 and not status.findings and all(map(cluster.is_ready, range(3)))

        def fabric(number):
            return f"{cluster.names[number]}=127.0.0.1:{cluster.ports[number] + 3}"

        numbers = itertools.count()
        assert add(0) == 1
        first.stop()
        earlier_log = first.log.read_text()
        restart_first(f"cluster.nodes={fabric(0)}")
        eventually(
            lambda: "coordinates the cluster" in first.log.read_text()[len(earlier_log) :], "the node coordinates"
        )
        for _ in range(2):
            cluster.add(f"cluster.join={fabric(0)}")
        eventually(replicated, "all three nodes host every partition", SECONDS_MAX)
        assert add(2) == 2

        first.stop()
        alone = subprocess.run(plain, capture_output=True, text=True, timeout=SECONDS_MAX)
        assert alone.returncode == 2
        assert "belongs to a cluster of several nodes" in alone.stderr
        joined = f"cluster.join={fabric(1)},{fabric(2)}"
        restart_first(joined)
        assert add(0) == 3
        eventually(replicated, "the cluster is complete again", SECONDS_MAX)

        first.kill()
        shutil.rmtree(cluster.data(0))
        assert add(1) == 4
        restart_first(joined)
        eventually(lambda: verify(cluster)[0] == 0, "the replicas are equal again", SECONDS_MAX)
        assert add(0) == 5
