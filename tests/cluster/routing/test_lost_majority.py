"""Which admin requests wait for nodes that are gone."""

import pytest

from holdfast_cluster.admin.leader_requests import NoLeader, at_leader
from holdfast_cluster.core.routing import router as routing
from tests.waiting import SECONDS_MAX


@pytest.mark.parametrize(
    ("lost", "start_seconds", "waits_for_majority", "waits"),
    [
        (["b", "c"], 0, False, False),
        (["b", "c"], 0, True, True),
        (["b", "c"], 3_600, False, True),
        ([], 0, False, True),
    ],
    ids=["a read", "a change", "during the start", "during a long election"],
)
async def test_only_a_read_gives_up_early(monkeypatch, lost, start_seconds, waits_for_majority, waits):
    monkeypatch.setattr(routing, "LEADERLESS_SECONDS_MAX", 0)
    monkeypatch.setattr(routing, "START_SECONDS", start_seconds)
    router = routing.Router(1, alone=False, lost_majority=lambda partition: lost)
    seconds_max = 3 * routing.RETRY_INTERVAL_SECONDS if waits else SECONDS_MAX
    with pytest.raises(NoLeader) as raised:
        await at_leader(router, 0, "Method", b"", waits_for_majority=waits_for_majority, seconds_max=seconds_max)
    assert isinstance(raised.value.__context__, TimeoutError) == waits
    assert ", ".join(lost) in raised.value.message
