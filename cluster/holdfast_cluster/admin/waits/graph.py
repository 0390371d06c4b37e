"""The graph of who waits for whom: a caller for its callee, a queued call for the holders of its object or limit.

It is read level by level from the partitions' leaders, so it is no snapshot. That does not matter for a deadlock, whose
members don't change. An invocation of a service that the token doesn't cover never enters the graph, so neither its
state nor anything behind it can affect a response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from holdfast_cluster.admin.invocations.steering import unknown_invocation
from holdfast_cluster.admin.waits.causes import FAULTS, REMARKS
from holdfast_cluster.admin.waits.inquiry import Inquiry
from holdfast_cluster.admin.waits.questions import (
    CausesOf,
    FirstWaiters,
    Holder,
    HoldersAmong,
    RunningHolders,
    StateOfLimit,
)
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.limits.flow import LimitState
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.names.identifiers import encode_invocation_id

BYTES_MAX = 16 * 1024 * 1024
"""Limit on the answers from which one graph is built. That is about 40,000 invocations."""
BATCH_IDS = 500
LIMITS_MAX = 20
"""Limit on the limits whose holders are looked for."""
PERMIT_WAITS = frozenset({Cause.PERMIT, Cause.STEP_PERMIT, Cause.HOLD_PERMIT})


@dataclass(frozen=True)
class HeldLimit:
    """A limit, and those of its holders that were found."""

    state: LimitState
    holders: list[Holder]

    @property
    def lacks_holders(self) -> bool:
        return is_full(self.state) and len(self.holders) < self.state.used

    @property
    def is_taken_by_holds(self) -> bool:
        """Whether only the end of a hold frees a permit. Other permits are released when their invocation suspends."""
        return is_full(self.state) and 0 < self.state.used == sum(each.index is not None for each in self.holders)


def is_full(state: LimitState) -> bool:
    return state.limit.at_once is not None and state.used >= state.limit.at_once


async def read_limits(inquiry: Inquiry, names: Iterable[str]) -> dict[str, HeldLimit]:
    """Return the limits that are in use, with their holds and, if they are full, their other holders."""
    asked = (inquiry.ask(inquiry.partition_of(limit_id(name)), StateOfLimit(name)) for name in names)
    limits = {state.name: HeldLimit(state, holds) for state, holds in await inquiry.available(asked) if state}
    if lacking := [name for name, limit in limits.items() if limit.lacks_holders]:
        for holder in await inquiry.ask_all(RunningHolders(lacking)):
            limits[holder.limit].holders.append(holder)
    if lacking := [name for name in lacking if limits[name].lacks_holders]:
        for holders in await inquiry.ask_about(await inquiry.ask_all(FirstWaiters()), partial(HoldersAmong, lacking)):
            for holder in holders:
                limits[holder.limit].holders.append(holder)
    return limits


@dataclass(frozen=True)
class Fault:
    """An invocation that fails or is paused, and the cause that says so."""

    invocation: pb.Invocation
    cause: Cause


class WaitGraph:
    """The invocations that some given ones wait for, directly or through others, by their ids.

    A limit is a vertex too, so that 10,000 waiters and 100 holders don't make a million edges.
    """

    def __init__(self, inquiry: Inquiry, covers: Callable[[str], bool], bytes_max: int = BYTES_MAX) -> None:
        self.inquiry = inquiry
        self.covers = covers
        self.invocations: dict[str, pb.ExplainedInvocation] = {}
        self.uncovered: set[str] = set()
        self.limits: dict[str, HeldLimit] = {}
        self._bytes_left = bytes_max
        self._is_cut = False
        self._asked: set[str] = set()
        self._asked_limits: set[str] = set()
        self.edges: dict[str, list[str]] = {}
        self._dependent: set[str] = set()  # The vertices that can go on only after one that they lead to.
        self._faults: dict[str, Fault] = {}

    @property
    def is_incomplete(self) -> bool:
        return self._is_cut or self.inquiry.lacks_answers

    async def start_at(self, invocation_id: bytes) -> str:
        """Add an invocation with all that it waits for, and return its id as text. Raises AdminError."""
        name = encode_invocation_id(invocation_id)
        self._asked.add(name)
        self._add(await self.inquiry.ask(self.inquiry.partition_of(invocation_id), CausesOf([invocation_id])))
        if name not in self.invocations:
            raise unknown_invocation(name)
        await self.follow(await self._next_level([name]))
        return name

    async def follow(self, ids: Iterable[str]) -> None:
        """Add these invocations, and all that they wait for."""
        while level := await self.read(ids):
            ids = await self._next_level(level)

    async def read(self, ids: Iterable[str]) -> list[str]:
        """Add only these invocations, and return those that are new."""
        new = [each for each in dict.fromkeys(ids) if each not in self._asked]
        self._asked.update(new)
        await self.inquiry.available(self._read_share(*share) for share in self.inquiry.by_partition(new).items())
        return [each for each in new if each in self.invocations]

    async def _read_share(self, partition: int, ids: list[bytes]) -> None:
        while ids and self._bytes_left > 0:
            answers = await self.inquiry.ask(partition, CausesOf(ids[:BATCH_IDS]))
            self._add(answers)
            ids = ids[len(answers) :]
        self._is_cut |= bool(ids)

    def _add(self, answers: list[bytes | None]) -> None:
        for answer in filter(None, answers):
            explained = pb.ExplainedInvocation.FromString(answer)
            name = explained.invocation.id
            if not self.covers(explained.invocation.service):
                self.uncovered.add(name)
                continue
            self._bytes_left -= len(answer)
            self._is_cut |= explained.more_causes > 0
            self.invocations[name] = explained
            waits = [cause for cause in explained.causes if cause.kind not in REMARKS]
            self.edges[name] = [vertex for vertex in map(vertex_of, waits) if vertex]
            has_timeout = any(cause.at_ms for cause in waits)
            if waits and len(self.edges[name]) == len(waits) and not (has_timeout or explained.more_causes):
                self._dependent.add(name)
            if fault := next((cause for cause in waits if cause.kind in FAULTS), None):
                self._faults[name] = Fault(explained.invocation, fault)

    async def _next_level(self, level: list[str]) -> list[str]:
        awaited = dict.fromkeys(vertex for name in level for vertex in self.edges[name])
        names = (vertex.removeprefix(_LIMIT) for vertex in awaited if vertex.startswith(_LIMIT))
        new = [name for name in names if name not in self._asked_limits]
        room = LIMITS_MAX - len(self._asked_limits)
        self._is_cut |= len(new) > room
        self._asked_limits.update(new[:room])
        ids = [vertex for vertex in awaited if not vertex.startswith(_LIMIT)]
        for name, limit in (await read_limits(self.inquiry, new[:room])).items():
            self.limits[name] = limit
            self.edges[_LIMIT + name] = [holder.id for holder in limit.holders]
            ids += self.edges[_LIMIT + name]
            if limit.is_taken_by_holds:
                self._dependent.add(_LIMIT + name)
        return ids

    def faults(self) -> dict[str, Fault]:
        """Return the nearest fault for each vertex that has one, or that waits for one."""
        return {vertex: self._faults[origin] for vertex, origin in nearest(self.edges, self._faults)}

    def deadlock(self, start: str) -> list[str]:
        """Return a cycle of invocations that ``start`` leads to, and none of which can ever go on; or nothing."""
        vertices = {*self.edges, *(vertex for awaited in self.edges.values() for vertex in awaited)}
        blocked = self._dependent - {vertex for vertex, _ in nearest(self.edges, vertices - self._dependent)}
        current = dict(nearest(self.edges, sorted(blocked))).get(start)
        if current is None:
            return []
        path: dict[str, int] = {}
        while current not in path:  # All that a blocked vertex waits for are blocked.
            path[current] = len(path)
            current = self.edges[current][0]
        return [vertex for vertex in list(path)[path[current] :] if vertex in self.invocations]

    def leading_to(self, ids: Iterable[str]) -> set[str]:
        """Return these invocations, and all vertices that wait for them."""
        return {vertex for vertex, _ in nearest(self.edges, ids)}


_LIMIT = "limit "
"""The prefix of a limit's vertex."""


def vertex_of(cause: Cause) -> str:
    """Return the invocation or the limit that a cause waits for; empty if it is neither."""
    return _LIMIT + cause.limit if cause.kind in PERMIT_WAITS else cause.leads_to


def reference_to(invocation: pb.Invocation) -> pb.InvocationRef:
    return pb.InvocationRef(
        id=invocation.id, service=invocation.service, handler=invocation.handler, key=invocation.key
    )


def nearest(edges: Mapping[str, list[str]], goals: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each vertex from which a goal can be reached, with the nearest goal."""
    queue = deque((goal, goal) for goal in goals)
    if not queue:
        return
    waiters: dict[str, list[str]] = {}
    for waiter, awaited in edges.items():
        for vertex in awaited:
            waiters.setdefault(vertex, []).append(waiter)
    seen = {goal for goal, _ in queue}
    while queue:
        vertex, goal = queue.popleft()
        yield vertex, goal
        for waiter in waiters.get(vertex, ()):
            if waiter not in seen:
                seen.add(waiter)
                queue.append((waiter, goal))
