"""Read-only routes for diagnosis: journals, cluster health, recent metrics, change notification, and SQL.

An invocation may await a signal, which is a named message to it, or an awakeable, which is a future that another
program completes by its id.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec

from holdfast_cluster.admin.blob_handles import describe_blobs
from holdfast_cluster.admin.cluster.node_status import NodeResources
from holdfast_cluster.admin.documents import enum_name
from holdfast_cluster.admin.invocations.journal_view import describe
from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.admin.sql.query import Answer
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_cluster.admin.wait_summary import wait_summary
from holdfast_cluster.core.metrics.history import Point
from holdfast_cluster.core.routing.admin_error import Forbidden
from holdfast_proto import admin_pb2 as pb

ROUTES = Routes()

ENTRIES_MAX = 1_000
DETAIL_CHARACTERS_MAX = 4_000
CHANGE_SECONDS_MAX = 25.0
"""Longest time that ``GET /changes`` waits for a change."""
POLL_INTERVAL_SECONDS = 0.25
ARROW = "application/vnd.apache.arrow.stream"


class JournalEntry(TypedDict):
    index: int
    entry_type: str
    name: str
    completion_id: int
    completed: bool
    detail: str
    appended_at: str | None
    issued_at: str
    issued_line: NotRequired[str]
    subject: NotRequired[str]
    purpose: NotRequired[str]
    marker: NotRequired[str]
    wake_at: NotRequired[str | None]
    fails_update: NotRequired[bool]
    rejects_update: NotRequired[bool]
    failed: NotRequired[bool]
    cancels: NotRequired[bool]
    details: NotRequired[dict[str, str]]
    blobs: NotRequired[list[str]]
    progress: NotRequired[str]
    progress_at: NotRequired[str | None]


class InvocationEvent(TypedDict):
    """A failed attempt, or an operator's action if there is no message, and the invocation's status afterwards."""

    at: str | None
    attempt: int
    message: str | None
    then: str
    worker: NotRequired[str]


class AwaitedQuestion(TypedDict):
    """A question of ``ctx.ask``. ``schema`` is the JSON schema of its answer, as text."""

    message: str
    schema: str
    expires_at: str | None


class Awaited(TypedDict):
    type: Literal["awakeable", "signal"]
    id: str | None
    name: str | None
    since: str | None
    question: NotRequired[AwaitedQuestion]


class JournalPage(TypedDict):
    size: int
    journal: list[JournalEntry]
    next: int | None
    events: list[InvocationEvent]
    awaiting: list[Awaited]
    stacktrace: str | None
    output: str | None
    output_blobs: NotRequired[list[str]]
    omitted_output_bytes: int
    calling_service: str | None
    calling_token: str | None
    failure_worker: NotRequired[str]
    wait_summary: NotRequired[str]
    is_superseded: NotRequired[bool]


class HistoryPoint(TypedDict):
    """The invocations that ended in one interval, and percentiles of their durations. Times are in milliseconds.
    ``cancelled`` counts those of the ``failed`` that were cancelled or killed."""

    at: int
    completed: int
    failed: int
    cancelled: int
    p50: int | None
    p99: int | None


class HandlerHistory(HistoryPoint):
    target: str


class History(TypedDict):
    """Nodes count in memory. The figures lack the share of the ``missing_nodes``, and that of each node in
    ``counted_since`` before the time at which it started."""

    step: int
    points: list[HistoryPoint]
    handlers: list[HandlerHistory]
    missing_nodes: list[str]
    counted_since: dict[str, int]


class ClusterResources(TypedDict):
    nodes: list[NodeResources]


class ChangeMark(TypedDict):
    mark: str


class Statement(msgspec.Struct):
    query: str


class MissingPartition(TypedDict):
    partition: int
    reason: str


class Rows(TypedDict):
    """The rows of a query, each keyed by column, and the partitions whose rows are missing, if there are any."""

    rows: list[dict[str, Any]]
    missing: NotRequired[list[MissingPartition]]


@ROUTES.add("GET", "/invocations/{invocation}/journal", Admin.GetInvocation)
async def get_journal(
    request: RestRequest,
    invocation: str,
    first: Annotated[int, Query("The index of the first entry.", 2**32 - 1, name="from")] = 0,
    size: Annotated[int, Query("The number of entries.", ENTRIES_MAX)] = ENTRIES_MAX,
) -> Reply[JournalPage]:
    """Return a page of an invocation's journal. The first page also has its failed attempts and what it awaits."""
    message = pb.GetInvocationRequest(id=invocation, journal_from=first, page_size=size)
    detail = await request.execute(Admin.GetInvocation, message)
    page = JournalPage(
        size=detail.invocation.journal_size,
        journal=[_entry(entry) for entry in detail.journal],
        next=detail.next_journal_from or None,
        events=[_event(event) for event in detail.events],
        awaiting=[_awaited(item) for item in detail.awaiting],
        stacktrace=detail.stacktrace or None,
        output=detail.output.decode("utf-8", "replace") if detail.output else None,
        omitted_output_bytes=detail.omitted_output_bytes,
        calling_service=detail.calling_service or None,
        calling_token=detail.calling_token or None,
    )
    if detail.invocation.failure_worker:
        page["failure_worker"] = detail.invocation.failure_worker
    if summary := wait_summary(detail.invocation):
        page["wait_summary"] = summary
    if detail.invocation.is_superseded:
        page["is_superseded"] = True
    if blobs := describe_blobs(detail.output):
        page["output_blobs"] = blobs
    return Reply(page)


