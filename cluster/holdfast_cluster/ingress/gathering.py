"""Calls that come within one turn of the event loop and go together from here on: see `leading`.

Calls of virtual objects go to the partition of their key. For all others ids are made so that they belong to one
partition that this node leads, and after a while to the next one. What another node sends here, where the partition is
led, has its id already.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from holdfast_cluster.ingress.fresh_ids import FreshIds
from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError, ResolvedHandler
from holdfast_partition_processor.catalog.flow_rules import UNREAD, Brought, headers_of
from holdfast_partition_processor.lane.lane_call import Client, Habit, LaneCall, Plan, is_for_blocks, taken_apart
from holdfast_partition_processor.lane.leading import TOGETHER_MAX, Lane
from holdfast_partition_processor.model.command import CallHead, Deployment, HandlerType, Invoke, ResolvedCall
from holdfast_partition_processor.model.flow import Flow
from holdfast_partition_processor.model.ids import limit_id, partition_key_of, partition_of
from holdfast_proto.blocks import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from holdfast_cluster.routing.router import Router

TOGETHER_BYTES_MAX = 256 * 1024
HEADS_MAX = 10_000
SAME_PARTITION_SECONDS = 0.25
"""Calls of several turns go on together there: changed with each turn, there were four times as many smaller batches,
and a call took a tenth more CPU."""
_place = attrgetter("plan.resolved.deployment.id", "plan.partition")


class Gathering:
    """``lanes`` are those of the partitions that this node leads, or has led."""

    def __init__(
        self, router: Router, lanes: Mapping[int, Lane], catalog: Callable[[], Catalog], clock_ms: Callable[[], int]
    ) -> None:
        self._router = router
        self._lanes = lanes
        self._catalog = catalog
        self._fresh_ids = FreshIds(clock_ms)
        self._loop = asyncio.get_running_loop()
        self._calls: defaultdict[tuple[str, int | None], list[LaneCall]] = defaultdict(list)
        """By deployment, and by partition if they have one."""
        self._more: list[Callable[[], None]] = []
        self._taken: set[bytes] = set()
        """Ids of those among them that other nodes sent."""
        self._habits: dict[tuple[str, str], Habit] = {}
        self._sent_here: dict[CallHead, Plan | None] = {}  # of calls that other nodes send
        self._sent_here_of: Catalog | None = None
        self._is_due = False
        self._partition = 0  # that of calls without a key, for now
        self._partition_until = 0.0

    def plan(self, resolved: ResolvedHandler, call: ResolvedCall, journal_retention_ms: int) -> Plan | None:
        """For calls of this handler, see `under` too. None: the lane is not for them."""
        target = call.target
        if not is_for_blocks(resolved) or resolved.settings.ingress_private:
            return None
        routed = b"" if target.key is None else partition_key_of(target.service, target.key).to_bytes(8, "big")
        partition = self._router.partition_of(routed) if routed else None
        head = CallHead(target, call.completion_retention_ms, journal_retention_ms)
        habit = self._habits.setdefault((target.service, target.handler), Habit())
        catalog, rules = self._catalog(), resolved.flow
        if rules is None:
            return Plan(head, resolved, catalog, habit, routed, partition)
        plan = Plan(head, resolved, catalog, habit, routed, partition, {})
        return plan if rules.fixed is None else self.under(plan, rules.fixed)

    def under(self, plan: Plan, flow: Flow | None) -> Plan | None:
        """``plan`` for calls that come under these limits. None: room comes from another partition."""
        plans = plan.under
        if plans is None:
            return plan
        try:
            return plans[flow]
        except KeyError:
            if len(plans) >= HEADS_MAX:
                plans.clear()
            homes = set() if flow is None else {self._router.partition_of(limit_id(use.name)) for use in flow.uses}
            if len(homes) > 1 or (homes and plan.routed):
                plans[flow] = None
            else:
                partition = homes.pop() if homes else plan.partition
                plans[flow] = replace(plan, head=replace(plan.head, flow=flow), partition=partition, under=None)
            return plans[flow]

    def limited(self, plan: Plan, headers: bytes, body: bytes) -> Plan | None:
        """``plan`` for a call that brings these, see `under`."""
        known, rules = plan.under, plan.resolved.flow
        if known is None or rules is None:
            return plan
        try:
            said = rules.read(body)
            return known[said]
        except UNREAD:
            return self._under_its_own(plan, headers, body)
        except KeyError:
            if len(known) >= HEADS_MAX:
                known.clear()
            known[said] = found = self._under_its_own(plan, headers, body)
            return found

    def _under_its_own(self, plan: Plan, headers: bytes, body: bytes) -> Plan | None:
        brings = Brought(plan.head.target.key, body, headers_of(headers))
        try:
            flow = self._catalog().flow(plan.resolved.flow, brings, has_headers=False)
        except CatalogError:
            return None  # The ordinary path refuses the call, with the reason.
        return self.under(plan, flow)

    def add(self, calls: list[LaneCall]) -> None:
        """Those without an id get it later."""
        for place, some in groupby(calls, _place):
            self._calls[place] += some
        self._go_soon()

    def ask_for_more(self, more: Callable[[], None]) -> None:
        """``more`` is called when the turn is over, and adds what it has."""
        self._more.append(more)
        self._go_soon()

    def _go_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._go)

    def take(self, client: Client, command: Invoke, partition: int) -> bool:
        """A call that another node sends to a partition which is led here. False: it has to go alone."""
        plan, lane = self._plan_of(command), self._lanes.get(partition)
        if (
            plan is None
            or lane is None
            or len(command.input) > VALUE_BYTES_MAX
            or not plan.suits(self._catalog(), self._loop.time())
        ):
            return False
        entry = taken_apart(command.input)
        if entry is None or lane.has(command.id) or command.id in self._taken:
            return False  # or it comes for the second time
        call = LaneCall(command.id, plan, *entry, client)
        if call.begins() != command:
            return False  # it is more than a plain call
        self._calls[plan.resolved.deployment.id, partition].append(call)
        self._go_soon()
        self._taken.add(command.id)
        return True

    def make_way(self, command: Invoke) -> None:
        """Before ``command`` goes the ordinary way, which is the shorter one: at an object it must not overtake."""
        if command.target.type is HandlerType.EXCLUSIVE:
            if self._is_due:
                self._go()
            lane = self._lanes.get(self._router.partition_of(command.id))
            if lane is not None:
                lane.make_way(command.target)

    def _plan_of(self, command: Invoke) -> Plan | None:
        catalog, target = self._catalog(), command.target
        if catalog is not self._sent_here_of or len(self._sent_here) >= HEADS_MAX:
            self._sent_here.clear()
            self._sent_here_of = catalog
        head = CallHead(target, command.completion_retention_ms, command.journal_retention_ms, command.flow)
        if head not in self._sent_here:
            plan = None
            with suppress(CatalogError):  # then the ordinary way says what is wrong
                resolved = catalog.resolve(target.service, target.handler)
                call = ResolvedCall(target, command.completion_retention_ms)
                plan = self.plan(resolved, call, command.journal_retention_ms)
                plan = None if plan is None else self.under(plan, command.flow)
            self._sent_here[head] = plan if plan is not None and plan.head == head else None
        return self._sent_here[head]

    def _go(self) -> None:
        """The turn is over."""
        waiting, self._more = self._more, []
        try:
            for more in waiting:
                more()
        finally:
            self._is_due = False
        gathered, self._calls = self._calls, defaultdict(list)
        self._taken.clear()
        for (_, partition), calls in gathered.items():
            sizes = [len(call.headers) + len(call.value) for call in calls]
            if len(calls) <= TOGETHER_MAX and sum(sizes) <= TOGETHER_BYTES_MAX:
                self._begin(calls, partition)
                continue
            start = size = 0
            for end, more_bytes in enumerate(sizes, 1):
                size += more_bytes
                if end - start == TOGETHER_MAX or size >= TOGETHER_BYTES_MAX or end == len(calls):
                    self._begin(calls[start:end], partition)
                    start, size = end, 0

    def _begin(self, calls: list[LaneCall], partition: int | None) -> None:
        """``partition`` is that of their keys or limits, if they have any."""
        deployment, key = calls[0].plan.resolved.deployment, b""
        drawn, endings = self._fresh_ids.together(len(calls))
        if partition is not None:
            key, place = self._key_in(partition, drawn), partition
            partition = partition if self._leads(partition, deployment, len(calls)) else None
        else:
            partition = self._next(deployment, len(calls))
            key = drawn if partition is None else self._key_in(partition, drawn)
            place = self._router.partition_of(key)
        for call, ending in zip(calls, endings, strict=True):
            client = call.client
            call.id = client.id = call.id or (call.plan.routed or key) + ending
            client.partition = place
        if partition is not None:
            try:
                self._lanes[partition].begin(calls)
                return
            except LogError:
                pass  # the ordinary way says what is wrong, or does without the lane
        for call in calls:
            command = call.begins()
            self.make_way(command)
            call.client.begin_alone(command)

    def _next(self, deployment: Deployment, count: int) -> int | None:
        """The partitions that this node leads take turns."""
        now, partitions = self._loop.time(), self._router.partitions
        if now < self._partition_until and self._leads(self._partition, deployment, count):
            return self._partition
        for _ in range(partitions):
            self._partition = (self._partition + 1) % partitions
            if self._leads(self._partition, deployment, count):
                self._partition_until = now + SAME_PARTITION_SECONDS
                return self._partition
        return None

    def _leads(self, partition: int, deployment: Deployment, count: int) -> bool:
        """And has room for so many."""
        lane = self._lanes.get(partition)
        return lane is not None and self._router.local(partition) is not None and lane.has_room(deployment, count)

    def _key_in(self, partition: int, drawn: bytes) -> bytes:
        """``drawn`` is a random partition key; this one belongs to ``partition``, and is as random."""
        partitions = self._router.partitions
        key = ((partition << 64) + int.from_bytes(drawn, "big")) // partitions
        if partition_of(key, partitions) != partition:  # the first of its range, rounded down
            key += 1
        return key.to_bytes(8, "big")
