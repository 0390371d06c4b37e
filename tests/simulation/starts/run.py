"""Plays a scenario on the simulated cluster, and records when the handlers' steps run in the workers."""

from __future__ import annotations

import asyncio
import itertools
import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

from holdfast import Context, Limit, Service
from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.flow_rules import FAIR_HEADER
from holdfast_partition_processor.catalog.flow_templates import CallFlowOptions
from holdfast_partition_processor.model.command import HandlerType, Invoke, Target
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.passed_headers import PRIORITY_HEADER
from tests.simulation.starts.processes import NAMES, Cluster
from tests.simulation.starts.scenario import LIMIT_NAME, NODES, NORMAL, Call, Disturbance, Scenario

BOOT_SECONDS = 10.0
"""The scenario's time 0, by which each node leads its partitions and no longer expects earlier workers."""
CATCH_UP_SECONDS = 1.0
"""A node that starts again gets its partitions back after this time."""
RETRY_SECONDS = 0.05
RETENTION_MS = 3_600_000


@dataclass
class Start:
    call: Call
    at: float
    until: float = math.inf


def play(scenario: Scenario, seconds_max: float) -> list[Start]:
    """Return all starts in order, also those of calls that run again after a crash."""
    clock = VirtualTime()
    with _monotonic_clock(clock):
        return _Run(scenario, clock).play(seconds_max)


@contextmanager
def _monotonic_clock(clock: VirtualTime) -> Iterator[None]:
    modules = [module for name, module in sys.modules.items() if name.startswith("holdfast")]
    with ExitStack() as stack:
        for module in (*modules, time):
            if vars(module).get("monotonic") is time.monotonic:
                stack.enter_context(patch.object(module, "monotonic", clock.now))
        stack.enter_context(patch.object(time, "monotonic_ns", lambda: int(clock.now() * 1e9)))
        yield


class _Run:
    def __init__(self, scenario: Scenario, clock: VirtualTime) -> None:
        self._scenario, self._clock = scenario, clock
        self._starts: list[Start] = []
        self._finished: set[int] = set()
        self._cluster = Cluster(scenario, clock, self._services())
        self._unconfirmed: list[dict[bytes, Invoke]] = [{} for _ in range(scenario.partitions)]
        self._sent_in_term: dict[bytes, int] = {}
        self._numbers = itertools.count()
        self._is_over = False

    def play(self, seconds_max: float) -> list[Start]:
        scenario = self._scenario
        with closing(self._cluster) as cluster:
            self._boot()
            for each in scenario.disturbances:
                self._at(each.at, partial(self._disturb, each))
            for number, call in enumerate(scenario.calls):
                headers = {PRIORITY_HEADER: str(call.priority)} if call.priority != NORMAL else {}
                headers |= {FAIR_HEADER: call.tenant} if call.tenant else {}
                self._at(call.at, partial(self._send, "jobs", number, call.partition, headers))
            while len(self._finished) < len(scenario.calls) and self._now() < seconds_max and not cluster.errors:
                self._clock.run(RETRY_SECONDS)
                for partition in range(scenario.partitions):
                    self._submit(partition)
        self._is_over = True
        self._clock.run(RETRY_SECONDS)
        if cluster.errors:
            raise cluster.errors[0]
        return self._starts

    def _now(self) -> float:
        return self._clock.now() - BOOT_SECONDS

    def _at(self, at: float, act: Callable[[], None]) -> None:
        """Schedule an event of the scenario. It is left out if it falls into the time in which the processes unwind."""
        self._clock.call_later(at - self._now(), lambda: None if self._is_over else act())

    def _services(self) -> list[Service]:
        jobs, reports, rules = Service("jobs"), Service("reports"), self._scenario.rules
        rate = f"{rules.rate}/{rules.period}s" if rules.rate else None
        limit = Limit(rules.limit or None, LIMIT_NAME, rate=rate, burst=rules.burst) if rules.limit or rate else []

        async def work(number: int) -> None:
            self._starts.append(start := Start(self._scenario.calls[number], self._now()))
            try:
                await asyncio.sleep(start.call.seconds)
                self._finished.add(number)
            finally:
                start.until = self._now()

        async def occupy(until: float) -> None:
            await asyncio.sleep(until - self._now())

        @jobs.handler(name="run", limit=limit)
        async def job(ctx: Context, number: int) -> None:
            await ctx.run(work, number)

        @reports.handler(name="run")
        async def report(ctx: Context, until: float) -> None:
            await ctx.run(occupy, until)

        return [jobs, reports]

    def _boot(self) -> None:
        cluster, partitions = self._cluster, range(self._scenario.partitions)
        for name in NAMES:
            cluster.start_node(name)
        for number in range(len(self._scenario.workers)):
            cluster.start_worker(number)
        self._clock.run(BOOT_SECONDS / 2)
        self._balance()
        self._clock.run(BOOT_SECONDS / 2 - 1)  # A disturbance may begin before the first call.
        assert all(cluster.leader(each) is cluster.nodes[NAMES[each % NODES]] for each in partitions), cluster.errors

    def _balance(self) -> None:
        """Stand in for placement, which gives each node its share of the leaderships."""
        for partition in range(self._scenario.partitions):
            node, name = self._cluster.leader(partition), NAMES[partition % NODES]
            if node is not None and node.process.name != name:
                node.process.run(partial(node.log.group(partition).transfer_leadership, name))

    def _disturb(self, disturbance: Disturbance) -> None:
        cluster = self._cluster
        if disturbance.kind == "fill":
            for _ in range(sum(self._scenario.workers)):
                self._send("reports", disturbance.until, partition=0, headers={})
        elif disturbance.kind == "failover":
            name = cluster.leader(*disturbance.which).process.name
            cluster.kill_node(name)
            self._at(disturbance.until - CATCH_UP_SECONDS, partial(cluster.start_node, name))
            self._at(disturbance.until, self._balance)
        else:
            for number in disturbance.which:
                (cluster.stop_worker if disturbance.kind == "stop" else cluster.kill_worker)(number)
                self._at(disturbance.until, partial(cluster.start_worker, number))

    def _send(self, service: str, value: float, partition: int, headers: dict[str, str]) -> None:
        """Stand in for a client and the ingress."""
        catalog, body, unique = self._cluster.catalog, str(value).encode(), next(self._numbers).to_bytes(16)
        options = CallFlowOptions(None, body, lambda: headers)
        command = Invoke(
            id=((partition << 64) // self._scenario.partitions + 1).to_bytes(8) + unique,
            target=Target(service, "run", None, HandlerType.SERVICE),
            input=pb.InputCommandMessage(value=pb.Value(content=body)).SerializeToString(),
            by_id=unique,
            completion_retention_ms=RETENTION_MS,
            flow=catalog.flow(catalog.resolve(service, "run").flow, options, has_headers=bool(headers)),
        )
        self._unconfirmed[partition][command.id] = command
        self._submit(partition)

    def _submit(self, partition: int) -> None:
        """Give the partition's leader, in order, the calls that it has not got yet."""
        unconfirmed = self._unconfirmed[partition]
        if not unconfirmed or (node := self._cluster.leader(partition)) is None:
            return
        processor = node.processors[partition]

        def submit() -> None:
            with suppress(NotLeader):  # The leadership is being transferred, and the next leader gets the calls.
                for id, command in list(unconfirmed.items()):
                    if self._sent_in_term.get(id) != processor.term:
                        processor.submit(command, partial(unconfirmed.pop, id, None))
                        self._sent_in_term[id] = processor.term

        node.process.run(submit)
