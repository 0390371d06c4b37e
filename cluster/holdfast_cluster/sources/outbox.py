"""Begins an invocation for each row that apps have written into their own database, exactly once.

::

    app: INSERT, COMMIT ─▶ rows ─ numbered ─▶ feed ─▶ the cluster, which remembers the highest position
                             ▲                  │
                             └──── deleted ◀── durable

A row that can't be taken stays in the table, with the reason in it, and those behind it go on. So do they when a
service is not there yet, or a handler of one that is, whose rows wait in their order.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Protocol

from holdfast.ingress_errors import IngressError
from holdfast_cluster.metrics import metrics_catalog as m
from holdfast_cluster.metrics.metrics_catalog import Reading
from holdfast_cluster.sources.feed import NOT_FOUND, Connection, Feed
from holdfast_cluster.sources.outbox_table import DatabaseFailed, Done, Row, Table
from holdfast_cluster.sources.progress import Progress
from holdfast_cluster.sources.thread import Thread
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.text import one_line

logger = logging.getLogger(__name__)

TURN_ROWS_MAX = 1_000
WAIT_SECONDS_MAX = 1.0
"""Should the word that there is something new get lost."""
DURABLE_SECONDS = 0.05
"""While rows are on their way: until the table is looked at again, should none become durable."""
COUNT_SECONDS = 5.0
AGAIN_SECONDS = 2.0
MISSING_SECONDS = 2.0
"""Rows for what is not registered are left alone for so long; those for others go on."""


class Cluster(Protocol):
    def connection(self) -> Connection: ...


class OutboxReader:
    """Implements `program.Source`, and `feed.Connection` for its own feed."""

    def __init__(self, table: Table, cluster: Cluster) -> None:
        self._table = table
        self._connection = cluster.connection()
        self._progress = Progress(table.name, lambda: filter(None, [self._feed]), self._problems)
        self._trouble = self._progress.trouble
        self._feed: Feed | None = None
        self._open: dict[int, Row] = {}  # by position, ascending: not known to be durable
        self._refused: dict[int, IngressError] = {}  # by position
        self._written = asyncio.Event()  # the table tells of all that were refused
        self._missing: dict[str, float] = {}  # services and handlers that are not registered, and when to look again
        self._said: set[str] = set()  # of which the log tells
        self._waiting: int | None = None
        self._count_at = 0.0
        self._records = self._refusals = 0

    def progress(self) -> list[Progress]:
        return [self._progress]

    def _problems(self) -> list[str]:
        return [f"rows for {name!r} wait until it is registered" for name in list(self._missing)]

    def readings(self) -> Iterator[Reading]:
        source = self._table.name
        yield Reading(m.SOURCE_RECORDS, self._records, (source,))
        yield Reading(m.SOURCE_REFUSED, self._refusals, (source,))
        yield Reading(m.SOURCE_WAITS, bool(self._progress.problem), (source,))
        if self._waiting is not None:
            yield Reading(m.SOURCE_LAG, self._waiting, (source, ""))

    async def run(self) -> None:
        while True:
            thread = Thread("outbox")
            try:
                await self._read(thread)
            except DatabaseFailed as error:
                self._trouble.begins(str(error))
            finally:
                self._waiting = None
                if self._feed is not None:
                    await self._feed.close()
                    self._feed = None
                await thread.do(self._table.close)
                thread.close()
            await asyncio.sleep(AGAIN_SECONDS)

    async def _read(self, thread: Thread) -> None:
        """Raises DatabaseFailed."""
        table = self._table
        if (producer := await thread.do(table.open)) is None:
            logger.info("another process reads %s; this one takes over when that ends", table.name)
            while (producer := await thread.do(table.open)) is None:
                self._progress.standby = True
                self._progress.heartbeat()
                await asyncio.sleep(AGAIN_SECONDS)
        self._progress.standby = False
        self._trouble.is_over()
        logger.info("%s is read", table.name)
        self._open.clear()
        self._refused.clear()
        self._written.set()
        feed = self._feed = Feed(self, f"outbox/{producer}", 0, table.name, self._refuse)
        feed.begin()
        self._take(feed, await thread.do(table.unfinished))
        while True:
            self._progress.heartbeat()
            feed.moved.clear()
            done = self._done(feed.position)
            rows = await thread.do(table.turn, done, TURN_ROWS_MAX if feed.load < 1 else 0, self._not_there())
            if not self._refused:
                self._written.set()
            self._take(feed, rows)
            if time.monotonic() > self._count_at:
                self._waiting = await thread.do(table.count)
                self._count_at = time.monotonic() + COUNT_SECONDS
            if not self._open:
                await thread.do(table.wait, WAIT_SECONDS_MAX)
            elif len(rows) < TURN_ROWS_MAX:
                await asyncio.wait([moved := asyncio.ensure_future(feed.moved.wait())], timeout=DURABLE_SECONDS)
                moved.cancel()

    async def ingest(
        self, batches: Callable[[], AsyncIterator[pb.IngestBatch]], acknowledged: Callable[[int], None]
    ) -> None:
        """Nothing goes before the table tells of the refused rows in front of it. A reader that begins anew sends again
        what has a position there, and the cluster drops what comes behind a later one."""
        await self._written.wait()
        await self._connection.ingest(batches, acknowledged)

    def _done(self, position: int) -> Done:
        """What became of the rows before this position."""
        done = Done([], [], [])
        while self._open and (first := next(iter(self._open))) < position:
            row = self._open.pop(first)
            error = self._refused.pop(first, None)
            if error is None:
                done.finished.append(row.id)
                if self._said:
                    self._tell_of_return(row)
            elif error.code == NOT_FOUND:
                done.later.append(row.id)
            else:
                done.refused.append((row.id, error.message))
        return done

    def _take(self, feed: Feed, rows: list[Row]) -> None:
        for row in rows:
            target = pb.Target(service=row.service, handler=row.handler, key=row.key)
            body = row.data if row.data is not None else (row.body or "").encode()
            headers, unfit = _headers(row.headers)
            self._open[row.position] = row
            if not self._missing.keys().isdisjoint(_names(row)):  # which was found out while the table was asked
                feed.withdraw([row.position], IngressError(f"{row.service!r} is not there", NOT_FOUND))
            feed.add(pb.IngestRecord(offset=row.position, target=target, body=bytes(body), headers=headers), unfit)
        self._records += len(rows)

    def _refuse(self, record: pb.IngestRecord, error: IngressError) -> None:
        row = self._open[record.offset]
        self._refused[record.offset] = error
        self._written.clear()
        if error.code != NOT_FOUND:
            logger.error(
                "%s: row %d is refused, and stays there: %s", self._table.name, row.id, one_line(error.message)
            )
            self._refusals += 1
        elif self._missing.keys().isdisjoint(_names(row)):
            service, handler = _names(row)
            missing = handler if f"has no handler {row.handler!r}" in error.message else service
            self._missing[missing] = time.monotonic() + MISSING_SECONDS
            if missing not in self._said:
                logger.warning("%s: rows for %r wait: %s", self._table.name, missing, one_line(error.message))
                self._said.add(missing)
            assert self._feed is not None, "it is what refuses"
            others = [each.position for each in self._open.values() if missing in _names(each)]
            self._feed.withdraw((position for position in others if position > record.offset), error)

    def _tell_of_return(self, row: Row) -> None:
        for name in self._said.intersection(_names(row)):
            logger.info("%s: rows for %r go on", self._table.name, name)
            self._said.remove(name)

    def _not_there(self) -> list[str]:
        """Services and handlers whose rows are left alone for a while; at least until those that are on their way are
        back, so that none overtakes another."""
        if self._missing:
            now, on_their_way = time.monotonic(), {name for row in self._open.values() for name in _names(row)}
            for name, until in list(self._missing.items()):
                if until < now and name not in on_their_way:
                    del self._missing[name]
        return list(self._missing)


def _names(row: Row) -> tuple[str, str]:
    """Of what has to be there for it: its service, and the handler."""
    return row.service, f"{row.service}/{row.handler}"


def _headers(text: str | None) -> tuple[dict[str, str], str]:
    """And what is wrong with them."""
    try:
        given = json.loads(text or "{}")
        if isinstance(given, dict) and all(isinstance(value, str) for value in given.values()):
            return given, ""
    except ValueError:
        pass
    return {}, 'its headers are not of the form {"name": "value"}'
