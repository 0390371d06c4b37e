"""Admission control: decides when a client's new invocation enters the log of a partition that this node leads.

::

    request ─┬─ the backlog of the service or its namespace is full ─▶ refused with 429
             ├─ the budget is not spent ─▶ admitted
             └─ held, in the service's queue ─▶ admitted with a later batch, round robin by namespace and service

A call needs several loop iterations, and an iteration handles everything that has arrived. Without a budget, a flood
makes each iteration last for as long as thousands of requests take, and every other call waits several times that.

Only new invocations are charged to the budget, and it shrinks while the node is busy, so work that has started goes
first. It is renewed when the log has applied an entry: most of an invocation's cost comes after its commit, so renewing
it in every iteration would let thousands pile up behind one slow flush. A held request delays its response, which
slows a client that waits for responses without failing its requests.

Admission runs at the leader because only the leader knows the backlog, and whether an invocation exists already.

A service's *backlog* is its invocations that are in the log but wait for a slot to run. The *budget* is the number of
new invocations that are admitted in one batch.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from holdfast_log.types import Overloaded
from holdfast_partition_processor.invoker.queue.fair_queue import Backlog, FairQueue
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import HandlerType, Invoke
from holdfast_partition_processor.model.limits.flow import PRIORITY_DEFAULT
from holdfast_proto.names.namespaces import namespace_of
from holdfast_proto.system.wall_clock import wall_clock_ms

CYCLE_SECONDS = 0.03
"""The budget shrinks if requests were held for more CPU time than this before a batch, and grows otherwise. Elapsed
time would also shrink it for a slow disk or a busy machine, where small batches make matters worse.
"""
SHARED_CYCLE_SECONDS = 0.01
SHARED_FOR_SECONDS = 10.0
"""The cycle is this short for this long after several namespaces had requests in one batch. A call waits for about one
cycle at each of its commits, so the flood gives up some throughput for the latency of its neighbours.
"""
POLL_INTERVAL_SECONDS = 0.001
LOG_WAIT_SECONDS_MAX = 0.2
"""Longest wait for the log between two batches, so that a partition without a quorum does not stop the others."""
BUDGET_MIN, BUDGET_MAX = 32, 256
"""The range of the budget, in new invocations per batch."""
BUDGET_STEP = 8
HELD_BYTES_MAX = 64 * 1024 * 1024
"""Most input bytes of one service's held requests."""
OVERLOAD_SECONDS = 10.0
"""A service is reported as overloaded for this long after a refusal."""


class AdmissionOptions(msgspec.Struct, frozen=True):
    backlog_max: int = 100_000
    """Most new invocations of one service that wait for a slot in one partition."""
    held_max: int = 25_000
    """Most held requests of one service on this node."""


class Refusals(msgspec.Struct):
    """The refusals of one service's new invocations. Times are Unix milliseconds."""

    count: int = 0  # Since the node started.
    since_ms: int = 0  # The first refusal of the latest overload.
    last_ms: int = 0
    reason: str = ""
    is_at_quota: bool = False  # Whether the latest refusal was for the quota of the namespace.

    def is_recent(self, now_ms: int) -> bool:
        return now_ms - self.last_ms < OVERLOAD_SECONDS * 1_000


class _Held(NamedTuple):
    admit: Callable[[], None]
    processor: PartitionProcessor
    priority: int
    key: str
    size: int


class _HeldRequests:
    """The held requests of one service."""

    def __init__(self) -> None:
        self.queue = FairQueue[_Held]()
        self.backlog = Backlog()
        self.bytes = 0

    def add(self, held: _Held) -> None:
        self.queue.add(held, held.priority, held.key)
        self.backlog.add(held.priority, held.key)
        self.bytes += held.size

    def take(self) -> _Held:
        held = self.queue.take()
        self.backlog.remove(held.priority, held.key)
        self.bytes -= held.size
        return held


