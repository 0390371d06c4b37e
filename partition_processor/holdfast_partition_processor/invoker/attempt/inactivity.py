"""Enforces the inactivity and abort timeouts: asks an inactive attempt to suspend, and fails one that does not.

Time is counted in ticks, not read from a clock, so that a period in which this process did not run (paused, overloaded)
is not held against the endpoints.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from holdfast_partition_processor.invoker.attempt.attempt import OPEN, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_failure import Failed, from_inactivity

SEARCH_AFTER_MS = 1_000
"""A permit holder's queued callee is searched for after this much inactivity, and whenever it has doubled."""


class InactivityMonitor:
    """Checks ``attempts`` at each tick, and then calls ``on_tick``.

    ``find_queued_call`` is for a permit holder that may be waiting for a queued call; see `limits.queued_calls`."""

    def __init__(
        self,
        attempts: Mapping[bytes, Attempt],
        tick_seconds: float,
        half_close: Callable[[Attempt], None],
        fail: Callable[[Attempt, Failed], None],
        find_queued_call: Callable[[Attempt], None],
        on_tick: Callable[[], None],
    ) -> None:
        self.now_ms = 0
        """The clock of `Attempt.quiet_since_ms`."""
        self._attempts = attempts
        self._tick_seconds = tick_seconds
        self._half_close = half_close
        self._fail = fail
        self._find_queued_call = find_queued_call
        self._on_tick = on_tick
        self._next_search_ms: dict[Attempt, int] = {}  # The length of inactivity at which to search again.
        self._loop = asyncio.get_running_loop()
        self._ticker = self._loop.call_later(tick_seconds, self._tick)

    def close(self) -> None:
        self._ticker.cancel()

    def _tick(self) -> None:
        late = self._loop.time() - self._ticker.when()
        self._ticker = self._loop.call_later(self._tick_seconds, self._tick)
        if late >= self._tick_seconds:
            return  # This process did not run; what the endpoints sent meanwhile is still to be read.
        self.now_ms += int(self._tick_seconds * 1000)
        for attempt in list(self._attempts.values()):
            if attempt.phase is OPEN and attempt.stream is not None:
                assert attempt.reader is not None
                attempt.stream.wire.settle()
                attempt.reader.allow_awaiting()
                self._check(attempt)
        self._next_search_ms = {each: ms for each, ms in self._next_search_ms.items() if each.phase is OPEN}
        self._on_tick()

    def _check(self, attempt: Attempt) -> None:
        """Act on an inactive attempt: fail it, ask it to suspend, or search for a queued call that it waits for."""
        assert attempt.resolved is not None
        if attempt.stored_bytes < attempt.submitted_bytes or (attempt.is_parked and not attempt.must_suspend):
            attempt.excuse_silence(self.now_ms)  # The endpoint is waiting for the node.
            return
        if (session := attempt.session) is not None and session.is_held_up and not attempt.must_suspend:
            attempt.excuse_silence(self.now_ms)  # A step keeps its process from sending heartbeats.
            return
        if session is not None and session.is_backed_up and not attempt.must_suspend:
            # Only this tick is excused. Otherwise occasional large messages would hide a stuck handler forever.
            attempt.excuse_silence(attempt.quiet_since_ms + int(self._tick_seconds * 1000))
            return
        settings = attempt.resolved.settings
        quiet_ms = self.now_ms - attempt.quiet_since_ms
        if attempt.half_closed:
            if quiet_ms >= settings.abort_timeout_ms:
                self._fail(attempt, from_inactivity(quiet_ms, settings))
        elif quiet_ms >= settings.inactivity_timeout_ms:
            self._half_close(attempt)
        elif attempt.invocation.permits_held and attempt.may_await_call and not attempt.has_open_step:
            if 2 * quiet_ms < self._next_search_ms.get(attempt, 0):
                del self._next_search_ms[attempt]  # The attempt has been active since the previous search.
            if quiet_ms >= max(SEARCH_AFTER_MS, self._next_search_ms.get(attempt, 0)):
                self._next_search_ms[attempt] = 2 * quiet_ms
                self._find_queued_call(attempt)
