"""Cancels the invocation of a request that its client has cancelled, unless the client has merely run out of time.

Nobody has decided to stop such a call, and cancelling it could leave an order charged but not shipped. The protocol
marks a timeout only in the notification's reason, which the server reports just after it has interrupted the request.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque

import mcp_types as mcp

from holdfast.codec import CodecFailed
from holdfast.ingress_errors import IngressError
from holdfast_cluster.mcp.clients import session_of
from holdfast_cluster.mcp.requests import Context, describe
from holdfast_cluster.mcp.tasks import Task, Tasks

logger = logging.getLogger(__name__)

REASON_SECONDS_MAX = 0.25
"""How long an interrupted request waits for its reason. A closed connection or session has none."""
CLOSE_SECONDS_MAX = 2.0
"""How long a gateway that stops waits for the cancellations that it is still sending."""
TIMEOUTS_MAX = 10_000
"""The number of timeouts that are remembered, which is as many requests as can be open."""
_TIMEOUT = re.compile(r"time[d ]*out", re.IGNORECASE)
"""The TypeScript SDK says "Request timed out", and the Python SDK "timed out after"."""


class Cancellations:
    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._timed_out: deque[int] = deque(maxlen=TIMEOUTS_MAX)
        self._sending: set[asyncio.Task[None]] = set()

    async def note_reason(self, context: Context, params: mcp.CancelledNotificationParams) -> None:
        if _TIMEOUT.search(params.reason or ""):
            self._timed_out.append(_key(context, params.request_id))

    def abandon(self, context: Context, starting: asyncio.Future[Task]) -> None:
        """Handle the interruption of the request that has started a call, or is still starting it."""
        cancellation = asyncio.create_task(self._cancel(_key(context, context.request_id), starting))
        self._sending.add(cancellation)
        cancellation.add_done_callback(self._sending.discard)

    async def close(self) -> None:
        if self._sending:
            await asyncio.wait(self._sending, timeout=CLOSE_SECONDS_MAX)

    async def _cancel(self, key: int, starting: asyncio.Future[Task]) -> None:
        await asyncio.sleep(REASON_SECONDS_MAX)
        has_timed_out = key in self._timed_out
        try:
            task = await starting
            if has_timed_out:
                logger.warning("a client has timed out, and %s continues; lower --wait", task.invocation_id)
            else:
                await self._tasks.cancel(task)
        except (IngressError, CodecFailed) as error:
            logger.warning("a call that its client has cancelled may continue: %s", describe(error))


def _key(context: Context, request_id: mcp.RequestId | None) -> int:
    """Return a hash, because the client chooses the size of an id."""
    return hash((session_of(context), str(request_id)))
