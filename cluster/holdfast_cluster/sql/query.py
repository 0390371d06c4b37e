"""Queries over the live cluster: one thread runs the statement, and each partition is asked where it is led.

::

    here       confirm that this node still leads ─▶ a view of the tables ─▶ a page, read in the query's own thread
    elsewhere  the same there, for as many rows as one message holds; the next page is on its way while one is used

The event loop only opens views and carries messages. A partition that does not answer in time is left out, and the
result says so.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Any, TypeVar

import msgspec

from holdfast_cluster.admin.display import release
from holdfast_cluster.admin.leader_requests import at_leader
from holdfast_cluster.admin.node_requests import AdminNode
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, LeaderGone, NoRoom, Unavailable
from holdfast_cluster.sql.callers import with_callers
from holdfast_cluster.sql.columns import ALIKE, COLUMNS, INVOCATIONS, QueryError, Result, Row, TooMuch, Value
from holdfast_cluster.sql.older import Aged, Older, read_older
from holdfast_cluster.sql.pages import ID_COLUMNS, Filter, Page, Scan, read_page, wanted
from holdfast_cluster.sql.rows import ROWS, Part, id_text, signed, time_text
from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.flow_rules import format_rate
from holdfast_partition_processor.endpoints.http.uri import as_uri
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.recent import END_OF_TIME_MS, Creation
from holdfast_partition_processor.model.flow import SCOPE
from holdfast_partition_processor.model.ids import partition_key_of, partition_of, partition_of_id
from holdfast_partition_processor.model.scope import split as split_scope
from holdfast_partition_processor.tables.view import read_in_thread
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.framing import PROTOCOL_VERSION_MAX
from holdfast_proto.identifiers import MalformedIdentifier, decode_invocation_id

logger = logging.getLogger(__name__)

READ_ROWS = "ReadRows"
NEWEST_INVOCATIONS = "NewestInvocations"
OLDER_INVOCATIONS = "OlderInvocations"
"""What nodes ask each other beside the rpcs of the Admin service."""
SECONDS_MAX = 15.0
QUERIES_MAX = 2
"""At a time; they share the interpreter with everything else."""
WAITING_MAX = 16
REMOTE_ROWS_FIRST = 1_000
REMOTE_ROWS_MAX = 20_000
ANSWER_SECONDS_MAX = 5.0
"""For the leader of a partition to answer, an election included."""

FEW_NEWEST = 500
"""Of each partition. Mostly that is enough."""
FEW_OF_A_KIND = 200
"""Of all partitions, when only some are wanted. If these are rare, they are found sooner among all."""
FEW_OLDER = 200
"""Then so many, and four times as many with each question more."""
FAR = 1_000
"""So many rows are read to leave them out."""
FAR_STEP = 200

OPEN_SECONDS_MAX = 0.5
"""For tables that may not be wanted after all."""
_INVOCATION_ID = re.compile(r"\bid\s*=\s*'(inv_\w+)'")

T = TypeVar("T")


class Answer(msgspec.Struct, frozen=True):
    result: Result
    missing: dict[int, str] = msgspec.field(default_factory=dict)
    """Partitions whose rows are not in it, and why."""


class Queries:
    def __init__(
        self,
        node: AdminNode,
        cluster: Callable[[], Awaitable[pb.ClusterStatus]],
        protocol_max: int = PROTOCOL_VERSION_MAX,
    ) -> None:
        self._node = node
        self._protocol_max = protocol_max
        self._cluster = cluster
        self._threads = ThreadPoolExecutor(QUERIES_MAX, thread_name_prefix="query")
        self._for_others = ThreadPoolExecutor(QUERIES_MAX, thread_name_prefix="rows")
        """Of their own: else two nodes could wait for each other."""
        self._running = 0

    async def run(self, statement: str, encode: Callable[[Answer], T], *, seconds_max: float = SECONDS_MAX) -> T:
        """``encode`` is called in the query's thread as well. Raises InvalidRequest, NoRoom."""
        if self._running >= QUERIES_MAX + WAITING_MAX:
            raise NoRoom(f"{self._running} queries are under way already; try again later")
        query = _Query(self, asyncio.get_running_loop())
        self._running += 1
        try:
            await query.open_beforehand(statement)
            work = partial(query.run, statement, encode, seconds_max)
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except QueryError as error:
            raise InvalidRequest(str(error)) from None
        finally:
            self._running -= 1
            query.close()

    async def answer(self, request: pb.QueryRequest) -> pb.QueryResponse:
        """Raises InvalidRequest, NoRoom."""

        def encoded(answer: Answer) -> pb.QueryResponse:
            from holdfast_cluster.sql.answers import as_lists

            missing = [pb.MissingPartition(partition=number, reason=why) for number, why in answer.missing.items()]
            columns = [column.name for column in answer.result.columns]
            return pb.QueryResponse(columns=columns, rows=as_lists(answer.result), missing=missing)

        return await self.run(request.statement, encoded)

    async def rows_for_another(self, request: bytes) -> bytes:
        """Answers READ_ROWS, of a partition that this node leads. Raises InvalidRequest, LeaderGone."""
        try:
            number, scan = msgspec.msgpack.decode(request, type=tuple[int, Scan])
            known = {column.name for column in COLUMNS[scan.table]} | {ALIKE} if scan.table in ROWS else set()
        except msgspec.DecodeError as error:
            raise InvalidRequest(f"a question of another release: {error}") from None
        if not known.issuperset([*scan.columns, *(item.column for item in scan.filters)]):
            raise InvalidRequest(f"this release does not know all columns of {scan.table[:80]}")
        part = await self.open(number, scan)
        return await read_in_thread(part.view, lambda: msgspec.msgpack.encode(read_page(part, scan)), self._for_others)

    async def newest_for_another(self, request: bytes) -> bytes:
        """Answers NEWEST_INVOCATIONS, of a partition that this node leads. Raises LeaderGone."""
        number, limit = msgspec.msgpack.decode(request, type=tuple[int, int])
        await self._confirmed(number)
        return msgspec.msgpack.encode(self._node.stalled[number].recent.newest(limit))

    async def older_for_another(self, request: bytes) -> bytes:
        """Answers OLDER_INVOCATIONS, of a partition that this node leads. Raises LeaderGone."""
        number, asked = msgspec.msgpack.decode(request, type=tuple[int, Older])
        part = await self.open(number)
        return await read_in_thread(
            part.view, lambda: msgspec.msgpack.encode(read_older(part, asked)), self._for_others
        )

    async def older_elsewhere(self, number: int, asked: Older) -> Aged:
        """Raises AdminError."""
        question = msgspec.msgpack.encode((number, asked))
        answer = await at_leader(self._node.router, number, OLDER_INVOCATIONS, question, seconds_max=ANSWER_SECONDS_MAX)
        return msgspec.msgpack.decode(answer, type=Aged)

    async def newest(self, limit: int) -> tuple[int, set[Creation]]:
        """Of all partitions: none is missing that began after the time. Raises AdminError."""

        async def of(number: int) -> tuple[int, list[Creation]]:
            if self.leads(number):
                await self._confirmed(number)
                return self._node.stalled[number].recent.newest(limit)
            asked = msgspec.msgpack.encode((number, limit))
            answer = await at_leader(
                self._node.router, number, NEWEST_INVOCATIONS, asked, seconds_max=ANSWER_SECONDS_MAX
            )
            return msgspec.msgpack.decode(answer, type=tuple[int, list[Creation]])

        if not self._node.router.ready:
            raise Unavailable("a partition has no leader")  # to wait for it is up to those who read its rows
        parts = await asyncio.gather(*map(of, range(self.partitions)))
        return max(since for since, _ in parts), {began for _, found in parts for began in found}

    async def open(self, number: int, scan: Scan | None = None) -> Part:
        """A partition that this node leads; the caller closes its view. Raises LeaderGone."""
        processor, node = await self._confirmed(number), self._node
        after_ms = None if scan is None else wanted(scan.filters).after_ms
        invoker = node.invokers.get(number)
        attempt = _no_attempt if invoker is None else invoker.attempt
        view = await processor.view()
        newest = None if after_ms is None else node.stalled[number].recent.after(after_ms)
        return Part(number, view, attempt, node.catalog, release(), newest, self._protocol_max)

    async def _confirmed(self, number: int) -> PartitionProcessor:
        """Its tables hold all that was acknowledged. Raises LeaderGone."""
        processor = self._node.processors.get(number)
        if processor is None:
            raise LeaderGone(NotLeader(number, None))
        confirmed: asyncio.Future[LogError | None] = asyncio.get_running_loop().create_future()
        try:
            processor.confirm(lambda error: None if confirmed.done() else confirmed.set_result(error))
            error = await confirmed
        except NotLeader as gone:
            error = gone
        if isinstance(error, NotLeader):
            raise LeaderGone(error)
        if error is not None:
            raise Unavailable(str(error))
        return processor

    def leads(self, number: int) -> bool:
        processor = self._node.processors.get(number)
        return processor is not None and processor.is_leading

    async def page_elsewhere(self, number: int, scan: Scan) -> Page:
        """Raises AdminError."""
        asked = msgspec.msgpack.encode((number, scan))
        answer = await at_leader(self._node.router, number, READ_ROWS, asked, seconds_max=ANSWER_SECONDS_MAX)
        return msgspec.msgpack.decode(answer, type=Page)

    async def cluster(self) -> pb.ClusterStatus:
        return await self._cluster()

    @property
    def catalog(self) -> Catalog:
        return self._node.catalog

    @property
    def partitions(self) -> int:
        return self._node.router.partitions

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._for_others.shutdown(wait=False, cancel_futures=True)


