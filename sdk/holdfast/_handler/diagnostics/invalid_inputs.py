"""Logs the invocations that fail for their input while nobody waits for that answer, as after a send or a schedule."""

from __future__ import annotations

from holdfast._handler.attempt.invocation import Invocation
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.system.log_throttle import LogThrottle

logger = SdkLogger()


class InvalidInputLog:
    """A record leaves out the reason, which may quote the input."""

    def __init__(self) -> None:
        self._throttle = LogThrottle()

    def report(self, handler: str, invocation: Invocation, now_ms: int) -> None:
        others = self._throttle.admit(handler, now_ms)
        if others is None:
            return
        logger.error(
            "%s (%s) has failed with 400, because its input is not valid, and nobody waits for that answer%s. "
            "The invocation's recorded failure says what does not fit",
            handler,
            invocation.id,
            others,
        )
