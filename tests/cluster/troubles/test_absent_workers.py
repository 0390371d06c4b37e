"""A version without workers is no trouble while they first connect, and an error once calls have waited for long."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_cluster.core.troubles.attention import Attention
from holdfast_cluster.core.troubles.kinds import severity_name
from holdfast_cluster.core.troubles.listing import TroubleLog
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.model.command import VersionUse
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.cluster.troubles.test_activity import CATALOG, version


class Release:
    """A version that has just been registered, and has no session yet."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._seconds, self.health, self.queues = 10**9, EndpointHealth(), []
        monkeypatch.setattr(
            "holdfast_proto.system.wall_clock.time", SimpleNamespace(time_ns=lambda: self._seconds * 10**9)
        )
        self.catalog = CATALOG
        self._attention = Attention(
            "n1",
            log=TroubleLog(str),
            workers_grace_ms=10_000,
            catalog=lambda: self.catalog,
            processors={},
            stalled={},
            invokers={0: SimpleNamespace(unreachable_queues=lambda: self.queues)},
            movers={},
            admission=SimpleNamespace(overloaded=tuple),
            endpoints=SimpleNamespace(health=lambda _: self.health),
            sources=tuple,
            blockages=tuple,
            of_node=list,
        )
        self._attention.catalog_changed()
        self.health.unreachable("no worker")

    def after(self, seconds: int) -> list[str]:
        self._seconds += seconds
        return [severity_name(each) for each in self._attention.troubles()]


def test_only_the_first_worker_gets_time_to_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    release = Release(monkeypatch)
    assert release.after(20) == []
    release.health.reached()
    release.health.lost()
    release.health.unreachable("no worker")
    assert release.after(4) == ["warning"]


def test_no_workers_are_an_error_only_when_calls_have_waited_longer_than_a_start(monkeypatch) -> None:
    release = Release(monkeypatch)
    assert release.after(30) == release.after(3_600) == ["warning"]
    release.queues.append(
        SimpleNamespace(deployment=CATALOG.deployments["dp_2"], length=1, oldest_ms=wall_clock_ms() + 1_000)
    )
    assert release.after(1) == release.after(119) == ["warning"]
    assert release.after(1) == ["error"]
    release.queues.clear()
    assert release.after(1) == ["warning"]


@pytest.mark.parametrize(
    ("vacant_ms", "waited_ms", "severity"),
    [(296_000, 296_000, "error"), (296_000, 0, "warning"), (0, 296_000, "warning")],
)
def test_a_new_leader_knows_how_long_calls_have_lacked_workers(vacant_ms, waited_ms, severity, monkeypatch) -> None:
    release = Release(monkeypatch)
    vacant = replace(version(2), use=VersionUse(vacant_since_ms=wall_clock_ms() - vacant_ms))
    release.catalog = Catalog.of([vacant])
    release.queues.append(SimpleNamespace(deployment=vacant, length=1, oldest_ms=wall_clock_ms() - waited_ms))
    assert release.after(5) == [severity]
