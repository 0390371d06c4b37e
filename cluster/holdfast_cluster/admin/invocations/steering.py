"""What operators do to invocations: cancel, kill, pause, resume, restart, purge. Each is a command in the log of its
partition, and its answer says what applying it found. Many go there together."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

from holdfast_cluster.admin.commands import ask, ask_each
from holdfast_cluster.admin.invocations.waves import ENDING_METHODS, later_waves
from holdfast_cluster.admin.leader_requests import EarlierRelease
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.invocation.restart import WORKFLOW_REFUSED, lost_calls
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.command import (
    Cancel,
    Command,
    Kill,
    PauseInvocation,
    Purge,
    ResolvedCall,
    RestartInvocation,
    ResumeInvocation,
)
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import Storage
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import protocol_pb2
from holdfast_proto.identifiers import decode_invocation_id, encode_invocation_id

T = TypeVar("T")

KEEP, LATEST = "keep", "latest"
MANY_MAX = 1_000
TOGETHER = 100
"""As many are steered in one turn of the event loop: more would make calls wait."""
MOMENT_SECONDS = 0.2
_OF_ONE = re.compile(r"(Cancel|Kill|Pause|Resume|Restart|Purge|PurgeJournalOf)Invocation")


COMMANDS: Mapping[str, Callable[[bytes, int], Command]] = {
    "CancelInvocation": Cancel,
    "KillInvocation": Kill,
    "PauseInvocation": PauseInvocation,
    "PurgeInvocation": Purge,
    "PurgeJournalOfInvocation": partial(Purge, journal_only=True),
}
"""By rpc: what needs no more than the invocation's id and a number for the reply."""
TOO_EARLY = 425
AT_REST = frozenset({Status.BACKING_OFF, Status.SUSPENDED, Status.PAUSED})
ENDED = frozenset({Status.COMPLETED})
DONE_ALREADY = 200
"""Of what runs and is to be resumed: for Restate's clients that is no error."""


async def steer(
    partition: PartitionProcessor, text: str, command_of: Callable[[int], Command], early: int = 0
) -> pb.InvocationResponse:
    """``text`` is the invocation's id as it was asked for, ``early`` the HTTP status when it has not started. Raises
    AdminError."""
    return _told(await ask(partition, command_of), text, early)


def _told(reply: Reply, text: str, early: int = 0) -> pb.InvocationResponse:
    """Raises AdminError."""
    if reply.outcome is Outcome.APPENDED:
        return pb.InvocationResponse(outcome=pb.InvocationResponse.APPENDED)
    if reply.outcome is not Outcome.DONE:
        _refuse(reply, text, early)
    return pb.InvocationResponse(outcome=pb.InvocationResponse.DONE)


async def resume(
    partition: PartitionProcessor, catalog: Catalog, row: Invocation, request: pb.ResumeInvocationRequest
) -> pb.InvocationResponse:
    """Raises AdminError."""
    wish = request.deployment or KEEP
    deployment = "" if wish == KEEP else _deployment(catalog, row, wish, AT_REST)
    return await steer(partition, request.id, lambda number: ResumeInvocation(row.id, deployment, number), TOO_EARLY)


async def restart(
    partition: PartitionProcessor,
    storage: Storage,
    catalog: Catalog,
    row: Invocation,
    fresh_id: bytes,
    request: pb.RestartInvocationRequest,
) -> pb.RestartInvocationResponse:
    """A journal that is kept was written by the code of its deployment, so it stays there unless told otherwise.
    Raises AdminError."""
    deployment = _deployment(catalog, row, request.deployment or (KEEP if request.keep_through else LATEST), ENDED)
    new_id = row.id[:PARTITION_KEY_BYTES] + fresh_id[PARTITION_KEY_BYTES:]
    calls = tuple(_resolved(catalog, row, lost_calls(storage, row, request.keep_through)))
    await steer(
        partition,
        request.id,
        lambda number: RestartInvocation(row.id, new_id, request.keep_through, deployment, number, calls),
        TOO_EARLY,
    )
    return pb.RestartInvocationResponse(invocation_id=encode_invocation_id(new_id))


