"""Times a wait that `wait_table` limits."""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable


class TimeLimit:
    """It uses the event loop's clock, because that of the test engine stands still while a step runs."""

    __slots__ = ("_timer", "has_passed")

    def __init__(self, loop: AbstractEventLoop, seconds: float, on_passed: Callable[[], None]) -> None:
        self.has_passed = False
        self._timer = loop.call_later(seconds, self._pass, on_passed)

    def _pass(self, on_passed: Callable[[], None]) -> None:
        self.has_passed = True
        on_passed()

    def cancel(self) -> None:
        self._timer.cancel()
