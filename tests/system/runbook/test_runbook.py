"""The runbook's procedures work as they are written, and no order is lost or charged twice on the way.

Commands and settings come from the text. What the text says only in words, such as "start the node", is done here.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.skips import needs_privileges
from tests.system.runbook.fleet import BACKUP_URL, Fleet, members
from tests.system.runbook.machine import Machine, can_run_machines
from tests.system.runbook.text import Section, sections
from tests.tools import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

NOT_FOLLOWED = {
    "A clock is wrong",
    "Invocations are stranded",
    "Invocations hang",
    "A retry waits for other steps",
    "Invocations are paused or fail",
    "A source makes no progress",
    "A schedule fails",
    "A schedule skips runs",
}
"""These sections repair an app's work or a clock, and involve neither a node's files nor its settings.

tests/system/production/test_troubles.py, tests/cluster/troubles and tests/cluster/admin/test_clocks.py cause and repair
their troubles."""


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    if not can_run_machines():
        needs_privileges("only root can run the nodes as another user, in a mount namespace")
    fleet = Fleet(tmp_path)
    yield fleet
    fleet.close()


def test_each_section_is_followed_here() -> None:
    source = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    assert sections().keys() >= NOT_FOLLOWED
    assert [heading for heading, text in sections().items() if text.strip() and f'"{heading}"' not in source] == []


def empty(*nodes: Machine) -> None:
    for node in nodes:
        node.run("rm -rf /var/lib/holdfast.old")
        node.run(Section("Empty a data directory").blocks[0])
        assert node.run("ls -A /var/lib/private/holdfast") == ""


def lose_disks(*nodes: Machine) -> None:
    for node in nodes:
        node.kill()
        node.run("rm -rf /var/lib/holdfast /var/lib/private")


def check_healthy(fleet: Fleet, node: Machine) -> None:
    fleet.check_orders(node)
    fleet.wait_for_output(node, Section("Any trouble").blocks[0], "no problems found")


def add(fleet: Fleet, first: Machine, number: int) -> Machine:
    node = fleet.install(number)
    node.configure(fleet.local(Section("From one node to three").code('cluster.join = "node-1')))
    node.start()
    first.run(Section("Adding a node").code("cluster add").replace("node-4", node.name))
    fleet.wait_until_ready(node)
    return node


def grow_to_three(fleet: Fleet) -> list[Machine]:
    text, first = Section("From one node to three"), fleet.install(1)
    fleet.start(first)
    fleet.start_worker(first)
    fleet.check_orders(first)
    first.stop()
    first.configure(fleet.local(text.code("cluster.nodes =")))
    fleet.start(first)
    nodes = [first, add(fleet, first, 2), add(fleet, first, 3)]
    fleet.wait_for_output(first, text.code("cluster status"), text.code("no problems"))
    first.stop()
    settings = text.code('cluster.join = "node-2'), text.code("cluster.address =")
    first.configure(*map(fleet.local, settings), without="cluster.nodes")
    fleet.start(first)
    for node in nodes[1:]:
        node.configure(members([each for each in nodes if each is not node]).replace("cluster.nodes", "cluster.join"))
    fleet.start_worker(*nodes)
    check_healthy(fleet, first)
    return nodes


def test_one_node_grows_to_five_that_survive_two_losses_and_shrinks_again(fleet: Fleet) -> None:
    first, *_ = grow_to_three(fleet)
    fleet.scrape()
    fourth, fifth = add(fleet, first, 4), add(fleet, first, 5)
    text = Section("Monitor the new nodes")
    fleet.wait(lambda: fleet.values("sum(holdfast_partition_leading)") in ([2], [3]), "new nodes lead unseen")
    fleet.scrape(text.blocks[0])
    fleet.wait(lambda: fleet.values(text.code("up{")) == [5], "all nodes are scraped")
    fleet.wait(lambda: fleet.values("sum(holdfast_partition_leading)") == [4], "all leaders are seen")
    fleet.wait_for_alert(text.code("Holdfast"), "partition")

    text = Section("How many lost nodes a cluster survives")
    first.run(text.code("cluster configure"))
    for node in (first, fourth):
        node.kill()
        node.configure(text.code("cluster.replication ="))
    fleet.check_orders(fifth)
    fleet.wait_for_alert("HoldfastNodeDown", "instance", "node-1:9070", "node-4:9070")
    fleet.start(first, fourth)

    text = Section("Removing a node")
    drain, remove = text.blocks[0].splitlines()
    first.run(text.code("cluster configure"))
    first.run(drain)
    fourth.stop()
    fleet.wait_for_output(first, "holdfast cluster status", "silent")
    first.run(remove)
    check_healthy(fleet, first)


def test_a_lost_node_returns_and_a_lost_disk_is_replaced(fleet: Fleet) -> None:
    """Follows "A node is lost"."""
    first, second, third = fleet.found_cluster()
    fleet.scrape()
    third.kill()
    fleet.check_orders(first)
    fleet.wait_for_alert("HoldfastNodeDown", "instance", "node-3:9070")
    fleet.start(third)
    fleet.wait_for_alert("HoldfastNodeDown", "instance")

    empty(first)
    fleet.start(first)
    caught_up = Section("Replace a machine or a disk").code("caught up")
    fleet.wait(lambda: first.log.read_text().count(caught_up) >= 5, "four partitions and the public log are copied")
    first.run(Section("A disk is full or slow").blocks[0])
    second.kill()
    fleet.check_orders(first)


@pytest.mark.needs("curl")
def test_no_node_may_be_stopped_while_one_is_frozen(fleet: Fleet) -> None:
    first, second, third = fleet.found_cluster()
    check = Section("Before you stop a node").blocks[0].strip() + " && echo may stop"
    fleet.wait_for_output(fleet.operator, check, "may stop")
    second.send_signal(signal.SIGSTOP)
    fleet.check_orders(first)
    fleet.wait_until_ready(first, third)
    assert "may stop" not in fleet.operator.run(check, may_fail=True)
    second.send_signal(signal.SIGCONT)
    fleet.wait_for_output(fleet.operator, check, "may stop")
    first.stop()
    fleet.check_orders(third)


def test_work_waits_for_a_paused_cluster_and_for_its_app(fleet: Fleet) -> None:
    node, text = fleet.install(1), Section("A paused cluster")
    fleet.start(node)
    fleet.start_worker(node)
    fleet.check_orders(node)
    fleet.scrape("- targets: [node-1:9070]")
    charged = fleet.charged()
    node.run(text.code("cluster pause"))
    fleet.send_order(node)
    fleet.wait_for_alert("HoldfastWarning", "kind", "cluster_paused", state="firing")
    assert len(panel(fleet, "Troubles")) == 1
    assert fleet.charged() == charged

    fleet.worker.stop()
    node.run(text.code("cluster resume"))
    fleet.wait_for_output(node, Section("An app does not answer").code("holdfast"), "no worker")
    fleet.wait(lambda: sum(panel(fleet, "Age of queues")) > 0, "the dashboard shows the waiting call")
    disk = shutil.disk_usage(node.root)
    assert panel(fleet, "Disk use") == [pytest.approx(1 - disk.free / disk.total, abs=0.05)]
    fleet.start_worker(node)
    check_healthy(fleet, node)


def panel(fleet: Fleet, title: str) -> list[float]:
    panels = json.loads((ROOT / "deploy/grafana/holdfast.json").read_text())["panels"]
    [query] = [each["targets"][0]["expr"] for each in panels if each["title"] == title]
    return fleet.values(re.sub(r"\$\w+", ".*", query))


def test_nodes_get_a_new_authority_and_new_addresses(fleet: Fleet) -> None:
    """Follows "Certificates and tokens", and the restarts of a "Rolling upgrade" without changing the release."""
    nodes = first, _, third = fleet.found_cluster()
    fleet.certify("authority new-ca; for n in 1 2 3; do issue new-ca node-$n-peer DNS:node-$n; done")
    for step in (
        "cat /shared/new-ca.crt >> /etc/holdfast/nodes-ca.crt",
        "cp /shared/NAME-peer.{crt,key} /etc/holdfast",
        "cp /shared/new-ca.crt /etc/holdfast/nodes-ca.crt",
    ):
        for node in nodes:
            node.run(step.replace("NAME", node.name))
        fleet.check_orders(first)
    for number, node in enumerate(nodes):
        node.stop()
        fleet.check_orders(nodes[number - 1])
        fleet.start(node)
    first.run(Section("Rolling upgrade").code("finish-upgrade"))

    empty(third)
    third.run("cp -r /var/lib/holdfast.old/* /var/lib/holdfast")
    third.run(Section("Moving a node").code("chown"))
    fleet.give_address(third, 13)
    third.configure(members(nodes))
    fleet.start(third)
    check_healthy(fleet, third)

    for number, node in enumerate(nodes, 21):
        node.stop()
        fleet.give_address(node, number)
    for node in nodes:
        node.configure(members(nodes))
    fleet.start(*nodes)
    fleet.start_worker(*nodes)
    for node in nodes:
        fleet.wait_for_output(first, Section("All addresses have changed").code("holdfast"), node.address)
    check_healthy(fleet, first)


def test_a_lost_quorum_is_noticed_beside_another_cluster_and_recovered(fleet: Fleet) -> None:
    """Follows "A quorum is lost", in a cluster that has grown, so that no node has `cluster.nodes`."""
    nodes = first, second, third = grow_to_three(fleet)
    staging = fleet.install(9)
    fleet.start(staging)
    [example] = Section("Several clusters in one Prometheus", "docs/operations/monitoring.md").blocks
    fleet.scrape(example[example.index("- targets") :].replace("staging:9070", "node-9:9070"))
    first.run("holdfast cluster verify")  # All replicas have all orders, so the recovery must lose none.
    second.kill()
    lose_disks(third)
    fleet.wait_for_alert("HoldfastPartitionWithoutLeader", "holdfast_cluster", "shop", state="firing")

    empty(first, second)
    shutil.copytree(second.root / "var/lib/holdfast.old", first.root / "mnt/node-4")
    first.configure(members([first]), without="cluster.join")
    for node in nodes:
        node.configure('node.cluster = "recovered"', without="node.data_dir")
    printed = first.run(Section("Recover from the surviving disks").blocks[0].strip() + " --yes")
    fleet.start(first)
    for command in re.findall(r"`(holdfast [^`]+)`", printed.partition("next:")[2]):
        first.run(command)
    for node in (second, third):
        first.run(Section("Recover from the surviving disks").code("cluster add").replace("NAME", node.name))
    fleet.start(second, third)
    check_healthy(fleet, third)
    fleet.wait_for_alert("HoldfastPartitionWithoutLeader", "holdfast_cluster")


def test_the_backup_is_verified_and_catches_up(fleet: Fleet) -> None:
    first, *_ = fleet.found_cluster(backs_up=True)
    fleet.scrape()
    fleet.wait_for_alert("HoldfastBackupNotVerified", "job", "holdfast")
    first.run(Section("The backup is not verified").code("backup verify"))
    fleet.wait_for_alert("HoldfastBackupNotVerified", "job")

    text = Section("The backup is behind")
    first.run("chmod 0 /mnt/backups")
    fleet.check_orders(first)
    fleet.wait_for_alert("HoldfastBackupBehind", "job", "holdfast")
    fleet.wait(lambda: sum(panel(fleet, "Age of the backup")) > 5, "the dashboard shows the lag")
    fleet.wait_for_output(first, text.code("backup status"), "Permission denied")
    first.run("chmod 755 /mnt/backups")
    first.run(text.code("backup now"))
    first.run(text.code("backup verify"))
    fleet.wait_for_alert("HoldfastBackupBehind", "job")
    check_healthy(fleet, first)


def start_without_disks(fleet: Fleet, nodes: list[Machine]) -> str:
    """Return the first archive that the nodes' error names."""
    nodes[0].run("holdfast backup now")
    lose_disks(*nodes)
    for node in nodes:
        node.start()
    for node in nodes:
        fleet.wait_for_output(node, "holdfast cluster status", f"{BACKUP_URL}/")
    return re.findall(rf"{BACKUP_URL}/[\w-]+", nodes[0].run("holdfast cluster status", may_fail=True))[0]


