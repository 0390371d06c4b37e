"""A node with its whole administration, on virtual time.

`rig._Node` has only the engine. The search for repeated steps also needs versions of workers, the list of troubles, SQL
and bulk actions. So this node is put together from the stages of `holdfast_cluster.node.node`, with the log and the
tables in memory, and without listeners and coordination.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import math
import random
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from holdfast.testing._driver import CLIENT_ERRORS
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.admin.workers.grpc_api import WorkersServicer
from holdfast_cluster.core.config.addresses import ClientAddresses
from holdfast_cluster.core.config.config import Config, NodeConfig
from holdfast_cluster.core.coordination.changes import Found
from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.id_generator import IdGenerator
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_cluster.core.security.security import open_security
from holdfast_cluster.core.troubles.node_troubles import NodeTroubles
from holdfast_cluster.embedding.in_memory.node import DIRECTORY, NAME, SEGMENT_BYTES, InMemoryNode
from holdfast_cluster.node import partitions
from holdfast_cluster.node.administration import Administration
from holdfast_cluster.node.apps import Apps
from holdfast_cluster.node.node import _build_core
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.simulation.process import VirtualExecutor
from holdfast_log.wal.identity import NodeIdentity
from holdfast_partition_processor.model.command import AttemptFailed
from holdfast_partition_processor.tables.memory_store import MemoryStore
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.programs.pairs.scenario import START_MS
from tests.programs.pairs.virtual_loop import VirtualLoop

_REFUSAL = "frame was refused"


@contextmanager
def virtual_environment(loop: VirtualLoop) -> Iterator[None]:
    """Replace the clocks and sources of randomness that `reproducible` leaves alone, since only a whole node and real
    workers read them."""

    def seed_from_scenario(generator: Random, value: Any = None, version: int = 2) -> None:
        seed(generator, random.getrandbits(64) if value is None else value, version)

    def now_ms() -> int:
        return START_MS + round(loop.time() * 1000)

    def in_query_thread(work: Coroutine[Any, Any, Any], node_loop: Any) -> concurrent.futures.Future[Any]:
        """A query's thread is an event of the scheduler here, so it waits by running the node's other events."""
        future = run_threadsafe(work, node_loop)
        assert loop.scheduler.run_until(future.done, 0.0), "a sole node opens its tables at once"
        return future

    tempfile.gettempdir()  # Only its first call draws a random name, which would shift all later draws.
    seed, run_threadsafe = Random.seed, asyncio.run_coroutine_threadsafe
    replaced: dict[tuple[Any, str], Any] = {
        (Random, "seed"): seed_from_scenario,
        (random, "_urandom"): random.randbytes,
        (IdGenerator.__init__, "__defaults__"): (random.randbytes,),
        (time, "time"): lambda: now_ms() / 1000,
        (time, "time_ns"): lambda: now_ms() * 1_000_000,
        (time, "perf_counter"): loop.time,
        (time, "monotonic_ns"): lambda: round(loop.time() * 1e9),
        (asyncio, "run_coroutine_threadsafe"): in_query_thread,
        (partitions, "clock_ms"): now_ms,
        (import_module("holdfast_cluster.node.administration"), "clock_ms"): now_ms,
    }
    for name, module in list(sys.modules.items()):
        if name.startswith("holdfast") and "monotonic" in vars(module):
            replaced[module, "monotonic"] = loop.time
    with ExitStack() as stack:
        for (owner, name), value in replaced.items():
            stack.enter_context(mock.patch.object(owner, name, value))
        yield


class WholeNode(InMemoryNode):
    def __init__(
        self, clock: Any, disk: SimulatedDisk, failed: Callable[..., None], scenario: Any, rng: Random
    ) -> None:
        self._partitions = scenario.partitions
        self._sync_seconds = scenario.sync_seconds
        self._is_open = False
        self.refusals: list[tuple[float, str, str]] = []
        """When the node has refused a command, the id of the invocation that had issued it, and the message."""
        super().__init__(clock, disk, None, rng, failed, cluster_id=1, errors=CLIENT_ERRORS)

    @property
    def leads(self) -> bool:
        return self._is_open and self._router.ready

    def _start(self) -> None:
        self.process._job_seconds = lambda worker: 0.0 if worker in ("query", "threads") else self._sync_seconds
        base, clock_ms = self._foundation(), self._clock.now_ms
        founding = Found(clock_ms(), self._partitions, 1)
        metadata = Coordination(
            NAME, [NAME], founding, links=None, disk=self._disk, directory="/coordination", clock_ms=clock_ms
        )
        metadata.view, metadata.controller = metadata.expected, NAME
        apps = Apps(base.config, base.security)
        self.http_endpoints = apps.http
        self.core = core = _build_core(base, metadata, apps)
        core.history._clock = time.time
        apps.report_outcomes(core.deployments.current)
        admission = partitions.build_admission(base.config, core)
        self._administration = admin = Administration(
            base, core, apps, admission=admission, backup=None, current_steps={}
        )
        admin.queries._threads = VirtualExecutor(self.process, "query")
        self.workers = WorkersServicer(
            core, deployments=admin.deployments, relay=None, tokens=None, audit_log=admin.audit
        )
        options = IngressOptions(request_seconds_max=math.inf)
        self._router, self.processors = core.router, core.processors
        self._ingress = Ingress(core.router, core.deployments.current, clock_ms, options)
        self._servicer = GrpcIngress(self._ingress)
        takes_ingress = "ingress" in inspect.signature(partitions.PartitionHost).parameters  # Since 0.11.0.
        with mock.patch.object(partitions, "DiskExecutor"):
            host = partitions.PartitionHost(
                base, core, apps, public_logs=(), admission=admission, administration=admin, traces=None,
                clock_check=None, **({"ingress": self._ingress} if takes_ingress else {}),
            )  # fmt: skip
        self._opening = self.process.loop.create_task(self._open(host))
        self._opening.add_done_callback(asyncio.Task.result)

    def _foundation(self) -> Any:
        """Return a stand-in for `Foundation`, whose fields differ between releases."""
        config = Config(node=NodeConfig(name=NAME, partitions=self._partitions, data_dir=DIRECTORY))
        self._log = LogNode.recover(
            DIRECTORY,
            identity=NodeIdentity(NAME, NAME),
            partitions=self._partitions,
            options=LogOptions(segment_bytes=SEGMENT_BYTES, disk_reserve_bytes=0),
            disk=self._disk,
            scheduler=self.process,
            on_fatal=self._failed,
        )
        security = open_security(config)
        return SimpleNamespace(
            config=config,
            started_at_ms=self._clock.now_ms(),
            security=security,
            addresses=ClientAddresses(config.listen, security.scheme),
            directory=Path(DIRECTORY),
            fail=self._failed,
            files=mock.Mock(),
            filling=mock.Mock(),
            fabric=None,
            outdated_peers={},
            log=self._log,
            troubles=NodeTroubles(NAME),
        )

    async def _open(self, host: partitions.PartitionHost) -> None:
        with mock.patch.object(partitions, "LmdbStore", SimpleNamespace(open=lambda *_, **__: _Tables())):
            await host.open()
        self.core.deployments.when_loaded(self.core.sessions.catalog_loaded)
        for processor in self.processors.values():
            self._watch_refusals(processor)
            processor.start()
        self.core.deployments.start()
        self._log.activate()
        self._is_open = True

    def start_checks(self) -> None:
        """Start the periodic work of the administration, as a node does once it leads."""
        self.process.run(self._administration.start)
        self.process.run(self._administration.trouble_watch.start)

    def _watch_refusals(self, processor: Any) -> None:
        submit = processor.submit

        def note_and_submit(command: Any, *arguments: Any, **options: Any) -> Any:
            if isinstance(command, AttemptFailed) and _REFUSAL in command.failure.message:
                self.refusals.append((self.process.now(), encode_invocation_id(command.id), command.failure.message))
            return submit(command, *arguments, **options)

        processor.submit = note_and_submit

    async def administer(self, method: str, request: Any) -> Any:
        """Run an operation of the Admin service. Raises AdminError."""
        return await self._administration.servicer.execute(OPERATIONS[method], request, ANYONE)


class _Tables(MemoryStore):
    def check_space_later(self) -> None:
        """Do nothing, because there is no file."""
