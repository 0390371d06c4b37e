"""Answers the nodes that ask when the threads of timed-out or killed steps have ended, and keep their permits so long.

Only the process that runs a thread knows, but a request may reach any other. So each process has an id, which the
responses of its attempts carry.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._serving.http.listeners import POLL_SECONDS, Listeners
from holdfast._serving.protocol import watch_threads
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.http_binding import PROCESS_HEADER

WAIT_SECONDS_MAX = 5.0
"""How long a request waits for the threads. Proxies cut silent requests."""
POLL_BYTES_MAX = 1_024


class ThreadPolls:
    """Create it after the server has forked its workers."""

    def __init__(self, environment: AttemptEnvironment, listeners: Listeners) -> None:
        self.process_id = secrets.token_hex(8).encode()
        self.headers = [(PROCESS_HEADER, self.process_id)]
        self._environment = environment
        self._listeners = listeners

    async def wait(self, request: ep.WatchThreads) -> bool:
        """Wait for the threads for a limited time, or until the server stops. Return whether they have ended."""
        ended = asyncio.Event()
        forget = watch_threads(request, self._environment, ended.set)
        try:
            ends_at = self._environment.loop.time() + WAIT_SECONDS_MAX
            while not (ended.is_set() or self._listeners.are_closed) and self._environment.loop.time() < ends_at:
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_SECONDS):
                        await ended.wait()
        finally:
            forget()  # A thread may hang for days, and be asked about every few seconds.
        return ended.is_set()
