"""``/schedules``: what runs by itself. A name that holds a slash is written with %2F."""

from __future__ import annotations

from typing import Any

import msgspec

from holdfast_cluster.admin.schedules.documents import (
    BadSchedule,
    NewSchedule,
    moment_ms,
    period_end_ms,
    run_document,
    schedule_document,
    schedule_of,
)
from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import InvalidRequest

ROUTES = Routes()
_READ, _OPERATE = Permission.READ, Permission.OPERATE
SHOWN, SHOWN_MAX = 1_000, 100_000


class Period(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, rename={"from_": "from"}):
    """Without ``until``: up to now."""

    from_: str
    until: str | None = None


@ROUTES.add("GET", "/schedules", _READ)
async def list_schedules(call: RestRequest) -> Reply:
    """In the order of their names."""
    limit, service, token = call.number("limit", SHOWN, SHOWN_MAX), call.filters("service", "limit").get("service"), ""
    found: list[pb.ScheduleState] = []
    while len(found) < limit:
        request = pb.ListSchedulesRequest(service=service, page_size=min(1_000, limit - len(found)), page_token=token)
        answer: pb.ListSchedulesResponse = await call.do("ListSchedules", request)
        found += answer.schedules
        token = answer.next_page_token
        if not token:
            break
    shown = sorted(map(schedule_document, found), key=lambda document: str(document["name"]))
    return Reply({"schedules": shown, "complete": not token})


@ROUTES.add("POST", "/schedules", _OPERATE)
async def create(call: RestRequest) -> Reply:
    return await _put(call, call.read(NewSchedule), replace=False)


@ROUTES.add("PUT", "/schedules/{name}", _OPERATE)
async def create_or_replace(call: RestRequest) -> Reply:
    wish = call.read(NewSchedule)
    if wish.name not in ("", call.path["name"]):
        raise InvalidRequest(f"name: {wish.name[:80]!r} is not that of the path; a schedule keeps its name")
    wish.name = call.path["name"]
    return await _put(call, wish, replace=True)


async def _put(call: RestRequest, wish: NewSchedule, replace: bool) -> Reply:
    try:
        schedule = schedule_of(wish)
    except BadSchedule as error:
        raise InvalidRequest(str(error)) from None
    dry_run = call.flag("dry_run")
    request = pb.PutScheduleRequest(schedule=schedule, replace=replace, dry_run=dry_run)
    return Reply(schedule_document(await call.do("PutSchedule", request)), 200 if dry_run or replace else 201)


@ROUTES.add("GET", "/schedules/{name}", _READ)
async def get(call: RestRequest) -> Reply:
    request = pb.GetScheduleRequest(name=call.path["name"], next=call.number("next", 10, 100))
    return Reply(schedule_document(await call.do("GetSchedule", request)))


@ROUTES.add("DELETE", "/schedules/{name}", _OPERATE)
async def delete(call: RestRequest) -> Reply:
    await call.do("DeleteSchedule", pb.ScheduleRequest(name=call.path["name"]))
    return Reply(status=204)


@ROUTES.add("PATCH", "/schedules/{name}/pause", _OPERATE)
async def pause(call: RestRequest) -> Reply:
    return Reply(schedule_document(await call.do("PauseSchedule", pb.ScheduleRequest(name=call.path["name"]))))


@ROUTES.add("PATCH", "/schedules/{name}/resume", _OPERATE)
async def resume(call: RestRequest) -> Reply:
    return Reply(schedule_document(await call.do("ResumeSchedule", pb.ScheduleRequest(name=call.path["name"]))))


@ROUTES.add("POST", "/schedules/{name}/run", _OPERATE)
async def run(call: RestRequest) -> Reply:
    return await _run(call, pb.RunScheduleRequest(name=call.path["name"]))


@ROUTES.add("POST", "/schedules/{name}/backfill", _OPERATE)
async def backfill(call: RestRequest) -> Reply:
    period = call.read(Period)
    state: pb.ScheduleState = await call.do("GetSchedule", pb.GetScheduleRequest(name=call.path["name"]))
    zone = state.schedule.time_zone
    try:
        begin = moment_ms("from", period.from_, zone)
        end = period_end_ms("until", period.until, zone) if period.until else 0
    except BadSchedule as error:
        raise InvalidRequest(str(error)) from None
    request = pb.RunScheduleRequest(name=call.path["name"], from_ms=begin, until_ms=end, dry_run=call.flag("dry_run"))
    return await _run(call, request)


async def _run(call: RestRequest, request: pb.RunScheduleRequest) -> Reply:
    answer: Any = await call.do("RunSchedule", request)
    return Reply(run_document(answer), 200 if request.dry_run else 202)
