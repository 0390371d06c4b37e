"""A node and an app on a `VirtualLoop`, with the controls of clients and operators.

These are the parts of `holdfast.testing`, with what a scenario needs besides: several partitions, an app or a node
that stays away, operators' commands, and the HTTP routes of scopes. This is the only module of the package that
touches internals, and it works with earlier releases too, so that a scenario can be run against them.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import math
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, NamedTuple
from unittest import mock

from holdfast import Client, Codec
from holdfast.testing._app import UNAVAILABLE, EngineApp
from holdfast.testing._driver import CLIENT_ERRORS, EngineConnection, EngineFailed
from holdfast_cluster.admin.limits import set_limit
from holdfast_cluster.admin.schedules.management import ScheduleAdmin
from holdfast_cluster.core.http.message import Request
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.core.ingress.id_generator import IdGenerator
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.routing.local_leader import LocalLeader
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.embedding.in_memory.node import DIRECTORY, NAME, SEGMENT_BYTES, InMemoryNode
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.wal.identity import NodeIdentity
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.tracking.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.machine.deployments import CatalogRows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Deployment, Kill, PauseInvocation, ResumeInvocation
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.simulation.queue_checks import queue_faults
from holdfast_partition_processor.tables.memory_store import MemoryStore
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import protocol_pb2 as protocol
from holdfast_proto.journal.framing import HEADER_BYTES
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.programs.pairs.scenario import START_MS, Scenario
from tests.programs.pairs.virtual_loop import LockstepThreads, VirtualLoop

PERMIT_TABLES = (
    "limits",
    "limit_queue",
    "limit_places",
    "limit_turns",
    "retained_permits",
    "limit_holders",
    "left_holds",
)


class Listed(NamedTuple):
    """An invocation as an operator sees it. Times are seconds since the start."""

    id: str
    headers: Mapping[str, str]
    accepted: float
    ended: float


@contextmanager
def reproducible(seed: int, loop: VirtualLoop) -> Iterator[None]:
    """Replace the process-wide clock and sources of randomness, by which the node chooses partitions."""
    importlib.import_module("opentelemetry.propagate")  # A first call would import it, which draws random bytes.
    state = random.getstate()
    random.seed(seed)
    try:
        with mock.patch("os.urandom", random.randbytes), mock.patch("time.monotonic", loop.time):
            yield
    finally:
        random.setstate(state)


class Rig:
    """Controls one node and one app. Implements the driver interface that `EngineConnection` needs."""

    def __init__(
        self, loop: VirtualLoop, scenario: Scenario, codec: Codec | None, resources: Mapping[Any, Any] | None = None
    ) -> None:
        self._loop = loop
        self._rng = Random(scenario.seed)
        self._scenario = scenario
        self.clock = _Clock(loop)
        self._disk = SimulatedDisk()
        self._is_woken = False
        self._node_is_up = asyncio.Event()
        self.failure: asyncio.Future[None] = loop.create_future()
        """Raises when the node or the app meets an internal error."""
        loop.set_exception_handler(lambda _, context: self._failed(context.get("exception") or Exception(context)))
        self.app = _App(
            self.clock, self._wake, replays=scenario.inactivity_seconds == 0, crash_rate=0.0, dice=self._rng,
            resources=resources or {}, interceptors=(), codec=codec, on_failure=lambda *_: None,
        )  # fmt: skip
        self.threads = LockstepThreads(loop, self.app._threads[1])
        self.client = Client(timeout=None, codec=codec, connection=EngineConnection(self))
        self._start_node()
        self._send_heartbeats()

    def close(self) -> None:
        self._node_is_up.clear()
        self.threads.kill()
        self.app.close()
        self._node.process.end()

    # ------------------------------------------------------------ node and app

    def _start_node(self) -> None:
        self._node = self._create_node()
        self.app.connect(self._node.process)
        self.clock.scheduler.run_until(lambda: self.failure.done() or self._node.leads)
        if self.failure.done():
            self.failure.result()
        assert self._node.leads, "the node does not start"
        self._node_is_up.set()
        self._wake()

    def _create_node(self) -> _Node:
        return _Node(self.clock, self._disk, self.app, self._failed, self._scenario, self._rng, self._tables)

    def _tables(self, partition: int) -> MemoryStore:
        """The tables to which a starting node applies its log."""
        return MemoryStore()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._exchange)

    def _exchange(self) -> None:
        self._is_woken = False
        self.clock.scheduler.run(0.0)
        if self._node_is_up.is_set() and self.app.exchange():
            self._wake()

    def _send_heartbeats(self) -> None:
        self.app.send_heartbeat()
        self._loop.call_later(1.0, self._send_heartbeats)

    def _failed(self, error: BaseException) -> None:
        if not self.failure.done():
            failed = EngineFailed(repr(error))
            failed.__cause__ = error
            self.failure.set_exception(failed)

    async def deploy(self, services: list[Any], take_over: bool) -> None:
        manifest, address = self.app.serve(services)
        self._node.catalog_changed = changed = asyncio.Event()
        self._node.register(manifest, address)
        await changed.wait()
        if take_over:
            self.app.take_over(address)
            self.threads.kill()
        self._wake()

    def wait_for_handler_threads(self) -> None:
        """Let no time pass while a ``def`` handler runs. Events of the same moment may then come in any order."""
        self._loop.is_thread_running = lambda: not all(each.session.is_blocked for each in self.app._served.values())

    def kill_app(self) -> None:
        self.app.crash()
        self.threads.kill()

    async def restart_node(self, seconds: float) -> None:
        """The app's threads end too: the manual allows them to run beside their successors, so they prove nothing."""
        self._node_is_up.clear()
        self._node.end()
        self.app.disconnect()
        self.threads.kill()
        await asyncio.sleep(seconds)
        self._start_node()

    # ------------------------------------------------------------ clients

    async def ask(self, method: str, request: object) -> Any:
        if isinstance(request, admin.PutScheduleRequest):
            return await self._in_node(lambda: self._node.schedules.put(request))
        while not self._node_is_up.is_set():
            await self._node_is_up.wait()
        self._wake()
        return await self._node.ask(method, request)

    wait = ask

    async def post(self, path: str, headers: Mapping[str, str], body: bytes) -> Any:
        """Send a request to the HTTP ingress, and return the JSON of its answer."""
        responder = _Responder(self._loop.create_future())
        request = Request(b"POST", path.encode(), {k.encode(): v.encode() for k, v in headers.items()}, body)
        self._node.process.run(lambda: self._node.http(request, responder))
        self._wake()
        status, answer = await responder.answer
        assert status < 300, f"{path}: {status} {answer}"
        return json.loads(answer)

    # ------------------------------------------------------------ operators

    async def _in_node(self, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        ended: asyncio.Future[asyncio.Task[Any]] = self._loop.create_future()
        process = self._node.process
        process.run(lambda: process.loop.create_task(work()).add_done_callback(ended.set_result))
        self._wake()
        return (await ended).result()

    async def set_limit(self, pattern: str, at_once: int | None) -> None:
        request = admin.SetLimitRequest(rule=admin.LimitRule(pattern=pattern, at_once=at_once), remove=at_once is None)
        await self._in_node(lambda: self._node.set_limit(request))

    async def backfill(self, schedule: str, start: float, end: float) -> None:
        from_ms, until_ms = START_MS + int(start * 1000), START_MS + int(end * 1000)
        request = admin.RunScheduleRequest(name=schedule, from_ms=from_ms, until_ms=until_ms)
        await self._in_node(lambda: self._node.schedules.run(request))

    async def pause_schedule(self, schedule: str, paused: bool) -> None:
        await self._in_node(lambda: self._node.schedules.pause(schedule, paused))

    async def kill(self, invocation_id: str) -> None:
        await self._submit(Kill, invocation_id)

    async def pause(self, invocation_id: str, paused: bool) -> None:
        await self._submit(PauseInvocation if paused else ResumeInvocation, invocation_id)

    async def _submit(self, command: Callable[[bytes], Any], invocation_id: str) -> None:
        raw_id, durable = decode_invocation_id(invocation_id), self._loop.create_future()
        processor = self._node.processors[partition_of_id(raw_id, self._scenario.partitions)]
        self._node.process.run(lambda: processor.submit(command(raw_id), partial(durable.set_result, None)))
        self._wake()
        await durable

    def unconsumed(self) -> list[tuple[str, str]]:
        """The id and the recipient of each message that nothing has consumed."""
        rows = (row for each in self._node.processors.values() for _, row in each.storage.scan(t.INVOCATIONS, b""))
        return [
            (encode_invocation_id(row.id), encode_invocation_id(row.unconsumed.recipient))
            for row in rows
            if row.unconsumed is not None
        ]

    def invocations(self) -> Iterator[Listed]:
        for processor in self._node.processors.values():
            for sub, row in list(processor.storage.scan(t.INVOCATIONS, b"")):
                if row.unconsumed is not None:
                    continue
                first = processor.storage.get(t.JOURNAL, sub, bytes(4))
                headers = protocol.InputCommandMessage.FromString(first.raw[HEADER_BYTES:]).headers
                yield Listed(
                    encode_invocation_id(row.id),
                    {header.key: header.value for header in headers},
                    (row.created_ms - START_MS) / 1000,
                    (row.completed_ms - START_MS) / 1000 if row.status is Status.COMPLETED else math.inf,
                )

    def journal(self, invocation_id: str) -> bytes:
        raw_id = decode_invocation_id(invocation_id)
        storage = self._node.processors[partition_of_id(raw_id, len(self._node.processors))].storage
        return b"".join(frame.raw for _, frame in storage.scan(t.JOURNAL, t.sortable_id(raw_id)))

    def holding(self) -> list[str]:
        """The ids of the invocations that hold or await a permit with ``ctx.hold``, or were called by a holder."""
        rows = (row for each in self._node.processors.values() for _, row in each.storage.scan(t.INVOCATIONS, b""))
        return [encode_invocation_id(row.id) for row in rows if row.is_under_holds and not row.completed_ms]

    def limit_rows(self) -> list[str]:
        """The rows that record permits and queues."""
        return [
            f"{table.name}: {row}"
            for processor in self._node.processors.values()
            for table in t.ALL_TABLES
            if table.name in PERMIT_TABLES
            for group in processor.storage.scan_groups(table, b"")
            for _, row in processor.storage.scan(table, group)
        ]

    def queue_faults(self) -> list[str]:
        return [fault for each in self._node.processors.values() for fault in queue_faults(each.storage)]

    def disk_content(self) -> bytes:
        return b"".join(self._disk.content(path) for path in self._disk.paths())


class _Clock:
    """Stands in for `VirtualClock`."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self.scheduler = loop.scheduler

    def now_ms(self) -> int:
        return START_MS + round(self.scheduler.now() * 1000)

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> asyncio.TimerHandle:
        return self._loop.call_later(delay_ms / 1000, callback)


class _App(EngineApp):
    """An app that can be made unreachable. It also stands in for the node's `EndpointWatch`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.is_away = False
        self.dispatched: dict[str, list[tuple[float, bool]]] = defaultdict(list)
        """By invocation id: when the node sent an attempt, and whether the app was there."""
        self._on_return: list[Callable[[], object]] = []

    def come_back(self) -> None:
        self.is_away = False
        callbacks, self._on_return = self._on_return, []
        for callback in callbacks:
            callback()

    def health(self, deployment: Deployment) -> EndpointHealth:
        health = EndpointHealth()
        health.up = not self.is_away
        return health

    def when_up(self, deployment: Deployment, call: Callable[[], None]) -> None:
        self._on_return.append(partial(self._process.call_soon, call))
        if not self.is_away:
            self.come_back()

    def open(self, address: str, user: Any) -> None:
        self.dispatched[encode_invocation_id(user.invocation.id)].append((self._process.now(), not self.is_away))
        if self.is_away:
            self._process.call_soon(partial(user.lost, UNAVAILABLE, "connection refused"))
        else:
            super().open(address, user)


class _Responder:
    def __init__(self, answer: asyncio.Future[tuple[int, bytes]]) -> None:
        self.answer = answer

    def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
        self.answer.set_result((status, body))


class _Node(InMemoryNode):
    """An `InMemoryNode` with several partitions, whose ids and retry delays come from ``rng``."""

    def __init__(
        self, clock: Any, disk: SimulatedDisk, app: _App, failed: Callable[..., None], scenario: Scenario, rng: Random,
        tables: Callable[[int], MemoryStore],
    ) -> None:  # fmt: skip
        self._tables = tables
        self._partitions = scenario.partitions
        self._sync_seconds = scenario.sync_seconds
        self._rng = rng
        self.catalog_changed = asyncio.Event()
        super().__init__(clock, disk, app, rng, failed, cluster_id=1, errors=CLIENT_ERRORS)

    def _start(self) -> None:
        self.process._job_seconds = lambda worker: self._sync_seconds
        clock_ms = self._clock.now_ms
        self._log = LogNode.recover(
            DIRECTORY,
            identity=NodeIdentity(NAME, NAME),
            partitions=self._partitions,
            options=LogOptions(segment_bytes=SEGMENT_BYTES, disk_reserve_bytes=0),
            disk=self._disk,
            scheduler=self.process,
        )
        self._log.on_fatal = self._failed
        self._router = Router(self._partitions)
        for partition in range(self._partitions):
            self.processors[partition] = PartitionProcessor(
                self._log.group(partition),
                self._tables(partition),
                partitions=self._partitions,
                clock_ms=clock_ms,
                duties=self._duties,
                on_deployments=self._set_deployments,
                on_fatal=self._failed,
                on_leader=self._router.changed,
            )
            self._router.host(LocalLeader(self.processors[partition], lambda: self._catalog))
        self._processor = self.processors[0]
        options = IngressOptions(request_seconds_max=math.inf)
        self._ingress = Ingress(self._router, lambda: self._catalog, clock_ms, options)
        self._ingress._new_id = IdGenerator(clock_ms, self._rng.randbytes)
        self._servicer = GrpcIngress(self._ingress)
        self.http = IngressHttp(self._ingress)
        self.schedules = ScheduleAdmin(self.processors, self._partitions, lambda: self._catalog)
        for processor in self.processors.values():
            processor.start()
        self._log.activate()

    def _duties(self, processor: PartitionProcessor) -> LeaderDuties:
        app, catalog = self._sessions, lambda: self._catalog
        return LeaderDuties(
            processor,
            invoker=self._create_invoker,
            courier=self._router.deliver,
            stalled=lambda _: StalledInvocations(processor.storage, RetryOnReconnect(processor, catalog, app)),
            catalog=catalog,
        )

    def _create_invoker(self, host: Any) -> Invoker:
        return Invoker(
            host, self._sessions, lambda: self._catalog, InvokerOptions(), self._rng, endpoints=self._sessions
        )

    def _set_deployments(self, rows: CatalogRows) -> None:
        version = self._processor.deployments_index
        self._catalog = Catalog.of(rows.deployments, self._catalog.defaults, rows.overrides, rows.limits, version)
        for processor in self.processors.values():
            processor.catalog_changed()
        self.catalog_changed.set()

    async def set_limit(self, request: admin.SetLimitRequest) -> None:
        await set_limit(self._processor, lambda: self._catalog.flows.rules, request)
