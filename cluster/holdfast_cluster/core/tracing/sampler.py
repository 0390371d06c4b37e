"""Decides which calls start a trace."""

from __future__ import annotations

import math
from random import Random

from holdfast_partition_processor.model.telemetry.trace import SAMPLED, TraceContext

NEVER = 1 << 62


class Sampler:
    """Samples the calls that have no trace context.

    It is consulted for every call, so it draws the number of calls to skip rather than a random number for each. Its
    trace ids are chosen so that programs that sample by trace id with the same ratio agree with it.
    """

    def __init__(self, ratio: float, random: Random | None = None) -> None:
        self._ratio = ratio
        self._bound = int(ratio * (1 << 64))
        self._random = random or Random()
        self.left = 0
        """The number of calls to skip before the next sampled one."""
        self._draw()

    def samples(self) -> bool:
        """Return whether to sample this call. Once it is True, it stays True until `start` is called."""
        if self.left:
            self.left -= 1
            return False
        return True

    def start(self) -> TraceContext:
        """Return the context of a new trace and its first span."""
        self._draw()
        trace_id = self._random.randbytes(8) + self._random.randrange(max(1, self._bound)).to_bytes(8, "big")
        return TraceContext(trace_id, self.span_id(), SAMPLED)

    def takes(self, trace_id: bytes) -> bool:
        """Return whether the ratio samples a trace that another program started, judging by its id."""
        return int.from_bytes(trace_id[8:], "big") < self._bound

    def span_id(self) -> bytes:
        return self._random.randrange(1, 1 << 64).to_bytes(8, "big")

    def _draw(self) -> None:
        if self._ratio >= 1:
            self.left = 0
        elif self._ratio <= 0:
            self.left = NEVER
        else:
            drawn = math.log(1.0 - self._random.random()) / math.log1p(-self._ratio)
            self.left = int(min(drawn, NEVER))
