"""The routes under ``/invocations``: listing invocations, controlling them by id, and reading their streams.

To steer an invocation is to apply an operator's verb to it, such as cancel or pause. Its stream holds the items that
its handler has emitted.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Annotated, NotRequired, TypedDict

import msgspec

from holdfast_cluster.admin.invocations.steering import (
    ALREADY_RUNNING_STATUS,
    names_deployment,
    run_in_batches,
    run_in_portions,
)
from holdfast_cluster.admin.invocations.waves import ENDING_METHODS
from holdfast_cluster.admin.rest.deployments import check_id
from holdfast_cluster.admin.rest.insight import Rows, query_reply
from holdfast_cluster.admin.rest.routes import Query, QueryParameter, Reply, RestRequest, Routes
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.core.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.journal.framing import MessageType, is_command
from holdfast_proto.notation.invocation_filter import PARAMETERS, REPEATABLE, InvalidFilter, InvocationFilter
from holdfast_proto.notation.remedy import AUTO
from holdfast_proto.system.wall_clock import wall_clock_ms

ROUTES = Routes()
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

_FILTERS = [
    QueryParameter(name, list[str] if name in REPEATABLE else str, description)
    for name, description in PARAMETERS.items()
]

_OPERATIONS = {
    "cancel": Admin.CancelInvocation,
    "kill": Admin.KillInvocation,
    "pause": Admin.PauseInvocation,
    "purge": Admin.PurgeInvocation,
    "purge-journal": Admin.PurgeJournalOfInvocation,
}
"""The operations that take nothing but an invocation's id, by their verb in the path."""

TargetDeployment = Annotated[str | None, Query("Where it runs: keep, latest, or the id of a deployment.")]


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """Unknown fields are refused, because the caller may mean them as filters.

    With ``holds``, a pause also holds the invocations that an error has paused, as the command does."""

    invocation_ids: list[str]
    deployment: str | None = None
    holds: bool = False


class StepResult(msgspec.Struct, forbid_unknown_fields=True):
    """``step`` is a step's name, or the number of its entry in the journal. ``value`` is its result."""

    step: str | int = ""
    value: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    dry_run: bool = False
    force: bool = False


class Restarted(TypedDict):
    new_invocation_id: str


class RestartedInBatch(Restarted):
    old_invocation_id: str


class FailedInBatch(TypedDict):
    invocation_id: str
    error: str


class CheckInBatch(TypedDict):
    invocation_id: str
    result: str
    reason: str


class BatchResults(TypedDict):
    succeeded: list[str | RestartedInBatch]
    failed: list[FailedInBatch]
    checks: NotRequired[list[CheckInBatch]]


class StreamPart(TypedDict):
    offset: int
    index: int
    items: list[str]


class StreamPage(TypedDict):
    parts: list[StreamPart]
    next: int
    ended: bool
    expired: NotRequired[bool]


@ROUTES.add("GET", "/invocations", Admin.Query, extra_query=_FILTERS)
async def list_invocations(
    request: RestRequest,
    columns: Annotated[str, Query("Columns of sys_invocation, separated by commas.")] = _COLUMNS_DEFAULT,
    sort: Annotated[str, Query(f"One of {', '.join(_SORTS)}; a leading - reverses the order.")] = "-created_at",
    limit: Annotated[int, Query("The maximum number of rows.", LISTED_MAX)] = LISTED_DEFAULT,
    offset: Annotated[int, Query("The number of rows to skip.", OFFSET_MAX)] = 0,
) -> Reply[Rows]:
    """Return the rows of sys_invocation that match the filter, by default the newest first."""
    where = _filter(request, ignored=_PRESENTATION).where_clause()
    if not re.fullmatch(r"[a-z_]+(,[a-z_]+)*", columns):
        raise InvalidRequest(f"columns={columns[:80]}: expected a comma-separated list of columns of sys_invocation")
    term = _SORTS.get(sort.removeprefix("-"))
    if term is None:
        raise InvalidRequest(f"sort={sort[:80]}: expected one of {', '.join(_SORTS)}; a leading - reverses the order")
    order = term.format(" DESC" if sort.startswith("-") else "")
    statement = f"SELECT {columns} FROM sys_invocation{where} ORDER BY {order}, id LIMIT {limit} OFFSET {offset}"
    return await query_reply(request, statement)


@ROUTES.add("GET", "/invocations/count", Admin.Query, extra_query=_FILTERS)
async def count_invocations(request: RestRequest) -> Reply[Rows]:
    """Return how many invocations match the filter, by status and result."""
    where = _filter(request).where_clause()
    statement = f"SELECT status, completion_result, count(*) AS n FROM sys_invocation{where} GROUP BY 1, 2"
    return await query_reply(request, statement)


def _filter(request: RestRequest, ignored: tuple[str, ...] = ()) -> InvocationFilter:
    """Parse all query parameters except those named in ``ignored``. Raises InvalidRequest."""
    try:
        return InvocationFilter.parse([each for each in request.query if each[0] not in ignored], wall_clock_ms())
    except InvalidFilter as error:
        raise InvalidRequest(str(error)) from None