def _resolved(
    catalog: Catalog, row: Invocation, calls: Iterable[protocol_pb2.CallCommandMessage]
) -> Iterator[tuple[int, ResolvedCall]]:
    for call in calls:
        key = call.idempotency_key if call.HasField("idempotency_key") else None
        try:
            yield call.result_completion_id, catalog.call_of(call, key, may_be_empty=row.protocol > 0)
        except CatalogError as error:
            raise Refused(f"it can't make its call of {call.service_name} again: {error.message}") from error


async def steer_together(
    partition: PartitionProcessor, invoker: Invoker | None, request: pb.SteerInvocationsRequest
) -> pb.SteerInvocationsResponse:
    """Apply the method to invocations of one partition, which this node leads, except to those of later waves.

    Raises AdminError."""
    command_of = COMMANDS[request.method]
    ids = {text: decode_invocation_id(text) for text in request.ids}
    later = later_waves(partition, invoker, request.method, ids.values(), request.wave)
    found = {text: pb.SteeredInvocation(later_wave=later[raw]) for text, raw in ids.items() if raw in later}
    due = {text: raw for text, raw in ids.items() if raw not in later}
    try:
        replies = await ask_each(partition, [partial(command_of, raw) for raw in due.values()]) if due else []
    finally:
        if request.method == "KillInvocation":
            partition.unfreeze(due.values())
    for text, reply in zip(due, replies, strict=True):
        try:
            found[text] = pb.SteeredInvocation(outcome=_told(reply, text).outcome)
        except AdminError as error:
            found[text] = _refused(error)
    return pb.SteerInvocationsResponse(invocations=[found[text] for text in request.ids])


async def steer_many(
    request: pb.SteerInvocationsRequest,
    do: Callable[[str, Any], Awaitable[Any]],
    partition_of: Callable[[str], int],
    together: Callable[[int, pb.SteerInvocationsRequest], Awaitable[pb.SteerInvocationsResponse]],
    note: Callable[..., None],
) -> pb.SteerInvocationsResponse:
    """``do``: the answer of an rpc to a request, which it notes. ``together``: see `steer_together`. ``note``: what was
    asked for. Raises InvalidRequest."""
    method, ids = request.method, request.ids
    if not _OF_ONE.fullmatch(method):
        raise InvalidRequest(f"method {method[:80]!r} does nothing to an invocation; CancelInvocation, for one, does")
    if len(ids) > MANY_MAX:
        raise InvalidRequest(f"there are {len(ids):,} ids, the limit is {MANY_MAX:,}")
    message: type[Any] = getattr(pb, pb.DESCRIPTOR.services_by_name["Admin"].methods_by_name[method].input_type.name)
    known = message.DESCRIPTOR.fields_by_name
    more = {field.name: value for field, value in request.ListFields() if field.name in known}

    async def one(invocation_id: str) -> pb.SteeredInvocation:
        try:
            answer = await do(method, message(id=invocation_id, **more))
        except AdminError as error:
            return _refused(error)
        if isinstance(answer, pb.RestartInvocationResponse):
            return pb.SteeredInvocation(outcome=pb.InvocationResponse.DONE, new_id=answer.invocation_id)
        return pb.SteeredInvocation(outcome=answer.outcome)

    if method not in COMMANDS:
        return pb.SteerInvocationsResponse(invocations=await each_of(ids, one))
    unique = list(dict.fromkeys(ids))
    found: dict[str, pb.SteeredInvocation] = {}
    runs_all_waves = not request.wave and method in ENDING_METHODS and len(unique) > 1
    remaining, wave = unique, 1 if runs_all_waves else request.wave
    while remaining:
        answers = await _steer_wave(method, remaining, wave, partition_of, together)
        postponed = {each: answer.later_wave for each, answer in answers.items() if answer.later_wave}
        if not runs_all_waves:
            postponed = {}  # The caller runs the later waves.
        found.update((each, answer) for each, answer in answers.items() if each not in postponed)
        remaining, wave = list(postponed), min(postponed.values(), default=0)
    if done := [each for each, answer in found.items() if not answer.status and not answer.later_wave]:
        note(method, pb.SteerInvocationsRequest(ids=done))
    for each, answer in found.items():
        if answer.status:
            note(method, message(id=each), answer.message)
    rest = [each for each in unique if each not in found]
    found.update(zip(rest, await each_of(rest, one), strict=True))
    return pb.SteerInvocationsResponse(invocations=[found[each] for each in ids])


