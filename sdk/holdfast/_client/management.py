"""Inspects, lists and controls invocations, with the admin operations that the command line uses.

A listing is ordered by creation time and id, and each page starts after the last invocation of the one before. So no
invocation is repeated, and none that matches all along is skipped, whatever happens to the others. A reset or a new run
of a workflow key counts as a creation, and moves the invocation before the first page.
A page takes two requests: a query selects the ids, and ListInvocations describes them.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, cast
from uuid import uuid4

from google.protobuf.message import Message

from holdfast._calls.target import ResultTarget, describe
from holdfast._calls.wire import from_failure
from holdfast._client.connection import CodedConnection, Connection, why_unconnected
from holdfast._client.filters import filter_of
from holdfast._client.ingress import BAD_REQUEST, NOT_FOUND
from holdfast.ingress_errors import CallTimeout, IngressError, Unavailable
from holdfast.management import (
    InvocationFilters,
    InvocationInfo,
    InvocationPage,
    InvocationStatus,
    ResetResult,
    UnconsumedMessage,
)
from holdfast.retry_policy import Duration, finite_or_none, point_ms, wait_ms
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2
from holdfast_proto.names import keys
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.notation.invocation_filter import Created, DetailedStatus, InvocationFilter, quoted

logger = logging.getLogger("holdfast")

REQUEST_SECONDS_MAX = 60.0
"""The deadline of a request, unless the client's timeout is shorter. A node waits 30 s for a partition's leader."""
PAGE_DEFAULT = 100
PAGE_MAX = 1_000
"""The most ids that ListInvocations accepts."""
NO_JOURNAL = 2**32 - 1
"""With this ``journal_from``, GetInvocation returns no entries."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_MS_MAX = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // timedelta(milliseconds=1)
_TOKEN = re.compile(r"([0-9]{1,15})-([0-9]{1,15})-(inv_[0-9a-zA-Z]{34})")
_RequestById = pb.GetInvocationRequest | pb.InvocationRequest | pb.ResumeInvocationRequest | pb.ResetInvocationRequest


class Management:
    """The operations on invocations. Each raises IngressError, Unavailable and CallTimeout."""

    def __init__(self, connection: Connection, timeout: Duration | None) -> None:
        self._connection = connection
        self._timeout = timeout

    async def status(self, target: ResultTarget) -> InvocationInfo:
        request = pb.GetInvocationRequest(journal_from=NO_JOURNAL)
        detail: pb.InvocationDetail = await self._ask_about(target, "GetInvocation", request, safe_to_repeat=True)
        return _info_of(detail.invocation)

    async def unconsumed_value(self, invocation_id: str) -> bytes:
        request = pb.GetInvocationRequest(page_size=1, whole=True)
        detail: pb.InvocationDetail = await self._ask_about(
            invocation_id, "GetInvocation", request, safe_to_repeat=True
        )
        if not detail.invocation.HasField("unconsumed"):
            raise IngressError(f"{invocation_id} is not an unconsumed message", BAD_REQUEST)
        if not (detail.journal and detail.journal[0].raw):
            raise IngressError(f"the value of {invocation_id} is not retained, or is hidden from this token", NOT_FOUND)
        body = protocol_pb2.InputCommandMessage.FromString(detail.journal[0].raw).value.content
        return self._connection.decoded(body) if isinstance(self._connection, CodedConnection) else body

    async def kill(self, target: ResultTarget) -> None:
        await self._ask_about(target, "KillInvocation", pb.InvocationRequest(), safe_to_repeat=False)

    async def pause(self, target: ResultTarget) -> None:
        await self._ask_about(target, "PauseInvocation", pb.InvocationRequest(), safe_to_repeat=True)

    async def resume(self, target: ResultTarget, on: str) -> None:
        request = pb.ResumeInvocationRequest(deployment=_deployment(on))
        check: pb.CodeCheck = (await self._ask_about(target, "ResumeInvocation", request, safe_to_repeat=False)).check
        if check.result == check.UNSUPPORTED:
            logger.warning("%s has moved to the latest code without a check: %r", request.id, check.reason)
        elif check.reason:
            logger.warning('%s was resumed without a move, which on="latest" forces: %r', request.id, check.reason)

    async def reset(
        self,
        target: ResultTarget,
        *,
        from_step: str | int | None,
        only_failed: bool,
        on: str,
        force: bool,
        dry_run: bool,
        key: str | None,
    ) -> ResetResult:
        """``key`` is the idempotency key of the reset. The default is a new one, so that a retry is safe."""
        request = pb.ResetInvocationRequest(
            from_step="" if from_step is None else _step(from_step),
            deployment=_deployment(on),
            idempotency_key=uuid4().hex if key is None else _text("idempotency_key", key, "a text"),
            force=_flag("force", force),
            dry_run=_flag("dry_run", dry_run),
        )
        method = "ResetFailedSteps" if _flag("only_failed", only_failed) else "ResetInvocation"
        done: pb.ResetInvocationResponse = await self._ask_about(target, method, request, safe_to_repeat=True)
        return ResetResult(
            id=done.invocation_id,
            earlier_run_id=done.earlier_run_id or None,
            from_entry=done.from_entry,
            kept=tuple(done.kept),
            repeated_steps=tuple(done.repeated_steps),
            new_references=done.new_references,
            deployment=done.deployment_id or None,
            warnings=tuple(done.warnings),
        )

    def listing(self, filters: InvocationFilters, token: str | None = None) -> Listing:
        """Start a listing, or continue the one that returned ``token``. Raises TypeError and ValueError."""
        started_ms, after = (self._connection.now_ms(), None) if token in (None, "") else _parse_token(token)
        return Listing(self, filter_of(filters, started_ms), started_ms, after)

    async def ask(self, method: str, request: Message, *, safe_to_repeat: bool = True) -> Any:
        """Run an admin operation within the deadline, and return its response."""
        seconds = REQUEST_SECONDS_MAX
        if (timeout := finite_or_none(self._timeout)) is not None:
            seconds = min(seconds, wait_ms(timeout, "timeout") / 1000)
        try:
            async with asyncio.timeout(seconds):
                return await self._connection.administer(method, request, safe_to_repeat=safe_to_repeat)
        except TimeoutError as expired:
            message = f"no answer to {method} within {seconds:g} s; the node may still carry it out"
            raise CallTimeout(message + why_unconnected(expired)) from None

    async def _ask_about(
        self, target: ResultTarget, method: str, request: _RequestById, *, safe_to_repeat: bool
    ) -> Any:
        """Set the request's id, and run it. Try again if the refusal reveals a namespace, on which the id depends."""
        namespace = self._connection.namespace()
        request.id = _id_of(target, namespace)
        try:
            return await self.ask(method, request, safe_to_repeat=safe_to_repeat)
        except IngressError as error:
            if error.code != NOT_FOUND or isinstance(target, str):
                raise
            if namespace or not self._connection.namespace():
                raise IngressError(f"{describe(target)}: {error.message}", NOT_FOUND) from error
        return await self._ask_about(target, method, request, safe_to_repeat=safe_to_repeat)