@ROUTES.add("PATCH", "/invocations/{invocation}/resume", Admin.ResumeInvocation)
async def resume_invocation(request: RestRequest, invocation: str, deployment: TargetDeployment = None) -> Reply[None]:
    """Start the next attempt of an invocation that is paused, backing off or suspended."""
    await _resume(request, invocation, deployment)
    return Reply()


@ROUTES.add("PATCH", "/invocations/{invocation}/restart-as-new", Admin.GetInvocation, Admin.RestartInvocation)
async def restart_invocation(
    request: RestRequest,
    invocation: str,
    command: Annotated[int, Query("Keep the journal through this command, as in Restate.", 2**32 - 1, name="from")] = 0,
    keep_through: Annotated[int, Query("Keep the journal through this entry.", 2**32 - 1)] = 0,
    deployment: TargetDeployment = None,
) -> Reply[Restarted]:
    """Run a completed invocation again, as a new one."""
    message = pb.RestartInvocationRequest(
        id=invocation,
        keep_through=await _last_entry_of_command(request, invocation, command) if command else keep_through,
        deployment=_checked_deployment(deployment),
    )
    response = await request.execute(Admin.RestartInvocation, message)
    return Reply(Restarted(new_invocation_id=response.invocation_id))


@ROUTES.add("POST", "/invocations/{invocation}/step-result", Admin.SetStepResult)
async def set_step_result(request: RestRequest, invocation: str, body: StepResult) -> Reply[pb.SetStepResultResponse]:
    """Give an unfinished step of a paused invocation its result, and resume the invocation."""
    message = pb.SetStepResultRequest(
        id=invocation, step=str(body.step), value=bytes(body.value), dry_run=body.dry_run, force=body.force
    )
    return Reply(await request.execute(Admin.SetStepResult, message))


@ROUTES.add(
    "PATCH", "/invocations/{invocation}/{verb}", Admin.GetInvocation, *_OPERATIONS.values(), statuses=(200, 202)
)
async def steer_invocation(request: RestRequest, invocation: str, verb: str) -> Reply[None]:
    """Apply a verb to an invocation: cancel, kill, pause, purge or purge-journal.

    The status is 202 if the invocation was notified and stops by itself."""
    return Reply(status=await _steer(request, invocation, verb))


@ROUTES.add(
    "DELETE",
    "/invocations/{invocation}",
    Admin.CancelInvocation,
    Admin.KillInvocation,
    Admin.PurgeInvocation,
    statuses=(202,),
)
async def delete_invocation(
    request: RestRequest, invocation: str, mode: Annotated[str, Query("Cancel, Kill or Purge.")] = "cancel"
) -> Reply[None]:
    """Cancel, kill or purge an invocation. As in Restate, the response only confirms that the request arrived."""
    if mode.lower() not in ("cancel", "kill", "purge"):
        raise InvalidRequest(f"mode must be Cancel, Kill or Purge, got {mode[:80]!r}")
    with suppress(NotFound, Refused):
        await _steer(request, invocation, mode.lower())
    return Reply(status=202)


@ROUTES.add(
    "POST",
    "/internal/invocations_batch_operations/{verb}",
    Admin.GetInvocation,
    Admin.SteerInvocations,
    Admin.ResumeInvocation,
    Admin.RestartInvocation,
    Admin.ResetInvocation,
    *_OPERATIONS.values(),
)
async def steer_invocations(request: RestRequest, verb: str, body: Batch) -> Reply[BatchResults]:
    """Apply cancel, kill, pause, resume, reset, restart-as-new, purge or purge-journal to up to 1,000 invocations."""
    ids = body.invocation_ids
    if len(ids) > BATCH_MAX:
        raise InvalidRequest(f"invocation_ids has {len(ids):,} entries, the limit is {BATCH_MAX:,}")
    if body.holds and verb != "pause":
        raise InvalidRequest("holds is only for pause")
    if verb in _OPERATIONS and _OPERATIONS[verb].name in ENDING_METHODS:
        results = await _end_many(request, _OPERATIONS[verb].name, ids)
    else:
        run = run_in_portions if (verb, body.deployment) == ("resume", AUTO) else run_in_batches
        results = await run(ids, lambda each: _steer_in_batch(request, verb, each, body))
    batch = BatchResults(succeeded=[], failed=[])
    for invocation_id, result in zip(ids, results, strict=True):
        if isinstance(result, AdminError):
            batch["failed"].append({"invocation_id": invocation_id, "error": result.message})
        elif isinstance(result, pb.CodeCheck):
            batch["succeeded"].append(invocation_id)
            if result.reason:
                name = pb.CodeCheck.Result.Name(result.result).lower()
                check = CheckInBatch(invocation_id=invocation_id, result=name, reason=result.reason)
                batch.setdefault("checks", []).append(check)
        else:
            batch["succeeded"].append(result)
    return Reply(batch)


