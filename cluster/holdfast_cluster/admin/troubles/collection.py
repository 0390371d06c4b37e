"""Collects the one list of troubles, which the status commands, Home, the metrics and the webhook all read.

::

    each node's own troubles (`Attention`) ──┐
    each node's `Activity` ──────────────────┤
    the nodes and partitions (`findings`) ───┼──▶ merged, described, sorted ──▶ what the caller may see
    the backup, the catalog ─────────────────┘

Any node can do this, with those that it reaches. It needs no leader and no quorum.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import NamedTuple

from msgspec.structs import replace

from holdfast_cluster.admin.cluster.backup import BackupFailures
from holdfast_cluster.admin.cluster.findings import CLUSTER, explain_founding_wait, is_expected
from holdfast_cluster.admin.deployments.workers import WorkerlessVersions
from holdfast_cluster.admin.limits import paused_services
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import BYTES, NOTHING, NodeMethod, as_msgpack, as_protobuf
from holdfast_cluster.admin.troubles.standstills import Standstills
from holdfast_cluster.core.troubles.activity import (
    JUDGED_BY_WINDOW,
    Activity,
    ActivityMeter,
    hanging_in,
    health_in,
    needed_for_rollback,
    paused_in,
    troubles_in,
    with_failing_handlers,
)
from holdfast_cluster.core.troubles.all_clear import Evidence
from holdfast_cluster.core.troubles.attention import Attention
from holdfast_cluster.core.troubles.future_times import is_from_future, not_from_future
from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_cluster.core.troubles.kinds import KINDS, Key, describe, key_of
from holdfast_cluster.core.troubles.listing import listed
from holdfast_cluster.core.troubles.outcomes import Handler
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import version_at
from holdfast_proto.system.wall_clock import wall_clock_ms

TROUBLES_OF_NODE = NodeMethod("TroublesOfNode", BYTES, as_protobuf(pb.ListTroublesResponse))
"""The request has one byte for each kind that its sender knows. A node reports no others."""
ACTIVITY_OF_NODE = NodeMethod("ActivityOfNode", NOTHING, as_msgpack(Activity))
KNOWN_KINDS = bytes(KINDS)


class Listing(NamedTuple):
    troubles: list[pb.Trouble]
    silent: list[str]
    """The nodes that did not respond, and that may have more troubles."""


class Reports(NamedTuple):
    troubles: list[pb.Trouble]
    silent: list[str]
    handlers: dict[Handler, HandlerHealth]
    activities: list[Activity]


class TroubleList:
    """The results are new messages, which callers may change. They have stored names, and are not redacted."""

    def __init__(
        self,
        node: NodeCore,
        *,
        attention: Attention,
        meter: ActivityMeter,
        workerless: WorkerlessVersions,
        survey: Callable[[], Awaitable[tuple[pb.ClusterStatus, list[pb.Trouble]]]],
        backup: Callable[[], Awaitable[BackupFailures]],
        stuck_after_ms: int,
    ) -> None:
        self.latest: list[pb.Trouble] = []
        """The list as the watching node last saw it. Only `TroubleWatch` changes it."""
        self._node = node
        self._attention = attention
        self._meter = meter
        self._standstills = Standstills(node.processors, node.invokers, stuck_after_ms)
        self._workerless = workerless
        self._survey = survey
        self._backup = backup
        self._stuck_after_ms = stuck_after_ms
        self._leaders: list[tuple[str, int]] = []  # With their terms, as of the latest `with_evidence`.
        self._leaders_since_ms = 0
        node.methods.serve(TROUBLES_OF_NODE, self._serve_troubles)
        node.methods.serve(ACTIVITY_OF_NODE, self._serve_activity)

    async def complete(self) -> tuple[Listing, pb.ClusterStatus]:
        """Return the list, and the status that a part of it follows from. This takes seconds while a node hangs."""
        reports, status = await self._all_reports()
        return self._listing(reports.troubles, reports.silent), status

    async def with_evidence(self) -> tuple[list[pb.Trouble], Evidence]:
        """Return the list, and what tells whether the troubles that it lacks are over."""
        now_ms = wall_clock_ms()
        (reports, silent, handlers, _), status = await self._all_reports()
        is_paused = any(each.kind == pb.Trouble.CLUSTER_PAUSED for each in reports)
        leaders = [] if is_paused else [(each.leader, each.term) for each in status.partitions]
        if leaders != self._leaders or is_from_future(self._leaders_since_ms, now_ms):
            self._leaders, self._leaders_since_ms = leaders, now_ms
        return self._listing(reports, silent).troubles, Evidence(
            silent=set(silent) - {node.name for node in status.nodes if is_expected(node)},
            removed={node.name for node in status.nodes if node.state == pb.ClusterNode.REMOVED},
            handlers=handlers,
            hanging={(each.service, each.handler) for each in reports if each.kind == pb.Trouble.HANGING},
            lacks_leader=any(not each.leader or each.leader in silent for each in status.partitions),
            is_paused=is_paused,
            leaders_since_ms=self._leaders_since_ms,
            stuck_after_ms=self._stuck_after_ms,
        )

    async def _all_reports(self) -> tuple[Reports, pb.ClusterStatus]:
        (reports, silent, handlers, activities), (status, of_cluster), backup = await asyncio.gather(
            self._reports_with_counts(), self._survey(), self._backup()
        )
        alive = {node.name for node in status.nodes if node.alive}
        of_cluster += [pb.Trouble(kind=pb.Trouble.NODE_UNRESPONSIVE, subject=name) for name in silent if name in alive]
        is_outage = any(not partition.leader for partition in status.partitions)
        # A record needs every leader, and a missing leader is a trouble of its own.
        if reason := backup.of_uploads or ("" if is_outage else backup.of_records):
            of_cluster.append(pb.Trouble(kind=pb.Trouble.BACKUP_FAILING, subject=CLUSTER, reason=reason))
        if backup.fresh_start:
            explain_founding_wait(of_cluster, status)
            of_cluster.append(
                pb.Trouble(kind=pb.Trouble.EMPTY_BESIDE_BACKUP, subject=CLUSTER, reason=backup.fresh_start)
            )
        return Reports([*reports, *of_cluster], silent, handlers, activities), status

    async def reported(self) -> Listing:
        """Return the part of the list that the nodes report, which waits for no leader and scans no table."""
        reports = await self._reports()
        return self._listing(reports.troubles, reports.silent)

    async def rollback_targets(self) -> set[str]:
        """Return the ids of the running versions to which a trouble advises a rollback, or may be about to."""
        reports, catalog = await self._reports(), self._node.catalog
        advised = {each.previous_version for each in reports.troubles}
        running = (each for each in catalog.deployments.values() if not each.has_lost_workers)
        needed = needed_for_rollback(reports.activities, reports.handlers, catalog, wall_clock_ms())
        return {each.id for each in running if version_at(each.address) in advised | needed}

    async def _reports_with_counts(self) -> Reports:
        reports, counted = await asyncio.gather(self._reports(), self._workerless.count())
        return reports._replace(troubles=self._workerless.add_to(listed(reports.troubles, self._node.catalog), counted))

    async def _reports(self) -> Reports:
        node = self._node
        lists, activities = await asyncio.gather(
            ask_other_nodes(node, TROUBLES_OF_NODE, KNOWN_KINDS), ask_other_nodes(node, ACTIVITY_OF_NODE, request=None)
        )
        now_ms = wall_clock_ms()
        activity = {node.name: self._activity(now_ms)} | {name: each for name, each in activities.items() if each}
        troubles = [
            *self._attention.troubles(),
            *(trouble for each in lists.values() if each is not None for trouble in map(copy, each.troubles)),
            *troubles_in([*activity.values()], node.catalog, now_ms=now_ms, stuck_after_ms=self._stuck_after_ms),
        ]
        troubles += list(paused_in(activity, troubles))
        handlers = health_in([*activity.values()], node.router.partitions)
        troubles += hanging_in([*activity.values()], handlers, node.catalog, listed=self.latest, now_ms=now_ms)
        silent = [name for name, each in lists.items() if each is None or name not in activity]
        return Reports(
            with_failing_handlers(troubles, handlers, node.catalog, now_ms), silent, handlers, [*activity.values()]
        )

    def _activity(self, now_ms: int) -> Activity:
        return replace(
            self._meter.read(now_ms),
            paused_ms=dict(paused_services(self._node.catalog)),
            standstills=self._standstills.find(now_ms),
            open_since_ms=self._standstills.recent_starts(now_ms) if self._node.catalog.previous else {},
        )

    def _listing(self, reports: list[pb.Trouble], silent: list[str]) -> Listing:
        """Give each trouble a start. Some detectors don't know it, and others see only the recent past."""
        troubles, now_ms = listed(reports, self._node.catalog), wall_clock_ms()
        starts: dict[Key, int] = {key_of(each): not_from_future(each.since_ms, now_ms) for each in self.latest}
        for trouble in troubles:
            if KINDS[trouble.kind].depends_on_age and is_from_future(trouble.since_ms, now_ms):
                trouble.since_ms = 0
            if not trouble.since_ms or trouble.kind in JUDGED_BY_WINDOW:
                trouble.since_ms = starts.get(key_of(trouble), trouble.since_ms or now_ms)
                describe(trouble)
        return Listing(troubles, silent)

    async def _serve_troubles(self, kinds: bytes) -> pb.ListTroublesResponse:
        return pb.ListTroublesResponse(troubles=[each for each in self._attention.troubles() if each.kind in kinds])

    async def _serve_activity(self, _: None) -> Activity:
        return self._activity(wall_clock_ms())
