"""Counters of a node's commands, invocations and attempts.

Partition processors and invokers increment these plain numbers, and the node reads them when metrics are collected.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable
from enum import StrEnum
from typing import NamedTuple

import msgspec

from holdfast_log.runtime.latency import LatencyCounts
from holdfast_partition_processor.model.action import InvocationTimed
from holdfast_partition_processor.model.command import AttemptFailed, Target
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.features.django_tasks import task_path

ONE_CRASH_MS = 1_000
"""Attempts that are lost within this time count as one crash."""
CRASHES_KEPT = 10
FAILURES_KEPT = 5
"""So many failures in a row show that every attempt of a handler fails."""
REJECTION_CODES = frozenset({400, 404, 409, 410, 422})
"""A terminal error with one of these codes is a fault of the request, or a cancellation. The handler works."""


class FailureClass(StrEnum):
    """Why an attempt ended without a result. Each class has a different remedy."""

    HANDLER = "handler"
    """The handler raised an exception that is not terminal."""
    CONNECTION = "connection"
    """The endpoint can't be reached, or the session broke."""
    ENDPOINT = "endpoint"
    """The endpoint aborted the attempt, for example because it is shutting down."""
    PROTOCOL = "protocol"
    """A frame to or from the endpoint violated the protocol or a limit."""
    SILENCE = "silence"
    """The endpoint sent nothing until `abort_timeout` had passed."""
    UNKNOWN_HANDLER = "unknown_handler"
    """The handler is not in the pinned deployment, or not in any."""


class FailureCause(NamedTuple):
    code: int
    step: str | None = None
    """Empty for the handler's own code, and None if it is not known."""
    has_failed_caller: bool = False


def task_of(row: Invocation | None) -> str:
    """Return the function if it is a Django task."""
    return task_path(row.target.handler, row.idempotency_key, dict(row.attributes)) if row else ""


class PartitionCounts:
    """The counters of one partition on this node, since the node started."""

    __slots__ = (
        "accepted",
        "appended",
        "applied",
        "commit_latency",
        "failed",
        "limit_waits",
        "moved",
        "on_ended",
        "on_failure",
        "on_rerun",
        "schedule_runs",
        "succeeded",
    )

    def __init__(
        self,
        on_ended: Callable[[str, str, int, bool, int, bool], None] | None = None,
        on_failure: Callable[[InvocationTimed, FailureCause | None, str], None] | None = None,
        on_rerun: Callable[[Invocation, FailureCause, str], None] | None = None,
    ) -> None:
        self.accepted = 0  # Commands that this node accepted as the leader.
        self.appended = 0  # Accepted commands that were appended to the log.
        self.applied = 0  # Commands applied to the tables, including those of other leaders.
        self.succeeded = 0  # Invocations that succeeded while this node was the leader.
        self.failed = 0
        self.moved = 0  # Invocations that this node has moved from a version without workers, as the leader.
        self.commit_latency = LatencyCounts()  # The time from appending a batch to applying it.
        self.on_ended = on_ended
        """Called for ended invocations with their service, handler, duration in ms, failure flag and count, and
        whether they were cancelled or killed."""
        self.on_failure = on_failure
        """Also called for those that ended with a failure, with its cause and their `task_of` if they are retained."""
        self.on_rerun = on_rerun
        """Called with the copy of a failed run that a new run has replaced, its cause and its `task_of`."""
        self.limit_waits: dict[str, LatencyCounts] = {}
        """For each service, how long invocations waited for permits."""
        self.schedule_runs = Counter[tuple[str, str, str]]()
        """Runs of schedules while this node led, by service, handler and outcome."""

    def waited(self, service: str, waited_ms: int) -> None:
        """Record that an invocation of ``service`` waited ``waited_ms`` for its permits."""
        found = self.limit_waits.get(service)
        if found is None:
            found = self.limit_waits[service] = LatencyCounts()
        found.observe(waited_ms / 1000)


class Durations(msgspec.Struct):
    """How long the attempts of a handler took that ended with a value or a suspension."""

    counts: dict[int, int] = {}
    """By the bit length of the milliseconds, so each class is twice as long as the one before."""
    results: int = 0
    """How many of them ended with a value."""

    def count(self, duration_ms: int, has_result: bool) -> None:
        bits = duration_ms.bit_length()
        self.counts[bits] = self.counts.get(bits, 0) + 1
        self.results += has_result

    def at_least(self, duration_ms: int) -> int:
        """Return how many attempts may have taken this long."""
        return sum(count for bits, count in self.counts.items() if bits >= duration_ms.bit_length())

    @staticmethod
    def sum_of(parts: Iterable[Durations]) -> Durations:
        total = Durations()
        for part in parts:
            total.results += part.results
            for bits, count in part.counts.items():
                total.counts[bits] = total.counts.get(bits, 0) + count
        return total


