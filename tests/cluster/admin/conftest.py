"""A fake node with the real state machine over in-memory tables. It applies a command as soon as it is submitted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from holdfast_cluster.admin.cluster.backup import BackupAdmin
from holdfast_cluster.admin.cluster.membership import ClusterAdmin
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.deployments.workers import WorkerlessVersions
from holdfast_cluster.admin.node_methods import MethodTable
from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.admin.sources.kafka_plan import KafkaAdmin
from holdfast_cluster.admin.sources.registry import SourceRegistry
from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.admin.waits.blockages import BlockageWatch
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.coordination.metadata import ClusterView
from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.routing.admission import Admission, AdmissionOptions
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.troubles.activity import ActivityMeter
from holdfast_cluster.core.troubles.attention import Attention
from holdfast_cluster.core.troubles.listing import TroubleLog
from holdfast_cluster.core.troubles.outcomes import Outcomes
from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.registration import Manifest
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.leader.waiters import Waiter, Waiters
from holdfast_partition_processor.machine.deployments import read_catalog_rows
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import DeploymentsChanged, Reply
from holdfast_partition_processor.model.cluster.pause import paused_since_ms
from holdfast_partition_processor.model.command import (
    FORMAT_VERSION,
    Batch,
    Command,
    Deployment,
    Effects,
    Handler,
    HandlerType,
    HttpEndpoint,
    Invoke,
    PayloadRule,
    RegisterDeployment,
    Service,
    ServiceType,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.ids import invocation_id_of, partition_of_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts
from holdfast_partition_processor.tables.memory_store import MemoryStorage, _MemoryView
from holdfast_proto import admin_pb2
from holdfast_proto import protocol_pb2 as pb

NOW_MS = 1_700_000_000_000
PARTITIONS = 2


@dataclass
class Log:
    last_index: int = 0
    commit_index: int = 0


class Partition:
    """A partition processor. If ``refuse`` is set, `submit` raises it; if ``silent`` is set, it drops the command."""

    def __init__(self, number: int, node: MemoryNode) -> None:
        self.partition = number
        self.storage = MemoryStorage()
        self.known_to_stall: list[bytes] | None = None
        self.log = Log()
        self.is_leading = self.has_led = True
        self.leader: str | None = None
        self.term = 1
        self.applied_index = 0
        self.durable_index = self.file_bytes = 0
        self.refuse: LogError | None = None
        self.silent = False
        self.waiters = Waiters()
        self._node = node
        self._machine = StateMachine(self.storage, number, PARTITIONS)

    def awaited_by(self, invocation_id: bytes) -> None:
        return None

    def clock_ms(self) -> int:
        return self._node.now_ms

    def stalled(self, start: bytes, count: int) -> list[bytes] | None:
        known = self.known_to_stall
        return None if known is None else [sub for sub in sorted(known) if sub >= start][:count]

    def invocation(self, invocation_id: bytes) -> Invocation | None:
        return self.storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))

    async def view(self) -> _MemoryView:
        return _MemoryView(self.storage)

    @property
    def paused_since_ms(self) -> int | None:
        return paused_since_ms(self.storage)

    def confirm(self, done: Callable[[LogError | None], None]) -> None:
        done(None)

    def report_deliveries(self) -> None:
        """Do nothing, since no outbox is shipped here."""

    async def save(self) -> int:
        self.durable_index = self.applied_index
        return self.durable_index

    def next_request(self, waiter: Waiter) -> int:
        return self.waiters.next_request(waiter)

    def drop_request(self, number: int) -> None:
        self.waiters.drop_request(number)

    def submit(self, command: Command) -> None:
        if self.refuse is not None:
            raise self.refuse
        if self.silent:
            return
        self.applied_index += 1
        self.log.last_index = self.log.commit_index = self.applied_index
        self._node.now_ms += 1
        batch = Batch(FORMAT_VERSION, self._node.now_ms, (command,))
        for action in self._machine.apply(self.applied_index, batch):
            if isinstance(action, DeploymentsChanged):
                rows = read_catalog_rows(self.storage)
                self._node.catalog = Catalog.of(rows.deployments, self._node.catalog.defaults, rows.overrides)
            elif isinstance(action, Reply):
                waiter = self.waiters.take_request(action.request)
                if waiter is not None:
                    waiter.replied(action)


@dataclass
class FakeDiscovery:
    """Returns the manifest, or raises the error, that is set for an address, and records the addresses."""

    manifests: dict[str, Manifest | Exception] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)
    before_answer: Callable[[], None] | None = None

    async def __call__(self, address: str, *, timeout_s: float, registered=()) -> Manifest:
        self.asked.append(address)
        await asyncio.sleep(0)
        if self.before_answer is not None:
            self.before_answer()
        found = self.manifests[address]
        if isinstance(found, Exception):
            raise found
        return found


@dataclass(frozen=True)
class FakeManifest:
    """A manifest as discovery returns it."""

    services: tuple[Service, ...]
    sdk: str = "test/1"
    min_protocol_version: int = 6
    max_protocol_version: int = 6
    http: HttpEndpoint | None = None
    has_codec: bool = False
    unretried_tasks: frozenset[str] = frozenset()
    types: str = ""


def service(name: str, kind: ServiceType = ServiceType.SERVICE, *handlers: str) -> Service:
    type = {ServiceType.SERVICE: HandlerType.SERVICE, ServiceType.VIRTUAL_OBJECT: HandlerType.EXCLUSIVE}.get(
        kind, HandlerType.WORKFLOW_RUN
    )
    names = handlers or ("run",)
    return Service(name, kind, tuple(Handler(item, type, PayloadRule(), PayloadRule()) for item in names))


class MemoryNode:
    name = "node-1"
    cluster = "test"
    started_at_ms = NOW_MS
    log = None
    metadata = SimpleNamespace(view=ClusterView())
    others = None

    def __init__(self) -> None:
        self.now_ms = NOW_MS
        self.catalog = Catalog.of(())
        self.partitions = {number: Partition(number, self) for number in range(PARTITIONS)}
        self.discovery = FakeDiscovery()
        self.invokers: dict[int, Invoker] = {}
        self.router = Router(PARTITIONS)
        self.methods = MethodTable()
        self.deployments = SimpleNamespace(current=lambda: self.catalog, confirm=self._confirm_catalog)
        self.stalled: dict[int, StalledInvocations] = {}
        self.movers = {}
        self.blockages = BlockageWatch(self, Config().invoker.stuck_after_ms)
        self.attention = Attention(
            self.name,
            log=TroubleLog(str),
            workers_grace_ms=0,
            catalog=self.deployments.current,
            processors=self.partitions,
            stalled=self.stalled,
            invokers={},
            movers=self.movers,
            admission=Admission(lambda partition, command: 0, AdmissionOptions()),
            endpoints=None,
            sources=tuple,
            blockages=self.blockages.troubles,
            of_node=list,
        )
        self._ids = 0
        self.deployment_admin = DeploymentAdmin(
            self, discover=self.discovery, clock_ms=lambda: self.now_ms, random_id=self._deployment_id
        )

    def servicer(self) -> AdminServicer:
        self.methods = MethodTable()
        return AdminServicer(
            self,
            Config(),
            deployments=self.deployment_admin,
            cluster=ClusterAdmin(self, current_steps={}, replace_after_ms=0),
            upgrade=None,
            kafka=KafkaAdmin(self.partitions, self.deployments.current),
            sources=SourceRegistry(self.partitions, tuple),
            backups=(backups := BackupAdmin(self, None, 0)),
            troubles=self._trouble_list(backups),
            backup=None,
            query=None,
            deny=lambda denial: None,
        )

    def _trouble_list(self, backups: BackupAdmin) -> TroubleList:
        async def survey() -> tuple[admin_pb2.ClusterStatus, list[admin_pb2.Trouble]]:
            return admin_pb2.ClusterStatus(), []

        return TroubleList(
            self,
            attention=self.attention,
            meter=ActivityMeter(
                history=History(),
                outcomes=Outcomes(),
                attempts=AttemptCounts(),
                processors={},
                invokers={},
                stalled={},
                pools={},
            ),
            workerless=WorkerlessVersions(self, self.deployment_admin, handover_ms=0),
            survey=survey,
            backup=backups.failures,
            stuck_after_ms=Config().invoker.stuck_after_ms,
        )

    @property
    def processors(self) -> dict[int, Partition]:
        return self.partitions

    @property
    def may_have_namespaces(self) -> bool:
        return bool(self.catalog.namespace_names)

    def has_calls(self) -> bool:
        return False

    async def _confirm_catalog(self) -> bool:
        return True

    async def spread_catalog(self) -> None:
        """Do nothing, because there are no other nodes."""

    def _deployment_id(self) -> str:
        self._ids += 1
        return f"dp_{self._ids}"

    # ------------------------------------------------------------ test setup

    def deploy(self, id: str, *services: Service) -> None:
        deployment = Deployment(id, f"{id}:1", self.now_ms, "test/1", 6, 6, services)
        self.partitions[0].submit(RegisterDeployment(deployment))

    def of(self, invocation_id: bytes) -> Partition:
        return self.partitions[partition_of_id(invocation_id, PARTITIONS)]

    def invoke(
        self, number: int, service: str = "greeter", handler: str = "run", key: str | None = None, at_ms: int = 0
    ) -> bytes:
        kind = HandlerType.SERVICE if key is None else HandlerType.EXCLUSIVE
        target = Target(service, handler, key, kind)
        fresh = bytes([number * 101 % 256]) + bytes(7) + number.to_bytes(16, "big")
        invocation_id = invocation_id_of(target, None, fresh)
        body = pb.InputCommandMessage(value=pb.Value(content=b'"Ada"')).SerializeToString()
        command = Invoke(invocation_id, target, body, execute_at_ms=at_ms, journal_retention_ms=1_000_000)
        self.of(invocation_id).submit(command)
        return invocation_id

    def effects(self, invocation_id: bytes, *frames: StoredFrame, deployment: str = "dp_1", attempt: int = 1) -> None:
        self.of(invocation_id).submit(Effects(invocation_id, attempt, frames, deployment))


@pytest.fixture
def node() -> MemoryNode:
    return MemoryNode()
