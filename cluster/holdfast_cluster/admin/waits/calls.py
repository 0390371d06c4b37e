"""Lists and counts the calls of an invocation by their state, with those first that lead to a fault.

The caller's journal has the outcome of each call that has returned, also after the callee was purged. Only the other
callees are looked up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from holdfast_cluster.admin.display import shortened
from holdfast_cluster.admin.invocations.steering import unknown_invocation
from holdfast_cluster.admin.waits.graph import Fault, WaitGraph, reference_to
from holdfast_cluster.admin.waits.questions import CallersAmong, CallsOf, JournaledCall
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_proto import admin_pb2 as pb

PAGE_DEFAULT, PAGE_MAX = 20, 200
STATES = (
    "paused", "backing_off", "failed", "running", "ready", "pending", "suspended", "scheduled", "succeeded", "unknown"
)  # fmt: skip
"""The states of calls, in the order in which they are listed."""
_STATE_OF_STATUS = {number: name.lower() for name, number in pb.InvocationStatus.items()} | {pb.COMPLETED: "succeeded"}


async def list_calls(graph: WaitGraph, invocation_id: bytes, request: pb.ListCallsRequest) -> pb.ListCallsResponse:
    """Raises AdminError."""
    if request.HasField("state") and request.state not in STATES:
        raise InvalidRequest(f"state must be one of {', '.join(STATES)}, got {request.state[:80]!r}")
    if request.page_size > PAGE_MAX:
        raise InvalidRequest(f"page_size is {request.page_size:,}, the limit is {PAGE_MAX:,}")
    inquiry = graph.inquiry
    journaled = await inquiry.ask(inquiry.partition_of(invocation_id), CallsOf(invocation_id))
    if journaled is None or not graph.covers(journaled.service):
        raise unknown_invocation(request.id)
    await graph.follow(open_callees(journaled.calls))
    response = await asyncio.to_thread(_page, graph, journaled.calls, request)
    answers = await inquiry.ask_about((call.callee.id for call in response.calls if call.callee.id), CallersAmong)
    callers = {name for answer in answers for name, service in answer.items() if graph.covers(service)}
    for call in response.calls:
        call.has_calls = call.callee.id in callers
    response.incomplete = graph.is_incomplete or journaled.has_more
    return response


def open_callees(calls: list[JournaledCall]) -> list[str]:
    return [call.id for call in calls if call.id and not call.completed_ms]


def count_calls(graph: WaitGraph, faults: Mapping[str, Fault], calls: list[JournaledCall]) -> list[pb.CallGroup]:
    return [
        pb.CallGroup(state=state, count=len(same), failure=_message(graph, faults, same[0]).failure)
        for state, same in _grouped(graph, faults, calls)
    ]


def _page(graph: WaitGraph, calls: list[JournaledCall], request: pb.ListCallsRequest) -> pb.ListCallsResponse:
    faults = graph.faults()
    chosen = [call for state, same in _grouped(graph, faults, calls) if request.state in ("", state) for call in same]
    page = chosen[request.offset :][: request.page_size or PAGE_DEFAULT]
    return pb.ListCallsResponse(
        groups=count_calls(graph, faults, calls),
        calls=[_message(graph, faults, call) for call in page],
        total=len(chosen),
    )


def _grouped(
    graph: WaitGraph, faults: Mapping[str, Fault], calls: list[JournaledCall]
) -> list[tuple[str, list[JournaledCall]]]:
    """Group calls by state. Those that lead to a fault have groups of their own, which come first."""
    groups: dict[tuple[bool, int], list[JournaledCall]] = {}
    for call in calls:
        is_sound = bool(call.completed_ms) or call.id not in faults
        groups.setdefault((is_sound, STATES.index(_state(graph, call))), []).append(call)
    return [(STATES[key[1]], groups[key]) for key in sorted(groups)]


def _state(graph: WaitGraph, call: JournaledCall) -> str:
    if call.completed_ms:
        return "succeeded" if call.failure is None else "failed"
    if (found := graph.invocations.get(call.id)) is None:
        return "unknown"
    return "failed" if found.invocation.failed else _STATE_OF_STATUS.get(found.invocation.status, "unknown")


def _message(graph: WaitGraph, faults: Mapping[str, Fault], call: JournaledCall) -> pb.Call:
    message = pb.Call(
        callee=pb.InvocationRef(id=call.id, service=call.service, handler=call.handler, key=call.key),
        state=_state(graph, call),
        called_at_ms=call.called_ms,
        completed_at_ms=call.completed_ms,
        failure=call.failure or "",
    )
    if not call.completed_ms and (found := graph.invocations.get(call.id)) is not None:
        message.completed_at_ms = found.invocation.completed_at_ms
        message.failure = shortened(found.invocation.failure.message)
        if (fault := faults.get(call.id)) is not None:
            message.failure = shortened(fault.cause.detail)
            message.fault.CopyFrom(reference_to(fault.invocation))
    return message