async def _steer_wave(
    method: str,
    ids: list[str],
    wave: int,
    partition_of: Callable[[str], int],
    together: Callable[[int, pb.SteerInvocationsRequest], Awaitable[pb.SteerInvocationsResponse]],
) -> dict[str, pb.SteeredInvocation]:
    """Run one wave in all partitions at once. The result leaves out malformed ids, and the ids of partitions whose
    leader runs a release that only takes one invocation at a time."""
    found: dict[str, pb.SteeredInvocation] = {}

    async def in_partition(partition: int, ids: list[str]) -> None:
        for start in range(0, len(ids), TOGETHER):
            asked = pb.SteerInvocationsRequest(method=method, ids=ids[start : start + TOGETHER], wave=wave)
            try:
                found.update(zip(asked.ids, (await together(partition, asked)).invocations, strict=True))
            except EarlierRelease:
                return
            except AdminError as error:
                found.update(dict.fromkeys(ids[start:], _refused(error)))
                return

    parts: dict[int, list[str]] = {}
    for each in ids:
        with suppress(InvalidRequest):
            parts.setdefault(partition_of(each), []).append(each)
    async with asyncio.TaskGroup() as tasks:
        for partition, those in parts.items():
            tasks.create_task(in_partition(partition, those))
    return found


def _refused(error: AdminError) -> pb.SteeredInvocation:
    return pb.SteeredInvocation(status=error.status.value[0], message=error.message)


async def each_of(ids: Sequence[str], steer_one: Callable[[str], Coroutine[Any, Any, T]]) -> list[T]:
    """Some at a time; the next have their turn after a moment at the latest, so that those whose partition has no
    leader hold up no others."""
    begun: list[asyncio.Task[T]] = []
    async with asyncio.TaskGroup() as tasks:
        for start in range(0, len(ids), TOGETHER):
            begun += [tasks.create_task(steer_one(each)) for each in ids[start : start + TOGETHER]]
            await asyncio.wait(begun[start:], timeout=MOMENT_SECONDS)
    return [task.result() for task in begun]


def no_invocation(text: str) -> NotFound:
    return NotFound(f"there is no invocation {text}; it may have been purged after its retention")


def _deployment(catalog: Catalog, row: Invocation, wish: str, suits: frozenset[Status]) -> str:
    """The id of the deployment that is meant, which runs the invocation's handler. ``suits``: where the invocation
    would be sent there, so that only the deployment is wrong."""
    service, handler = row.target.service, row.target.handler
    try:
        if wish == LATEST or (wish == KEEP and not row.deployment):
            return catalog.resolve(service, handler).deployment.id
        return catalog.resolve_at(row.deployment if wish == KEEP else wish, service, handler).deployment.id
    except CatalogError as error:
        refused = Refused(f"it can't run there: {error.message}")
        early = row.status in (Status.SCHEDULED, Status.INBOXED)
        refused.http_status = TOO_EARLY if early else 400 if row.status in suits else 0
        raise refused from error


def _refuse(reply: Reply, text: str, early: int) -> NoReturn:
    match reply.outcome:
        case Outcome.NOT_FOUND:
            raise no_invocation(text)
        case Outcome.ALREADY_COMPLETED:
            raise Refused(f"invocation {text} is completed already")
        case Outcome.NOT_COMPLETED:
            raise Refused(f"invocation {text} is not completed; cancel or kill it first")
        case Outcome.NOT_STARTED:
            refused = Refused(f"invocation {text} has not started yet; it can only be cancelled or killed")
            refused.http_status = early
            raise refused
        case Outcome.RUNNING:
            refused = Refused(f"invocation {text} is running; pause it first to have it begin another attempt")
            refused.http_status = DONE_ALREADY
            raise refused
        case Outcome.GONE:
            refused = Refused(f"the journal of invocation {text} is gone: its retention is over, or it was purged")
            refused.http_status = 410
            raise refused
        case Outcome.INVALID:
            invalid = InvalidRequest(f"invocation {text}: {reply.detail}")
            invalid.http_status = 422 if reply.detail == WORKFLOW_REFUSED else 0
            raise invalid
        case _:
            raise AssertionError(f"no such reply to a command of an operator: {reply}")