def test_the_backup_is_restored_after_all_disks_are_lost(fleet: Fleet) -> None:
    nodes = first, *others = fleet.found_cluster(backs_up=True)
    text = Section("Restore a backup", "docs/operations/backup.md")
    for clear in (empty, lose_disks):  # The second leaves a machine on which the unit has never run.
        archive = start_without_disks(fleet, nodes)
        clear(*nodes)
        first.run(text.blocks[0].replace("s3://backups/holdfast", archive))
        fleet.start(first)
        fleet.start(*others)
        first.run(text.code("cluster resume"))
        check_healthy(fleet, first)

    start_without_disks(fleet, nodes)
    first.run(Section("All disks are lost").code("accept-fresh-start"))
    fleet.wait_until_ready(*nodes)
    fleet.wait_for_output(first, "holdfast cluster status", "no problems found")


def test_the_backup_is_restored_after_the_first_node_was_replaced(fleet: Fleet) -> None:
    first, second, third = fleet.found_cluster(backs_up=True)
    text, restoring = Section("Removing a node"), Section("Restore a backup", "docs/operations/backup.md")
    lose_disks(first)
    fourth = fleet.install(4)
    fleet.enable_backup(fourth)
    fourth.configure(members([second, third]).replace("cluster.nodes", "cluster.join"))
    fourth.start()
    second.run(Section("Adding a node").code("cluster add"))
    fleet.wait_until_ready(fourth)
    fleet.wait_for_output(second, "holdfast cluster status", "silent")
    second.run(f"holdfast cluster {text.code('remove --force')} node-1 --yes")
    check_healthy(fleet, second)
    second.run("holdfast backup now")

    nodes = [second, third, fourth]
    lose_disks(*nodes)
    restore = restoring.blocks[0].replace("s3://backups/holdfast", BACKUP_URL)
    assert "sorts first, node-1" in second.run(restore, may_fail=True)
    for node in nodes:
        node.configure(fleet.local(text.code("cluster.nodes =")), without="cluster.join")
    second.run(restore)
    fleet.start(second)
    fleet.start(third, fourth)
    second.run(restoring.code("cluster resume"))
    check_healthy(fleet, second)
