"""An operator changes placement and membership in the browser. The test has its own cluster, because it loses nodes."""

from __future__ import annotations

import json
from urllib.request import urlopen

import pytest

from benchmarks.harness.cluster import serving
from tests.cluster.real_node import RealNode
from tests.ui.conftest import confirm, open_dialog, open_page, press, wait_for_text, wait_until_closed
from tests.waiting import eventually


@pytest.mark.slow(40)
@pytest.mark.long
def test_replicas_are_placed_and_nodes_are_replaced(page, tmp_path):
    with serving("tests.ui.shop", tmp_path, settings=("node.partitions=1", "log.public_logs=0")) as (cluster, _):
        node = RealNode(tmp_path, cluster.nodes[0], *range(cluster.ports[0], cluster.ports[0] + 3))

        def status():
            return get(node, "cluster-health")

        def only_host():
            """Return the node with the only replica of the partition, or False while there are several."""
            [partition] = status()["partitions"]
            return len(partition["replicas"]) == 1 and partition["leader"]

        def node_row(name):
            return page.locator(f".matrix tr[data-key={name}]")

        # A new cluster refuses transfers until its coordinator has recorded the first placement.
        eventually(lambda: node.cli("cluster", "transfer", "0", "node-1").code == 0, "the placement is known")
        open_page(page, node, "cluster")
        row = page.get_by_label("Partitions").locator("tr[data-key='0']")
        leader = "node-2" if status()["partitions"][0]["leader"] == "node-1" else "node-1"
        press(open_dialog(row, "Leader…", leader=leader), "Transfer")
        eventually(lambda: status()["partitions"][0]["leader"] == leader, "the leader has changed")

        confirm(open_dialog(page, "Replication…", replication="1"), "Change")
        source = eventually(only_host, "one replica is left")
        target = "node-1" if source == "node-3" else "node-3"
        row.get_by_role("button", name="Leader…").wait_for(state="detached")
        press(open_dialog(row, "Move…", source=source, target=target), "Move")
        eventually(lambda: only_host() == target, f"the replica is on {target}")

        press(open_dialog(node_row("node-3"), "Drain…"), "Drain")
        eventually(lambda: not status()["nodes"][2]["keeps"], "node-3 is empty")
        press(open_dialog(node_row("node-3"), "Add…"), "Add")
        eventually(lambda: status()["nodes"][2]["state"] == "active", "node-3 is active")
        dialog = open_dialog(page, "Add a node…", name="<b>")
        press(dialog, "Add")
        wait_for_text(dialog, "'<b>' is not a valid node name")
        press(dialog, "Not now")

        cluster.nodes[2].kill()
        press(open_dialog(node_row("node-3"), "Remove…", force=True), "Remove")
        wait_until_closed(page)
        eventually(lambda: "active" not in [each["state"] for each in status()["nodes"][2:]], "node-3 is removed")


def get(node, path):
    with urlopen(f"http://127.0.0.1:{node.admin}/{path}", timeout=60) as response:
        return json.load(response)
