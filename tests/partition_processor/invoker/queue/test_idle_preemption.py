"""Idle attempts are suspended when others wait for a slot."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from holdfast_partition_processor.invoker.attempt.attempt import Phase
from holdfast_partition_processor.invoker.queue.idle_preemption import IdlePreemption

SLOTS = 3
QUEUED = 1_000


class Attempt(SimpleNamespace):
    """An open attempt with the fields that preemption reads."""

    def __init__(self, number: int, *, works: bool) -> None:
        super().__init__(
            invocation=SimpleNamespace(id=number.to_bytes(24, "big"), attempt=1, target=SimpleNamespace(service="s")),
            phase=Phase.OPEN, half_closed=False, activity=0, stored_bytes=0, submitted_bytes=0, has_open_step=works,
        )  # fmt: skip


def test_idle_attempts_are_asked_to_suspend_at_the_second_poll() -> None:
    attempts: dict[bytes, Any] = {}
    for number in range(SLOTS + 1):
        attempt = Attempt(number, works=number == SLOTS)
        attempts[attempt.invocation.id] = attempt
    polls: list[Any] = []
    asked: list[Any] = []

    def later(_: float, poll: Any) -> Any:
        polls.append(poll)

    preemption = IdlePreemption(attempts, lambda: QUEUED, lambda: {""}, asked.append, later)
    preemption.on_queued()
    polls.pop()()
    assert asked == [], "they may have started just now"
    polls.pop()()
    assert asked == list(attempts.values())[:SLOTS]
