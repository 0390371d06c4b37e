"""A version without workers is a trouble only if it still has invocations after its handover."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast_cluster.admin.deployments import workers
from holdfast_partition_processor.model.command import Deployment, VersionUse
from holdfast_proto import admin_pb2 as pb

VACANT_SINCE_SECONDS, HANDOVER_SECONDS, SCAN_SECONDS = 1_000, 30, 2


class Cluster:
    """One vacant version with four invocations. A scan is so slow that its result outlasts the handover."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.invocations, self.scans = VACANT_SINCE_SECONDS, 4, 0
        monkeypatch.setattr(workers, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(workers, "wall_clock_ms", lambda: self.now * 1000)
        use = VersionUse(vacant_since_ms=VACANT_SINCE_SECONDS * 1000)
        node = SimpleNamespace(
            catalog=SimpleNamespace(deployments={"dp": Deployment("dp", "v1", 0, "", 1, 1, (), use=use)}, services={}),
            router=SimpleNamespace(partitions=1, is_led=lambda _: True),
        )
        self.versions = workers.WorkerlessVersions(node, self, HANDOVER_SECONDS * 1000)

    async def count(self, deployments: list[Deployment]) -> list[int]:
        self.now += SCAN_SECONDS
        self.scans += 1
        return [self.invocations]

    async def reported_after(self, seconds: int) -> list[int]:
        self.now = VACANT_SINCE_SECONDS + seconds
        return [each.invocations for each in self.versions.add_to([], await self.versions.count())]


async def test_invocations_that_have_moved_since_the_last_scan_are_no_trouble(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    assert await cluster.reported_after(1) == []
    cluster.invocations = 0
    assert await cluster.reported_after(HANDOVER_SECONDS + 1) == []


async def test_a_scan_that_began_during_the_handover_raises_no_trouble(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await Cluster(monkeypatch).reported_after(HANDOVER_SECONDS - 1) == []


async def test_invocations_that_stay_are_reported_at_once_after_one_more_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    assert await cluster.reported_after(1) == []
    assert await cluster.reported_after(HANDOVER_SECONDS) == [4]
    assert await cluster.reported_after(HANDOVER_SECONDS + 5) == [4]
    assert cluster.scans == 2


async def test_earlier_failures_on_a_version_do_not_hide_that_it_has_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch)
    cluster.now += HANDOVER_SECONDS
    failures = pb.Trouble(kind=pb.Trouble.MOSTLY_FAILING, deployment_id="dp", invocations=10)
    assert cluster.versions.add_to([failures], await cluster.versions.count())[-1].kind == pb.Trouble.UNREACHABLE
