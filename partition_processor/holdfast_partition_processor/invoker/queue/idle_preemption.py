"""Frees slots for queued attempts by asking idle attempts to suspend.

A caller holds its slot while it waits for its callee. If all slots are taken and the callees are queued, nothing would
progress until the callers' inactivity timeouts. So idle attempts are asked to suspend, the oldest first and at most one
for each queued attempt. They are replayed when their results have arrived.

``half_close`` sends the request to suspend.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from holdfast_log.runtime.scheduler import Timer
from holdfast_partition_processor.invoker.attempt.attempt import Attempt, Phase
from holdfast_proto.names.namespaces import namespace_of

POLL_INTERVAL_SECONDS = 0.05
"""An attempt without activity between two polls counts as idle."""


class IdlePreemption:
    """Polls the attempts that hold a slot while others are queued.

    ``crowded`` returns the namespaces that lack slots. The attempts of others are left alone.
    """

    def __init__(
        self,
        active: Mapping[bytes, Attempt],
        queued: Callable[[], int],
        crowded: Callable[[], set[str]],
        half_close: Callable[[Attempt], None],
        later: Callable[[float, Callable[[], None]], Timer],
    ) -> None:
        self._active = active
        self._queued = queued
        self._crowded = crowded
        self._half_close = half_close
        self._later = later
        self._timer: Timer | None = None
        # Attempt number, activity and stored bytes at the last poll.
        self._seen: dict[bytes, tuple[int, int, int]] = {}

    def on_queued(self) -> None:
        """Start polling, because an attempt was queued."""
        if self._timer is None:
            self._timer = self._later(POLL_INTERVAL_SECONDS, self._poll)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _poll(self) -> None:
        self._timer = None
        queued = self._queued()
        if not queued:
            self._seen = {}
            return
        self.on_queued()
        if crowded := self._crowded():
            self._preempt(queued, crowded)

    def _preempt(self, wanted: int, namespaces: set[str]) -> None:
        """Ask up to ``wanted`` attempts that have had no activity since the previous poll to suspend."""
        seen, self._seen = self._seen, {}
        for attempt in list(self._active.values()):
            if wanted and _may_be_idle(attempt) and namespace_of(attempt.invocation.target.service) in namespaces:
                state = (attempt.invocation.attempt, attempt.activity, attempt.stored_bytes)
                if seen.get(attempt.invocation.id) == state:
                    self._half_close(attempt)
                    wanted -= 1
                else:
                    self._seen[attempt.invocation.id] = state


def _may_be_idle(attempt: Attempt) -> bool:
    """Return whether the attempt is open, all its frames are stored, and none of its steps runs."""
    return (
        attempt.phase is Phase.OPEN
        and not attempt.half_closed
        and attempt.stored_bytes == attempt.submitted_bytes
        and not attempt.has_open_step
    )
