"""Room for a line of attempts is made by those that have a place and only wait."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from holdfast_partition_processor.invoker.attempt import Phase
from holdfast_partition_processor.invoker.attempt_queue import FairQueue
from holdfast_partition_processor.invoker.idle_preemption import IdlePreemption
from holdfast_partition_processor.model.flow import Flow

PLACES = 3
IN_LINE = 1_000


class Attempt(SimpleNamespace):
    """One that only waits, as far as it is looked at."""

    def __init__(self, number: int, *, works: bool) -> None:
        super().__init__(
            invocation=SimpleNamespace(id=number.to_bytes(24, "big"), attempt=1),
            phase=Phase.OPEN, half_closed=False, activity=0, stored_bytes=0, submitted_bytes=0, has_open_step=works,
        )  # fmt: skip


def test_those_that_only_wait_are_asked_to_leave() -> None:
    attempts: dict[bytes, Any] = {}
    for number in range(PLACES + 1):
        attempt = Attempt(number, works=number == PLACES)
        attempts[attempt.invocation.id] = attempt
    looks: list[Any] = []
    asked: list[Any] = []

    def later(_: float, look: Any) -> Any:
        looks.append(look)

    crowding = IdlePreemption(attempts, lambda: IN_LINE, lambda: True, asked.append, later)
    crowding.on_queued()
    looks.pop()()
    assert asked == [], "they may have just come"
    looks.pop()()
    assert asked == list(attempts.values())[:PLACES]


def test_the_line_of_a_service_is_ordered_like_the_queue_of_a_limit() -> None:
    line = FairQueue()
    for key, priority in [("low", 4), *[("big", 3)] * 12, ("small", 3), ("urgent", 2)]:
        invocation = SimpleNamespace(target=SimpleNamespace(service="worker"), flow=Flow((), priority, key))
        line.add(SimpleNamespace(invocation=invocation))
    order = [line.take().invocation.flow.key for _ in range(15)]
    assert order == ["urgent", "big", "small", *["big"] * 6, "low", *["big"] * 5]
    assert not line
