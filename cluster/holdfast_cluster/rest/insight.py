"""What the web UI needs to see beyond Restate's routes: journals in words, reasons, troubles, history, changes. And
``/query``: SQL, answered as JSON or as a stream of Arrow."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any

import msgspec

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.admin.invocations.journal_view import describe
from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import InvalidRequest
from holdfast_cluster.sql.query import Answer
from holdfast_cluster.sql.rows import time_text

ROUTES = Routes()
_READ = Permission.READ

ENTRIES_MAX = 1_000
DETAIL_CHARACTERS_MAX = 4_000
CHANGE_SECONDS_MAX = 25.0
"""How long a question for changes waits for one."""
LOOK_SECONDS = 0.25


@ROUTES.add("GET", "/invocations/{invocation}/journal", _READ)
async def journal(call: RestRequest) -> Reply:
    """A part of it: ``from`` an entry on, ``size`` of them."""
    request = pb.GetInvocationRequest(
        id=call.path["invocation"],
        journal_from=call.number("from", 0, 2**32 - 1),
        page_size=call.number("size", ENTRIES_MAX, ENTRIES_MAX),
    )
    detail: pb.InvocationDetail = await call.do("GetInvocation", request)
    return Reply(
        {
            "size": detail.invocation.journal_size,
            "journal": [_entry(entry) for entry in detail.journal],
            "next": detail.next_journal_from or None,
            "events": [_event(event) for event in detail.events],
            "awaiting": [_awaited(item) for item in detail.awaiting],
            "stacktrace": detail.stacktrace or None,
            "output": detail.output.decode("utf-8", "replace") if detail.output else None,
        }
    )


def _awaited(item: pb.Awaited) -> dict[str, Any]:
    return {
        "type": "awakeable" if item.awakeable_id else "signal",
        "id": item.awakeable_id or None,
        "name": item.signal or None,
        "since": time_text(item.since_ms),
    }


def _entry(entry: pb.JournalEntry) -> dict[str, Any]:
    detail = describe(entry.type, entry.raw).detail if entry.raw else entry.detail
    return {
        "index": entry.index,
        "entry_type": entry.type_name,
        "name": entry.name,
        "completion_id": entry.completion_id,
        "completed": entry.completed,
        "detail": detail[:DETAIL_CHARACTERS_MAX],
        "appended_at": time_text(entry.appended_at_ms),
        "issued_at": entry.issued_at,
    }


def _event(event: pb.InvocationEvent) -> dict[str, Any]:
    return {
        "at": time_text(event.at_ms),
        "attempt": event.attempt,
        "message": event.failure.message if event.HasField("failure") else None,
        "then": pb.InvocationStatus.Name(event.then).lower(),
    }


@ROUTES.add("GET", "/invocations/{invocation}/why", _READ)
async def why(call: RestRequest) -> Reply:
    answer = await call.do("ExplainInvocation", pb.InvocationRequest(id=call.path["invocation"]))
    return Reply(document_of(answer))


@ROUTES.add("GET", "/cluster-health", _READ)
async def cluster_health(call: RestRequest) -> Reply:
    """Without the troubles of services, which have a route of their own."""
    return Reply(document_of(await call.admin.cluster.status()))


@ROUTES.add("GET", "/troubles", _READ)
async def troubles(call: RestRequest) -> Reply:
    return Reply(document_of(await call.do("ListTroubles", pb.ListTroublesRequest())))


@ROUTES.add("GET", "/metrics/history", _READ)
async def history(call: RestRequest) -> Reply:
    """Of 15, 60 or 360 ``minutes``."""
    step, points, handlers = await call.admin.history(call.number("minutes", 15, 360))
    return Reply(
        {
            "step": step,
            "points": [msgspec.to_builtins(point) for point in points],
            "handlers": [{"target": name, **msgspec.to_builtins(point)} for name, point in handlers.items()],
        }
    )


@ROUTES.add("GET", "/changes", _READ)
async def changes(call: RestRequest) -> Reply:
    """Waits until something is different from what it was at ``after``, a mark of an earlier answer, or for a while."""
    after, deadline = call.query.get("after"), time.monotonic() + CHANGE_SECONDS_MAX
    while (mark := call.admin.mark()) == after and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(LOOK_SECONDS)
    return Reply({"mark": mark})


@ROUTES.add("GET", "/services/{service}/state", _READ)
async def state(call: RestRequest) -> Reply:
    """Of the object ``key``, as text where it is text, with the version that an edit names."""
    key = call.filters("key").get("key")
    if key is None:
        raise InvalidRequest("the parameter 'key' is missing; it names the object whose state is returned")
    request = pb.ListStateRequest(service=call.path["service"], key=key)
    answer: pb.ListStateResponse = await call.do("ListState", request)
    found = answer.objects[0] if answer.objects else pb.ObjectState()
    return Reply(
        {"version": found.version, "entries": [{"name": e.name, "text": _text(e.value)} for e in found.entries]}
    )


class EditState(msgspec.Struct):
    """What is not named stays as it is."""

    object_key: str
    set: dict[str, str] = {}
    clear: list[str] = []
    version: str = ""


@ROUTES.add("PATCH", "/services/{service}/state", Permission.ADMINISTER)
async def edit_state(call: RestRequest) -> Reply:
    wish = call.read(EditState)
    request = pb.EditStateRequest(
        service=call.path["service"],
        key=wish.object_key,
        set=[pb.StateEntry(name=name, value=text.encode()) for name, text in wish.set.items()],
        clear=wish.clear,
        version=wish.version,
    )
    await call.do("EditState", request)
    return Reply(status=202)


def _text(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


# ---------------------------------------------------------------- SQL

ARROW = "application/vnd.apache.arrow.stream"


class Query(msgspec.Struct):
    query: str


@ROUTES.add("POST", "/query", Permission.READ)
async def query(call: RestRequest) -> Reply:
    """JSON if it is asked for, else Arrow, as Restate does."""
    in_json = b"application/json" in call.headers.get(b"accept", b"")
    return await query_reply(call, call.read(Query).query, in_json)


async def query_reply(call: RestRequest, statement: str, in_json: bool = True) -> Reply:
    """Run a statement, and return its rows and the partitions that did not answer. Raises AdminError."""
    body, missing = await call.queries.run(statement, partial(_encode, in_json))
    headers = {"content-type": "application/json" if in_json else ARROW}
    if missing:
        headers["x-holdfast-missing-partitions"] = ",".join(map(str, sorted(missing)))
    return Reply(body, headers=headers)


def _encode(in_json: bool, answer: Answer) -> tuple[bytes, dict[int, str]]:
    from holdfast_cluster.sql import answers  # nanoarrow takes 5 MiB, which a node that nobody asks does not need

    encoded = answers.as_json(answer.result, answer.missing) if in_json else answers.as_arrow(answer.result)
    return encoded, answer.missing
