"""What is counted while invocations go their way: plain numbers that are read when somebody asks for metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from enum import StrEnum

from holdfast_log.runtime.latency import LatencyCounts
from holdfast_partition_processor.model.command import AttemptFailed, Target
from holdfast_partition_processor.model.invocation import Invocation


class FailureClass(StrEnum):
    """Why an attempt ended without result, in classes that call for different people."""

    HANDLER = "handler"
    """The handler raised something that is not final."""
    CONNECTION = "connection"
    """The endpoint can't be reached, or the session broke."""
    ENDPOINT = "endpoint"
    """The endpoint gave the attempt up by itself, for instance because it stops."""
    PROTOCOL = "protocol"
    """What went to or came from the endpoint breaks a rule or a limit."""
    SILENCE = "silence"
    """abort_timeout is over."""
    UNKNOWN_HANDLER = "unknown_handler"
    """No deployment, or not the one that it began with, has the handler."""


class PartitionCounts:
    """One partition on this node, since the node's start."""

    __slots__ = (
        "accepted",
        "appended",
        "applied",
        "commit_latency",
        "failed",
        "limit_waits",
        "on_ended",
        "schedule_runs",
        "succeeded",
    )

    def __init__(self) -> None:
        self.accepted = 0  # commands taken by this node as the leader
        self.appended = 0  # of those, how many were given to the log
        self.applied = 0  # commands applied to the tables, whoever took them
        self.succeeded = 0  # invocations that ended while this node led
        self.failed = 0
        self.commit_latency = LatencyCounts()  # of a batch, from the append to the tables
        self.on_ended: Callable[[str, str, int, bool, int], None] | None = None
        """Is told service, handler, milliseconds, and whether it failed, of each invocation that ends here, and how
        many were like it."""
        self.limit_waits: dict[str, LatencyCounts] = {}
        """By service: of invocations that had to wait for room under a limit, how long."""
        self.schedule_runs = Counter[tuple[str, str, str]]()
        """Runs of schedules while this node led, by service, handler and outcome."""

    def waited(self, service: str, waited_ms: int) -> None:
        found = self.limit_waits.get(service)
        if found is None:
            found = self.limit_waits[service] = LatencyCounts()
        found.observe(waited_ms / 1000)


class HandlerAttempts:
    """How the attempts of one handler ended."""

    __slots__ = ("failed", "failed_in_a_row", "failing_since_ms", "last_failure", "succeeded")

    def __init__(self) -> None:
        self.succeeded = 0  # with a result, or suspended
        self.failed = 0
        self.failed_in_a_row = 0
        self.failing_since_ms = 0
        self.last_failure = ""

    def count_failure(self, message: str, now_ms: int) -> None:
        if not self.failed_in_a_row:
            self.failing_since_ms = now_ms
        self.failed += 1
        self.failed_in_a_row += 1
        self.last_failure = message


class AttemptCounts:
    """The attempts of all partitions that a node leads, or has led."""

    __slots__ = ("duration", "failures", "handlers", "on_failed", "started")

    def __init__(self) -> None:
        self.started = 0
        self.duration = LatencyCounts()
        self.failures = dict.fromkeys(FailureClass, 0)
        self.handlers: dict[tuple[str, str], HandlerAttempts] = {}
        """By service and handler."""
        self.on_failed: Callable[[Invocation, AttemptFailed], None] | None = None
        """Is told of each failed attempt, for whoever watches."""

    def of(self, target: Target) -> HandlerAttempts:
        name = target.service, target.handler
        found = self.handlers.get(name)
        if found is None:
            found = self.handlers[name] = HandlerAttempts()
        return found
