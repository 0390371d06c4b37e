"""A cluster continues from copies of its data directories that were taken while all nodes were stopped."""

from __future__ import annotations

import shutil
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster
from holdfast.log import SyncLogClient

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
pytestmark = pytest.mark.slow


@pytest.mark.long
def test_a_cluster_continues_from_copies_of_its_directories(tmp_path: Path) -> None:
    cluster, backup = Cluster(tmp_path), tmp_path / "backup"
    try:
        cluster.start()
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"before")
        for command in ("snapshot", "trim"):
            subprocess.run([SCRIPT, "cluster", command, "--address", cluster.grpc[1]], check=True, timeout=60)
        for node in cluster.nodes:
            node.stop()
        for number, name in enumerate(cluster.names):
            shutil.copytree(cluster.data(number), backup / name)
        cluster.start()
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"after")
        for node in cluster.nodes:
            node.kill()  # all disks are lost next
        for number, name in enumerate(cluster.names):
            shutil.rmtree(cluster.data(number))
            shutil.copytree(backup / name, cluster.data(number))
        cluster.start()
        with SyncLogClient(cluster.grpc) as log:
            log.append(b"later")
            assert [record.value for record in islice(log.tail(0), 2)] == [b"before", b"later"]
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        cluster.close()
