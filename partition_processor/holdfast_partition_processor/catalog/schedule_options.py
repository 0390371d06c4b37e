"""Validates a schedule that an app declares or an operator sends, and converts it between protobuf and `ScheduleSpec`.

The checks depend on the handler that the schedule calls, and on the schedule of the same name that it replaces.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import KEY_BYTES_MAX
from holdfast_partition_processor.model.command import HandlerType, Missed, Overlap, ScheduleSpec, Service, Target
from holdfast_partition_processor.model.features.schedule import DUE, SCHEDULE_NAME_BYTES_MAX, recurrence_of
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIZE_ADVICE
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.notation.quantity import DURATION_MS_MAX, format_size
from holdfast_proto.notation.recurrence import BadRecurrence, misleading, parse_recurrence
from holdfast_proto.values.readings import shape_field

INPUT_BYTES_MAX = 1024 * 1024
"""Maximum size of a schedule's input. It is in the schedule's row, which is rewritten for each run."""
TIME_MS_MAX = 253_402_300_799_999
"""The end of the year 9999."""
_NAME = re.compile(r"[^\s/](?:[^/\x00-\x1f\x7f]*[^\s/])?")
_JSON = "application/json"


class ScheduleRefused(Exception):
    """A schedule is invalid. The message names the schedule, the field and the remedy."""


def read_schedule(given: ep.Schedule, service: str, type: HandlerType, in_code: bool) -> ScheduleSpec:
    """Read a schedule for a handler of the given type. Raises ScheduleRefused.

    The result does not depend on the schedule that it replaces; `replace_schedule` applies the rules that do.
    """
    where = f"schedule {given.name[:80]!r}"
    local = local_name(given.name)
    if not _NAME.fullmatch(local) or len(local.encode()) > SCHEDULE_NAME_BYTES_MAX:
        raise ScheduleRefused(
            f"{where}: a name must have 1 to {SCHEDULE_NAME_BYTES_MAX} bytes, no slash, and no space at either end"
        )
    if len(given.input) > INPUT_BYTES_MAX:
        raise ScheduleRefused(
            f"{where}: its input has {len(given.input):,} bytes, the limit is {format_size(INPUT_BYTES_MAX)}; "
            f"{SIZE_ADVICE}"
        )
    _check_numbers(where, given)
    try:
        when = parse_recurrence(given.cron, given.every_ms, given.time_zone, given.start_ms, given.end_ms)
    except BadRecurrence as error:
        raise ScheduleRefused(f"{where}: {error}") from None
    name = f"{service}/{given.name}" if in_code else given.name
    key = _key(where, given, f"{service}/{given.handler}", type, _own_key(name))
    return ScheduleSpec(
        name=name,
        target=Target(service, given.handler, key, type),
        input=_input(given),
        cron=when.cron,
        every_ms=when.every_ms,
        time_zone=when.time_zone,
        start_ms=when.start_ms,
        end_ms=when.end_ms,
        jitter_ms=given.jitter_ms,
        overlap=Overlap(given.overlap),
        missed=Missed(given.missed),
        missed_age_ms=given.missed_age_ms,
    )


def replace_schedule(previous: ScheduleSpec | None, spec: ScheduleSpec, is_only: bool = False) -> ScheduleSpec:
    """Return ``spec`` as it is stored in place of ``previous``, the schedule of that name. Raises ScheduleRefused.

    A misleading recurrence is refused unless the schedule already has it, so an app that declares one can restart.

    A workflow's default key is the bare due time if the schedule already uses that key, because another key would let a
    backfill repeat its runs. The same key goes to a new schedule that ``is_only`` one in its workflow's code.
    """
    when = recurrence_of(spec)
    is_unchanged = previous is not None and _timing(previous) == _timing(spec)
    if not is_unchanged and (reason := misleading(when)):
        raise ScheduleRefused(f"schedule {spec.name!r}: {reason}")
    if spec.target.type is not HandlerType.WORKFLOW_RUN or spec.target.key != _own_key(spec.name):
        return spec
    by_due_time = replace(spec, target=replace(spec.target, key=DUE))
    if previous is None:
        return by_due_time if is_only else spec
    return by_due_time if previous.target == by_due_time.target else spec


def with_declaration(previous: ScheduleSpec | None, spec: ScheduleSpec, shape: str, declared: bytes) -> ScheduleSpec:
    """Record the input that the handler takes now, since a schedule outside the code outlasts releases.

    ``declared`` comes from `ResolvedHandler.declared`. An unchanged input keeps what it was written for.
    """
    if previous is not None and previous.target == spec.target and previous.input.startswith(spec.input):
        return replace(spec, input=previous.input)
    return replace(spec, input=spec.input + shape_field(shape) + declared)


def replace_declared_schedules(previous: dict[str, ScheduleSpec], service: Service) -> Service:
    """Apply `replace_schedule` to the schedules of a service; ``previous`` has the registered ones by name."""
    is_only = len(service.schedules) == 1
    schedules = tuple(replace_schedule(previous.get(spec.name), spec, is_only) for spec in service.schedules)
    for pair in colliding(schedules):
        if any(_runs(spec) != _runs(previous.get(spec.name)) for spec in pair):
            raise ScheduleRefused(collision_message(*pair))
    return replace(service, schedules=schedules)


def colliding(schedules: Iterable[ScheduleSpec]) -> Iterator[tuple[ScheduleSpec, ScheduleSpec]]:
    """Yield pairs of a workflow's schedules that have the same key and the same due times."""
    first: dict[object, ScheduleSpec] = {}
    for spec in schedules:
        if spec.target.type is HandlerType.WORKFLOW_RUN and (other := first.setdefault(_runs(spec), spec)) is not spec:
            yield other, spec


