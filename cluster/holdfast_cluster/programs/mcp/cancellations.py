"""Decides whether an interrupted request cancels its invocation, which could leave an order charged but not shipped.

* A client that sends a cancellation has decided to stop the call, unless its reason is a timeout. The server reports
  that notification just after it has interrupted the request.
* A connection or session that closes gives no reason: it may be a user's decision, a timeout or a network's fault. It
  cancels only a call that has not begun any work.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import mcp_types as mcp

from holdfast.codec import CodecFailed
from holdfast.ingress_errors import IngressError
from holdfast_cluster.programs.mcp.clients import session_of
from holdfast_cluster.programs.mcp.repetitions import CallRequest, Repetitions
from holdfast_cluster.programs.mcp.requests import RESPONSE_CLOSED, Context, describe
from holdfast_cluster.programs.mcp.tasks import Task, Tasks

logger = logging.getLogger(__name__)

REASON_SECONDS_MAX = 0.25
"""How long an interrupted request waits for its reason. A closed connection or session has none."""
CLOSE_SECONDS_MAX = 2.0
"""How long a gateway that stops waits for the cancellations that it is still sending."""
NOTIFICATIONS_MAX = 10_000
"""The number of notifications that are remembered, which is as many requests as can be open."""
_TIMEOUT = re.compile(r"time[d ]*out", re.IGNORECASE)
"""The TypeScript SDK says "Request timed out", and the Python SDK "timed out after"."""


class Cancellations:
    def __init__(self, tasks: Tasks, repetitions: Repetitions) -> None:
        self._repetitions = repetitions
        self._tasks = tasks
        self._notified: deque[tuple[int, bool]] = deque(maxlen=NOTIFICATIONS_MAX)  # a request, and if it timed out
        self._sending: set[asyncio.Task[bool]] = set()

    async def note_reason(self, context: Context, params: mcp.CancelledNotificationParams) -> None:
        key, has_timed_out = _key(context, params.request_id), bool(_TIMEOUT.search(params.reason or ""))
        self._notified.append((key, has_timed_out))
        if has_timed_out:
            self._repetitions.note_timeout(key)

    @contextmanager
    def watching(self, context: Context, request: CallRequest) -> Iterator[None]:
        """Notice the ways in which a response gets lost without an interruption of the request that runs in the block.

        A session's request outlives its connection, and a client may time out while the response is on its way.
        """

        def note_closed(_: object) -> None:
            self._repetitions.note_unanswered(request)
            _warn_of(request.starting.result())

        if context.request is None or session_of(context):  # Otherwise the ids of different clients collide.
            self._repetitions.note_started(_key(context, context.request_id), request)
        with ExitStack() as stack:
            if context.request is not None and session_of(context):
                closed: asyncio.Future[None] = context.request.scope[RESPONSE_CLOSED]
                closed.add_done_callback(note_closed)
                stack.callback(closed.remove_done_callback, note_closed)
            yield

    def abandon(self, context: Context, request: CallRequest) -> None:
        """Handle the interruption of the request that has started a call, or is still starting it."""
        cancellation = asyncio.create_task(self._cancel(_key(context, context.request_id), request.starting))
        request.cancelling = cancellation
        self._repetitions.note_unanswered(request)
        self._sending.add(cancellation)
        cancellation.add_done_callback(self._sending.discard)

    async def close(self) -> None:
        if self._sending:
            await asyncio.wait(self._sending, timeout=CLOSE_SECONDS_MAX)

    async def _cancel(self, key: int, starting: asyncio.Future[Task]) -> bool:
        """Return whether the invocation was cancelled."""
        await asyncio.sleep(REASON_SECONDS_MAX)
        has_timed_out = dict(self._notified).get(key)
        try:
            task = await starting
            if has_timed_out or (has_timed_out is None and await self._tasks.has_begun_work(task)):
                _warn_of(task)
                return False
            await self._tasks.cancel(task)
        except (IngressError, CodecFailed) as error:
            logger.warning("a call that its client has cancelled may continue: %s", describe(error))
            return False
        return True


def _warn_of(task: Task) -> None:
    logger.warning(
        "a client has timed out or disconnected, and %s continues; with a --wait below the client's limit, "
        "it would get a handle",
        task.invocation_id,
    )


def _key(context: Context, request_id: mcp.RequestId | None) -> int:
    """Return a hash, because the client chooses the size of an id."""
    return hash((session_of(context), str(request_id)))