class _Place(NamedTuple):
    """An invocation's position in a listing."""

    created_ms: int
    id: str


@dataclass
class Listing:
    """A listing in progress."""

    management: Management
    selection: InvocationFilter
    started_ms: int
    """The time to which the ages in the filters refer, on every page."""
    after: _Place | None
    """The end of the previous page."""

    async def each(self) -> AsyncIterator[InvocationInfo]:
        while True:
            page = await self.next_page()
            for info in page.invocations:
                yield info
            if page.next_token is None:
                return

    async def next_page(self, size: int = PAGE_MAX) -> InvocationPage:
        if isinstance(size, bool) or not isinstance(size, int):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"size must be an int, got {size!r}")
        if not 1 <= size <= PAGE_MAX:
            raise ValueError(f"size must be from 1 to {PAGE_MAX:,}, got {size:,}")
        places = await self._select(self._remaining(), size + 1)
        if not places and self.after is None:
            await self._check_names()
        invocations = await self._describe(places[:size])
        if len(places) <= size:
            return InvocationPage(invocations, None)
        self.after = places[size - 1]
        return InvocationPage(invocations, f"{self.started_ms}-{self.after.created_ms}-{self.after.id}")

    def _remaining(self) -> InvocationFilter:
        if self.after is None:
            return self.selection
        created_ms, last = self.after
        listed = f"{Created(created_ms, before=False).sql()} AND id <= {quoted(last)}"
        unlisted = Created(created_ms + 1, before=True).sql(), f"NOT ({listed})"
        return replace(self.selection, where=(*unlisted, *self.selection.where))

    async def _select(self, selection: InvocationFilter, count: int) -> list[_Place]:
        order = f"ORDER BY created_at DESC, id LIMIT {count}"
        statement = f"SELECT created_at, id FROM sys_invocation{selection.where_clause()} {order}"
        response: pb.QueryResponse = await self.management.ask("Query", pb.QueryRequest(statement=statement))
        for missing in response.missing:
            raise Unavailable(f"the invocations of partition {missing.partition} can't be listed: {missing.reason}")
        return [_Place(point_ms(datetime.fromisoformat(at)), each) for at, each in json.loads(response.rows)]

    async def _describe(self, places: list[_Place]) -> list[InvocationInfo]:
        """Leave out the invocations that were purged, or have left the wanted statuses, since they were selected."""
        found: dict[_Place, pb.Invocation] = {}
        request = pb.ListInvocationsRequest(ids=[place.id for place in places], page_size=PAGE_MAX)
        while places:
            page: pb.ListInvocationsResponse = await self.management.ask("ListInvocations", request)
            found.update((_Place(each.created_at_ms, each.id), each) for each in page.invocations)
            request.page_token = page.next_page_token
            if not page.next_page_token or len(found) >= len(places):
                break
        described = ((_info_of(found[place]), found[place].key_reused) for place in places if place in found)
        return [info for info, is_key_reused in described if self._is_wanted(info, is_key_reused)]

    def _is_wanted(self, info: InvocationInfo, is_key_reused: bool) -> bool:
        """Earlier runs are listed only on request: a loop that resets failed invocations would meet its own copies.

        The copy of a failed run whose key was used again is all that is left of that work, so it is listed."""
        selection, wanted = self.selection, self.selection.statuses
        is_requested = selection.ids or any("earlier_run_of" in each for each in selection.where)
        if info.earlier_run_of and not (is_key_reused or is_requested):
            return False
        own = {info.status, info.detailed_status, "completed" if info.completed else None}
        return not wanted or not own.isdisjoint(wanted)

    async def _check_names(self) -> None:
        """Explain an empty listing: raise IngressError if its filter names something that does not exist."""
        selection, ask = self.selection, self.management.ask
        manifests: dict[str, ep.ServiceManifest] = {}
        deployments: list[str] = []
        if selection.service is not None or selection.handler is not None:
            services: pb.ListServicesResponse = await ask("ListServices", pb.ListServicesRequest())
            manifests = {each.manifest.name: each.manifest for each in services.services}
        if selection.deployment is not None:
            listed: pb.ListDeploymentsResponse = await ask("ListDeployments", pb.ListDeploymentsRequest())
            deployments = [each.id for each in listed.deployments]
        handlers = {name: [handler.name for handler in each.handlers] for name, each in manifests.items()}
        for users, message in selection.unregistered_names(handlers, deployments):
            if not await self._select(users, 1):
                raise IngressError(message, NOT_FOUND)
        named = manifests.get(selection.service or "")
        if selection.key is not None and named is not None and named.type == ep.SERVICE:
            raise IngressError(f"the filter 'key' can't match: service {named.name!r} has no keys", BAD_REQUEST)


