"""Which nodes may be unable to read a new format, which a leader checks before writing it to a log."""

from types import SimpleNamespace

import pytest

from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NodeRow, NodeState
from holdfast_cluster.node.format_upgrade import nodes_behind

ROWS = {
    "node-1": NodeRow("node-1", Addresses("")),
    "node-2": NodeRow("node-2", Addresses("")),
    "node-3": NodeRow("node-3", Addresses("")),
    "node-4": NodeRow("node-4", Addresses(""), state=NodeState.REMOVED),
}


@pytest.mark.parametrize(
    ("view", "formats", "behind"),
    [
        (ClusterView(), {"node-2": 2}, ["node-3"]),  # before the founding, the expected nodes count
        (ClusterView(partitions=4, nodes=ROWS), {"node-2": 2}, ["node-3"]),
        (ClusterView(partitions=4, nodes=ROWS), {"node-2": 2, "node-3": 2}, []),
    ],
)
def test_a_node_counts_as_upgraded_only_after_it_has_reported_its_format(view, formats, behind):
    node = SimpleNamespace(
        name="node-1",
        router=SimpleNamespace(alone=False),
        log=SimpleNamespace(format_of=lambda name: formats.get(name, 0)),
        metadata=SimpleNamespace(view=view, expected=ClusterView(nodes=ROWS)),
    )
    assert nodes_behind(node, 2) == behind
