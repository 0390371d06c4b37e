"""Detects that a source is not making progress, and reports it.

::

    the reader's `Blocker`  ─┐                       ┌─▶ the log of the process
    its feeds' `Blocker`s   ─┼─▶ `Progress.problem` ─┼─▶ holdfast_source_waits
    missing heartbeats      ─┤                       └─▶ `Reporter` ─▶ the cluster ─▶ holdfast status
    unacknowledged records  ─┘

A reader reports the failures that it sees through a `Blocker`. The failures that it cannot see, such as a library call
that never returns, show as missing heartbeats. A process that hangs or dies stops reporting, which the cluster notices.

A source is a Kafka subscription or an outbox table, whose records start invocations. A feed (`feed.Feed`) delivers one
numbered sequence of records to the cluster in order, and a `Blocker` holds the current reason why something is stuck.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterable

import grpc.aio

from holdfast_cluster.programs.sources.feed import Blocker, Feed
from holdfast_proto import admin_pb2 as pb

logger = logging.getLogger(__name__)

STALL_SECONDS = 15.0
"""A reader without a heartbeat, or a feed without an acknowledgement, counts as stalled after this time."""
REPORT_INTERVAL_SECONDS = 2.0
LAST_REPORT_SECONDS_MAX = 3.0
"""Longest time that a stopping process waits for the cluster to take its last report."""


class Progress:
    """The health of one source: a Kafka subscription or an outbox table."""

    def __init__(
        self,
        name: str,
        feeds: Callable[[], Iterable[Feed]] = tuple,
        problems: Callable[[], Iterable[str]] = tuple,
        clock: Callable[[], float] = time.monotonic,
        *,
        lag: Callable[[], int | None] = lambda: None,
    ) -> None:
        """``name`` identifies the source in the cluster: all processes that read it use the same one, and it holds no
        secret. ``feeds`` returns the current feeds, and ``problems`` further problems that the reader logs itself. Both
        are also called from the thread that serves metrics."""
        self.name = name
        self.blocker = Blocker(name)
        """The failure that keeps the reader from reading, if there is one."""
        self.standby = False
        """Whether this process only waits to take over from another one."""
        self.lag = lag
        """Returns the number of this process's records that have no invocation yet, or None if it is unknown."""
        self._feeds = feeds
        self._problems = problems
        self._clock = clock
        self._heartbeat_at = clock()
        self._stall = Blocker(name)

    def heartbeat(self) -> None:
        """Record that the reader has completed a poll, with or without records."""
        self._heartbeat_at = self._clock()

    @property
    def problem(self) -> str:
        """Why the source is not making progress; empty if it is. Safe to read from any thread."""
        problems = self._known_problems() or [self._stall_reason()]
        return problems[0] if len(problems) == 1 else f"{problems[0]} (and {len(problems) - 1} more)"

    def log_stall(self) -> None:
        """Log the start or the end of a stall that no logged problem explains."""
        if not (reason := self._stall_reason()):
            self._stall.clear()
        elif not self._known_problems():
            self._stall.set(reason)

    def _known_problems(self) -> list[str]:
        found = [self.blocker.message]
        for feed in self._feeds():
            if message := feed.blocker.message:
                found.append(message if feed.blocker.subject == self.name else f"{feed.blocker.subject}: {message}")
        return [message for message in (*found, *self._problems()) if message]

    def _stall_reason(self) -> str:
        if self._clock() - self._heartbeat_at > STALL_SECONDS:
            return f"the server or file that it reads has not answered for more than {STALL_SECONDS:g} s"
        if any(feed.unacknowledged_seconds > STALL_SECONDS for feed in self._feeds()):
            return f"the cluster has not acknowledged its records for more than {STALL_SECONDS:g} s"
        return ""


class Reporter:
    """Sends the state of this process's sources to the cluster."""

    def __init__(
        self, sources: Callable[[], Iterable[Progress]], send: Callable[[pb.ReportSourcesRequest], Awaitable[object]]
    ) -> None:
        """``send`` raises AioRpcError."""
        self._sources = sources
        self._send = send
        self._process = f"{socket.gethostname()} (pid {os.getpid()})"
        self._reported: set[str] = set()  # names that the cluster may expect further reports for
        self._failing = False

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await self.report()
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)

    async def report(self) -> None:
        """Log stalls and send one report."""
        reports = []
        for source in self._sources():
            source.log_stall()
            reports.append(
                pb.SourceReport(name=source.name, problem=source.problem, standby=source.standby, lag=source.lag())
            )
        await self._deliver(reports)

    async def report_stop(self) -> None:
        """Report that this process was stopped on purpose, so that the cluster does not take it for dead."""
        try:
            async with asyncio.timeout(LAST_REPORT_SECONDS_MAX):
                await self._deliver([])
        except TimeoutError:
            logger.warning("the cluster did not confirm this stop, so `holdfast status` may list the sources as silent")

    async def _deliver(self, reports: list[pb.SourceReport]) -> None:
        names = {report.name for report in reports}
        self._reported |= names
        if not self._reported:
            return
        stopped = sorted(self._reported - names)
        try:
            await self._send(pb.ReportSourcesRequest(process=self._process, sources=reports, stopped=stopped))
        except grpc.aio.AioRpcError as error:
            if not self._failing:
                logger.warning("the state of the sources can't be reported to the cluster: %s", error.details())
            self._failing = True
        else:
            self._reported, self._failing = names, False
