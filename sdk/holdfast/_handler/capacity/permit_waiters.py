"""The threads of one ``def`` handler that only wait for the permits of their steps.

Such a handler can't be suspended, because its requests for permits belong to its attempt. When other handlers need
threads, its thread *steps aside*: it counts here instead of among the `WorkerThreads`, and needs a place there again
before the handler or its step continues. Each handler has its own pool, so a slow limit holds up no other handler.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from time import monotonic

PERMIT_WAITERS_MAX = 1_000
"""Bounds the memory of the threads. Further calls wait at the nodes."""
THREAD_LIMIT_DIVISOR = 8
"""Where the system limits threads, most of them must be left to steps, libraries and other processes."""
CGROUP_LIMITS = (Path("/sys/fs/cgroup/pids.max"), Path("/sys/fs/cgroup/pids/pids.max"))


def _thread_limits() -> list[int]:
    """Return the limits that the user's account and the container set, if they do."""
    if sys.platform != "linux":
        return []
    import resource

    texts = [path.read_text().strip() for path in CGROUP_LIMITS if os.access(path, os.R_OK)]
    limits = [resource.getrlimit(resource.RLIMIT_NPROC)[0], *(int(text) for text in texts if text.isdigit())]
    return [each for each in limits if each > 0]


class PermitWaiters:
    """Implements `Pool`."""

    waiting = 0

    def __init__(self) -> None:
        self.size = min([PERMIT_WAITERS_MAX, *(max(1, each // THREAD_LIMIT_DIVISOR) for each in _thread_limits())])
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