def _parse_token(token: object) -> tuple[int, _Place]:
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if found is None:
        raise ValueError(f"token must be the next_token of a page, got {token!r:.80}")
    return int(found[1]), _Place(int(found[2]), found[3])


def _id_of(target: ResultTarget, namespace: str) -> str:
    match target:
        case str():
            return target
        case protocol_pb2.WorkflowTarget():
            return encode_invocation_id(keys.workflow_id(qualify(namespace, target.workflow_name), target.workflow_key))
        case _:
            key = target.service_key if target.HasField("service_key") else None
            raw = keys.idempotent_id(
                qualify(namespace, target.service_name), key, target.handler_name, target.idempotency_key
            )
            return encode_invocation_id(raw)


def _deployment(on: object) -> str:
    return _text("on", on, '"keep", "latest", "auto" or the id of a deployment')


def _step(from_step: object) -> str:
    return _text("from_step", str(from_step) if type(from_step) is int else from_step, "a step's name or entry number")


def _text(name: str, value: object, expected: str) -> str:
    """Refuse an empty text too, which the node would take for the default."""
    if isinstance(value, str) and value:
        return value
    raise (ValueError if isinstance(value, str) else TypeError)(f"{name} must be {expected}, got {value!r:.80}")


def _flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, got {value!r:.80}")
    return value


def _info_of(item: pb.Invocation) -> InvocationInfo:
    status = pb.InvocationStatus.Name(item.status).lower()
    if item.status == pb.COMPLETED:
        status = "failed" if item.failed else "succeeded"
    scope, key = keys.split(item.key)
    return InvocationInfo(
        id=item.id,
        service=item.service,
        handler=item.handler,
        key=key if item.HasField("key") else None,
        scope=scope or None,
        idempotency_key=item.idempotency_key or None,
        status=cast("InvocationStatus", status),
        detailed_status=cast("DetailedStatus | None", item.detailed_status or None),
        waiting_for=tuple(item.waiting_for),
        attempt=item.attempt,
        last_failure=item.last_failure or None,
        error=from_failure(item.failure) if item.failed else None,
        attributes=dict(item.attributes),
        deployment=item.deployment_id or None,
        created_at=_time(item.created_at_ms) or _EPOCH,
        scheduled_for=_time(item.scheduled_for_ms),
        next_retry_at=_time(item.next_retry_at_ms),
        deadline_at=_time(item.deadline_at_ms),
        completed_at=_time(item.completed_at_ms),
        earlier_runs=tuple(filter(None, (item.replaced_run_id, *(each.earlier_run_id for each in item.resets)))),
        earlier_run_of=item.earlier_run_of or None,
        unconsumed=_message_of(item.unconsumed) if item.HasField("unconsumed") else None,
    )


def _message_of(message: pb.UnconsumedMessage) -> UnconsumedMessage:
    return UnconsumedMessage(kind=message.kind, name=message.name, recipient=message.recipient_id)


def _time(at_ms: int) -> datetime | None:
    """Convert a field in which 0 means none. A delay may end after the last year that a datetime can hold."""
    return _EPOCH + timedelta(milliseconds=min(at_ms, _TIME_MS_MAX)) if at_ms else None
