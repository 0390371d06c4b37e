"""The order in which queued attempts of different priorities and fairness keys start."""

from __future__ import annotations

from holdfast_partition_processor.invoker.queue.fair_queue import FairQueue


def test_the_queue_of_a_service_is_ordered_like_the_queue_of_a_limit() -> None:
    line = FairQueue()
    for key, priority in [("low", 4), *[("big", 3)] * 12, ("small", 3), ("urgent", 2)]:
        line.add(key, priority, key)
    order = [line.take() for _ in range(15)]
    assert order == ["urgent", "big", "small", *["big"] * 6, "low", *["big"] * 5]
    assert not line
