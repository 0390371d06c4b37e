"""The reason that is reported when a trimmed log still has entries."""

from __future__ import annotations

import pytest

from holdfast_cluster.admin.cluster.maintenance import explain_retained_entries
from holdfast_proto import admin_pb2 as pb


@pytest.mark.parametrize(
    ("first", "snapshot", "last", "up_to", "slowest", "why"),
    [
        (101, 100, 100, 100, "b", ""),
        (101, 100, 120, 120, "b", "the newest snapshot ends at 100"),
        (81, 100, 120, 80, "b", "b has the log only up to 80"),
        (51, 100, 120, 50, "", "the request was limited to entries up to 50"),
    ],
)
def test_the_reason_for_remaining_entries_is_reported(
    first: int, snapshot: int, last: int, up_to: int, slowest: str, why: str
) -> None:
    trimmed = pb.ReplicaTrim(first_index=first, snapshot_index=snapshot, last_index=last)
    assert explain_retained_entries(trimmed, up_to, slowest) == why
