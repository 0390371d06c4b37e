"""Finds how often each handler has failed on a worker since it last succeeded there.

A node sees only the attempts of the partitions that it leads, so a success on one node ends the streaks on the others.
Nodes report ages instead of times, because their clocks differ.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from holdfast_cluster.admin.node_core import ANSWER_SECONDS_MAX, NodeCore
from holdfast_cluster.admin.node_methods import NodeMethod, as_msgpack
from holdfast_partition_processor.invoker.versions.outcomes import Streaks
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import STREAK_MAX


class HandlerOutcomes(msgspec.Struct, frozen=True, array_like=True):
    """What one node has seen of one handler on one worker."""

    version: str
    worker: str
    service: str
    handler: str
    succeeded_ago_seconds: float  # Infinite if it has never succeeded.
    failed_ago_seconds: list[float]


OUTCOMES_OF_WORKERS = NodeMethod("OutcomesOfWorkers", as_msgpack(set[str]), as_msgpack(list[HandlerOutcomes]))
"""The internal method that returns a node's `local_outcomes`. `NodeWorkers.has_outcomes` announces it."""


def _local_streaks(node: NodeCore) -> Iterator[tuple[str, str, Streaks]]:
    for pool in node.sessions.worker_pools.values():
        for session in pool.sessions:
            if streaks := node.worker_streaks.get(session.mux):
                yield pool.version, session.name, streaks


def failing_workers(node: NodeCore) -> list[str]:
    """Return the names of the workers that have a streak as far as this node knows."""
    return [name for _, name, streaks in _local_streaks(node) if any(each.is_failing for each in streaks.values())]


def local_outcomes(node: NodeCore, workers: Collection[str]) -> list[HandlerOutcomes]:
    now = asyncio.get_running_loop().time()
    return [
        HandlerOutcomes(
            version,
            name,
            service,
            handler,
            succeeded_ago_seconds=math.inf if streak.succeeded_at is None else now - streak.succeeded_at,
            failed_ago_seconds=[now - at for at in streak.failure_times] if streak.is_failing else [],
        )
        for version, name, streaks in _local_streaks(node)
        if name in workers
        for (service, handler), streak in streaks.items()
    ]


async def add_streaks(node: NodeCore, response: pb.ListWorkersResponse, reports: Mapping[str, pb.NodeWorkers]) -> None:
    """Ask the nodes about the workers that any of them reports as failing. ``reports`` are by node name."""
    failing = {name for report in reports.values() for name in report.failing_workers}
    if not failing:
        return
    outcomes = local_outcomes(node, failing)
    if node.others is not None:
        names = [name for name, report in reports.items() if report.has_outcomes and name != node.name]
        answers = await node.others.call_each(names, OUTCOMES_OF_WORKERS, failing, seconds_max=ANSWER_SECONDS_MAX)
        outcomes += (each for answer in answers.values() for each in answer or ())
        response.silent_nodes.extend(name for name, answer in answers.items() if answer is None)
    streaks = merged_streaks(outcomes)
    for version in response.versions:
        for worker in version.workers:
            worker.failure_streaks.extend(streaks.get((version.version, worker.name), ()))


def merged_streaks(outcomes: Iterable[HandlerOutcomes]) -> dict[tuple[str, str], list[pb.FailureStreak]]:
    """Return the streaks by version and worker, the longest first."""
    by_handler: dict[tuple[str, str, str, str], list[HandlerOutcomes]] = defaultdict(list)
    for each in outcomes:
        by_handler[each.version, each.worker, each.service, each.handler].append(each)
    found: dict[tuple[str, str], list[pb.FailureStreak]] = defaultdict(list)
    for (version, worker, service, handler), parts in sorted(by_handler.items()):
        succeeded_ago = min(part.succeeded_ago_seconds for part in parts)
        if failures := sum(ago < succeeded_ago for part in parts for ago in part.failed_ago_seconds):
            streak = pb.FailureStreak(service=service, handler=handler, failures=min(failures, STREAK_MAX))
            found[version, worker].append(streak)
    return {worker: sorted(streaks, key=lambda each: -each.failures) for worker, streaks in found.items()}
