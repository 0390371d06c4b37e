"""Runs the command of docs/operations/capacity.md that puts all leaders on one node."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster
from tests.repository.documents import blocks
from tests.tools import ROOT
from tests.waiting import eventually

SECONDS_MAX = 120
PARTITIONS = 12


@pytest.mark.slow(30)
def test_the_chosen_node_leads_everything_also_after_a_crash_until_the_choice_is_undone(tmp_path: Path) -> None:
    [command] = [each.text for each in blocks(ROOT / "docs/operations/capacity.md") if "cluster transfer" in each.text]
    with closing(Cluster(tmp_path, settings=[f"node.partitions={PARTITIONS}"])) as cluster:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"PATH": path, "HOLDFAST_ADDRESS": ",".join(cluster.grpc)}

        def succeeds(script: str) -> bool:
            return not subprocess.run(
                ["sh", "-ec", script], env=environment, timeout=SECONDS_MAX, check=False
            ).returncode

        def leads() -> list[int]:
            return [len(cluster.led_by(number)) for number in range(3)]

        cluster.start()
        eventually(lambda: succeeds(command), "the transfers, which a new cluster refuses", seconds=SECONDS_MAX)
        eventually(lambda: leads() == [PARTITIONS, 0, 0], "all leaders on the first node", seconds=SECONDS_MAX)

        cluster.nodes[0].kill()
        eventually(lambda: sum(leads()) == PARTITIONS, "new leaders", seconds=SECONDS_MAX)
        cluster.nodes[0].start()
        eventually(lambda: leads() == [PARTITIONS, 0, 0], "the leaders' return", seconds=SECONDS_MAX)

        assert succeeds(command.replace(" node-1", ""))
        eventually(lambda: leads() == [PARTITIONS // 3] * 3, "spread leaders", seconds=SECONDS_MAX)
