"""Holds back the requests to apps in request-response mode while the partition is about to get another leader.

A change of leader ends the open requests. Such an app can't be asked for their steps, and the next request may reach
another of its processes, which would run them again. So the leader first lets the open requests end.

The hold lapses unless it is renewed, so a transfer that fails or is no longer wanted needs no call to undo it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.invoker.attempt.attempt import WAITING, Attempt

LAPSE_SECONDS = 2.0
"""How long a hold outlasts its last renewal. That spans several passes of the reconciler, and the transfer itself."""
REASON = "requests to it wait for a planned change of the partition's leader"


class RequestHold:
    def __init__(self) -> None:
        self.is_on = False
        self._began_at = 0.0
        self._lapse: asyncio.TimerHandle | None = None
        self._held: dict[Attempt, Callable[[Attempt], None]] = {}

    def renew(self) -> float:
        """Begin or prolong the hold, and return for how many seconds it has lasted."""
        loop = asyncio.get_running_loop()
        if not self.is_on:
            self.is_on, self._began_at = True, loop.time()
        if self._lapse is not None:
            self._lapse.cancel()
        self._lapse = loop.call_later(LAPSE_SECONDS, self._release)
        return loop.time() - self._began_at

    def add(self, attempt: Attempt, resume: Callable[[Attempt], None]) -> None:
        """Call ``resume`` when the hold lapses. The attempt may be over by then."""
        attempt.await_room(REASON)
        self._held[attempt] = resume

    def _release(self) -> None:
        self.is_on, held, self._held = False, self._held, {}
        for attempt, resume in held.items():
            resume(attempt)


def has_open_request(attempt: Attempt) -> bool:
    """Return whether a change of leader would cost a request-response attempt its step."""
    if attempt.phase is WAITING or attempt.resolved is None or not attempt.resolved.deployment.is_request_response:
        return False
    stream = attempt.stream
    return stream is None or not stream.is_parked or bool(stream.allowed_starts())
