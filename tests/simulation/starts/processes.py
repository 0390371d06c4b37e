"""Nodes and workers from the production components, each a simulated process.

The simulator's own endpoint takes all work. Here the SDK's sessions, capacity and invitations decide what starts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from random import Random
from types import SimpleNamespace

from holdfast import Service
from holdfast._serving.runtime import Runtime, RuntimeOptions
from holdfast._serving.sessions.session_host import SessionHost
from holdfast.discovery import check_services, handlers_of, manifest
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.raft.membership import Configuration
from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.simulation.chance import NetworkFaults, seeded_rng
from holdfast_log.simulation.process import Process
from holdfast_log.simulation.process_io import ProcessTransport
from holdfast_log.wal.identity import NodeIdentity
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.registration import plan_registration
from holdfast_partition_processor.endpoints.discovery import validate
from holdfast_partition_processor.endpoints.grpc.session import SessionOptions
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.watch import EndpointWatch
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.invoker.queue.app_capacity import AppCapacity
from holdfast_partition_processor.leader.leadership import LeaderDuties, LeaderHost
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.tracking.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.simulation.components import CLUSTER, DIRECTORY, node_name
from holdfast_partition_processor.simulation.courier import SimulatedCourier
from holdfast_partition_processor.simulation.environment import EPOCH_MS
from holdfast_partition_processor.simulation.pipe import Pipe
from holdfast_partition_processor.tables.memory_store import MemoryStore
from holdfast_proto.features.workers import HEARTBEAT_SECONDS, address_of_version
from holdfast_proto.sessions.grpc_wire import Code
from holdfast_proto.sessions.session import MIB, Limits
from tests.simulation.starts.scenario import NODES, Scenario

VERSION = "v1"
NAMES = [node_name(number) for number in range(NODES)]
DRAIN_SECONDS = 30.0


class Cluster:
    """Starts and ends the processes, and connects each worker to each node."""

    def __init__(self, scenario: Scenario, time: VirtualTime, services: list[Service]) -> None:
        self.scenario, self.time, self.rng = scenario, time, Random(scenario.seed)
        self.services = check_services(services)
        self.manifest = manifest(self.services)
        planned = plan_registration(Catalog.of(()), validate(self.manifest), address_of_version(VERSION), "dp_1", 0)
        self.catalog = Catalog.of([planned.deployment], version=1)
        self.network = MemoryNetwork(time, notice_seconds=0.001)
        NetworkFaults(self.network, partial(seeded_rng, scenario.seed), delay_seconds=0.001)
        self.errors: list[BaseException] = []
        self.nodes: dict[str, Node] = {}
        self.workers: dict[int, Worker] = {}
        self._disks = {name: SimulatedDisk() for name in NAMES}
        self._connections: list[Connection] = []

    def delay(self) -> float:
        """Return the duration of a message or a sync."""
        return self.rng.uniform(0.0005, 0.002)

    def now_ms(self) -> int:
        return EPOCH_MS + int(self.time.now() * 1000)

    def leader(self, partition: int) -> Node | None:
        return next((node for node in self.nodes.values() if node.processors[partition].is_leading), None)

    def start_node(self, name: str) -> None:
        process = self._process(name)
        process.run(lambda: self.nodes.update({name: Node(self, process, self._disks[name])}))
        self._connections += [Connection(self, self.nodes[name], worker) for worker in self.workers.values()]

    def kill_node(self, name: str) -> None:
        self._end(self.nodes.pop(name).process)
        self._disks[name].crash()
        self.network.crash(name, noticed=True)

    def start_worker(self, number: int) -> None:
        process = self._process(f"w{number}-{self.now_ms()}")
        process.run(lambda: self.workers.update({number: Worker(self, process, self.scenario.workers[number])}))
        self._connections += [Connection(self, node, self.workers[number]) for node in self.nodes.values()]

    def kill_worker(self, number: int) -> None:
        self._end_worker(self.workers.pop(number))

    def stop_worker(self, number: int) -> None:
        worker = self.workers.pop(number)
        worker.process.loop.create_task(worker.stop()).add_done_callback(lambda _: self._end_worker(worker))

    def close(self) -> None:
        for number in list(self.workers):
            self.kill_worker(number)
        for name in list(self.nodes):
            self.kill_node(name)

    def _process(self, name: str) -> Process:
        return Process(
            self.time,
            name,
            job_seconds=lambda _: self.delay(),
            on_point=lambda _: None,
            report=self.errors.append,
            on_ran=lambda: None,
        )

    def _end_worker(self, worker: Worker) -> None:
        """The nodes hear nothing more. The handlers are then unwound, which the garbage collector would do anywhere."""
        self._disconnect(worker.process)
        worker.process.run(worker.unwind)
        self.time.call_later(0.000_001, worker.process.end)

    def _end(self, process: Process) -> None:
        self._disconnect(process)
        process.end()

    def _disconnect(self, process: Process) -> None:
        for connection in [each for each in self._connections if process in each.processes]:
            self._connections.remove(connection)
            connection.close()


class Node:
    """One life of a node. It rebuilds its tables from its log."""

    def __init__(self, cluster: Cluster, process: Process, disk: SimulatedDisk) -> None:
        self.process, self._cluster = process, cluster
        partitions, limits = cluster.scenario.partitions, Limits(log_level=logging.INFO)
        self.sessions = EndpointSessions(process.name, SessionOptions(limits), cluster.rng)
        self._capacity, self._watch = AppCapacity(self.sessions), EndpointWatch(self.sessions, http=None)
        self._courier = SimulatedCourier(process, cluster.leader, cluster.delay)
        transport = ProcessTransport(cluster.network.transport(CLUSTER, process.name), process, lambda _: None)
        for name in NAMES:
            if name != process.name:
                transport.connect(name, "")
        self.log = LogNode.recover(
            DIRECTORY,
            identity=NodeIdentity(CLUSTER, process.name),
            partitions=partitions,
            options=LogOptions(segment_bytes=MIB, disk_reserve_bytes=0),
            disk=disk,
            scheduler=process,
            transport=transport,
            members=lambda _: Configuration.of(NAMES),
            on_fatal=cluster.errors.append,
        )
        self.processors = [
            PartitionProcessor(
                self.log.group(number),
                MemoryStore(),
                partitions=partitions,
                clock_ms=cluster.now_ms,
                duties=self._duties,
                on_deployments=lambda _: None,
                on_fatal=cluster.errors.append,
            )
            for number in range(partitions)
        ]
        for processor in self.processors:
            processor.start()
        self.log.activate()

    def _catalog(self) -> Catalog:
        return self._cluster.catalog

    def _duties(self, processor: PartitionProcessor) -> LeaderDuties:
        return LeaderDuties(
            processor,
            invoker=partial(self._invoker, processor),
            courier=self._courier,
            stalled=lambda each: StalledInvocations(each.storage, RetryOnReconnect(each, self._catalog, self._watch)),
            catalog=self._catalog,
        )

    def _invoker(self, processor: PartitionProcessor, host: LeaderHost) -> Invoker:
        return Invoker(
            host,
            self.sessions,
            self._catalog,
            InvokerOptions(head_calls_max=self._cluster.scenario.head_calls_max),
            rng=self._cluster.rng,
            capacity=self._capacity,
            endpoints=self._watch,
            term=LeaderTerm(processor.partition, 0, processor.term),
        )


class Worker(SessionHost):
    """Stands in for `Connector`, which needs sockets."""

    def __init__(self, cluster: Cluster, process: Process, concurrency: int) -> None:
        self.process = process
        options = RuntimeOptions(concurrency, handler_threads=1, step_threads=1, step_result_bytes_max=MIB)
        self._runtime = Runtime(options, codec=None, can_invite=True)
        super().__init__(handlers_of(cluster.services, ()), cluster.manifest, self._runtime.environment)

    async def stop(self) -> None:
        for session in self._sessions:
            session.send_drain(stays=True)
        self._withhold_steps()
        while not all(each.peer_is_draining for each in self._sessions):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await self.drain(DRAIN_SECONDS)

    def unwind(self) -> None:
        for call in list(self._sessions.values()):
            call.on_end(Code.UNAVAILABLE, "the process has ended")
        self._runtime.steps.detached.stop_all()
        self._runtime.stop_threads()

    def _end_call(self, call: object, code: Code, details: str) -> None:
        assert code is Code.OK, details


class Connection:
    """Carries the messages of one session."""

    def __init__(self, cluster: Cluster, node: Node, worker: Worker) -> None:
        self.processes = (node.process, worker.process)
        self._to_worker = _Direction(cluster, node.process, worker.process)
        self._to_node = _Direction(cluster, worker.process, node.process)
        node.process.run(partial(self._accept, node, worker.process.name))
        worker.process.run(partial(self._dial, worker))

    def _accept(self, node: Node, name: str) -> None:
        session = node.sessions.workers_of(VERSION).accept(name, "", self._to_worker.wake)
        self._to_worker.take, self._to_node.receive = session.take, session.receive
        self._to_node.on_close = partial(session.end, "its connection is lost")
        self._to_worker.wake()

    def _dial(self, worker: Worker) -> None:
        call = SimpleNamespace(protocol=self._to_node)
        session = worker._run_session(call, on_hello=lambda _: None)
        session.on_drain, session.wake, session.flush_now = lambda: None, self._to_node.wake, self._to_node.flush
        self._to_node.take, self._to_worker.receive = session.take, call.on_message
        self._to_worker.on_close = partial(call.on_end, Code.UNAVAILABLE, "the connection is lost")
        self._to_node.flush()
        self._to_node.send_heartbeats()

    def close(self) -> None:
        self._to_node.close()
        self._to_worker.close()


class _Direction:
    take: Callable[[], bytes | None]
    receive: Callable[[bytes], None]
    on_close: Callable[[], None]

    def __init__(self, cluster: Cluster, sender: Process, receiver: Process) -> None:
        self._pipe, self._sender, self._receiver = Pipe(cluster.time, cluster.delay), sender, receiver
        self._is_open = True

    def wake(self) -> None:
        self._sender.call_soon(self.flush)

    def flush(self) -> None:
        while self._is_open and (message := self.take()) is not None:
            self._deliver(partial(self.receive, message))

    def send_heartbeats(self) -> None:
        if self._is_open:
            self._deliver(partial(self.receive, b""))
            self._sender.call_later(HEARTBEAT_SECONDS, self.send_heartbeats)

    def close(self) -> None:
        self._is_open = False
        self._deliver(self.on_close)

    def _deliver(self, arrive: Callable[[], None]) -> None:
        self._pipe.put(partial(self._receiver.run, arrive))
