"""Collects the facts for the verdict while a load runs: samples of what its calls wait for, and how busy all were."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc.aio

from holdfast_cluster.core.metrics.thread_usage import ThreadUsage, current_thread_usage, main_thread_usage
from holdfast_cluster.core.troubles.idle_nodes import idle_nodes_note
from holdfast_cluster.programs.bench.backlog import find_backlog
from holdfast_cluster.programs.bench.load import Load, Phase
from holdfast_cluster.programs.bench.places import (
    RPC_SECONDS_MAX,
    most_common,
    place_of,
    reason_of,
    services_without_worker,
    subject_of,
)
from holdfast_cluster.programs.bench.verdict import Facts, LoopUse, NodeUse, Place, Wait
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.ingress_pb2 import Target

SAMPLE_SECONDS_MIN, SAMPLE_SECONDS_MAX = 0.05, 2.0
SAMPLES_PER_DOUBLING = 8
"""The pause between samples grows with the time that the load has run, so that a short one gets enough of them."""
OBSERVED_SECONDS_MIN = 0.5
SUBJECTS_MAX = 1_000
WAITS = "workers, keys and limits"
NODES = "the nodes' CPU and disks"


class Observer:
    """Watches one load: `begin` before it runs, and then `watch` beside it. ``admin`` is an asynchronous stub."""

    def __init__(self, admin: Any, load: Load, target: Target, worker_pid: int | None) -> None:
        self._admin = admin
        self._load = load
        self._request = pb.SampleWaitsRequest(service=target.service, handler=target.handler)
        self._worker_pid = worker_pid
        self._calls: dict[Place, float] = defaultdict(float)
        self._subjects: dict[Place, Counter[str]] = defaultdict(Counter)
        self._not_checked: dict[str, str] = {}
        self._nodes_before: list[pb.NodeUsage] = []
        self._sampling_problem = "no sample was complete before the load ended"
        self._samples = 0

    async def begin(self) -> None:
        self._nodes_before = await self._read_nodes()

    async def watch(self, answered: Sequence[str] = ()) -> Facts:
        """Return the facts. ``answered`` is a sample of the ids of the calls that have ended, which grows meanwhile."""
        facts = await self._watch_calls()
        if not answered:
            await self._load.most_ended.wait()
        backlog, not_checked = await find_backlog(self._admin, answered)
        facts = replace(facts, backlog=backlog, not_checked={**facts.not_checked, **not_checked})
        return await self._with_partitions(facts) if len(self._nodes_before) > 1 else facts

    async def _watch_calls(self) -> Facts:
        """Watch until the load starts no more calls, since the pressure falls while it drains.

        If all calls begin at once, there is only the drain to watch, until most of them have ended.
        """
        generator_before, worker_before = current_thread_usage(), self._read_worker()
        sampling = asyncio.create_task(self._sample())
        try:
            await self._load.sending_ended.wait()
            if current_thread_usage().clock_seconds - generator_before.clock_seconds < OBSERVED_SECONDS_MIN:
                await self._load.most_ended.wait()
        finally:
            sampling.cancel()
            with suppress(asyncio.CancelledError):
                await sampling
        generator_after, worker_after = current_thread_usage(), self._read_worker()
        if generator_after.clock_seconds - generator_before.clock_seconds < OBSERVED_SECONDS_MIN:
            return Facts(not_checked={f"{WAITS}, and {NODES}": f"most calls ended within {OBSERVED_SECONDS_MIN:g} s"})
        nodes = self._node_uses(await self._read_nodes() if self._nodes_before else [])
        if not self._samples:
            self._not_checked[WAITS] = self._sampling_problem
        elif Place.HIDDEN in self._calls:
            self._not_checked["some of the handler's calls"] = "the token does not cover them, or they nest too deeply"
        return Facts(
            generator=_loop_use(generator_before, generator_after),
            held_back=self._load.result.held_back,
            waits=self._waits(),
            nodes=nodes,
            worker=_loop_use(worker_before, worker_after) if worker_before and worker_after else None,
            not_checked=self._not_checked,
        )

    def _read_worker(self) -> ThreadUsage | None:
        return None if self._worker_pid is None else main_thread_usage(self._worker_pid)

    # ------------------------------------------------------------ waits

    async def _sample(self) -> None:
        pause = SAMPLE_SECONDS_MIN
        while True:
            await asyncio.sleep(pause * random.uniform(0.5, 1.5))  # Even pauses could keep step with the calls.
            pause = min(SAMPLE_SECONDS_MAX, pause * 2 ** (1 / SAMPLES_PER_DOUBLING))
            if self._load.phase is Phase.NEW:
                continue
            before = self._load.outstanding
            try:
                sample = await self._admin.SampleWaits(self._request, timeout=RPC_SECONDS_MAX)
                outstanding = (before + self._load.outstanding) / 2
                without_worker = await services_without_worker(self._admin, sample.waits)
            except grpc.aio.AioRpcError as error:
                self._sampling_problem = reason_of(error)
                if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                    return  # Each further refusal would be logged by the node.
                continue
            if sample.incomplete:
                self._sampling_problem = "a partition did not answer"
            else:
                self._samples += 1
                self._add(sample.waits, without_worker, outstanding, weight=pause)

    def _add(
        self, waits: Iterable[pb.SampledWait], without_worker: Container[str], outstanding: float, weight: float
    ) -> None:
        for wait in waits:
            place = place_of(wait, without_worker)
            self._calls[place] += wait.calls * weight
            outstanding -= wait.calls
            subjects, subject = self._subjects[place], subject_of(wait, place)
            if subject in subjects or len(subjects) < SUBJECTS_MAX:
                subjects[subject] += 1
        if outstanding > 0:  # These are on their way into the log, or their responses are on their way back.
            self._calls[Place.COMMITS] += outstanding * weight

    def _waits(self) -> dict[Place, Wait]:
        total = sum(self._calls.values())
        return {
            place: Wait(calls / total, self._subjects[place].total(), most_common(self._subjects[place]))
            for place, calls in self._calls.items()
        }

    # ------------------------------------------------------------ nodes

    async def _read_nodes(self) -> list[pb.NodeUsage]:
        try:
            status = await self._admin.GetStatus(pb.GetStatusRequest(with_usage=True), timeout=RPC_SECONDS_MAX)
        except grpc.aio.AioRpcError as error:
            self._not_checked[NODES] = reason_of(error)
            return []
        return list(status.usage)

    async def _with_partitions(self, facts: Facts) -> Facts:
        try:
            status = await self._admin.GetClusterStatus(pb.GetClusterStatusRequest(), timeout=RPC_SECONDS_MAX)
        except grpc.aio.AioRpcError as error:
            return replace(facts, not_checked={**facts.not_checked, "the number of partitions": reason_of(error)})
        return replace(facts, partitions=len(status.partitions), idle_nodes=idle_nodes_note(status))

    def _node_uses(self, readings: list[pb.NodeUsage]) -> list[NodeUse]:
        earlier, uses = {usage.node: usage for usage in self._nodes_before}, []
        for after in readings:
            before = earlier.get(after.node, pb.NodeUsage())
            if not (0 < before.clock_seconds < after.clock_seconds and before.started_at_ms == after.started_at_ms):
                reason = "it did not answer, or has restarted"
                self._not_checked[f"the CPU and disk of {after.node}"] = reason
                continue
            seconds, syncs = after.clock_seconds - before.clock_seconds, after.syncs - before.syncs
            sync_seconds = after.sync_seconds - before.sync_seconds
            loop = _loop_use(_thread_usage(before), _thread_usage(after))
            disk_busy = min(1.0, sync_seconds / seconds)
            uses.append(NodeUse(after.node, loop, disk_busy, sync_seconds / syncs if syncs else None))
        return uses


def _thread_usage(node: pb.NodeUsage) -> ThreadUsage:
    return ThreadUsage(node.clock_seconds, node.loop_cpu_seconds, node.loop_delay_seconds)


def _loop_use(before: ThreadUsage, after: ThreadUsage) -> LoopUse:
    seconds = after.clock_seconds - before.clock_seconds
    running = (after.cpu_seconds - before.cpu_seconds) / seconds
    waiting = (after.delay_seconds - before.delay_seconds) / seconds  # This is partly an estimate.
    return LoopUse(running, min(waiting, max(0.0, 1 - running)))
