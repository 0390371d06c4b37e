"""The routes under ``/schedules``. A slash in a name is written as %2F."""

from __future__ import annotations

from typing import Annotated, TypedDict

import msgspec

from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.schedules.documents import (
    BadSchedule,
    NewSchedule,
    ScheduleDocument,
    ScheduleRunDocument,
    moment_ms,
    period_end_ms,
    run_document,
    schedule_document,
    schedule_of,
)
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_proto import admin_pb2 as pb

ROUTES = Routes()
LISTED_DEFAULT, LISTED_MAX = 1_000, 100_000
DryRun = Annotated[bool, Query("Only report when it would run.")]


class Period(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, rename={"from_": "from"}):
    """A period in the past, as dates or times in ISO 8601. Without ``until`` it ends now.

    ``again`` includes the due times that have had a run."""

    from_: str
    until: str | None = None
    again: bool = False


class ScheduleList(TypedDict):
    schedules: list[ScheduleDocument]
    complete: bool


@ROUTES.add("GET", "/schedules", Admin.ListSchedules, strict_query=True)
async def list_schedules(
    request: RestRequest,
    service: Annotated[str | None, Query("Only the schedules that call this service.")] = None,
    limit: Annotated[int, Query("The maximum number of schedules.", LISTED_MAX)] = LISTED_DEFAULT,
) -> Reply[ScheduleList]:
    """List the schedules, sorted by name."""
    found: list[pb.ScheduleState] = []
    token = ""
    while len(found) < limit:
        message = pb.ListSchedulesRequest(service=service, page_size=min(1_000, limit - len(found)), page_token=token)
        page = await request.execute(Admin.ListSchedules, message)
        found += page.schedules
        token = page.next_page_token
        if not token:
            break
    documents = sorted(map(schedule_document, found), key=lambda document: document["name"])
    return Reply(ScheduleList(schedules=documents, complete=not token))


@ROUTES.add("POST", "/schedules", Admin.PutSchedule, statuses=(200, 201))
async def create_schedule(request: RestRequest, body: NewSchedule, dry_run: DryRun = False) -> Reply[ScheduleDocument]:
    """Create a schedule."""
    return Reply(await _put(request, body, replace=False, dry_run=dry_run), 200 if dry_run else 201)


@ROUTES.add("PUT", "/schedules/{name}", Admin.PutSchedule)
async def put_schedule(
    request: RestRequest, name: str, body: NewSchedule, dry_run: DryRun = False
) -> Reply[ScheduleDocument]:
    """Create or replace a schedule."""
    if body.name not in ("", name):
        raise InvalidRequest(f"name: {body.name[:80]!r} differs from the name in the path; a schedule can't be renamed")
    body.name = name
    return Reply(await _put(request, body, replace=True, dry_run=dry_run))


async def _put(request: RestRequest, body: NewSchedule, *, replace: bool, dry_run: bool) -> ScheduleDocument:
    try:
        schedule = schedule_of(body)
    except BadSchedule as error:
        raise InvalidRequest(str(error)) from None
    message = pb.PutScheduleRequest(schedule=schedule, replace=replace, dry_run=dry_run)
    return schedule_document(await request.execute(Admin.PutSchedule, message))


@ROUTES.add("GET", "/schedules/{name}", Admin.GetSchedule)
async def get_schedule(
    request: RestRequest, name: str, next: Annotated[int, Query("The number of due times to return.", 100)] = 10
) -> Reply[ScheduleDocument]:
    """Return a schedule with its next due times."""
    state = await request.execute(Admin.GetSchedule, pb.GetScheduleRequest(name=name, next=next))
    return Reply(schedule_document(state))


@ROUTES.add("DELETE", "/schedules/{name}", Admin.DeleteSchedule, statuses=(204,))
async def delete_schedule(request: RestRequest, name: str) -> Reply[None]:
    """Delete a schedule."""
    await request.execute(Admin.DeleteSchedule, pb.ScheduleRequest(name=name))
    return Reply(status=204)


@ROUTES.add("PATCH", "/schedules/{name}/pause", Admin.PauseSchedule)
async def pause_schedule(request: RestRequest, name: str) -> Reply[ScheduleDocument]:
    """Pause a schedule. Runs that are due while it is paused are skipped."""
    return Reply(schedule_document(await request.execute(Admin.PauseSchedule, pb.ScheduleRequest(name=name))))


@ROUTES.add("PATCH", "/schedules/{name}/resume", Admin.ResumeSchedule)
async def resume_schedule(request: RestRequest, name: str) -> Reply[ScheduleDocument]:
    """Resume a paused schedule."""
    return Reply(schedule_document(await request.execute(Admin.ResumeSchedule, pb.ScheduleRequest(name=name))))


@ROUTES.add("POST", "/schedules/{name}/run", Admin.RunSchedule, statuses=(202,))
async def run_schedule(request: RestRequest, name: str) -> Reply[ScheduleRunDocument]:
    """Start one run of a schedule now."""
    return Reply(run_document(await request.execute(Admin.RunSchedule, pb.RunScheduleRequest(name=name))), 202)


@ROUTES.add("POST", "/schedules/{name}/backfill", Admin.GetSchedule, Admin.RunSchedule, statuses=(200, 202))
async def backfill_schedule(
    request: RestRequest, name: str, body: Period, dry_run: DryRun = False
) -> Reply[ScheduleRunDocument]:
    """Start one run for each due time of a past period that has had none."""
    zone = (await request.execute(Admin.GetSchedule, pb.GetScheduleRequest(name=name))).schedule.time_zone
    try:
        from_ms = moment_ms("from", body.from_, zone)
        until_ms = period_end_ms("until", body.until, zone) if body.until else 0
    except BadSchedule as error:
        raise InvalidRequest(str(error)) from None
    message = pb.RunScheduleRequest(name=name, from_ms=from_ms, until_ms=until_ms, again=body.again, dry_run=dry_run)
    return Reply(run_document(await request.execute(Admin.RunSchedule, message)), 200 if dry_run else 202)
