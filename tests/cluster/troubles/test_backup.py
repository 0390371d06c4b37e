"""The backup is a trouble when a node reports a failure, and not when a partition changes its leader."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast_cluster.admin.cluster.backup import BackupAdmin
from holdfast_cluster.admin.troubles.collection import Listing, Reports, TroubleList
from holdfast_cluster.cli.cluster import backup as commands
from holdfast_proto import admin_pb2 as pb
from tests.cluster.real_node import run_cli


@pytest.mark.parametrize(
    ("of_upload", "of_record", "leader", "reasons"),
    [
        ("", "", "n1", []),
        ("denied", "", "n1", ["partition 1: denied"]),
        ("denied", "late", "", ["partition 1: denied"]),
        ("", "late", "n1", ["late"]),
        ("", "late", "", []),
    ],
)
async def test_a_partition_on_which_no_node_reports_neither_raises_nor_hides_a_trouble(
    of_upload, of_record, leader, reasons
):
    node = Mock(router=Mock(partitions=2))
    group = pb.BackupGroup(name="partition 1", number=1, node="n1", problem=of_upload)
    backups = BackupAdmin(node, None, 0)
    backups._reports = AsyncMock(
        return_value={"n1": pb.BackupStatus(enabled=True, url="file:///b", groups=[group], problem=of_record)}
    )
    troubles = TroubleList(
        node,
        attention=Mock(),
        meter=Mock(),
        workerless=Mock(),
        survey=AsyncMock(return_value=(pb.ClusterStatus(partitions=[pb.Partition(leader=leader)]), [])),
        backup=backups.failures,
        stuck_after_ms=1,
    )
    troubles._reports_with_counts = AsyncMock(return_value=Reports([], [], {}, []))
    troubles._listing = Listing

    listing, _ = await troubles.complete()
    assert [each.reason for each in listing.troubles] == reasons
    assert (await backups.status()).problem, "the status calls no backup healthy that it could not check"


@pytest.mark.parametrize(("seconds", "code"), [(60, 0), (0, 1)])
def test_a_command_waits_for_the_next_leader_before_it_calls_the_backup_failing(seconds, code, monkeypatch):
    times = {"enabled": True, "restorable_from_ms": 1, "restorable_until_ms": 2}
    changing = pb.BackupStatus(**times, groups=[{"name": "partition 0"}], problem="it has no leader")
    settled = pb.BackupStatus(**times, groups=[{"name": "partition 0", "node": "n2"}])
    node = Mock(rpc=Mock(side_effect=[changing, settled]))
    monkeypatch.setattr(commands, "connect", lambda address: nullcontext(node))
    monkeypatch.setattr(commands, "LEADER_SECONDS_MAX", seconds)
    assert run_cli("backup", "status").code == code
