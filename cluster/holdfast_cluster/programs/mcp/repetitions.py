"""Recognises a tool call that a client repeats because it got no answer.

The protocol gives a call no identity: a repetition has a new request id, and often a new session. Equal arguments prove
nothing either, since a user may order the same thing twice. But a client can't rely on a request that it has given up,
so it loses nothing if its next equal call takes over that request's invocation::

    open, or answered ── the client times out, or the connection closes ──▶ unanswered ── an equal call ──▶ taken over

An unanswered request is taken over only once, so every result that a client receives comes from a run of its own.

If the caller has started another call in between, the old result may be wrong for the new call, as in ``set(1)``,
``set(2)``, ``set(1)``. Then the gateway refuses once, and lets the client choose.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from collections import OrderedDict, deque
from dataclasses import dataclass

import mcp_types as mcp

from holdfast.ingress_errors import IngressError
from holdfast_cluster.programs.mcp.handles import how_to_wait
from holdfast_cluster.programs.mcp.tasks import CONFLICT, Task

REPEAT_SECONDS_MAX = 600.0
"""How long an unanswered request is remembered. It allows for a user who is asked whether to try again."""
UNANSWERED_MAX = 1_000
"""The number of unanswered requests that are remembered. Each new call looks through them."""
RECENT_MAX = 10_000
"""The number of requests for which a timeout is still noticed after the gateway has sent its response."""
TAKEN_OVER = "This answers your earlier, equal call, whose answer was lost. No second run was started."


@dataclass(eq=False, kw_only=True)
class CallRequest:
    """One ``tools/call`` request for a handler."""

    caller: str
    digest: bytes
    starting: asyncio.Future[Task]
    earlier: CallRequest | None = None
    """The unanswered request that it repeats."""
    cancelling: asyncio.Future[bool] | None = None
    """Set if the request was interrupted. It tells whether the invocation was cancelled for that."""
    unanswered_since: float | None = None
    is_overtaken: bool = False
    """Whether the caller has started another call while this request was unanswered."""

    @property
    def task(self) -> Task | None:
        """Its task, once the cluster has confirmed it."""
        has_task = self.starting.done() and not self.starting.cancelled() and self.starting.exception() is None
        return self.starting.result() if has_task else None

    async def take_over(self) -> Task | None:
        """Return the task for a repetition, or None if it was cancelled. Raises what its start has raised."""
        if self.cancelling is not None and await asyncio.shield(self.cancelling):
            return None
        task = await asyncio.shield(self.starting)
        if self.is_overtaken:
            raise IngressError(
                "Nothing was started, because an equal call has started before, and its answer was lost. "
                f"{how_to_wait(task.id)} Repeat this call only if the work should be done a second time.",
                CONFLICT,
            )
        return task


class Repetitions:
    def __init__(self) -> None:
        self._unanswered: deque[CallRequest] = deque(maxlen=UNANSWERED_MAX)
        self._recent: OrderedDict[int, CallRequest] = OrderedDict()

    def note_started(self, key: int, request: CallRequest) -> None:
        self._recent[key] = request
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)

    def note_timeout(self, key: int) -> None:
        if (request := self._recent.pop(key, None)) is not None:
            self.note_unanswered(request)

    def note_unanswered(self, request: CallRequest) -> None:
        if request.unanswered_since is None:  # A client may time out after its connection has closed.
            request.unanswered_since = time.monotonic()
            self._unanswered.append(request)

    def note_continued(self, task: Task) -> None:
        """Forget the unanswered requests of a task that its client has named, and so has not lost."""
        for request in [each for each in self._unanswered if each.task == task]:
            self._unanswered.remove(request)

    def take(self, caller: str, digest: bytes) -> CallRequest | None:
        """Remove and return the unanswered request that a new call repeats, if there is one."""
        oldest = time.monotonic() - REPEAT_SECONDS_MAX
        while self._unanswered and (self._unanswered[0].unanswered_since or 0) < oldest:
            self._unanswered.popleft()
        own = [each for each in self._unanswered if each.caller == caller]
        for request in own:
            if request.digest == digest:
                self._unanswered.remove(request)
                request.earlier = None  # Or a client that keeps repeating would build an endless chain.
                return request
        for request in own:
            request.is_overtaken = True
        return None


def digest_of(params: mcp.CallToolRequestParams) -> bytes:
    return hashlib.sha256(json.dumps([params.name, params.arguments or {}], sort_keys=True).encode()).digest()
