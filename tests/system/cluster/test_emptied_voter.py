"""An emptied node regains its vote in the coordination from nodes of the previous release."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Machine, serving
from holdfast_cluster.core.coordination.member import CHANGE
from holdfast_cluster.core.coordination.storage import CoordinationLog
from holdfast_log.runtime.disk import FileDisk
from tests.cluster.real_node import run_cli
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.waiting import eventually


@pytest.mark.long
@pytest.mark.slow(30)
@pytest.mark.timeout(400)
@pytest.mark.needs("git history")
def test_an_emptied_node_among_earlier_nodes_helps_to_elect_the_next_controller(tmp_path: Path) -> None:
    earlier = Machine(environment=environment_of(PREVIOUS, tmp_path))
    with serving("tests.app", tmp_path, (earlier, earlier, Machine())) as (cluster, _):

        def controller() -> str:
            return str(run_cli("cluster", "status", "--json", "--address", cluster.grpc[2]).json.get("controller", ""))

        eventually(controller, "there is a controller")
        cluster.nodes[2].stop()
        shutil.rmtree(cluster.data(2))
        cluster.nodes[2].start()
        cluster.wait_until_ready([2])
        directory = str(cluster.data(2) / "coordination/0")
        eventually(lambda: CoordinationLog(FileDisk(), directory, CHANGE).is_complete, "the voter has caught up")
        lost = "node-1" if controller() == "node-1" else "node-2"
        cluster.nodes[cluster.names.index(lost)].kill()
        eventually(lambda: controller() not in ("", lost), "another node is the controller")
