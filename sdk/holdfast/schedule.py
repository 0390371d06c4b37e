"""Schedules in code: handlers that run on a cron expression or at an interval.

::

    @reports.handler
    async def daily(ctx: Context, region: str) -> None: ...

    reports.schedule(daily, "0 7 * * 1-5", time_zone="Europe/Berlin", input="eu")
    reports.schedule(refresh, every="5 min")

They are created, changed and removed with the service's deployment. A run is an ordinary invocation with two extra
headers: ``holdfast-due`` is its due time, as in ``2026-12-20T06:00:00Z``, even if it starts later.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal, TypedDict, cast

from holdfast.errors import DefinitionError, InvalidValue
from holdfast.handler import Handler, HandlerDefinition, HandlerType, Keyed
from holdfast.retry_policy import Duration, point_ms, to_ms
from holdfast_proto import endpoint_pb2 as ep

_OVERLAPS = {
    "skip": ep.Schedule.SKIP,
    "queue": ep.Schedule.QUEUE,
    "cancel": ep.Schedule.CANCEL,
    "parallel": ep.Schedule.PARALLEL,
}
_MISSED = {"once": ep.Schedule.ONCE, "all": ep.Schedule.ALL, "none": ep.Schedule.NONE}


class ScheduleOptions(TypedDict, total=False):
    """Options of a schedule, besides its handler and when it is due."""

    name: str
    """For `Service.schedule`: the name after the service's, as in ``reports/daily``. Default: the handler's name.
    Changing it creates a different schedule.
    """
    input: Any
    """The handler's argument; for several, a dict by name."""
    time_zone: str
    """The time zone of the cron expression, such as ``Europe/Berlin``. Default: UTC. An interval has no time zone.

    Time zones come from the system's database or the ``tzdata`` package, whichever is newer. Restart the nodes after
    you upgrade either.
    """
    overlap: Literal["skip", "queue", "cancel", "parallel"]
    """If the previous run is still active: skip the new one, queue it, cancel the previous one and start after it, or
    run both at once. Default: skip."""
    missed: Literal["once", "all", "none"]
    """Which runs to catch up when no node could start them in time: the latest, all, or none. Default: once.

    A late run does not displace the next one. If an outage delays the 7:00 run of an hourly job until 7:50, the 8:00
    run waits for it, even if ``overlap`` is "skip" or "cancel". Only a late run that itself takes about the whole
    interval counts as overlapping.
    """
    missed_age: Duration
    """Runs that are later than this are not caught up. It must be above zero. Default: no limit."""
    jitter: Duration
    """Delay runs by up to this much, so that not all schedules run at once. Each schedule's delay is constant."""
    start: datetime
    """No runs are due before this. Intervals count from here; by default from 1970, so that they keep their phase."""
    end: datetime
    """No runs are due after this."""


class ScheduleDefinition:
    """The full definition of a schedule in code."""

    def __init__(
        self,
        service: str,
        handler: Handler[..., Any] | Keyed[..., Any],
        cron: str | None,
        every: Duration | None,
        options: ScheduleOptions,
    ) -> None:
        """Raises DefinitionError."""
        if not isinstance(handler, Handler | Keyed):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise DefinitionError(f"{service}: expected a handler made by @{service}.handler, got {handler!r}")
        if handler.service != service:
            raise DefinitionError(f"{service}: {handler!r} belongs to another service; schedule it there")
        if unknown := options.keys() - ScheduleOptions.__annotations__.keys():
            known = ", ".join(sorted(ScheduleOptions.__annotations__))
            raise DefinitionError(f"{service}: unknown option {min(unknown)!r} of a schedule; the options are {known}")
        self._handler: HandlerDefinition = handler.definition
        self._options = options
        self.name = options.get("name", handler.name)
        if not isinstance(self.name, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise DefinitionError(f"{service}: the name of a schedule must be a string, got {self.name!r}")
        try:
            self._message = self._read(cron, every, handler.key if isinstance(handler, Handler) else None)
        except (TypeError, ValueError) as error:
            raise DefinitionError(f"schedule {service}/{self.name}: {error}") from None

    def _read(self, cron: str | None, every: Duration | None, key: str | None) -> ep.Schedule:
        from holdfast_proto.notation.recurrence import (
            read_recurrence,  # Only apps with schedules should load time zones.
        )

        if not isinstance(cron, str | None):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"cron must be a string, got {cron!r}; for an interval, pass every={cron!r}")
        options = self._options
        start = point_ms(options["start"]) if "start" in options else 0
        end = max(1, point_ms(options["end"])) if "end" in options else 0  # 0 means no end.
        every_ms = 0 if every is None else to_ms(every, "every")
        zone = options.get("time_zone", "")
        if not isinstance(zone, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f'time_zone must be a name such as "Europe/Berlin", got {zone!r}')
        if "time_zone" in options and not zone.strip():
            raise ValueError('time_zone is empty; give it a name such as "Europe/Berlin", or leave it out for UTC')
        missed_age_ms = to_ms(options.get("missed_age", 0), "missed_age")
        if "missed_age" in options and missed_age_ms == 0:
            raise ValueError('missed_age must be above zero; missed="none" catches up no runs')
        when = read_recurrence(cron or "", every_ms, zone, start, end)
        if self._handler.type in (HandlerType.EXCLUSIVE, HandlerType.SHARED, HandlerType.UPDATE) and key is None:
            raise ValueError(f"the handler needs a key, as in {self._handler.name}['key']")
        return ep.Schedule(
            name=self.name,
            handler=self._handler.name,
            key=key,
            cron=when.cron,
            every_ms=when.every_ms,
            time_zone=when.time_zone if when.cron else "",
            start_ms=start,
            end_ms=end,
            jitter_ms=to_ms(options.get("jitter", 0), "jitter"),
            overlap=_one_of(_OVERLAPS, "overlap", options.get("overlap", "skip")),
            missed=_one_of(_MISSED, "missed", options.get("missed", "once")),
            missed_age_ms=missed_age_ms,
        )

    def message(self) -> ep.Schedule:
        """Return the schedule as it is sent to nodes. Raises DefinitionError.

        The input is encoded only here, because its type may be defined later in the module than the schedule.
        """
        where = f"schedule {self._handler.service}/{self.name}"
        parameters = self._handler.parameters
        names = parameters.signature.parameters
        given = self._options.get("input")
        try:
            if "input" not in self._options:
                body = parameters.encode((), {})
            elif len(names) == 1:
                body = parameters.encode((given,), {})
            elif isinstance(given, Mapping):
                body = parameters.encode((), cast("Mapping[str, Any]", given))
            else:
                raise InvalidValue(f"{self._handler.name} takes {len(names)} arguments: pass them as a dict, by name")
        except (InvalidValue, TypeError) as error:
            raise DefinitionError(f"{where}: its input does not fit: {error}") from None
        message = ep.Schedule()
        message.CopyFrom(self._message)
        message.input = body
        message.content_type = parameters.content_type if body else ""
        return message


def _one_of(known: Mapping[str, Any], what: str, given: str) -> Any:
    if given not in known:
        raise ValueError(f"{what} must be one of {', '.join(known)}, got {given!r}")
    return known[given]
