"""A volume that fills steadily is announced in time. Bursts, copies and a cluster's first day are not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from holdfast_cluster.core.troubles import space_forecast
from holdfast_cluster.core.troubles.space_forecast import SpaceForecast
from holdfast_cluster.node.troubles.filling_disk import CHECKS_PER_SAMPLE, FillingDisk
from holdfast_log.node.space import SpaceReading
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.chunked_table import chunks_of
from holdfast_proto import admin_pb2 as pb
from tests.log.cluster import Cluster

GB, HOUR = 10**9, 3_600
STEP_SECONDS = 100


@pytest.fixture(autouse=True)
def fewer_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_forecast, "SAMPLE_SECONDS", STEP_SECONDS)


def forecasts(room_at: Callable[[float], float], hours: float) -> dict[float, float]:
    """Return the predicted hours by the hour of each prediction, given the room in GB by the hour."""
    forecast, found = SpaceForecast(), {}
    for second in range(0, int(hours * HOUR), STEP_SECONDS):
        forecast.add(int(room_at(second / HOUR) * GB))
        if forecast.seconds_left is not None:
            found[second / HOUR] = forecast.seconds_left / HOUR
    return found


def sawtooth(hour: float) -> float:
    return 0.3 * (hour * 7 % 1)


def test_steady_growth_is_announced_a_day_ahead_and_stays_announced() -> None:
    found = forecasts(lambda hour: 60 - hour - sawtooth(hour), hours=45)
    first = min(found)
    assert 35 < first < 39
    assert found[first] == pytest.approx(60 - first, rel=0.2)
    assert len(found) == pytest.approx((45 - first) * HOUR / STEP_SECONDS, abs=1)


def test_growth_that_pauses_each_night_is_announced() -> None:
    assert min(forecasts(lambda hour: 48 - 12 * (hour // 24) - min(12, hour % 24), hours=80)) < 80


def test_fast_growth_after_a_quiet_time_is_announced_within_minutes() -> None:
    assert min(forecasts(lambda hour: 10 - 20 * max(0, hour - 7), hours=7.5)) < 7.25


def test_the_forecast_ends_when_the_volume_is_enlarged() -> None:
    assert 8 - 0.1 < max(forecasts(lambda hour: 12 - hour + 100 * (hour >= 8), hours=16)) < 8


def test_a_node_reports_growing_files_but_not_growing_segments() -> None:
    def troubles(*, segments_share: int) -> list[int]:
        log = Cluster(["a"]).nodes["a"].log
        filling = FillingDisk(log)
        for check in range(7 * CHECKS_PER_SAMPLE):
            grown = check * GB // 20
            log.space.on_check(SpaceReading(99 * GB, 0, GB, 9 * GB - grown, 0, segments_share * grown))
        return [each.kind for each in filling.find()]

    assert troubles(segments_share=0) == [pb.Trouble.DISK_FILLING]
    assert troubles(segments_share=1) == []


@pytest.mark.parametrize(
    ("shares", "named"),
    [
        ({"invocations": 6, "timers": 1, chunks_of(t.JOURNAL).name: 3}, "(journal_retention)"),
        ({"invocations": 8, "timers": 2}, "(idempotency_retention, workflow_completion_retention)"),
        ({"invocations": 2, "events_kept": 8}, "Event)"),
        ({"invocations": 2, "state": 8}, "ttl)"),
        ({"invocations": 1}, "minutes"),
    ],
    ids=["journals", "keys", "events", "state", "other files"],
)
def test_the_warning_names_the_retention_of_what_grows(shares: dict[str, int], named: str) -> None:
    log = Cluster(["a"]).nodes["a"].log
    filling, sizes = FillingDisk(log), Counter({"journal_values": 50 * GB})
    filling.table_bytes = lambda: sizes
    for check in range(7 * CHECKS_PER_SAMPLE):
        sizes.update({name: share * GB // 200 for name, share in shares.items()})
        log.space.on_check(SpaceReading(99 * GB, 0, GB, 9 * GB - check * GB // 20, 0, 0))
    [trouble] = filling.find()
    assert trouble.reason.endswith(named)


@pytest.mark.parametrize(
    "room_at",
    [
        pytest.param(lambda hour: 0.5 - 0.3 * (hour * 12 % 1), id="copies"),
        pytest.param(lambda hour: 10 - 0.01 * hour - 8 * (hour > 7), id="a burst"),
        pytest.param(lambda hour: 20 - 10 * min(max(0, hour - 7), 0.3), id="a short import"),
        pytest.param(lambda hour: 32 - min(hour, 24), id="a young cluster"),
    ],
)
def test_growth_that_ends_in_time_is_not_announced(room_at: Callable[[float], float]) -> None:
    assert not forecasts(room_at, hours=36)
