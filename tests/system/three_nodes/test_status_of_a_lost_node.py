"""``holdfast status`` names a node that has died."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from benchmarks.harness.cluster import Cluster
from holdfast_cluster.cli.main import cli
from tests.waiting import eventually


@pytest.mark.slow
@pytest.mark.long
def test_the_status_reports_a_dead_node(tmp_path):
    cluster = Cluster(tmp_path)

    def holdfast(*arguments):
        return CliRunner().invoke(cli, [*arguments, "--address", cluster.grpc[0]]).stdout

    try:
        cluster.start()
        eventually(lambda: "no problems found" in holdfast("cluster", "status"), "the cluster has formed", 60)
        cluster.nodes[2].kill()
        eventually(lambda: "node-3 has been silent" in holdfast("status"), "the status names the node", 60)
    finally:
        cluster.close()
