"""While a node of 0.8.0 leads a partition, a search of the inputs says what it lacks, and no bulk action uses it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Machine, serving
from tests.cluster.real_node import RealNode
from tests.system.harness.releases import EIGHTH, environment_of
from tests.waiting import eventually

pytestmark = pytest.mark.needs("git history")

NOT_ADA = "id NOT IN (SELECT id FROM inputs WHERE text LIKE '%ada%')"


@contextmanager
def mixed_cluster(directory: Path) -> Iterator[tuple[RealNode, RealNode, list[str]]]:
    """Yield a new node, a node of 0.8.0 that leads a partition, and delayed calls for Ada in all three partitions."""
    machines = (Machine(), Machine(), Machine(environment=environment_of(EIGHTH, directory)))
    with serving("tests.app", directory, machines, settings=("node.partitions=3", "log.public_logs=0")) as (cluster, _):
        new, _, old = (
            RealNode(directory, process, port, port + 1, port + 2)
            for process, port in zip(cluster.nodes, cluster.ports, strict=True)
        )
        eventually(lambda: all(len(cluster.led_by(each)) == 1 for each in range(3)), "each node leads a partition")
        ids = []
        while len(new.json("sql", "SELECT DISTINCT partition FROM sys_invocation")["rows"]) < 3:
            # Calls without a key stay in one partition for a while, so there could be more than a page shows.
            options = "--delay", "1h", "--idempotency-key", f"call-{len(ids)}"
            ids.append(new.json("send", "greeter/greet", '"ada"', *options)["invocation_id"])
        yield new, old, ids


def test_a_bulk_action_by_inputs_is_refused(tmp_path: Path):
    with mixed_cluster(tmp_path) as (new, old, ids):
        listed = new.cli("invocations", "list", "--input", "ADA", "--json")
        assert 0 < len(listed.json["invocations"]) < len(ids)
        assert "has no table inputs" in listed.err
        for node in new, old:
            for condition in NOT_ADA, "NOT EXISTS (SELECT 1 FROM inputs i WHERE i.id = sys_invocation.id)":
                for mode in "--yes", "--dry-run":
                    refused = node.cli("invocations", "kill", "--where", condition, mode)
                    assert refused.code != 0
                    assert "inputs" in refused.err
        assert "has no table inputs" in new.cli("sql", "SELECT 1 FROM inputs").err
        assert len(new.json("invocations", "list", "--status", "scheduled", "--limit", "1000")["invocations"]) == len(
            ids
        )
        assert "Traceback" not in old.process.log.read_text()
