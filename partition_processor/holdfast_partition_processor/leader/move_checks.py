"""Finds out whether another deployment's code fits an invocation, before the leader or an operator moves it there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.catalog.journal_shape import has_same_shape
from holdfast_partition_processor.catalog.newer_fields import fields_for_move
from holdfast_partition_processor.invoker.added_members import MemberFilter, reads_added_members
from holdfast_partition_processor.invoker.host import InvokerHost, Sessions
from holdfast_partition_processor.invoker.journal_check import CheckFailed, check_journal, request_frames
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import Deployment, MoveInvocation
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.session import Session
from holdfast_proto.workers import version_at

DIFFERENCE_CHARACTERS_MAX = 1_000
SERVED_OVER_HTTP = "it is served over HTTP, where nodes can't have a journal checked"
SDK_TOO_OLD = "its SDK is too old to check journals"
NO_REASON = "its worker gives no reason"
HAS_CHANGED = "the invocation has changed during the check"
CHECKS_AT_ONCE_MAX = 4
"""Of one partition. Each holds a journal in memory, and an app's calls wait while it replays that."""
PAUSES_SECONDS = (0.0, 0.5, 2.0)
"""The pause before each try of a check."""
CONNECT_SECONDS = 1.0
VERDICT_SECONDS_MAX = 20.0
"""For all tries together. A forwarded request of an operator has 30 s."""


class Fit(Enum):
    FITS = auto()
    DIFFERS = auto()
    UNANSWERED = auto()
    UNSUPPORTED = auto()
    """The app can't check journals."""


class Verdict(NamedTuple):
    fit: Fit
    move: MoveInvocation
    """Describes the row for which the verdict holds."""
    reason: str = ""


class MoveChecks:
    """The checks of one partition, for one term of its leader."""

    def __init__(
        self, processor: PartitionProcessor, host: InvokerHost, sessions: Sessions, catalog: Callable[[], Catalog]
    ) -> None:
        self._processor = processor
        self._host = host
        self._sessions = sessions
        self._catalog = catalog
        self._room = asyncio.Semaphore(CHECKS_AT_ONCE_MAX)

    def serving(self, target: Deployment) -> list[Session]:
        return [each for each in self._sessions.connected(target.address)[0] if not each.peer_is_draining]

    def request(self, row: Invocation, target: Deployment, session: Session) -> bytes:
        """Return the frames that ask a process of ``target`` to check the invocation's current row."""
        catalog = self._catalog()
        source, lacked = catalog.deployments.get(row.deployment), catalog.newer_fields
        newer_fields = fields_for_move(lacked.get(row.deployment, ()), lacked.get(target.id, ()))
        is_rollback = source is not None and target.first_seen_ms < source.first_seen_ms
        frames = request_frames(self._host, row, newer_fields, is_rollback=is_rollback)
        return frames if reads_added_members(session) else MemberFilter(row, frames).apply(frames)

    async def verdict(self, row: Invocation, target: Deployment) -> Verdict:
        """Check an invocation for an operator, who is waiting. A check without an answer is tried again."""
        try:
            async with asyncio.timeout(VERDICT_SECONDS_MAX):
                for seconds in PAUSES_SECONDS:
                    await asyncio.sleep(seconds)
                    row = self._processor.invocation(row.id) or row
                    try:
                        fit, reason = self._without_replay(row, target) or await self._replay(row, target)
                        return Verdict(fit, move_of(row, target.id), reason and reason_in(target, reason))
                    except (CheckFailed, CatalogError) as error:
                        failure = str(error)
        except TimeoutError:
            failure = f"the check has not ended within {VERDICT_SECONDS_MAX:.0f} s"
        return Verdict(Fit.UNANSWERED, move_of(row, target.id), reason_in(target, failure))

    def _without_replay(self, row: Invocation, target: Deployment) -> tuple[Fit, str] | None:
        """Decide from the catalog alone, if that is possible. Raises CatalogError."""
        catalog, service, handler = self._catalog(), row.target.service, row.target.handler
        new = catalog.resolve_at(target.id, service, handler)
        if new.handler.type is not row.target.type:
            return Fit.DIFFERS, other_kind(row)
        if row.commands <= 1:
            return Fit.FITS, ""
        with suppress(CatalogError):  # Its own deployment was removed, so only a replay can tell.
            if has_same_shape(catalog.resolve_at(row.deployment, service, handler), new):
                return Fit.FITS, ""
        return None if target.http is None else (Fit.UNSUPPORTED, SERVED_OVER_HTTP)

    async def _replay(self, row: Invocation, target: Deployment) -> tuple[Fit, str]:
        """Raises CheckFailed."""
        if not self.serving(target):
            await self._connect(target)
        async with self._room:
            if not (serving := self.serving(target)):
                raise CheckFailed("none of its processes is connected")
            if (session := checker_among(serving)) is None:
                return Fit.UNSUPPORTED, SDK_TOO_OLD
            row = self._unchanged(row)
            answer = await check_journal(session, self.request(row, target, session), row.journal_length)
        if not answer.fits:
            return Fit.DIFFERS, answer.difference or NO_REASON
        self._unchanged(row)
        return Fit.FITS, ""

    async def _connect(self, target: Deployment) -> None:
        """Wait briefly for a session. A node has none with an endpoint that gets no calls."""
        is_up = asyncio.Event()
        self._sessions.broadcast(target.address, lambda _: is_up.set(), CONNECT_SECONDS, skip=None)
        with suppress(TimeoutError):  # The caller then finds no session.
            await asyncio.wait_for(is_up.wait(), CONNECT_SECONDS)

    def _unchanged(self, row: Invocation) -> Invocation:
        """Return the current row. Raises CheckFailed if a check of ``row`` would not hold for it."""
        now = self._processor.invocation(row.id)
        if now is None or not applies_to(move_of(row, row.deployment), now):
            raise CheckFailed(HAS_CHANGED)
        return now


def checker_among(sessions: Iterable[Session]) -> Session | None:
    """Return the least busy of the sessions that check journals."""
    able = (each for each in sessions if each.peer.checks_journals)
    return min(able, key=lambda each: (each.is_delayed, len(each.streams)), default=None)


def move_of(row: Invocation, deployment_id: str) -> MoveInvocation:
    return MoveInvocation(
        row.id,
        deployment=deployment_id,
        source=row.deployment,
        incarnation=row.incarnation,
        attempt=row.attempt,
        commands=row.commands,
    )


def applies_to(move: MoveInvocation, row: Invocation) -> bool:
    return row.status not in (Status.INVOKED, Status.COMPLETED) and move == move_of(row, move.deployment)


def other_kind(row: Invocation) -> str:
    return f"{row.target.service}/{row.target.handler} has become another kind of handler"


def name_of(deployment: Deployment) -> str:
    version = version_at(deployment.address)
    return f"deployment {deployment.id}" if version is None else f"version {version}"


def reason_in(target: Deployment, difference: str) -> str:
    return f"in {name_of(target)}: {difference[:DIFFERENCE_CHARACTERS_MAX]}"