_BatchResult = str | RestartedInBatch | pb.CodeCheck | AdminError


async def _end_many(request: RestRequest, method: str, ids: list[str]) -> list[_BatchResult]:
    """Kill or cancel the invocations in one request, so that the waiting ones end first."""
    response = await request.execute(Admin.SteerInvocations, pb.SteerInvocationsRequest(method=method, ids=ids))
    return [
        AdminError(result.message) if result.status else invocation_id
        for invocation_id, result in zip(ids, response.invocations, strict=True)
    ]


async def _steer_in_batch(request: RestRequest, verb: str, invocation_id: str, body: Batch) -> _BatchResult:
    deployment = body.deployment
    try:
        if verb == "resume":
            return await _resume(request, invocation_id, deployment)
        if verb == "reset":
            reset = pb.ResetInvocationRequest(id=invocation_id, deployment=deployment or "")
            await request.execute(Admin.ResetInvocation, reset)
        elif verb == "restart-as-new":
            message = pb.RestartInvocationRequest(id=invocation_id, deployment=deployment or "")
            response = await request.execute(Admin.RestartInvocation, message)
            return RestartedInBatch(old_invocation_id=invocation_id, new_invocation_id=response.invocation_id)
        elif body.holds:
            await request.execute(_OPERATIONS[verb], pb.InvocationRequest(id=invocation_id))
        else:
            await _steer(request, invocation_id, verb)
    except AdminError as error:
        return error
    return invocation_id


async def _steer(request: RestRequest, invocation_id: str, verb: str) -> int:
    """Apply a verb, and return the HTTP status that Restate has for the outcome. Raises AdminError."""
    operation = _OPERATIONS.get(verb)
    if operation is None:
        raise NotFound(f"unknown verb {verb[:80]!r}; expected {', '.join(_OPERATIONS)}, resume or restart-as-new")
    if verb == "pause" and await _is_paused(request, invocation_id):
        return 200
    response = await request.execute(operation, pb.InvocationRequest(id=invocation_id))
    return 202 if verb == "pause" or (verb == "cancel" and response.outcome == pb.InvocationResponse.APPENDED) else 200


async def _resume(request: RestRequest, invocation_id: str, deployment: str | None) -> pb.CodeCheck:
    """Resume an invocation. One that is already running counts as resumed, whichever deployment was requested."""
    message = pb.ResumeInvocationRequest(id=invocation_id, deployment=_checked_deployment(deployment))
    try:
        return (await request.execute(Admin.ResumeInvocation, message)).check
    except AdminError as error:
        if error.http_status != ALREADY_RUNNING_STATUS:
            raise
    return pb.CodeCheck()


async def _is_paused(request: RestRequest, invocation_id: str) -> bool:
    detail = await request.execute(Admin.GetInvocation, pb.GetInvocationRequest(id=invocation_id))
    return detail.invocation.status == pb.PAUSED


def _checked_deployment(deployment: str | None) -> str:
    """Validate the choice of a deployment, and return it as gRPC expects it. Raises InvalidRequest."""
    if deployment and names_deployment(deployment):
        check_id(deployment)
    return deployment or ""


async def _last_entry_of_command(request: RestRequest, invocation_id: str, command: int) -> int:
    """Convert Restate's count of commands to the index of the last journal entry before the next command.

    The output command is never kept, because the new invocation produces its own. Raises AdminError."""
    message, seen, last = pb.GetInvocationRequest(id=invocation_id), -1, 0
    while True:
        detail = await request.execute(Admin.GetInvocation, message)
        for entry in detail.journal:
            if is_command(entry.type):
                seen += 1
                if seen > command or (seen == command and entry.type == MessageType.OUTPUT):
                    return last
            last = entry.index
        if not detail.next_journal_from:
            break
        message.journal_from = detail.next_journal_from
    # If the journal has fewer commands, this is past its end, which is refused.
    return min(last + command - seen, 2**32 - 1)


@ROUTES.add("GET", "/invocations/{invocation}/stream", Admin.GetStream)
async def get_stream(
    request: RestRequest,
    invocation: str,
    offset: Annotated[int, Query("The offset of the first item.", OFFSET_MAX, name="from")] = 0,
) -> Reply[StreamPage]:
    """Return the items that an invocation has emitted.

    Write each part's items into a list at the part's index, replacing everything from there on. A part without items
    only retracts earlier ones. After the stream's retention there are no parts, and expired is true."""
    page = await request.execute(Admin.GetStream, pb.GetStreamRequest(id=invocation, offset=offset))
    parts = [
        StreamPart(offset=part.offset, index=part.index, items=[item.decode("utf-8", "replace") for item in part.items])
        for part in page.parts
    ]
    document = StreamPage(parts=parts, next=page.next, ended=page.ended)
    if page.expired:
        document["expired"] = True
    return Reply(document)
