"""A token that sees no troubles of nodes is told when they stop its work."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto import admin_pb2 as pb

FULL, HUNG = pb.Trouble.DISK_FULL, pb.Trouble.DISK_HUNG


@pytest.mark.parametrize(
    ("causes", "down", "is_outage"),
    [
        ({}, "n3", False),
        ({"n1": FULL}, "", False),
        ({"n1": FULL}, "n3", True),
        ({"n1": FULL, "n2": HUNG}, "", True),
        ({"cluster": pb.Trouble.NO_LEADER}, "", True),
    ],
)
async def test_a_limited_token_gets_one_error_without_details(causes: Any, down: str, is_outage: bool) -> None:
    troubles = [pb.Trouble(kind=kind, subject=name, nodes=[name], since_ms=1) for name, kind in causes.items()]
    replicas = [pb.Replica(node=name, voter=True, alive=name != down) for name in ("n1", "n2", "n3")]

    async def complete() -> Any:
        return (troubles, []), pb.ClusterStatus(partitions=2 * [pb.Partition(replicas=replicas)])

    admin: Any = SimpleNamespace(
        troubles=SimpleNamespace(complete=complete), _node=SimpleNamespace(catalog=Catalog.of(()))
    )
    request, team = pb.ListTroublesRequest(), replace(ANYONE, services=frozenset({"shop"}))
    shown = await AdminServicer.ListTroubles.implementation(admin, request, team)
    expected = [(pb.Trouble.CLUSTER_UNAVAILABLE, pb.Finding.ERROR)] if is_outage else []
    assert [(each.kind, each.severity) for each in shown.troubles] == expected
    assert "n1" not in str(shown)
    assert list((await AdminServicer.ListTroubles.implementation(admin, request, ANYONE)).troubles) == troubles
