"""Explains why an invocation makes no progress, by choosing from the graph of its waits what an operator should read.

Waits that lead to a deadlock or a fault come first, and are followed first. Of many equal waits, one stands for all.
Each invocation is explained once, however many wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterator
from copy import copy

from holdfast_cluster.admin.waits.calls import count_calls, open_callees
from holdfast_cluster.admin.waits.cause_text import put_into_words
from holdfast_cluster.admin.waits.causes import REMARKS, is_wait_for_cancelled_calls
from holdfast_cluster.admin.waits.graph import PERMIT_WAITS, WaitGraph, nearest, vertex_of
from holdfast_cluster.admin.waits.questions import CallsOf
from holdfast_partition_processor.catalog.flow_syntax import format_limit
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.names.identifiers import decode_invocation_id

INVOCATIONS_MAX = 50
CAUSES_MAX = 20
"""Limit on the waits listed for one invocation."""
HOLDERS_MAX = 10
"""Limit on the holders listed for one limit."""
EQUAL_CALLS_MAX = 3
"""More equal calls than these are listed as one. Other waits have their own remedies, and are listed while they fit."""
FAILED_CALLEES_MAX = 10
"""Limit on the depth to which a failure is followed, to find a mistyped message."""


async def explain(graph: WaitGraph, invocation_id: bytes, *, sees_payloads: bool = True) -> pb.Explanation:
    """Explain an invocation, with an empty graph. Raises AdminError."""
    root = await graph.start_at(invocation_id)
    selection = await asyncio.to_thread(_Selection, graph, root, sees_payloads)
    explanation = await asyncio.to_thread(selection.explanation)

    async def add_calls(explained: pb.ExplainedInvocation) -> None:
        caller = decode_invocation_id(explained.invocation.id)
        journaled = await graph.inquiry.ask(graph.inquiry.partition_of(caller), CallsOf(caller))
        if journaled is not None and len(journaled.calls) > EQUAL_CALLS_MAX:
            await graph.read(open_callees(journaled.calls))
            explained.calls.extend(count_calls(graph, selection.faults, journaled.calls))

    callers = (each for each in explanation.invocations if any(cause.kind == Cause.CALL for cause in each.causes))
    await graph.inquiry.available(map(add_calls, callers))
    explanation.invocations[0].ways_out.extend(await _ways_out(graph, root))
    for each in explanation.invocations:
        each.ClearField("suspected_callee")
    explanation.incomplete = graph.is_incomplete
    return explanation


async def _ways_out(graph: WaitGraph, root: str) -> list[str]:
    """Return the advice on a mistyped message that has failed the invocation, or a callee that it has failed with."""
    found = graph.invocations[root]
    for _ in range(FAILED_CALLEES_MAX):
        if found.ways_out or not found.suspected_callee or not await graph.read([found.suspected_callee]):
            break
        found = graph.invocations[found.suspected_callee]
    where = "" if found.invocation.id == root else f"in its callee {found.invocation.id}, "
    return [where + each for each in found.ways_out]


def _member_to_cancel(cycle: list[pb.ExplainedInvocation]) -> str:
    """Return the member whose cancellation ends a deadlock and costs no undo, or nothing.

    A call that has not started is best. It ends at once, whereas a caller that commits it would go on waiting.
    """
    calls = [(each.invocation.id, cause) for each in cycle for cause in each.causes if cause.kind == Cause.CALL]
    callers: dict[str, list[str]] = {}
    for caller, call in calls:
        callers.setdefault(call.leads_to, []).append(caller)
    undoing = {name for name, _ in nearest(callers, (caller for caller, call in calls if call.is_cleanup))}
    known = {call.leads_to for _, call in calls if call.HasField("is_cleanup")}
    members = [each.invocation for each in cycle if each.invocation.id not in undoing]
    unstarted = [each.id for each in members if not each.attempt and each.id in known]
    started = [each.id for each in members if each.attempt and not each.cancelled_at_ms]
    return min(unstarted or started, default="")  # The explanations of all members name the same one.


class _Selection:
    """Chooses the invocations and causes of one explanation."""

    def __init__(self, graph: WaitGraph, root: str, sees_payloads: bool) -> None:
        self._graph = graph
        self._root = root
        self._sees_payloads = sees_payloads
        self.faults = graph.faults()
        self._deadlock = graph.deadlock(root)
        self._deadlocked = graph.leading_to(self._deadlock)

    def explanation(self) -> pb.Explanation:
        chosen: dict[str, pb.ExplainedInvocation] = {}
        stack = [self._root]
        while stack and len(chosen) < INVOCATIONS_MAX:
            name = stack.pop()
            if name in self._graph.invocations and name not in chosen:
                chosen[name] = self._explained(self._graph.invocations[name])
                stack += [cause.leads_to for cause in reversed(chosen[name].causes)]
        member = _member_to_cancel([self._graph.invocations[each] for each in self._deadlock])
        return pb.Explanation(invocations=chosen.values(), deadlock=self._deadlock, member_to_cancel=member)

    def _explained(self, found: pb.ExplainedInvocation) -> pb.ExplainedInvocation:
        waits = [cause for cause in found.causes if cause.kind not in REMARKS]
        remarks = [cause for cause in found.causes if cause.kind in REMARKS]
        cancellations = [each for each in remarks if each.kind in (Cause.CANCELLED, Cause.CANCELLED_AND_CONTINUED)]
        remarks = remarks[len(cancellations) :]
        if stops := list(filter(is_wait_for_cancelled_calls, waits)):  # It replaces "its handler has gone on".
            cancellations, waits = stops, [each for each in waits if not is_wait_for_cancelled_calls(each)]
        listed = self._representatives(waits)
        explained = pb.ExplainedInvocation(
            invocation=found.invocation,
            causes=[*cancellations, *self._with_holders(listed), *remarks],
            more_causes=found.more_causes + len(waits) - len(listed),
            waiting_updates=found.waiting_updates,
        )
        for cause in explained.causes:
            if cause.leads_to in self._graph.uncovered:
                cause.is_uncovered, cause.other_id, cause.leads_to = True, cause.leads_to, ""
            elif cause.kind == Cause.OTHER_PARTITION and cause.leads_to not in self._graph.invocations:
                cause.leads_to = ""
        put_into_words(explained)
        return explained

    def _urgency(self, vertex: str) -> tuple[bool, bool]:
        return vertex not in self._deadlocked, vertex not in self.faults

    def _representatives(self, waits: list[Cause]) -> list[Cause]:
        groups: dict[Hashable, list[Cause]] = {}
        for index, cause in enumerate(waits):
            may_group = cause.kind in (Cause.CALL, Cause.RESULT) or len(waits) > CAUSES_MAX
            groups.setdefault(self._likeness(cause) if may_group else index, []).append(cause)
        listed = []
        for same in sorted(groups.values(), key=lambda same: self._urgency(vertex_of(same[0])))[:CAUSES_MAX]:
            if len(same) > EQUAL_CALLS_MAX:
                listed.append(copy(same[0]))
                listed[-1].similar = len(same) - 1
            else:
                listed += map(copy, same)
        return listed[:CAUSES_MAX]

    def _likeness(self, cause: Cause) -> Hashable:
        """Return what equal waits share: the kind, the target, what that waits for, and the type of its error."""
        vertex = vertex_of(cause)
        other, fault = self._graph.invocations.get(vertex), self.faults.get(vertex)
        state = None if other is None else (other.invocation.status, frozenset(each.kind for each in other.causes))
        error = fault.cause.detail.partition(":")[0] if fault is not None and self._sees_payloads else ""
        return cause.kind, cause.service, cause.handler, cause.limit, state, self._urgency(vertex), error

    def _with_holders(self, waits: list[Cause]) -> Iterator[Cause]:
        """Yield the waits, with a limit's holders after the first wait for it."""
        named: set[str] = set()
        for cause in waits:
            limit = self._graph.limits.get(cause.limit) if cause.kind in PERMIT_WAITS else None
            if limit is None:
                yield cause
                continue
            state, usage = limit.state, cause.usage
            usage.allows, usage.paused_until_ms = format_limit(state.limit), state.paused_until_ms
            usage.running, usage.waiting = state.used, state.waiting
            usage.is_stopped_by_rule = state.rule is not None and state.rule.at_once == 0
            yield cause
            if cause.limit not in named:
                named.add(cause.limit)
                yield from self._holders(cause.limit)

    def _holders(self, limit: str) -> Iterator[Cause]:
        graph = self._graph
        known = {(each.id, each.index): each for each in graph.limits[limit].holders if each.id in graph.invocations}
        for each in sorted(known.values(), key=lambda each: (self._urgency(each.id), each.since_ms))[:HOLDERS_MAX]:
            yield Cause(
                kind=Cause.HOLDER,
                since_ms=each.since_ms,
                limit=limit,
                number=each.index,
                leads_to=each.id,
                other_id=each.id,
            )
