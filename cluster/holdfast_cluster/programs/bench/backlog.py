"""Finds the queues in which calls wait that a load's calls have sent, and that no client waits for.

It follows the journals of a sample of the answered calls. A list of all unfinished invocations would include those of
other loads, and would take the longer the more invocations the cluster retains.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from typing import Any

import grpc.aio

from holdfast_cluster.programs.bench.places import (
    RPC_SECONDS_MAX,
    most_common,
    place_of,
    reason_of,
    services_without_worker,
    subject_of,
)
from holdfast_cluster.programs.bench.verdict import BACKLOG_SHARE_MIN, Place, Wait
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.journal.framing import MessageType

SECONDS_MAX = 3.0
"""No further call of the sample is begun after this time, because the backlog shrinks meanwhile."""
CONCURRENT_CALLS = 4
CALLERS_MAX = 16
"""Limit on the journals that are read for one call of the sample."""
CALLS_SEARCHED_FOR_EVENTS = 4
"""That takes whole journals, so it is done only for a few calls."""
SENT_CALLS = "the calls that the handler sends"
SUBSCRIBERS = "the subscribers of the handler's events"
_NOT_WAITING = ("succeeded", "failed", "scheduled", "unknown")
_UNSEEN = "the token does not cover them, they were purged or have not arrived, or they nest too deeply"


async def find_backlog(admin: Any, answered: Sequence[str]) -> tuple[dict[Place, Wait], dict[str, str]]:
    """Return `Facts.backlog` for these invocation ids, and what could not be checked. ``admin`` is an async stub."""
    search = _Search(admin, answered)
    await asyncio.gather(*(search.run() for _ in range(CONCURRENT_CALLS)))
    return search.backlog(), search.not_checked()


class _Search:
    def __init__(self, admin: Any, answered: Sequence[str]) -> None:
        self._admin = admin
        self._left = random.sample(answered, len(answered))
        self._until = time.monotonic() + SECONDS_MAX
        self._begun = 0
        self._senders: dict[Place, set[str]] = defaultdict(set)
        self._subjects: dict[Place, Counter[str]] = defaultdict(Counter)
        self._problems: dict[str, str] = {}  # By the id of a call that could not be followed everywhere.
        self._has_events = False

    def backlog(self) -> dict[Place, Wait]:
        return {
            place: Wait(len(self._senders[place]) / self._begun, subjects.total(), most_common(subjects))
            for place, subjects in self._subjects.items()
        }

    def not_checked(self) -> dict[str, str]:
        """A few calls that could not be followed are too few to change the verdict."""
        found = {SUBSCRIBERS: "events are not followed"} if self._has_events else {}
        if self._problems and len(self._problems) >= BACKLOG_SHARE_MIN * self._begun:
            found[SENT_CALLS] = Counter(self._problems.values()).most_common(1)[0][0]
        return found

    async def run(self) -> None:
        while self._left and time.monotonic() < self._until:
            root = self._left.pop()
            self._begun += 1
            try:
                await self._follow(root, seeks_events=self._begun <= CALLS_SEARCHED_FOR_EVENTS)
            except grpc.aio.AioRpcError as error:
                is_purged = error.code() is grpc.StatusCode.NOT_FOUND
                self._problems[root] = "their callers' journals are not retained" if is_purged else reason_of(error)
                if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                    self._left.clear()  # Each further refusal would be logged by the node.

    async def _follow(self, root: str, *, seeks_events: bool) -> None:
        callers = deque([root])
        for _ in range(CALLERS_MAX):
            caller = callers.popleft()
            for call, count in await self._typical_calls(root, caller):
                if call.state not in _NOT_WAITING:
                    await self._add_waits(root, call.callee.id, count)
                if call.has_calls:
                    callers.append(call.callee.id)
                elif seeks_events and call.state == "succeeded":
                    await self._seek_events(call.callee.id)
            if seeks_events:
                await self._seek_events(caller)
            if not callers:
                return
        self._problems[root] = _UNSEEN

    async def _typical_calls(self, root: str, caller: str) -> list[tuple[pb.Call, int]]:
        """Draw one call for each state and handler, with the number of calls for which it stands."""
        page = await self._admin.ListCalls(pb.ListCallsRequest(id=caller), timeout=RPC_SECONDS_MAX)
        calls: list[pb.Call] = list(page.calls)
        for state in {group.state for group in page.groups} - {call.state for call in calls}:
            request = pb.ListCallsRequest(id=caller, state=state)
            calls += (await self._admin.ListCalls(request, timeout=RPC_SECONDS_MAX)).calls
        alike: dict[tuple[str, str, str], list[pb.Call]] = defaultdict(list)
        for call in calls:
            alike[call.state, call.callee.service, call.callee.handler].append(call)
        if page.incomplete or any(call.state == "unknown" for call in calls):
            self._problems[root] = _UNSEEN
        return [(random.choice(each), len(each)) for each in alike.values()]

    async def _add_waits(self, root: str, callee: str, count: int) -> None:
        """Add what a call itself waits for. The calls that it awaits are followed like those that it has sent."""
        explanation = await self._admin.ExplainInvocation(pb.InvocationRequest(id=callee), timeout=RPC_SECONDS_MAX)
        explained = explanation.invocations[0]
        target = explained.invocation
        waits = [
            pb.SampledWait(
                kind=cause.kind,
                service=target.service,
                handler=target.handler,
                key=target.key,
                limit=cause.limit,
                detail=cause.detail if cause.kind in (pb.Cause.APP_FULL, pb.Cause.NO_THREAD) else "",
            )
            for cause in explained.causes
        ]
        without_worker = await services_without_worker(self._admin, waits)
        for place, wait in {place_of(wait, without_worker): wait for wait in waits}.items():
            if place not in (Place.HANDLER, Place.HIDDEN):
                self._senders[place].add(root)
                self._subjects[place][subject_of(wait, place)] += count

    async def _seek_events(self, invocation_id: str) -> None:
        detail = await self._admin.GetInvocation(pb.GetInvocationRequest(id=invocation_id), timeout=RPC_SECONDS_MAX)
        self._has_events |= any(entry.type == MessageType.PUBLISH_EVENT for entry in detail.journal)
