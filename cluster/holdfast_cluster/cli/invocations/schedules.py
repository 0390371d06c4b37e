"""``holdfast schedules``"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click
import msgspec

from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.durations import local_time, with_unit
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import (
    add_fields,
    advice,
    format_value,
    note,
    one_line,
    print_fields,
    print_json,
    print_table,
    warn,
)
from holdfast_cluster.cli.common.target import body_bytes

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

PAGE = 1_000
INPUT_CHARACTERS_MAX = 80
OVERLAPS = ("skip", "queue", "cancel", "parallel")
MISSED = ("once", "all", "none")


@click.group()
def schedules() -> None:
    """Run handlers on a schedule: a cron expression or an interval.

    A schedule declared in code comes and goes with its deployment; those created here stay until they are deleted.

    \b
    Examples:
      holdfast schedules list
      holdfast schedules create report reports/daily '"eu"' --cron "0 7 * * 1-5" --time-zone Europe/Berlin
      holdfast schedules run-now report
    """


@schedules.command(short_help="Create a schedule.")
@click.argument("name")
@click.argument("target")
@click.argument("input", type=MAY_BE_EMPTY, required=False, metavar="[INPUT]")
@click.option("--cron", metavar="LINE", help='Minute, hour, day, month, day of the week: "0 7 * * 1-5"; or @daily.')
@click.option("--every", metavar="DURATION", help="Instead of --cron: 30s, 5 min, 1d.")
@click.option("--time-zone", metavar="NAME", help="For --cron, such as Europe/Berlin.  [default: UTC]")
@click.option(
    "--overlap",
    type=click.Choice(OVERLAPS, case_sensitive=False),
    help="What to do if the last run is still active.  [default: skip]",
)
@click.option(
    "--missed",
    type=click.Choice(MISSED, case_sensitive=False),
    help="Which runs to catch up after an outage.  [default: once]",
)
@click.option("--missed-age", metavar="DURATION", help="Don't catch up runs that are later than this.")
@click.option("--jitter", metavar="DURATION", help="Delay runs by a fixed offset of up to this.")
@click.option("--start", metavar="TIME", help="Earliest run: 2026-12-24, or 2026-12-24T18:00.")
@click.option("--end", metavar="TIME", help="Latest run.")
@click.option("--replace", is_flag=True, help="Replace an existing schedule with that name.")
@dry_run_option
@client_options
def create(
    name: str, target: str, input: str | None, replace: bool, address: str, as_json: bool, **options: str | None
) -> None:
    """Run TARGET on a schedule, with INPUT (JSON; "-" reads it from stdin, "@path" from a file).

    TARGET is SERVICE/HANDLER or SERVICE/KEY/HANDLER. In a key, {due} stands for the run's due time. The default key of
    a workflow is NAME@{due}. --dry-run only shows when it would run.

    \b
    Examples:
      holdfast schedules create report reports/daily '"eu"' --cron "0 7 * * 1-5" --time-zone Europe/Berlin
      holdfast schedules create refresh cache/prices/refresh --every "5 min" --overlap queue
    """
    from holdfast_cluster.admin.schedules.documents import BadSchedule, NewSchedule, schedule_of
    from holdfast_partition_processor.model.features.schedule import DUE
    from holdfast_proto import admin_pb2

    for option in ("every", "jitter", "missed_age"):
        if text := options[option]:
            options[option] = with_unit(text)
    content = msgspec.Raw(body_bytes(input, None, "INPUT"))
    try:
        schedule = schedule_of(NewSchedule(name=name, target=target, input=content, **options))
    except BadSchedule as error:
        raise CommandFailed(str(error), USAGE) from None
    dry_run = is_dry_run()
    request = admin_pb2.PutScheduleRequest(schedule=schedule, replace=replace, dry_run=dry_run)
    with connect(address) as node:
        state = node.rpc(node.admin.PutSchedule, request)
    if "{" in (key := state.schedule.key) and DUE not in key:
        note(f"the key {key} is used literally; only {DUE} is replaced")
    if state.warning:
        warn(state.warning)
    if dry_run:
        add_fields(dry_run=True)
    if as_json:
        _print_json(state)
        return
    click.echo(
        f"{'would create' if dry_run else 'created'} schedule {state.schedule.name}: {_format_recurrence(state)}"
    )
    _print_next(state, 3)


@schedules.command("list", short_help="List schedules, and when they run next.")
@click.option("--service", metavar="NAME", help="Only those that call this service.")
@click.option("--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Maximum number to list.")
@client_options
def list_schedules(service: str | None, limit: int, address: str, as_json: bool) -> None:
    """List schedules, by name: when they run next, and how the last run went.

    \b
    Example:
      holdfast schedules list --service reports
    """
    from holdfast_cluster.admin.schedules.documents import schedule_document, target_of

    with connect(address) as node:
        found = sorted(_list_schedules(node, service, limit), key=lambda state: state.schedule.name)
    if as_json:
        print_json({"schedules": [schedule_document(state) for state in found]})
        return
    print_table(
        ["name", "target", "when", "next", "runs>", "last run"],
        [
            [
                state.schedule.name,
                target_of(state.schedule),
                _format_recurrence(state),
                "paused" if state.paused else _format_time(state, state.next_ms[0]) if state.next_ms else "never",
                f"{state.started:,}",
                _format_last_run(state),
            ]
            for state in found
        ],
        empty="no schedules; `service.schedule(...)` in code or `holdfast schedules create` creates one",
    )


@schedules.command(short_help="Show a schedule and its run status.")
@click.argument("name")
@client_options
def describe(name: str, address: str, as_json: bool) -> None:
    """Show all details of a schedule.

    \b
    Example:
      holdfast schedules describe reports/daily
    """
    from holdfast_cluster.admin.schedules.documents import schedule_document, target_of

    state = _get_schedule(name, address, 5)
    if as_json:
        print_json(schedule_document(state))
        return
    schedule, document = state.schedule, schedule_document(state)
    missed_age = document["missed_age"]
    missed = f"{_format_time(state, state.missed_from_ms)} to {_format_time(state, state.missed_until_ms)}"
    skipped = f"{_format_time(state, state.skipped_from_ms)} to {_format_time(state, state.skipped_until_ms)}"
    print_fields(
        [
            ("schedule", schedule.name),
            ("target", target_of(schedule)),
            ("input", one_line(format_value(schedule.input), INPUT_CHARACTERS_MAX)),
            ("when", _format_recurrence(state)),
            ("from", document["start"] or ""),
            ("until", document["end"] or ""),
            ("jitter", document["jitter"] or ""),
            ("created by", f"the code of {schedule.service}" if state.in_code else "an operator"),
            ("created at", local_time(state.created_at_ms)),
            ("paused", "yes" if state.paused else ""),
            ("problem", state.problem),
            ("warning", state.warning),
            ("overlap", document["overlap"]),
            ("missed runs", f"{document['missed']}, up to {missed_age} late" if missed_age else document["missed"]),
            ("runs", f"{state.started:,}, failed {state.failed:,}, skipped {state.skipped:,}"),
            ("last run", f"{_format_last_run(state)} {state.last_invocation_id}" if state.last_due_ms else ""),
            ("last failure", state.last_failure),
            ("running", state.running_invocation_id),
            ("waiting", f"{len(state.waiting_ms):,}" if state.waiting_ms else ""),
            ("last skipped", advice(f"{skipped}; see `holdfast schedules backfill`") if state.skipped_from_ms else ""),
            ("not caught up", advice(f"{missed}; see `holdfast schedules backfill`") if state.missed_from_ms else ""),
        ]
    )
    _print_next(state, 5)


@schedules.command("next", short_help="Show a schedule's next due times.")
@click.argument("name")
@click.option("--count", type=click.IntRange(1, 100), default=10, show_default=True, help="Number of due times.")
@client_options
def next_times(name: str, count: int, address: str, as_json: bool) -> None:
    """Show when a schedule is due next, in its time zone.

    \b
    Example:
      holdfast schedules next reports/daily --count 3
    """
    from holdfast_cluster.admin.schedules.documents import time_text

    state = _get_schedule(name, address, count)
    if as_json:
        print_json({"name": name, "next": [time_text(due) for due in state.next_ms], "paused": state.paused})
        return
    for due in state.next_ms:
        click.echo(_format_time(state, due))
    if not state.next_ms:
        click.echo("the schedule is paused" if state.paused else "the schedule has ended", err=True)


@schedules.command(short_help="Pause schedules.")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@dry_run_option
@client_options
def pause(names: tuple[str, ...], address: str, as_json: bool) -> None:
    """Pause schedules until they are resumed. Runs that are due meanwhile are not caught up.

    \b
    Example:
      holdfast schedules pause reports/daily
    """
    _apply_to_each(names, "PauseSchedule", "paused", address, as_json)


@schedules.command(short_help="Resume paused schedules.")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@dry_run_option
@client_options
def resume(names: tuple[str, ...], address: str, as_json: bool) -> None:
    """Resume paused schedules, from the next due time on.

    \b
    Example:
      holdfast schedules resume reports/daily
    """
    _apply_to_each(names, "ResumeSchedule", "resumed", address, as_json)


@schedules.command(short_help="Delete schedules not declared in code.")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@dry_run_option
@yes_option
@client_options
def delete(names: tuple[str, ...], yes: bool, address: str, as_json: bool) -> None:
    """Delete schedules that are not declared in code, after confirmation. Runs that have started continue.

    \b
    Example:
      holdfast schedules delete report --yes
    """
    if not yes and not is_dry_run():
        if as_json:
            raise CommandFailed("deleting schedules with --json needs --yes", USAGE)
        confirm(f"Delete {', '.join(names)}?", declined="nothing was deleted")
    _apply_to_each(names, "DeleteSchedule", "deleted", address, as_json)


@schedules.command("run-now", short_help="Start a run now.")
@click.argument("name")
@dry_run_option
@client_options
def run_now(name: str, address: str, as_json: bool) -> None:
    """Start a run now, even if the schedule is paused. The schedule's overlap policy applies.

    \b
    Example:
      holdfast schedules run-now reports/daily
    """
    from holdfast_proto import admin_pb2

    if is_dry_run():
        state = _get_schedule(name, address, 0)
        running = state.running_invocation_id
        document = {"dry_run": True, "name": name, "running": running or None}
        _print_outcome(
            f"would run {name} now" + (f", but {running} is still running" if running else ""), document, as_json
        )
        return
    _run_schedule(admin_pb2.RunScheduleRequest(name=name), address, as_json)


@schedules.command(short_help="Run a schedule for a past period.")
@click.argument("name")
@click.option("--from", "start", metavar="TIME", required=True, help="2026-12-01, or 2026-12-01T07:00.")
@click.option("--until", "end", metavar="TIME", help="Inclusive.  [default: now]")
@click.option("--again", is_flag=True, help="Also repeat the runs that have happened, except those still retained.")
@dry_run_option
@client_options
def backfill(name: str, start: str, end: str | None, again: bool, address: str, as_json: bool) -> None:
    """Start a run for each time that a schedule was due in a period: sequentially, unless it allows overlapping runs.
    Times that have had a run are left out, even if it failed.

    A schedule remembers its 64 longest periods without runs, and a backfill runs the due times within those periods. So
    moving a daily run from 7:00 to 8:00 does not make every past 8:00 due. For a period that the schedule has
    forgotten, pass --again.

    \b
    Example:
      holdfast schedules backfill reports/daily --from 2026-12-01 --until 2026-12-07 --dry-run
    """
    from holdfast_cluster.admin.schedules.documents import BadSchedule, moment_ms, period_end_ms
    from holdfast_proto import admin_pb2

    state = _get_schedule(name, address, 0)
    zone = state.schedule.time_zone
    try:
        first, last = moment_ms("--from", start, zone), period_end_ms("--until", end, zone) if end else 0
    except BadSchedule as error:
        raise CommandFailed(str(error), USAGE) from None
    request = admin_pb2.RunScheduleRequest(name=name, from_ms=first, until_ms=last, again=again, dry_run=is_dry_run())
    if state.paused:
        note(f"{name} is paused; queued runs start when it is resumed", paused=True)
    _run_schedule(request, address, as_json)


# ---------------------------------------------------------------- requests


def _get_schedule(name: str, address: str, count: int) -> admin_pb2.ScheduleState:
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        state: admin_pb2.ScheduleState = node.rpc(
            node.admin.GetSchedule, admin_pb2.GetScheduleRequest(name=name, next=count)
        )
    return state


def _list_schedules(node: Connection, service: str | None, limit: int) -> list[admin_pb2.ScheduleState]:
    from holdfast_proto import admin_pb2

    found: list[admin_pb2.ScheduleState] = []
    token = ""
    while len(found) < limit:
        size = min(PAGE, limit - len(found))
        request = admin_pb2.ListSchedulesRequest(service=service, page_size=size, page_token=token)
        response = node.rpc(node.admin.ListSchedules, request)
        found.extend(response.schedules)
        token = response.next_page_token
        if not token:
            return found
    note(f"the list was cut off by --limit {limit}; there may be more", more=True)
    return found


def _apply_to_each(names: tuple[str, ...], rpc: str, done: str, address: str, as_json: bool) -> None:
    """Call the RPC for each schedule, stopping at the first failure."""
    from holdfast_proto import admin_pb2

    dry_run = is_dry_run()
    with connect(address) as node:
        for count, name in enumerate(names, 1):
            if dry_run:
                node.rpc(node.admin.GetSchedule, admin_pb2.GetScheduleRequest(name=name))
            else:
                node.rpc(getattr(node.admin, rpc), admin_pb2.ScheduleRequest(name=name))
            add_fields(**{done: names[:count]})  # The next one may fail.
            if not as_json:
                click.echo(f"{'would be ' if dry_run else ''}{done}: {name}")
    if as_json:
        print_json({"dry_run": dry_run, done: list(names)})


def _run_schedule(request: admin_pb2.RunScheduleRequest, address: str, as_json: bool) -> None:
    from holdfast_cluster.admin.schedules.documents import run_document, time_text
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        response = node.rpc(node.admin.RunSchedule, request)
    if as_json:
        print_json({**run_document(response), **({"dry_run": True} if request.dry_run else {})})
        return
    for due in response.due_ms:
        click.echo(time_text(due))
    if response.left_out:
        total = response.left_out + len(response.due_ms)
        click.echo(f"left out {response.left_out:,} of {total:,} due times as already run; see --again", err=True)
    if request.dry_run:
        click.echo(f"{len(response.due_ms):,} runs would start", err=True)
    elif response.outcome == admin_pb2.RunScheduleResponse.WAITS:
        click.echo(f"queued until {response.invocation_id} has ended", err=True)
    elif response.outcome == admin_pb2.RunScheduleResponse.STARTED:
        click.echo(response.invocation_id, err=bool(response.due_ms))


# ---------------------------------------------------------------- output


def _print_json(state: admin_pb2.ScheduleState) -> None:
    from holdfast_cluster.admin.schedules.documents import schedule_document

    print_json(schedule_document(state))


def _print_outcome(message: str, document: dict[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(document)
    else:
        click.echo(message)


def _print_next(state: admin_pb2.ScheduleState, count: int) -> None:
    for number, due in enumerate(state.next_ms[:count]):
        click.echo(f"{'      ' if number else 'next: '}{_format_time(state, due)}")


def _format_recurrence(state: admin_pb2.ScheduleState) -> str:
    from holdfast_proto.notation.recurrence import Recurrence

    schedule = state.schedule
    return Recurrence(schedule.cron, schedule.every_ms, schedule.time_zone).describe()


def _format_last_run(state: admin_pb2.ScheduleState) -> str:
    if not state.last_due_ms:
        return ""
    is_running = state.running_invocation_id == state.last_invocation_id
    outcome = "running" if is_running else "failed" if state.last_failure else "ok"
    return f"{_format_time(state, state.last_due_ms)} {outcome}"


def _format_time(state: admin_pb2.ScheduleState, due_ms: int) -> str:
    """Format a due time in the schedule's time zone, or in the local one if it has none."""
    from holdfast_proto.notation.time_zones import UnknownTimeZone, load_time_zone

    moment = datetime.fromtimestamp(due_ms / 1000, UTC)
    try:
        zone = load_time_zone(state.schedule.time_zone) if state.schedule.time_zone else None
    except UnknownTimeZone:  # Only the node knows this zone. The output names the zone that is used instead.
        zone = None
    return moment.astimezone(zone).strftime("%a %Y-%m-%d %H:%M:%S %Z")