class Admission:
    """The admission control of one node, shared by the partitions that it leads.

    ``backlog_ahead`` takes a partition and a command, and returns how many new invocations would get a slot before it.
    ``is_at_quota`` takes the same, and returns whether the backlog of the command's namespace has reached its quota.
    """

    def __init__(
        self,
        backlog_ahead: Callable[[int, Invoke], int],
        options: AdmissionOptions,
        is_at_quota: Callable[[int, Invoke], bool] = lambda partition, command: False,
    ) -> None:
        self.refusals: dict[str, Refusals] = {}
        """The refusals of each service."""
        self._backlog_ahead = backlog_ahead
        self._is_at_quota = is_at_quota
        self._options = options
        self._held: dict[str, _HeldRequests] = {}  # By service. No queue is empty.
        self._turns: dict[str, deque[str]] = {}  # Those services by namespace, both in round-robin order.
        self._budget = BUDGET_MAX
        self._remaining = BUDGET_MAX  # It is 0 while requests are held.
        self._cpu_seconds = 0.0  # The thread's CPU time at the latest batch, or when requests started to be held.
        self._shared_until = 0.0  # The loop's time until which SHARED_CYCLE_SECONDS applies.
        self._released_at = 0.0  # The loop's time at the latest batch.
        self._applied_at_release: set[tuple[PartitionProcessor, int]] = set()
        """The partitions of the latest batch, each with its applied index at that time."""

    @property
    def held(self) -> int:
        """The number of requests that wait to be admitted."""
        return sum(len(requests.backlog) for requests in self._held.values())

    def overloaded(self) -> Iterator[tuple[str, Refusals]]:
        """Yield the services whose new invocations were refused recently."""
        now_ms = wall_clock_ms()
        return ((service, each) for service, each in self.refusals.items() if each.is_recent(now_ms))

    def check_backlog(self, processor: PartitionProcessor, command: Invoke) -> None:
        """Raise Overloaded if the command would add to a full backlog."""
        limit = self._options.backlog_max
        if self._backlog_ahead(processor.partition, command) >= limit:
            reason = f"{limit} of its invocations wait to start in a partition (ingress.backlog_max)"
            self._refuse_if_new(processor, command, reason)
        if self._is_at_quota(processor.partition, command):
            reason = "its namespace has reached its backlog quota in a partition"
            self._refuse_if_new(processor, command, reason, is_at_quota=True)

    def try_admit(self, processor: PartitionProcessor, command: Invoke) -> bool:
        """Return whether the command may be submitted now; if not, the caller must `hold` it. Raises Overloaded."""
        self.check_backlog(processor, command)
        if self._remaining:
            self._remaining -= 1
            return True
        return False

    def hold(self, processor: PartitionProcessor, command: Invoke, admit: Callable[[], None]) -> None:
        """Call ``admit`` with a later batch. Raises Overloaded if too many requests of the service are held."""
        flow, service = command.flow, command.target.service
        # The calls of an object must reach its inbox in the order of their arrival.
        is_fifo = command.target.type is HandlerType.EXCLUSIVE
        priority, key = (PRIORITY_DEFAULT, "") if flow is None or is_fifo else (flow.priority, flow.key)
        requests = self._held.get(service)
        if requests is None:
            if not self._held:
                self._cpu_seconds = time.thread_time()
                asyncio.get_running_loop().call_soon(self._release_when_ready)
            requests = self._held[service] = _HeldRequests()
            self._turns.setdefault(namespace_of(service), deque()).append(service)
        elif requests.backlog.ahead_of(priority, key) >= self._options.held_max or requests.bytes >= HELD_BYTES_MAX:
            self._refuse_if_new(processor, command, "its requests arrive faster than a node can accept them")
        requests.add(_Held(admit, processor, priority, key, len(command.input)))

    def _refuse_if_new(
        self, processor: PartitionProcessor, command: Invoke, reason: str, *, is_at_quota: bool = False
    ) -> None:
        """Raise Overloaded, unless the command is delayed, or repeats an invocation that exists."""
        if command.execute_at_ms or processor.invocation(command.id) is not None:
            return
        service, now_ms = command.target.service, wall_clock_ms()
        refusals = self.refusals.get(service) or self.refusals.setdefault(service, Refusals())
        if not refusals.is_recent(now_ms):
            refusals.since_ms = now_ms
        refusals.count += 1
        refusals.last_ms, refusals.reason, refusals.is_at_quota = now_ms, reason, is_at_quota
        raise Overloaded(f"service {service} is overloaded: {reason}")

    def _release_when_ready(self) -> None:
        """Release the next batch once the log has moved on since the previous one, and poll until then."""
        loop = asyncio.get_running_loop()
        is_log_behind = bool(self._applied_at_release) and all(
            processor.is_leading and processor.applied_index == index for processor, index in self._applied_at_release
        )
        if is_log_behind and loop.time() < self._released_at + LOG_WAIT_SECONDS_MAX:
            loop.call_later(POLL_INTERVAL_SECONDS, self._release_when_ready)
            return
        cpu_seconds = time.thread_time()
        if len(self._turns) > 1:
            self._shared_until = loop.time() + SHARED_FOR_SECONDS
        cycle_seconds = SHARED_CYCLE_SECONDS if loop.time() < self._shared_until else CYCLE_SECONDS
        if (used := cpu_seconds - self._cpu_seconds) > cycle_seconds:
            self._budget = max(BUDGET_MIN, int(self._budget * cycle_seconds / used))
        else:
            self._budget = min(BUDGET_MAX, self._budget + BUDGET_STEP)
        self._cpu_seconds, self._released_at = cpu_seconds, loop.time()
        self._release()

    def _release(self) -> None:
        """Spend a new budget on held requests, round robin between namespaces and between the services of each."""
        admitted: list[_Held] = []
        while self._held and len(admitted) < self._budget:
            namespace = next(iter(self._turns))
            services = self._turns.pop(namespace)
            requests = self._held[services[0]]
            admitted.append(requests.take())
            if requests.queue:
                services.rotate(-1)
            else:
                del self._held[services.popleft()]
            if services:
                self._turns[namespace] = services
        self._remaining = self._budget - len(admitted)
        self._applied_at_release = {(held.processor, held.processor.applied_index) for held in admitted}
        if self._held:
            asyncio.get_running_loop().call_soon(self._release_when_ready)
        for held in admitted:
            try:
                held.admit()
            except Exception as error:  # noqa: BLE001 - reported; the other requests must not be lost with this one
                context = {"message": "admitting a request failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)
