"""The production state machine, invokers, SDK, detectors and announcers, on virtual time.

One in-memory node runs three partitions. For all that concerns troubles, each partition is a *member* of a cluster,
with its own counters, watch and announcer, which reaches the others only through encoded requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

from holdfast_cluster.admin.deployments.workers import WorkerlessVersions
from holdfast_cluster.admin.troubles import collection, watch
from holdfast_cluster.admin.waits.blockages import BlockageWatch
from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.routing.admission import Admission, AdmissionOptions
from holdfast_cluster.core.troubles import announcer
from holdfast_cluster.core.troubles.activity import ActivityMeter
from holdfast_cluster.core.troubles.attention import Attention
from holdfast_cluster.core.troubles.listing import TroubleLog
from holdfast_cluster.core.troubles.outcomes import Outcomes
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.tracking.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts
from holdfast_proto import admin_pb2 as pb
from tests.programs.pairs.rig import Rig, _Node, reproducible
from tests.programs.pairs.scenario import START_MS
from tests.programs.pairs.virtual_loop import VirtualLoop

NAMES = ("n0", "n1", "n2")
STUCK_AFTER_MS = 30_000
SLOTS = 8


class Line(NamedTuple):
    seconds: float
    word: str
    """ERROR, WARNING, NOTE or RESOLVED."""
    kind: str
    text: str


class Member:
    """Stands in for a `NodeCore`, and builds on it what `Administration` does."""

    def __init__(self, name: str, node: CountingNode, processor: Any) -> None:
        self.name, self._node, self._processor, self.methods = name, node, processor, self
        self.served: dict[str, Any] = {}
        self.attempts, self.history, self.outcomes = AttemptCounts(), History(), Outcomes()
        processor.counts.on_ended, processor.counts.on_failure = self.history.count, self.outcomes.count_failure
        reconnects = RetryOnReconnect(processor, lambda: self.catalog, node._sessions)
        self.stalled = StalledInvocations(processor.storage, reconnects)

    @property
    def catalog(self) -> Any:
        return self._node.catalog

    @property
    def router(self) -> Any:
        return SimpleNamespace(partitions=len(NAMES))

    def serve(self, method: Any, handler: Any) -> None:
        self.served[method.name] = handler

    def create_invoker(self, host: Any) -> Invoker:
        node, options = self._node, InvokerOptions(concurrent_attempts_max=SLOTS)
        node.invokers[self._processor.partition] = invoker = Invoker(
            host,
            node._sessions,
            lambda: self.catalog,
            options,
            node._rng,
            counts=self.attempts,
            endpoints=node._sessions,
        )
        return invoker

    def start(self, rig: WatchedRig, blockages: Callable[[], Any]) -> None:
        number = self._processor.partition
        own = {
            "processors": {number: self._processor},
            "invokers": {number: self._node.invokers[number]},
            "stalled": {number: self.stalled},
        }
        self.processors, self.invokers = own["processors"], own["invokers"]
        attention = Attention(
            self.name,
            log=TroubleLog(str),
            workers_grace_ms=10_000,
            catalog=lambda: self.catalog,
            movers={},
            admission=Admission(lambda partition, command: 0, AdmissionOptions()),
            endpoints=rig.app,
            sources=tuple,
            blockages=blockages,
            of_node=list,
            **own,
        )
        self.troubles = collection.TroubleList(
            self,
            attention=attention,
            meter=ActivityMeter(history=self.history, outcomes=self.outcomes, attempts=self.attempts, pools={}, **own),
            workerless=WorkerlessVersions(self, None, attention.handover_ms),
            survey=self._survey,
            backup=self._backup,
            stuck_after_ms=STUCK_AFTER_MS,
        )
        (directory := rig.directory / self.name).mkdir(exist_ok=True)
        announcing = announcer.Announcer(rig.receive, cluster="shop", directory=directory)
        self.watch = watch.TroubleWatch(
            self, self.troubles, announcing, TroubleLog(str), is_outsider=lambda: self.name in rig.silent
        )
        self.watch.start()

    async def _survey(self) -> tuple[pb.ClusterStatus, list[pb.Trouble]]:
        nodes = [pb.ClusterNode(name=name, alive=True) for name in NAMES]
        return pb.ClusterStatus(nodes=nodes, partitions=[pb.Partition(leader=name) for name in NAMES]), []

    async def _backup(self) -> Any:
        return SimpleNamespace(of_uploads="", of_records="", fresh_start="")


class CountingNode(_Node):
    """It also stands in for the `NodeCore` of one `BlockageWatch` for all partitions."""

    def __init__(self, *arguments: Any) -> None:
        self.members: dict[str, Member] = {}
        self.invokers: dict[int, Invoker] = {}
        self.movers: dict[int, Any] = {}
        super().__init__(*arguments)

    @property
    def catalog(self) -> Any:
        return self._catalog

    @property
    def router(self) -> Any:
        return self._router

    def _duties(self, processor: Any) -> LeaderDuties:
        name = NAMES[processor.partition]
        self.members[name] = member = Member(name, self, processor)
        return LeaderDuties(
            processor,
            invoker=member.create_invoker,
            courier=self._router.deliver,
            stalled=lambda _: member.stalled,
            catalog=lambda: self._catalog,
        )


class WatchedRig(Rig):
    def __init__(self, loop: VirtualLoop, seed: int, directory: Path) -> None:
        self.directory = directory
        self.lines: list[Line] = []
        self.silent: set[str] = set()
        """The members that neither respond nor watch, while their partitions go on."""
        super().__init__(loop, SimpleNamespace(seed=seed, partitions=3, sync_seconds=0.0, inactivity_seconds=60), None)

    def _create_node(self) -> CountingNode:
        return CountingNode(self.clock, self._disk, self.app, self._failed, self._scenario, self._rng, self._tables)

    def _start_node(self) -> None:
        super()._start_node()
        self._blockages = BlockageWatch(self._node, STUCK_AFTER_MS)
        self._blockages.start()
        for name, member in self._node.members.items():
            member.start(self, self._blockages.troubles if name == NAMES[-1] else tuple)

    async def restart_node(self, seconds: float) -> None:
        """Restart all members. They forget all but what they have announced."""
        self._blockages.close()
        for member in self._node.members.values():
            await member.watch.close()
        await super().restart_node(seconds)

    async def troubles(self) -> list[pb.Trouble]:
        return (await self._node.members[NAMES[0]].troubles.complete())[0].troubles

    async def receive(self, text: str) -> None:
        for line in text.splitlines()[1:]:
            self.lines.append(Line(self._loop.time(), *line.partition(":")[0].split(), line))

    async def ask_others(self, sender: Member, method: Any, request: Any) -> dict[str, Any]:
        responses = dict.fromkeys(name for name in NAMES if name != sender.name)
        for name in [each for each in responses if each not in self.silent]:
            response = await self._node.members[name].served[method.name](request)
            responses[name] = method.response.decode(method.response.encode(response))
        return responses


def play(scenario: Callable[[WatchedRig], Awaitable[None]], seed: int, directory: Path) -> None:
    loop = VirtualLoop()

    def without_thread(work: Callable[[], Any]) -> asyncio.Future[Any]:
        async def run() -> Any:
            return work()

        return loop.create_task(run())

    async def run() -> None:
        rig = WatchedRig(loop, seed, directory)
        try:
            with (
                mock.patch.object(collection, "ask_other_nodes", rig.ask_others),
                mock.patch.object(watch, "ask_other_nodes", rig.ask_others),
            ):
                playing = asyncio.ensure_future(scenario(rig))
                for ended in (await asyncio.wait((playing, rig.failure), return_when=asyncio.FIRST_COMPLETED))[0]:
                    ended.result()
        finally:
            print(*rig.lines, sep="\n")
            rig.close()

    clock = SimpleNamespace(time_ns=lambda: (START_MS + round(1_000 * loop.time())) * 1_000_000)
    with (
        reproducible(seed, loop),
        mock.patch("time.perf_counter", loop.time),
        mock.patch("holdfast_proto.system.wall_clock.time", clock),
        mock.patch.object(announcer, "in_daemon_thread", without_thread),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        runner.run(run())
