"""``/invocations``: finding invocations, changing one or many by their ids, and reading what one has emitted."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from typing import Any

import msgspec

from holdfast_cluster.admin.invocations.filter import InvalidFilter, InvocationFilter
from holdfast_cluster.admin.invocations.steering import DONE_ALREADY, each_of
from holdfast_cluster.admin.invocations.waves import ENDING_METHODS
from holdfast_cluster.rest.deployments import check_id
from holdfast_cluster.rest.insight import query_reply
from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused
from holdfast_proto.framing import MessageType, is_command

ROUTES = Routes()
_OPERATE = Permission.OPERATE
BATCH_MAX = 1_000
OFFSET_MAX = 2**63 - 1
LISTED_DEFAULT = 100
LISTED_MAX = 100_000

_COLUMNS_DEFAULT = "id,target,status,completion_result,created_at,completed_at,pinned_deployment_id,attempt"
_PRESENTATION = ("columns", "sort", "limit", "offset")
"""The parameters of ``GET /invocations`` that are not filters."""
_SORTS = {
    **{name: name + "{}" for name in ("created_at", "status", "target", "attempt")},
    "duration": "completed_at - created_at{} NULLS LAST",
}
"""Terms of ORDER BY, with a placeholder for the direction."""

_STEERED = {
    "cancel": "CancelInvocation",
    "kill": "KillInvocation",
    "pause": "PauseInvocation",
    "purge": "PurgeInvocation",
    "purge-journal": "PurgeJournalOfInvocation",
}
_WHEN_TOLD = {"cancel": 202, "pause": 202}
"""The status when the invocation was only told, and ends by itself; of each that is paused."""


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """Unknown fields are refused, because the caller may mean them as filters."""

    invocation_ids: list[str]
    deployment: str | None = None


@ROUTES.add("GET", "/invocations", Permission.READ)
async def list_invocations(call: RestRequest) -> Reply:
    """Return the rows of sys_invocation that match the filter, by default the newest first."""
    where = _filter(call, but=_PRESENTATION).where_clause()
    columns, sort = call.query.get("columns", _COLUMNS_DEFAULT), call.query.get("sort", "-created_at")
    if not re.fullmatch(r"[a-z_]+(,[a-z_]+)*", columns):
        raise InvalidRequest(f"columns={columns[:80]}: expected a comma-separated list of columns of sys_invocation")
    term = _SORTS.get(sort.removeprefix("-"))
    if term is None:
        raise InvalidRequest(f"sort={sort[:80]}: expected one of {', '.join(_SORTS)}; a leading - reverses the order")
    order = term.format(" DESC" if sort.startswith("-") else "")
    limit, offset = call.number("limit", LISTED_DEFAULT, LISTED_MAX), call.number("offset", 0, OFFSET_MAX)
    statement = f"SELECT {columns} FROM sys_invocation{where} ORDER BY {order}, id LIMIT {limit} OFFSET {offset}"
    return await query_reply(call, statement)


@ROUTES.add("GET", "/invocations/count", Permission.READ)
async def count_invocations(call: RestRequest) -> Reply:
    """Return how many invocations match the filter, by status and result."""
    where = _filter(call).where_clause()
    statement = f"SELECT status, completion_result, count(*) AS n FROM sys_invocation{where} GROUP BY 1, 2"
    return await query_reply(call, statement)


def _filter(call: RestRequest, but: tuple[str, ...] = ()) -> InvocationFilter:
    """Parse all query parameters except those named in ``but``. Raises InvalidRequest."""
    try:
        return InvocationFilter.parse([each for each in call.parameters if each[0] not in but], int(time.time() * 1000))
    except InvalidFilter as error:
        raise InvalidRequest(str(error)) from None


@ROUTES.add("PATCH", "/invocations/{invocation}/resume", _OPERATE)
async def resume(call: RestRequest) -> Reply:
    await _resume(call, call.path["invocation"], call.query.get("deployment"))
    return Reply()


@ROUTES.add("PATCH", "/invocations/{invocation}/restart-as-new", _OPERATE)
async def restart(call: RestRequest) -> Reply:
    """``from`` a command on, as Restate counts, or with ``keep_through`` an entry, as our command line does."""
    command, entry = call.number("from", 0, 2**32 - 1), call.number("keep_through", 0, 2**32 - 1)
    request = pb.RestartInvocationRequest(
        id=call.path["invocation"],
        keep_through=await _entry_of(call, command) if command else entry,
        deployment=_deployment(call.query.get("deployment")),
    )
    answer: pb.RestartInvocationResponse = await call.do("RestartInvocation", request)
    return Reply({"new_invocation_id": answer.invocation_id})


@ROUTES.add("PATCH", "/invocations/{invocation}/{verb}", _OPERATE)
async def steer(call: RestRequest) -> Reply:
    verb = call.path["verb"]
    return Reply(status=await _steer(call, call.path["invocation"], verb))


@ROUTES.add("DELETE", "/invocations/{invocation}", _OPERATE)
async def delete(call: RestRequest) -> Reply:
    mode = call.query.get("mode", "cancel").lower()
    if mode not in ("cancel", "kill", "purge"):
        raise InvalidRequest(f"mode={mode[:80]}: it is Cancel, Kill or Purge")
    with suppress(NotFound, Refused):  # it says no more than that the request came
        await _steer(call, call.path["invocation"], mode)
    return Reply(status=202)


@ROUTES.add("POST", "/internal/invocations_batch_operations/{verb}", _OPERATE)
async def steer_many(call: RestRequest) -> Reply:
    batch, verb = call.read(Batch), call.path["verb"]
    if len(batch.invocation_ids) > BATCH_MAX:
        raise InvalidRequest(f"invocation_ids has {len(batch.invocation_ids):,} entries, the limit is {BATCH_MAX:,}")
    if _STEERED.get(verb) in ENDING_METHODS:
        done = await _end_many(call, _STEERED[verb], batch.invocation_ids)
    else:
        done = await each_of(batch.invocation_ids, lambda one: _one_of_many(call, verb, one, batch.deployment))
    failed = [answer for is_done, answer in done if not is_done]
    return Reply({"succeeded": [answer for is_done, answer in done if is_done], "failed": failed})


async def _end_many(call: RestRequest, method: str, ids: list[str]) -> list[tuple[bool, Any]]:
    """Kill or cancel the invocations in one request, so that the waiting ones end first."""
    answer = await call.admin.steer_many(pb.SteerInvocationsRequest(method=method, ids=ids), call.who)
    return [
        (False, {"invocation_id": invocation_id, "error": one.message}) if one.status else (True, invocation_id)
        for invocation_id, one in zip(ids, answer.invocations, strict=True)
    ]


async def _one_of_many(call: RestRequest, verb: str, invocation_id: str, deployment: str | None) -> tuple[bool, Any]:
    try:
        if verb == "resume":
            await _resume(call, invocation_id, deployment)
        elif verb == "restart-as-new":
            request = pb.RestartInvocationRequest(id=invocation_id, deployment=deployment or "")
            answer: pb.RestartInvocationResponse = await call.do("RestartInvocation", request)
            return True, {"old_invocation_id": invocation_id, "new_invocation_id": answer.invocation_id}
        else:
            await _steer(call, invocation_id, verb)
    except AdminError as error:
        return False, {"invocation_id": invocation_id, "error": error.message}
    return True, invocation_id


async def _steer(call: RestRequest, invocation_id: str, verb: str) -> int:
    method = _STEERED.get(verb)
    if method is None:
        raise NotFound(f"{verb[:80]!r}: there are {', '.join(_STEERED)}, resume and restart-as-new")
    if verb == "pause" and await _is_paused(call, invocation_id):
        return 200
    answer: pb.InvocationResponse = await call.do(method, pb.InvocationRequest(id=invocation_id))
    told = verb == "pause" or answer.outcome == pb.InvocationResponse.APPENDED
    return _WHEN_TOLD.get(verb, 200) if told else 200


async def _resume(call: RestRequest, invocation_id: str, wish: str | None) -> None:
    """What runs already is resumed, whatever deployment is wished for."""
    request = pb.ResumeInvocationRequest(id=invocation_id, deployment=_deployment(wish))
    try:
        await call.do("ResumeInvocation", request)
    except AdminError as error:
        if error.http_status != DONE_ALREADY:
            raise


async def _is_paused(call: RestRequest, invocation_id: str) -> bool:
    detail: pb.InvocationDetail = await call.do("GetInvocation", pb.GetInvocationRequest(id=invocation_id))
    return detail.invocation.status == pb.PAUSED


def _deployment(wish: str | None) -> str:
    """Raises InvalidRequest."""
    if wish not in (None, "", "keep", "latest"):
        check_id(wish)
    return wish or ""


async def _entry_of(call: RestRequest, command: int) -> int:
    """Restate counts the commands that a restart keeps, we count the entries of the journal: the last one before the
    next command. The result itself is made again. Raises AdminError."""
    request, seen, last = pb.GetInvocationRequest(id=call.path["invocation"]), -1, 0
    while True:
        detail: pb.InvocationDetail = await call.do("GetInvocation", request)
        for entry in detail.journal:
            if is_command(entry.type):
                seen += 1
                if seen > command or (seen == command and entry.type == MessageType.OUTPUT):
                    return last
            last = entry.index
        if not detail.next_journal_from:
            break
        request.journal_from = detail.next_journal_from
    return last + command - seen  # there are not so many, which is refused


@ROUTES.add("GET", "/invocations/{invocation}/stream", Permission.READ)
async def stream(call: RestRequest) -> Reply:
    """From the offset ``from`` on. Whoever keeps all items in a list puts those of each part at its ``index``, in place
    of whatever is there and behind: a part without items only takes some back."""
    request = pb.GetStreamRequest(id=call.path["invocation"], offset=call.number("from", 0, OFFSET_MAX))
    page: pb.StreamPage = await call.do("GetStream", request)
    parts = [
        {
            "offset": part.offset,
            "index": part.index,
            "items": [item.decode("utf-8", "replace") for item in part.items],
        }
        for part in page.parts
    ]
    return Reply({"parts": parts, "next": page.next, "ended": page.ended})