def collision_message(first: ScheduleSpec, second: ScheduleSpec) -> str:
    return (
        f"schedules {first.name!r} and {second.name!r} have the same due times and the same key {first.target.key!r}, "
        "but a workflow runs once per key; give each a key of its own"
    )


def _runs(spec: ScheduleSpec | None) -> object:
    """Return what determines the keys of a schedule's runs."""
    return None if spec is None else (spec.target, recurrence_of(spec))


def _timing(spec: ScheduleSpec) -> tuple[str, int, str]:
    return spec.cron, spec.every_ms, spec.time_zone


def _own_key(name: str) -> str:
    """Return the workflow key that no other schedule has by default."""
    return f"{local_name(name)}@{DUE}"


def _check_numbers(where: str, given: ep.Schedule) -> None:
    for name in ("every_ms", "jitter_ms", "missed_age_ms"):
        if getattr(given, name) > DURATION_MS_MAX:
            raise ScheduleRefused(f"{where}: {name} {getattr(given, name)} is longer than a hundred years")
    for name in ("start_ms", "end_ms"):
        if getattr(given, name) > TIME_MS_MAX:
            raise ScheduleRefused(f"{where}: {name} {getattr(given, name)} is after the year 9999")
    if given.overlap not in ep.Schedule.Overlap.values():
        raise ScheduleRefused(f"{where}: overlap {given.overlap} is unknown")
    if given.missed not in ep.Schedule.Missed.values():
        raise ScheduleRefused(f"{where}: missed {given.missed} is unknown")


def _key(where: str, given: ep.Schedule, handler: str, type: HandlerType, workflow_default: str) -> str | None:
    """Return the key of the schedule's target, or None for a plain service. Raises ScheduleRefused."""
    key = given.key if given.HasField("key") else ""
    if type is HandlerType.SERVICE:
        if key:
            raise ScheduleRefused(f"{where}: {handler} has no keys, but the schedule names the key {key[:80]!r}")
        return None
    if type is HandlerType.WORKFLOW_RUN:
        key = key or workflow_default
        if DUE not in key:
            raise ScheduleRefused(
                f"{where}: a workflow runs once per key, so {handler} could run only once with the key {key[:80]!r}; "
                f"add the placeholder {DUE}, which is replaced by the due time"
            )
    if not key:
        raise ScheduleRefused(f"{where}: {handler} needs a key")
    if len(key.encode()) > KEY_BYTES_MAX // 2:  # The rest is reserved for the due time.
        raise ScheduleRefused(f"{where}: its key has {len(key.encode())} bytes, the limit is {KEY_BYTES_MAX // 2}")
    return key


def _input(given: ep.Schedule) -> bytes:
    """Return the body of the Input command for the schedule's runs."""
    if not given.input:
        return pb.InputCommandMessage(value=pb.Value()).SerializeToString()
    header = pb.Header(key="content-type", value=given.content_type or _JSON)
    return pb.InputCommandMessage(headers=[header], value=pb.Value(content=given.input)).SerializeToString()


def schedule_inputs(services: Iterable[Service]) -> dict[str, bytes]:
    """Return the inputs of the services' schedules, by the names that their app knows."""
    return {local_name(spec.name): schedule_message(spec).input for service in services for spec in service.schedules}


def schedule_message(spec: ScheduleSpec) -> ep.Schedule:
    """Convert a spec to its protobuf form; the inverse of `read_schedule`."""
    command = pb.InputCommandMessage.FromString(spec.input)
    return ep.Schedule(
        name=spec.name,
        service=spec.target.service,
        handler=spec.target.handler,
        key=spec.target.key,
        input=command.value.content,
        content_type=command.headers[0].value if command.headers else "",
        cron=spec.cron,
        every_ms=spec.every_ms,
        time_zone=spec.time_zone if spec.cron else "",
        start_ms=spec.start_ms,
        end_ms=spec.end_ms,
        jitter_ms=spec.jitter_ms,
        overlap=ep.Schedule.Overlap.ValueType(spec.overlap),
        missed=ep.Schedule.Missed.ValueType(spec.missed),
        missed_age_ms=spec.missed_age_ms,
    )
