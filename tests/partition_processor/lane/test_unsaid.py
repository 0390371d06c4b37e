"""What calls say goes into the log whole and in order, in commands of a bounded size."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from holdfast_partition_processor.lane import unsaid
from holdfast_partition_processor.lane.lane_call import NOBODY, LaneCall
from holdfast_partition_processor.model.command import StoredFrame


@pytest.mark.parametrize("seed", range(5))
def test_nothing_is_lost_mixed_or_too_large(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsaid, "COMMAND_BYTES_MAX", 100)
    rng, plans, waiting, said = Random(seed), [Mock(), Mock()], unsaid.Unsaid(8), []
    for _ in range(60):
        plan, count = rng.choice([*plans, *plans[:1] * 5]), rng.choice((1, 2, 3, 20))
        calls = [LaneCall(rng.randbytes(24), plan, b"", b"", NOBODY) for _ in range(count)]
        did = [(StoredFrame(1, bytes(rng.randrange(30))),) * rng.randrange(2) for _ in calls]
        values = [rng.randbytes(rng.choice((0, 1, 1, 1, 40, 150))) for _ in calls]
        waiting.add(calls, did, values)
        said += [
            (plan.resolved.deployment.id, *each) for each in zip([call.id for call in calls], did, values, strict=True)
        ]
    found = []
    for command in [portion.end_many() for portion in waiting]:
        count, did = len(command.values), command.did or [()] * len(command.values)
        size = sum(map(len, command.values)) + sum(len(frame.body) for frames in did for frame in frames)
        assert count <= 8
        assert size <= 100 or count == 1
        found += [
            (command.deployment, command.ids[24 * n : 24 * n + 24], did[n], command.values[n]) for n in range(count)
        ]
    assert found == said
    assert len(waiting) < len(said) / 1.5