def _is_bound(item: Filter) -> bool:
    """Whether a range of creation times says all that it does."""
    bounds = wanted((item,))
    return bounds.after_ms is not None or bounds.before_ms is not None


def _no_attempt(_: bytes) -> None:
    return None


class _Query:
    """One statement, in a thread of its own."""

    def __init__(self, queries: Queries, loop: asyncio.AbstractEventLoop) -> None:
        self._queries = queries
        self._loop = loop
        self._missing: dict[int, str] = {}
        self._deadline = 0.0
        self._opened: dict[int, Part] = {}

    async def open_beforehand(self, statement: str) -> None:
        """The partition of the one invocation that is asked for, if it is led here: on a busy node the thread would
        wait for the event loop longer than it reads."""
        named = set(_INVOCATION_ID.findall(statement))
        if len(named) != 1:
            return
        try:
            number = partition_of_id(decode_invocation_id(named.pop()), self._queries.partitions)
            if self._queries.leads(number):
                async with asyncio.timeout(OPEN_SECONDS_MAX):
                    self._opened[number] = await self._queries.open(number)
                self._loop.call_later(OPEN_SECONDS_MAX, self.close)
        except (MalformedIdentifier, AdminError, TimeoutError):
            return  # whoever reads it is told

    def close(self) -> None:
        """What was opened and not wanted. On the event loop's thread, while the other may take it."""
        for number in list(self._opened):
            part = self._opened.pop(number, None)
            if part is not None:
                part.view.close()

    def run(self, statement: str, encode: Callable[[Answer], T], seconds_max: float) -> T:
        """Raises QueryError, AdminError."""
        from holdfast_cluster.sql.engine import run  # SQLite takes 3 MiB, which a node that nobody asks does not need

        self._deadline = time.monotonic() + seconds_max
        result = run(statement, partial(with_callers, self._fetch), seconds_max, newest=self._newest)
        return encode(Answer(result, self._missing))

    def _newest(self, table: str, filters: tuple[Filter, ...], skipped: int, oldest: bool) -> tuple[int, Iterator[str]]:
        from holdfast_cluster.sql.engine import TooFew

        bounds = wanted(filters)
        after_ms = -1 if bounds.after_ms is None else bounds.after_ms
        before_ms = END_OF_TIME_MS if bounds.before_ms is None else bounds.before_ms
        alike = tuple(item for item in filters if ROWS[table].alike(frozenset({item.column})) is not None)
        asked = Older(table, before_ms, 0, alike)
        if oldest:
            asked, after_ms = Older(table, -after_ms, FEW_OLDER, alike, oldest=True), -before_ms
        if skipped < FAR or any(item not in alike and not _is_bound(item) for item in filters):
            return 0, self._ids(asked, after_ms)
        try:
            begin, left = self._far(asked, skipped)
        except AdminError:
            raise TooFew from None
        return skipped, islice(self._ids(begin, after_ms), left, None)

    def _far(self, asked: Older, skipped: int) -> tuple[Older, int]:
        """From where on to ask when so many of the newest are left out, and how many of those come first."""
        parts = self._older(msgspec.structs.replace(asked, count=0, every=FAR_STEP))
        marks = sorted(chain.from_iterable(each.marks for each in parts), reverse=True)
        place = min(skipped // FAR_STEP - self._queries.partitions, len(marks))
        begin, left = asked, skipped
        if place > 0:
            begin = msgspec.structs.replace(asked, before_ms=marks[place - 1] + 1, count=0, until_ms=asked.before_ms)
            left = max(0, skipped - sum(each.later for each in self._older(begin)))
        return msgspec.structs.replace(begin, count=FEW_OLDER + left // self._queries.partitions), left

    def _ids(self, asked: Older, after_ms: int) -> Iterator[str]:
        """The newest first. With a ``count`` of 0 they may be among those that are at hand."""
        from holdfast_cluster.sql.engine import TooFew

        told: set[str] = set()  # an id may be used again when its invocation is forgotten
        while asked.before_ms > after_ms + 1:
            try:
                if asked.count:
                    parts = self._older(asked)
                    since_ms, found = (
                        max(each.since_ms for each in parts),
                        {one for each in parts for one in each.began},
                    )
                else:
                    few = 1 + FEW_OF_A_KIND // self._queries.partitions if asked.filters else FEW_NEWEST
                    since_ms, found = self._await(self._queries.newest(few))
            except AdminError:
                raise TooFew from None
            begin_ms = max(since_ms, after_ms)
            among = sorted([began for began in found if begin_ms < began[0] < asked.before_ms], reverse=True)
            for _, together in groupby(among, itemgetter(0)):
                for each in sorted([id_text(item) for _, item in together]):
                    if each not in told:
                        told.add(each)
                        yield each
            before_ms, count = min(asked.before_ms, since_ms + 1), 4 * asked.count or FEW_OLDER
            asked = msgspec.structs.replace(asked, before_ms=before_ms, count=count)

    def _older(self, asked: Older) -> list[Aged]:
        """Of each partition. Raises AdminError."""
        here, elsewhere = [], []
        for number in range(self._queries.partitions):
            if self._queries.leads(number):
                here.append(number)
            else:
                work = self._queries.older_elsewhere(number, asked)
                elsewhere.append(asyncio.run_coroutine_threadsafe(work, self._loop))
        parts = []
        for number in here:
            self._check_time()
            part = self._open(number)
            try:
                parts.append(read_older(part, asked))
            finally:
                self._loop.call_soon_threadsafe(part.view.close)
        return parts + [answer.result() for answer in elsewhere]

    def _fetch(self, table: str, columns: tuple[str, ...], filters: tuple[Filter, ...]) -> Iterator[Sequence[Row]]:
        if table not in ROWS:
            named = _GLOBAL.get(table)
            rows = () if named is None else named(self)
            yield [tuple([row.get(name, 1 if name == ALIKE else None) for name in columns]) for row in rows]
            return
        scan = Scan(table, columns, filters)
        here, elsewhere = [], {}
        scans = self._scans(scan)
        for number, its in scans.items():
            if self._queries.leads(number):
                here.append(number)
            else:
                elsewhere[number] = self._ask(number, its)
        for number in here:
            yield from self._rows_here(number, scans[number])
        for number, first in elsewhere.items():
            yield from self._rows_elsewhere(number, scans[number], first)

    def _scans(self, scan: Scan) -> dict[int, Scan]:
        """By partition, of those that can have such rows. Each is only asked for its own ids."""
        found, count = wanted(scan.filters), self._queries.partitions
        if found.ids is not None:
            own: dict[int, list[str]] = {}
            for invocation_id in found.ids:
                own.setdefault(partition_of_id(invocation_id, count), []).append(id_text(invocation_id))
            named = [item for item in scan.filters if item.operator == "=" and item.column in ID_COLUMNS][-1]
            others = [item for item in scan.filters if item is not named]
            return {
                number: msgspec.structs.replace(scan, filters=(*others, Filter(named.column, "=", tuple(ids))))
                for number, ids in sorted(own.items())
            }
        # Invocations of the same key in different scopes are in different partitions.
        in_any_scope = scan.table in INVOCATIONS and not split_scope(found.key or "")[0]
        if found.service is not None and found.key is not None and not in_any_scope:
            return {partition_of(partition_key_of(found.service, found.key), count): scan}
        return dict.fromkeys(range(count), scan)

    def _rows_here(self, number: int, scan: Scan) -> Iterator[Sequence[Row]]:
        while True:
            try:
                opened = None if wanted(scan.filters).ids is None else self._opened.pop(number, None)
                part = opened or self._open(number, scan)
            except LeaderGone:
                yield from self._rows_elsewhere(number, scan, self._ask(number, scan))
                return
            except AdminError as error:
                self._missing[number] = error.message
                return
            try:
                page = read_page(part, scan)
            finally:
                self._loop.call_soon_threadsafe(part.view.close)
            yield page.rows
            if page.next is None:
                return
            self._check_time()
            scan = msgspec.structs.replace(scan, start=page.next)

    def _check_time(self) -> None:
        """SQLite looks at the clock too, but not while a table has nothing for it."""
        if time.monotonic() > self._deadline:
            raise TooMuch("the query took too long; ask for less, for example by id or service")

    def _rows_elsewhere(self, number: int, scan: Scan, asked: Future[Page]) -> Iterator[Sequence[Row]]:
        while True:
            try:
                page = asked.result(max(0.0, self._deadline - time.monotonic()))
            except AdminError as error:
                self._missing[number] = error.message
                return
            except TimeoutError:
                self._missing[number] = "its leader did not answer in time"
                asked.cancel()
                return
            if page.next is None:
                yield page.rows
                return
            scan = msgspec.structs.replace(scan, start=page.next)
            asked = self._ask(number, scan)
            yield page.rows

    def _ask(self, number: int, scan: Scan) -> Future[Page]:
        rows_max = REMOTE_ROWS_FIRST if scan.start is None else REMOTE_ROWS_MAX
        question = msgspec.structs.replace(scan, rows_max=rows_max)
        return asyncio.run_coroutine_threadsafe(self._queries.page_elsewhere(number, question), self._loop)

    def _open(self, number: int, scan: Scan | None = None) -> Part:
        """Raises AdminError. A view that comes too late is closed: the tables could not be closed as long as it is
        open."""
        asked = asyncio.run_coroutine_threadsafe(self._queries.open(number, scan), self._loop)
        try:
            return asked.result(max(0.1, self._deadline - time.monotonic()))
        except TimeoutError:
            asked.add_done_callback(_close_late)
            raise Unavailable("it did not answer in time") from None

    def _await(self, work: Coroutine[Any, Any, T]) -> T:
        """Raises AdminError."""
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result(
                max(0.1, self._deadline - time.monotonic())
            )
        except TimeoutError:
            raise Unavailable("the cluster did not answer in time") from None

    # ------------------------------------------------------------ what every node knows

    def services(self) -> Iterator[dict[str, Value]]:
        for name, registered in self._queries.catalog.services.items():
            handlers = registered.service.handlers
            private = [self._queries.catalog.resolve(name, item.name).settings.ingress_private for item in handlers]
            yield {
                "name": name,
                "revision": registered.revision,
                "public": not (private and all(private)),
                "ty": registered.service.type.name.lower(),
                "deployment_id": registered.deployment.id,
            }

    def deployments(self) -> Iterator[dict[str, Value]]:
        for item in self._queries.catalog.deployments.values():
            yield {
                "id": item.id,
                "ty": "http",
                "endpoint": as_uri(item.address),
                "created_at": time_text(item.created_at_ms),
                "min_service_protocol_version": item.min_protocol_version,
                "max_service_protocol_version": item.max_protocol_version,
                "services": msgspec.json.encode([service.name for service in item.services]).decode(),
            }

    def limit_rules(self) -> Iterator[dict[str, Value]]:
        for pattern, rule in self._queries.catalog.flows.rules.items():
            yield {
                "pattern": pattern,
                "at_once": rule.limit.at_once,
                "rate": format_rate(rule.limit) or None,
                "burst": rule.limit.burst or None,
                "description": rule.description or None,
                "disabled": rule.disabled,
                "version": rule.version,
                "modified_at": time_text(rule.modified_ms),
            }

    def rules_for_scopes(self) -> Iterator[dict[str, Value]]:
        """As Restate has them."""
        for rule in self.limit_rules():
            pattern = str(rule["pattern"])
            if pattern.startswith(SCOPE):
                shown = {"pattern": pattern.removeprefix(SCOPE), "concurrency": rule["at_once"]}
                yield rule | shown | {"last_modified": rule["modified_at"]}

    def nodes(self) -> Iterator[dict[str, Value]]:
        for node in self._await(self._queries.cluster()).nodes:
            yield {
                "name": node.name,
                "state": pb.ClusterNode.State.Name(node.state).lower(),
                "alive": node.alive,
                "since": time_text(node.since_ms),
                "zone": node.zone,
                "fabric_address": node.fabric_address,
                "http_address": node.http_address,
                "grpc_address": node.grpc_address,
                "admin_address": node.admin_address,
                "leads": node.leads,
                "keeps": node.keeps,
            }

    def led_partitions(self) -> Iterator[dict[str, Value]]:
        for item in self._await(self._queries.cluster()).partitions:
            yield {
                "partition": item.partition,
                "leader": item.leader or None,
                "term": signed(item.term),
                "last_index": signed(item.last_index),
                "running_invocations": item.running_invocations,
                "replicas": msgspec.json.encode([replica.node for replica in item.replicas]).decode(),
                "going_on": item.going_on or None,
            }


def _close_late(opened: Future[Part]) -> None:
    """On the event loop's thread."""
    if not opened.cancelled() and opened.exception() is None:
        opened.result().view.close()


_GLOBAL: dict[str, Callable[[_Query], Iterator[dict[str, Value]]]] = {
    "sys_service": _Query.services,
    "sys_deployment": _Query.deployments,
    "limit_rules": _Query.limit_rules,
    "sys_rules": _Query.rules_for_scopes,
    "nodes": _Query.nodes,
    "partitions": _Query.led_partitions,
}
