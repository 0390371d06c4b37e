"""Applies a handler's retry policy to the failure of an attempt or of a step, and counts the failure for the metrics.

The calculation itself is in `attempt_failure`. This module supplies its settings, time and random jitter.

An attempt's ``pin`` is the deployment to which the command binds the invocation.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt import attempt_failure
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.attempt.attempt_failure import Failed
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.failures.failure_sites import FailureSites, Site
from holdfast_partition_processor.invoker.versions.outcomes import Outcomes
from holdfast_partition_processor.invoker.versions.version_health import VersionHealth
from holdfast_partition_processor.machine.invocation import suspects
from holdfast_partition_processor.model.command import AttemptFailed, Pause, Retry
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.telemetry.counts import REJECTION_CODES, AttemptCounts, FailureClass
from holdfast_proto.sessions.session import Session


class FailurePolicy:
    """The retry decisions of one partition's invoker, which shares this object with `StepRetries`."""

    def __init__(
        self,
        host: InvokerHost,
        catalog: Callable[[], Catalog],
        counts: AttemptCounts,
        rng: random.Random,
        health: VersionHealth,
        outcomes: Outcomes,
    ) -> None:
        self._outcomes = outcomes
        self._health = health
        self._host = host
        self._catalog = catalog
        self._counts = counts
        self._rng = rng
        self.sites = FailureSites()

    def now_ms(self) -> int:
        return self._host.now_ms()

    def decide(self, attempt: Attempt, failed: Failed, invocation: Invocation, progressed: bool) -> AttemptFailed:
        """Return the command for a failure under the handler's retry policy, with the counts in ``invocation``.

        ``progressed`` is whether the attempt has stored a command, in which case this failure counts as the first.
        """
        if failed.crash is not None and failed.crash.culprits:
            assert attempt.reader is not None, "only an open attempt crashes"
            if progressed:
                invocation, progressed = replace(invocation, retry_count=0, unreached=0, failed_in_steps=0), False
            invocation = replace(invocation, suspicion=attempt.reader.suspicion)
            invocation = suspects.after_crash(invocation, failed.crash, self._host.now_ms())
        command = attempt_failure.command(
            failed,
            invocation,
            deployment=attempt.pin,
            protocol=attempt.protocol,
            progressed=progressed,
            settings=self._catalog().defaults if attempt.resolved is None else attempt.resolved.settings,
            now_ms=self._host.now_ms(),
            jitter=self._rng.random(),
        )
        if (awaited := attempt.report.awaited) is not None and awaited.waiting_named_signals:
            signals = tuple(awaited.waiting_named_signals)
            command = replace(command, awaited_signals=signals, awaited_by=awaited.code_digest)
        self._judge_version(
            attempt, failed, is_repeated=not progressed and invocation.retry_count > invocation.unreached
        )
        if failed.crash is not None and failed.reached and attempt.resolved is not None:
            self._counts.count_crash(attempt.resolved.deployment.id, self._host.now_ms())
        return command

    def _judge_version(self, attempt: Attempt, failed: Failed, *, is_repeated: bool) -> None:
        """Count the failure against the attempt's version. Its health matters only if another could take its work."""
        if not failed.reached or attempt.resolved is None:
            return
        catalog, row = self._catalog(), attempt.invocation
        self._outcomes.failed(attempt.resolved, attempt.session, row.id, self._catalog, is_repeated=is_repeated)
        if (row.target.service, row.target.handler) in catalog.previous:
            self._health.failed(attempt.resolved, row.id, catalog, is_crash=failed.crash is not None)

    def judge_progress(self, attempt: Attempt) -> None:
        """Stop counting an invocation's failure against its version, because it has issued a new command."""
        if attempt.resolved is not None:
            self._outcomes.recovered(attempt.resolved, attempt.session, attempt.invocation.id, self._catalog)

    def count_end(self, attempt: Attempt, terminal_code: int | None, has_result: bool, has_retried_step: bool) -> None:
        """Count an attempt that has returned, suspended or raised a terminal error, for its handler and its version."""
        row, resolved = attempt.invocation, attempt.resolved
        assert resolved is not None, "the attempt was open"
        attempts, now_ms = self._counts.of(row.target), self._host.now_ms()
        if self._health.failures:
            self._health.succeeded(resolved)
        if terminal_code is None:
            attempts.count_answer(resolved.deployment.id, now_ms, has_result, False)
            attempts.durations.count(int(1_000 * (time.perf_counter() - attempt.started_at)), has_result)
            self._outcomes.succeeded(resolved, attempt.session, self._catalog)
            return
        is_fault = terminal_code not in REJECTION_CODES
        if (has_retried_step or row.last_failure is not None) and (is_fault or row.stop is not None):
            attempts.count_giving_up(resolved.deployment.id, now_ms)
        elif not is_fault and (self._host.read_invocation(row.id) or row).was_cancel_requested:
            attempts.count_cancellation(resolved.deployment.id, now_ms)
        else:
            attempts.count_answer(resolved.deployment.id, now_ms, has_result, True)
        if is_fault:
            self._outcomes.failed(resolved, attempt.session, row.id, self._catalog)
        if row.stop is None and (session := attempt.session) is not None:  # A stop's cause has happened elsewhere.
            self.sites.add(row.id, Site(session.worker_name, row.incarnation, row.attempt, terminal_code, None))
            if is_fault:
                self._outcomes.count_for_worker(resolved, session, self._catalog)

    def count_failure(
        self,
        reason: FailureClass,
        attempt: Attempt,
        invocation: Invocation,
        command: AttemptFailed,
        lost: Session | None = None,
    ) -> None:
        """``lost`` is the attempt's session if it has just lost its stream."""
        self._note_worker(attempt, command, (attempt.session or lost) if command.reached else None)
        self._counts.failures[reason] += 1
        if command.reached:  # Otherwise the handler is not at fault.
            attempts, now_ms = self._counts.of(invocation.target), self._host.now_ms()
            attempts.count_failure(attempt.deployment_id, command.failure.message, now_ms)
            if not isinstance(command.then, Retry | Pause):
                attempts.gave_up_ms = now_ms
        if self._counts.on_failed is not None:
            self._counts.on_failed(invocation, command)

    def _note_worker(self, attempt: Attempt, command: AttemptFailed, session: Session | None) -> None:
        if (row := self._host.read_invocation(command.id)) is not None:
            worker = "" if session is None else session.worker_name
            site = Site(worker, attempt.invocation.incarnation, command.attempt, command.failure.code, row.events)
            self.sites.add(row.id, site)
        if session is not None and attempt.resolved is not None:
            self._outcomes.count_for_worker(attempt.resolved, session, self._catalog)

    def is_limited(self, invocation: Invocation) -> bool:
        """Return whether the invocation holds permits, or the current rules put it under other limits."""
        return invocation.permits_held > 0 or self._host.has_other_limits(invocation)

    def is_stopped(self, invocation: Invocation) -> bool:
        """Return whether the current rules set one of the invocation's limits to 0."""
        return self._host.is_stopped(invocation)
