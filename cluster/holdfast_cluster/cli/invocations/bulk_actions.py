"""Cancel, kill, pause, resume, restart and purge: one invocation or thousands.

One that can't be done (it completed meanwhile, it is gone) does not stop the others; all of them are told at the end.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import click

from holdfast_cluster.admin.invocations.filter import UNFINISHED, InvocationFilter
from holdfast_cluster.cli.common.connection import ANSWER_SECONDS_MAX, Connection, connect, failure_of, refusal
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import is_preview
from holdfast_cluster.cli.common.output import Progress, print_json, printable
from holdfast_cluster.cli.common.selection import check_names, matching_ids

AT_ONCE = 400
OUTSTANDING_MAX = 2
"""Requests, of so many invocations each."""
SECONDS_MAX = ANSWER_SECONDS_MAX + 10.0
"""As long as the node waits for a partition without a leader, and more: that is told of its invocations only."""
PROBLEMS_SHOWN_MAX = 20
NAMED_AT_ONCE = 1_000
"""In a query, whose length has a limit."""


@dataclass(frozen=True)
class Operation:
    rpc: str
    verb: str
    done: str
    statuses: tuple[str, ...]
    """What a selection without --status means: those that the operation is for."""
    also: tuple[str, ...] = ()
    """What may be named by id beside these."""
    then: str = "ends by itself"
    """What an invocation does that was only told."""
    fields: Mapping[str, Any] = field(default_factory=dict)
    """Of the request, beside the id."""


CANCEL = Operation("CancelInvocation", "cancel", "cancelled", UNFINISHED)
KILL = Operation("KillInvocation", "kill", "killed", UNFINISHED)
PURGE = Operation("PurgeInvocation", "purge", "purged", ("completed",))
PURGE_JOURNAL = Operation("PurgeJournalOfInvocation", "purge the journal of", "purged the journal of", ("completed",))
PAUSE = Operation(
    "PauseInvocation",
    "pause",
    "paused",
    ("ready", "running", "backing_off", "suspended"),
    then="pauses when it has to wait",
)
RESUME = Operation("ResumeInvocation", "resume", "resumed", ("paused",), ("backing_off",))
RESTART = Operation("RestartInvocation", "restart", "restarted", ("failed",), ("completed",))


@dataclass
class Tally:
    done: list[str] = field(default_factory=list)
    appended: list[str] = field(default_factory=list)
    failed: list[tuple[str, CommandFailed]] = field(default_factory=list)
    new: dict[str, str] = field(default_factory=dict)
    """Of a restarted invocation the id of the one that takes its place."""
    postponed: dict[str, int] = field(default_factory=dict)
    """The invocations that the node has left for a later wave, each with the number of that wave."""


def run(
    operation: Operation, ids: tuple[str, ...], selection: InvocationFilter, yes: bool, address: str, as_json: bool
) -> None:
    """Raises CommandFailed, also when some could not be done."""
    if bool(ids) == (selection != InvocationFilter()):
        raise CommandFailed(f"name the invocations to {operation.verb} by ID, or select them with filters", USAGE)
    with connect(address) as node:
        preview = is_preview()
        chosen = list(dict.fromkeys(ids)) or _select(node, operation, selection, yes or preview, as_json)
        if preview:
            refused = _refusals(node, operation, ids)
            chosen = [each for each in chosen if each not in refused]
            if chosen or not refused:
                _show(operation, chosen, as_json)
            _complain(list(refused.values()))
            return
        tally = _all(node, operation, chosen)
    _tell(operation, tally, as_json)


def _show(operation: Operation, chosen: list[str], as_json: bool) -> None:
    if as_json:
        print_json({"dry_run": True, "would": operation.verb, "ids": chosen})
        return
    click.echo(f"would {operation.verb} {len(chosen):,} invocation{'' if len(chosen) == 1 else 's'}", err=True)
    for invocation_id in chosen:
        click.echo(invocation_id)


def _refusals(node: Connection, operation: Operation, ids: tuple[str, ...]) -> dict[str, CommandFailed]:
    """Of invocations that were named, those that the node would leave as they are."""
    rows: list[list[str]] = []
    for start in range(0, len(ids), NAMED_AT_ONCE):
        named = InvocationFilter(ids=ids[start : start + NAMED_AT_ONCE])
        rows += node.query(f"SELECT id, status FROM sys_invocation{named.where_clause()}")[1]
    fit = {*operation.statuses, *operation.also}
    statuses = {invocation_id: status.replace("-", "_") for invocation_id, status in rows}
    refused = {}
    for each in ids:
        if each not in statuses:
            refused[each] = CommandFailed(f"there is no invocation {each[:80]!r}", NOT_FOUND)
        elif statuses[each] not in fit:
            words = statuses[each].replace("_", " ")
            refused[each] = CommandFailed(f"would be refused: invocation {each} is {words}", FAILED)
    return refused


def _select(node: Connection, operation: Operation, selection: InvocationFilter, yes: bool, as_json: bool) -> list[str]:
    if not selection.statuses:
        selection = replace(selection, statuses=operation.statuses)
    chosen: list[str] = []
    with Progress() as progress:
        for invocation_id in matching_ids(node, selection):
            chosen.append(invocation_id)
            progress.show(f"selecting invocations: {len(chosen):,}")
    if not chosen:
        check_names(node, selection)
    if not chosen or yes:
        return chosen
    if as_json:
        raise CommandFailed(f"{len(chosen):,} invocations match; with --json this needs --yes", USAGE)
    plural = "" if len(chosen) == 1 else "s"
    if not click.confirm(f"{operation.verb.capitalize()} {len(chosen):,} invocation{plural}?", err=True):
        raise CommandFailed(f"nothing was {operation.done}", FAILED)
    return chosen


def _all(node: Connection, operation: Operation, ids: list[str]) -> Tally:
    """Apply the operation in waves, so that all waiting invocations end before those that they wait behind.

    The node assigns the waves; see `holdfast_cluster.admin.invocations.waves`."""
    tally = Tally()
    wave = 1 if len(ids) > 1 else 0
    with Progress() as progress:
        while ids:
            _run_wave(node, operation, tally, ids, wave, progress)
            ids, wave = list(tally.postponed), min(tally.postponed.values(), default=0)
            tally.postponed.clear()
    return tally


def _run_wave(
    node: Connection, operation: Operation, tally: Tally, ids: list[str], wave: int, progress: Progress
) -> None:
    from holdfast_proto import admin_pb2

    outstanding: deque[tuple[list[str], Any]] = deque()
    for start in range(0, len(ids), AT_ONCE):
        if len(outstanding) == OUTSTANDING_MAX:
            _collect(node, operation, tally, *outstanding.popleft())
        some = ids[start : start + AT_ONCE]
        request = admin_pb2.SteerInvocationsRequest(method=operation.rpc, ids=some, wave=wave, **operation.fields)
        outstanding.append((some, node.admin.SteerInvocations.future(request, timeout=SECONDS_MAX)))
        progress.show(f"{operation.done} {len(tally.done) + len(tally.appended):,}")
    while outstanding:
        _collect(node, operation, tally, *outstanding.popleft())


def _collect(node: Connection, operation: Operation, tally: Tally, ids: list[str], answer: Any) -> None:
    import grpc

    try:
        done = answer.result().invocations
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            _one_by_one(node, operation, tally, ids)
            return
        tally.failed += [(invocation_id, failure_of(error, node.address)) for invocation_id in ids]
        return
    for invocation_id, one in zip(ids, done, strict=True):
        if one.status:
            code = next(each for each in grpc.StatusCode if each.value[0] == one.status)
            tally.failed.append((invocation_id, refusal(code, one.message, node.address)))
        elif one.later_wave:
            tally.postponed[invocation_id] = one.later_wave
        else:
            _count(tally, invocation_id, one.outcome, one.new_id)


def _count(tally: Tally, invocation_id: str, outcome: int, new_id: str) -> None:
    from holdfast_proto import admin_pb2

    if new_id:
        tally.new[invocation_id] = new_id
    appended = outcome == admin_pb2.InvocationResponse.APPENDED
    (tally.appended if appended else tally.done).append(invocation_id)


def _one_by_one(node: Connection, operation: Operation, tally: Tally, ids: list[str]) -> None:
    """As nodes of earlier releases want it: a cluster is upgraded node by node."""
    import grpc

    from holdfast_proto import admin_pb2

    kind = admin_pb2.DESCRIPTOR.services_by_name["Admin"].methods_by_name[operation.rpc].input_type.name
    ask, request_type = getattr(node.admin, operation.rpc), getattr(admin_pb2, kind)
    answers = [ask.future(request_type(id=each, **operation.fields), timeout=SECONDS_MAX) for each in ids]
    for invocation_id, answer in zip(ids, answers, strict=True):
        try:
            done = answer.result()
        except grpc.RpcError as error:
            tally.failed.append((invocation_id, failure_of(error, node.address)))
            continue
        if isinstance(done, admin_pb2.RestartInvocationResponse):
            _count(tally, invocation_id, admin_pb2.InvocationResponse.DONE, done.invocation_id)
        else:
            _count(tally, invocation_id, done.outcome, "")


def _tell(operation: Operation, tally: Tally, as_json: bool) -> None:
    if as_json:
        failed = [{"id": invocation_id, "message": error.message} for invocation_id, error in tally.failed]
        new = {"new_ids": tally.new} if operation.rpc == RESTART.rpc else {}
        print_json({"done": tally.done, "appended": tally.appended, "failed": failed} | new)
    elif not (tally.done or tally.appended or tally.failed):
        click.echo("no invocations match", err=True)
    else:
        _tell_people(operation, tally)
    _complain([error for _, error in tally.failed])


def _complain(errors: list[CommandFailed]) -> None:
    """Raises the first."""
    for error in errors[1:PROBLEMS_SHOWN_MAX]:
        click.echo(printable(f"holdfast: {error.message}"), err=True)
    if len(errors) > PROBLEMS_SHOWN_MAX:
        click.echo(f"holdfast: and {len(errors) - PROBLEMS_SHOWN_MAX:,} more", err=True)
    if errors:
        raise errors[0]


def _tell_people(operation: Operation, tally: Tally) -> None:
    if len(tally.done) + len(tally.appended) == 1:
        for invocation_id in tally.done:
            click.echo(tally.new.get(invocation_id, f"{operation.done} {invocation_id}"))
        for invocation_id in tally.appended:
            click.echo(f"told {invocation_id}, which {operation.then}")
        return
    if tally.done:
        click.echo(f"{operation.done} {len(tally.done):,} invocations")
    if tally.appended:
        click.echo(f"told {len(tally.appended):,} invocations; each {operation.then}")
