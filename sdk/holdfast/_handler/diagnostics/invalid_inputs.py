"""Logs the invocations that fail for their input while nobody waits for that answer, as after a send or a schedule."""

from __future__ import annotations

from collections import Counter

from holdfast._handler.attempt.invocation import Invocation
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

INTERVAL_MS = 60_000
"""Each handler gets at most one record in this time, since one faulty sender can fail any number of calls."""


class InvalidInputLog:
    """A record leaves out the reason, which may quote the input."""

    def __init__(self) -> None:
        self._logged_at_ms: dict[str, int] = {}
        self._unlogged = Counter[str]()

    def report(self, handler: str, invocation: Invocation, now_ms: int) -> None:
        if handler in self._logged_at_ms and now_ms - self._logged_at_ms[handler] < INTERVAL_MS:
            self._unlogged[handler] += 1
            return
        self._logged_at_ms[handler] = now_ms
        others = self._unlogged.pop(handler, 0)
        logger.error(
            "%s (%s) has failed with 400, because its input is not valid, and nobody waits for that answer%s. "
            "The invocation's recorded failure says what does not fit",
            handler,
            invocation.id,
            f" (as did {others} more since the last such message)" if others else "",
        )
