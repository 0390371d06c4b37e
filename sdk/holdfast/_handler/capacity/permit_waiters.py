"""The threads of one ``def`` handler that only wait for the permits of their steps.

Such a handler can't be suspended, because its requests for permits belong to its attempt. When other handlers need
threads, its thread *steps aside*: it counts here instead of among the `WorkerThreads`, and needs a place there again
before the handler or its step continues. Each handler has its own pool, so a slow limit holds up no other handler.
"""

from __future__ import annotations

from time import monotonic

PERMIT_WAITERS_MAX = 256
"""Waiting threads cost little memory, but containers limit their number. Further calls wait at the nodes."""


class PermitWaiters:
    """Implements `Pool`."""

    waiting = 0

    def __init__(self) -> None:
        self.size = PERMIT_WAITERS_MAX
        self.ended = 0
        self.held_seconds = 0.0
        self._since: dict[object, float] = {}

    @property
    def shortage(self) -> str:
        return f"{self.size} calls of this def handler wait for the limits of their steps"

    @property
    def free(self) -> int:
        return self.size - len(self._since)

    def add(self, job: object) -> None:
        self._since[job] = monotonic()

    def remove(self, job: object) -> None:
        self.held_seconds += monotonic() - self._since.pop(job)
        self.ended += 1
