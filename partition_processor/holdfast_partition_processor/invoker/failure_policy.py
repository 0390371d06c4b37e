"""Decides what follows the failure of an attempt or of a step, and counts the failure."""

from __future__ import annotations

import random
from collections.abc import Callable

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker import attempt_failure
from holdfast_partition_processor.invoker.attempt import Attempt
from holdfast_partition_processor.invoker.attempt_failure import Failed
from holdfast_partition_processor.invoker.host import InvokerHost
from holdfast_partition_processor.model.command import AttemptFailed
from holdfast_partition_processor.model.counts import AttemptCounts, FailureClass
from holdfast_partition_processor.model.invocation import Invocation


class FailurePolicy:
    def __init__(
        self, host: InvokerHost, catalog: Callable[[], Catalog], counts: AttemptCounts, rng: random.Random
    ) -> None:
        self._host = host
        self._catalog = catalog
        self._counts = counts
        self._rng = rng

    def now_ms(self) -> int:
        return self._host.now_ms()

    def decide(self, attempt: Attempt, failed: Failed, invocation: Invocation, progressed: bool) -> AttemptFailed:
        """Apply the handler's retry policy to a failure, with the counts in ``invocation``."""
        return attempt_failure.command(
            failed,
            invocation,
            deployment=attempt.pin,
            protocol=attempt.protocol,
            progressed=progressed,
            settings=self._catalog().defaults if attempt.resolved is None else attempt.resolved.settings,
            now_ms=self._host.now_ms(),
            jitter=self._rng.random(),
        )

    def count_failure(self, reason: FailureClass, invocation: Invocation, command: AttemptFailed) -> None:
        self._counts.failures[reason] += 1
        if command.reached:  # Otherwise the handler is not at fault.
            self._counts.of(invocation.target).count_failure(command.failure.message, self._host.now_ms())
        if self._counts.on_failed is not None:
            self._counts.on_failed(invocation, command)

    def is_limited(self, invocation: Invocation) -> bool:
        return invocation.permits_held > 0 or self._host.has_other_limits(invocation)

    def is_stopped(self, invocation: Invocation) -> bool:
        return self._host.is_stopped(invocation)