def _awaited(item: pb.Awaited) -> Awaited:
    document: Awaited = {
        "type": "awakeable" if item.awakeable_id else "signal",
        "id": item.awakeable_id or None,
        "name": item.signal or None,
        "since": time_text(item.since_ms),
    }
    if item.question:
        expires_at = time_text(item.expires_at_ms)
        document["question"] = {"message": item.question, "schema": item.answer_schema, "expires_at": expires_at}
    return document


def _entry(entry: pb.JournalEntry) -> JournalEntry:
    shown = describe(entry.type, entry.raw) if entry.raw else entry  # The message has them shortened.
    detail = entry.detail if entry.cancels else shown.detail
    document: JournalEntry = {
        "index": entry.index,
        "entry_type": entry.type_name,
        "name": entry.name,
        "completion_id": entry.completion_id,
        "completed": entry.completed,
        "detail": detail[:DETAIL_CHARACTERS_MAX],
        "appended_at": time_text(entry.appended_at_ms),
        "issued_at": entry.issued_at,
    }
    if shown.subject:
        document["subject"] = shown.subject[:DETAIL_CHARACTERS_MAX]
    if entry.issued_line:
        document["issued_line"] = entry.issued_line
    if entry.purpose:
        document["purpose"] = enum_name(pb.JournalEntry.Purpose.DESCRIPTOR, entry.purpose)
    if entry.marker:
        document["marker"] = entry.marker
    if entry.wake_at_ms:
        document["wake_at"] = time_text(entry.wake_at_ms)
    if entry.fails_update:
        document["fails_update"] = True
    if entry.rejects_update:
        document["rejects_update"] = True
    if entry.failed:
        document["failed"] = True
    if entry.cancels:
        document["cancels"] = True
    if entry.details:
        document["details"] = dict(sorted(entry.details.items()))
    if blobs := describe_blobs(entry.raw):
        document["blobs"] = blobs
    if entry.progress_at_ms:
        document["progress"], document["progress_at"] = entry.progress, time_text(entry.progress_at_ms)
    return document


def _event(event: pb.InvocationEvent) -> InvocationEvent:
    document: InvocationEvent = {
        "at": time_text(event.at_ms),
        "attempt": event.attempt,
        "message": event.failure.message if event.HasField("failure") else None,
        "then": pb.InvocationStatus.Name(event.then).lower(),
    }
    if event.worker:
        document["worker"] = event.worker
    return document


@ROUTES.add("GET", "/cluster-health", checks_caller=True)
async def get_cluster_health(request: RestRequest) -> Reply[pb.ClusterStatus]:
    """Return the nodes and partitions. The findings omit problems of services, which /troubles lists."""
    if not request.caller.reaches_cluster:
        raise Forbidden(request.caller.needs_cluster("the status of the cluster"))
    return Reply(await request.admin.cluster_health(request.caller))


@ROUTES.add("GET", "/cluster/resources", checks_caller=True)
async def get_cluster_resources(request: RestRequest) -> Reply[ClusterResources]:
    """Return the release and the disk space of each node that responds."""
    if not request.caller.reaches_cluster:
        raise Forbidden(request.caller.needs_cluster("the status of the cluster"))
    return Reply(ClusterResources(nodes=await request.admin.node_resources()))


@ROUTES.add("GET", "/metrics/history", checks_caller=True)
async def get_history(
    request: RestRequest, minutes: Annotated[int, Query("The length of the period: 15, 60 or 360.", 360)] = 15
) -> Reply[History]:
    """Return how many invocations ended and failed and how long they took, over time and by handler."""
    history = await request.admin.history(minutes, request.caller)
    by_handler: list[HandlerHistory] = [{"target": name, **_point(point)} for name, point in history.handlers.items()]
    return Reply(
        History(
            step=history.step_ms,
            points=[_point(point) for point in history.points],
            handlers=by_handler,
            missing_nodes=history.missing_nodes,
            counted_since=history.counted_since_ms,
        )
    )


def _point(point: Point) -> HistoryPoint:
    return HistoryPoint(
        at=point.at,
        completed=point.completed,
        failed=point.failed,
        cancelled=point.cancelled,
        p50=point.p50,
        p99=point.p99,
    )


@ROUTES.add("GET", "/changes", checks_caller=True)
async def wait_for_change(
    request: RestRequest, after: Annotated[str | None, Query("The mark of an earlier response.")] = None
) -> Reply[ChangeMark]:
    """Wait until something in the cluster has changed, for at most 25 seconds."""
    deadline = time.monotonic() + CHANGE_SECONDS_MAX
    while (mark := request.admin.change_mark()) == after and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
    return Reply(ChangeMark(mark=mark))


@ROUTES.add("POST", "/query", Admin.Query, other_media_type=ARROW)
async def run_query(request: RestRequest, body: Statement) -> Reply[Rows]:
    """Run an SQL statement. The result is JSON if the Accept header asks for it, and otherwise Arrow, as in Restate."""
    return await query_reply(request, body.query, b"application/json" in request.headers.get(b"accept", b""))


async def query_reply(request: RestRequest, statement: str, in_json: bool = True) -> Reply[Rows]:
    """Run a statement, and return its rows and the partitions that did not answer. Raises AdminError."""
    body, missing = await request.queries.run(statement, partial(_encode, in_json), request.caller)
    headers = {"content-type": "application/json" if in_json else ARROW}
    if missing:
        headers["x-holdfast-missing-partitions"] = ",".join(map(str, sorted(missing)))
    return Reply(body, headers=headers)


def _encode(in_json: bool, answer: Answer) -> tuple[bytes, dict[int, str]]:
    from holdfast_cluster.admin.sql import (
        result_formats,  # Imported on first use, because nanoarrow takes 5 MiB.
    )

    encoded = (
        result_formats.as_json(answer.result, answer.missing) if in_json else result_formats.as_arrow(answer.result)
    )
    return encoded, answer.missing