class HandlerAttempts:
    """Counts how the attempts of one handler ended."""

    __slots__ = (
        "answered_ms",
        "completed_ms",
        "durations",
        "failed",
        "failed_ms",
        "failed_on",
        "failing_since_ms",
        "failures_ms",
        "failures_on",
        "gave_up_ms",
        "heartbeat_ms",
        "last_failure",
        "succeeded",
        "terminal_errors",
    )

    def __init__(self) -> None:
        self.succeeded = 0  # Attempts that ended with a value or a suspension.
        self.terminal_errors = 0  # Attempts whose result is a failure.
        self.failed = 0
        self.answered_ms = 0  # When an attempt last ended with a result or a suspension, without giving up.
        self.gave_up_ms = 0  # When an invocation last failed for good after retries.
        self.failures_ms: tuple[int, ...] = ()  # The latest failed attempts since then. The next two describe them.
        self.failing_since_ms = 0
        self.last_failure = ""
        self.failed_ms = 0  # When an attempt last failed, or ended with a terminal error.
        self.failed_on = ""  # The id of its deployment.
        self.failures_on: dict[str, tuple[int, ...]] = {}  # By deployment id, the times of its latest faults.
        self.completed_ms: dict[str, int] = {}  # By deployment id, when an attempt last ended with a value.
        self.heartbeat_ms = 0  # When a running step last reported progress.
        self.durations = Durations()

    def count_answer(self, deployment_id: str, now_ms: int, has_result: bool, is_error: bool) -> None:
        self.answered_ms, self.failures_ms = now_ms, ()
        if is_error:
            self.terminal_errors += 1
            self._blame(deployment_id, now_ms)
        else:
            self.succeeded += 1
            if has_result:
                self.completed_ms[deployment_id] = now_ms

    def count_cancellation(self, deployment_id: str, now_ms: int) -> None:
        """Count an attempt that a cancellation has ended. It stays out of `failures_on`, since the deployment works."""
        self.terminal_errors += 1
        self.answered_ms, self.failures_ms = now_ms, ()
        self.failed_ms, self.failed_on = now_ms, deployment_id

    def count_failure(self, deployment_id: str, message: str, now_ms: int) -> None:
        if not self.failures_ms:
            self.failing_since_ms = now_ms
        self.failed += 1
        self.failures_ms = (*self.failures_ms, now_ms)[-FAILURES_KEPT:]
        self.last_failure = message
        self._blame(deployment_id, now_ms)

    def count_giving_up(self, deployment_id: str, now_ms: int) -> None:
        """Count a terminal error that follows retries. It continues a series of failures, which an answer would end."""
        self.terminal_errors += 1
        if self.failures_ms:
            self.gave_up_ms, self.failures_ms = now_ms, (*self.failures_ms, now_ms)[-FAILURES_KEPT:]
        self._blame(deployment_id, now_ms)

    def _blame(self, deployment_id: str, now_ms: int) -> None:
        self.failed_ms, self.failed_on = now_ms, deployment_id
        self.failures_on[deployment_id] = (*self.failures_on.get(deployment_id, ()), now_ms)[-FAILURES_KEPT:]

    def keep_deployments(self, ids: Container[str]) -> None:
        self.completed_ms = {id: ms for id, ms in self.completed_ms.items() if id in ids}
        self.failures_on = {id: times for id, times in self.failures_on.items() if id in ids}


class AttemptCounts:
    """Counts the attempts of all partitions that a node leads or has led."""

    __slots__ = ("crashes", "duration", "failures", "handed_back", "handlers", "on_failed", "started")

    def __init__(self) -> None:
        self.crashes: dict[str, deque[int]] = {}
        """By deployment id, the times at which its processes were last lost with an attempt."""
        self.started = 0
        self.handed_back = 0
        self.duration = LatencyCounts()
        self.failures = dict.fromkeys(FailureClass, 0)
        self.handlers: dict[tuple[str, str], HandlerAttempts] = {}
        """The counters by service and handler."""
        self.on_failed: Callable[[Invocation, AttemptFailed], None] | None = None
        """Called for each failed attempt."""

    def count_crash(self, deployment_id: str, now_ms: int) -> None:
        times = self.crashes.setdefault(deployment_id, deque(maxlen=CRASHES_KEPT))
        if not times or now_ms - times[-1] >= ONE_CRASH_MS:
            times.append(now_ms)

    def of(self, target: Target) -> HandlerAttempts:
        """Return the counters of the target's handler, creating them on first use."""
        name = target.service, target.handler
        found = self.handlers.get(name)
        if found is None:
            found = self.handlers[name] = HandlerAttempts()
        return found
