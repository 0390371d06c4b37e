"""The service that runs the tasks of one backend.

Running a task and storing its outcome are separate steps. So if the database is down when a task ends, only the storing
is retried.

A worker may get a task that only another one can run: it belongs to another release, or to another project. The
invocation then backs off, which frees its place in the queue and shows the reason to operators, and takes a checkpoint,
which lets it continue on the version that gets new work by then.

The journals record only this module's steps, whatever the tasks' code is. The service declares that, so nodes move its
invocations to the latest version when their own has no worker left.
"""

from __future__ import annotations

import json
import logging
import os
import socket
from dataclasses import replace
from itertools import count
from typing import Any, NoReturn

from django.db import close_old_connections
from django.utils import timezone

from holdfast._calls.wire import format_error
from holdfast._handler.attempt.invocation import current
from holdfast._handler.diagnostics.subprocess_output import after_message, error_output
from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.steps.model.interruption import Interrupted
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast._handler.steps.process.retry_rules import IS_REPEATED_AFTER_TIMEOUT
from holdfast._handler.steps.process.thread_call import is_thread_abandoned
from holdfast._handler.steps.reports.progress import last_progress, record_progress, without_handover
from holdfast._transactions.placement import StepStopped
from holdfast.adapters import began_on_earlier_sdk
from holdfast.context import Context
from holdfast.django._sqlite import advice_on
from holdfast.django.models import TaskRecord
from holdfast.django.tasks._api import Status, base, normalize_json, signals
from holdfast.django.tasks.options import BackendOptions
from holdfast.django.tasks.origin import Origin, accepts, project_id
from holdfast.django.tasks.outcome import Outcome, RecentExceptions
from holdfast.django.tasks.progress import InputSerde, Progress
from holdfast.django.tasks.resets import REOPENED, RUN, Run, is_refusal
from holdfast.django.tasks.results import result_of
from holdfast.django.tasks.timeouts import keeps_losing_workers, timed_out, wait_for_thread
from holdfast.errors import Cancelled, RetryableError, TerminalError
from holdfast.limit import Limit
from holdfast.retry_policy import RetryPolicy, point_ms
from holdfast.service import Service
from holdfast_proto.features.django_tasks import RUN_HANDLER
from holdfast_proto.features.workers import JOURNAL_SHAPE_METADATA

logger = logging.getLogger("holdfast.django.tasks")

QUEUE_HEADER = "x-django-queue"
"""The header that selects the limit. Nodes could not read the queue from an input that a codec has encoded."""
JOURNAL_REVISION = 1
"""Increase this with any change after which the handlers can't replay earlier journals."""
MAINTENANCE_INTERVAL = "1h"
RECONCILE_PAGE_RECORDS = 200
"""Records that one invocation checks, which bounds its journal."""
WAITING = RetryPolicy(1, factor=1.3, max_interval=75, max_duration="7d")
"""How a task waits for a worker that can run it. The pauses grow slowly, because a rollout takes a minute or two. After
about five minutes they exceed a minute, from which nodes report the invocation as needing attention."""


class WrongWorker(Exception):
    """This worker can't run a task, but another one may."""


class TaskRunner:
    """A service of a backend, with its handlers and steps: that of a worker group, or of the ordinary workers.

    ``sender`` is the sender of Django's task signals. The service of a former name has no schedules.
    """

    def __init__(
        self, alias: str, options: BackendOptions, sender: type, group: str | None = None, *, is_former: bool = False
    ) -> None:
        self._alias = alias
        self._options = options
        self._sender = sender
        self._exceptions = RecentExceptions()
        shape = f"{JOURNAL_REVISION} {options.retry!r}"  # The options select the steps.
        if options.timeout_seconds is not None:
            shape += " with a timeout"
        self.service = service = Service(
            options.service_of(group),
            documentation=f"Runs Django's task backend {alias!r}.",
            metadata={JOURNAL_SHAPE_METADATA: shape},
        )
        queue_limit = Limit(options.concurrency, f"{service.name}:{{headers.{QUEUE_HEADER}}}")
        self.run_handler = service.handler(name=RUN_HANDLER, limit=queue_limit, input_serde=InputSerde())(self.run)
        if group is not None:
            return  # The ordinary workers do the maintenance, so a group needs workers only while it has tasks.
        self._reconcile_handler = service.handler(self.reconcile)
        purge_handler = service.handler(self.purge)
        if options.groups:
            self._reconcile_group_handler = service.handler(self.reconcile_group)
        if is_former:
            return
        service.schedule(self._reconcile_handler, every=MAINTENANCE_INTERVAL)
        service.schedule(purge_handler, every=MAINTENANCE_INTERVAL)
        for each in options.groups:
            service.schedule(
                self._reconcile_group_handler,
                every=MAINTENANCE_INTERVAL,
                name=f"reconcile-{each}",
                input={"group": each},
            )

    async def run(self, ctx: Context, request: Progress) -> None:
        """Run a task until it succeeds or its retries are used up."""
        policy, origin = self._options.retry, Origin.of_headers(ctx.headers)
        RUN.set(run := Run(ctx, request))
        request = run.progress
        started_ms = point_ms(ctx.now()) - request.running_ms
        for attempt in count(request.attempt):
            outcome, is_final = None, False
            try:
                if attempt > request.attempt:
                    await ctx.sleep(policy.delay_ms(run.since_reset(attempt) - 1) / 1000)
                outcome = await self._attempt(ctx, run, origin, attempt, started_ms)
                if outcome is None:
                    return
                if is_refusal(outcome):
                    break
                now_ms = point_ms(ctx.now())
                if outcome.needs_other_worker:
                    if attempt > request.attempt:
                        request = replace(
                            request, attempt=attempt, running_ms=now_ms - started_ms, waits=0, waiting_since_ms=None
                        )
                    await self._wait_for_other_worker(ctx, request, outcome.summary, now_ms)
                is_exhausted = policy.exhausted(run.since_reset(attempt), now_ms - started_ms)
                is_final = outcome.error is None or outcome.is_terminal or is_exhausted
                await ctx.run(self.store, request.id, outcome, attempt, is_final, origin)
            except TerminalError as error:  # It was cancelled, no worker could run it, or the outcome is too large.
                await ctx.run(self.store, request.id, outcome if outcome and is_final else Outcome.of_error(error))
                await run.start_anew_if_reset(ctx, attempt)
                if outcome and is_final and outcome.error is None and _success_counts(error):
                    return
                raise
            if outcome.error is None:
                return
            await run.start_anew_if_reset(ctx, attempt)
            if is_final and run.is_past_kept_commands:  # RETRY may have allowed more attempts before a reset.
                raise TerminalError(outcome.summary)
        raise run.refusal()

    async def _attempt(self, ctx: Context, run: Run, origin: Origin, attempt: int, started_ms: int) -> Outcome | None:
        """Run `execute` within the task's time limit. Attempts before a reset may have had other options."""
        result_id, seconds = run.progress.id, self._options.timeout_seconds or 0
        if not seconds and not run.replays_kept_commands:
            return await ctx.run(self.execute, result_id, origin)
        IS_REPEATED_AFTER_TIMEOUT.set(not self._options.retry.exhausted(run.since_reset(attempt), 0))
        try:
            return await ctx.step(timeout=seconds or None, raises=TimeoutError)(self.execute, result_id, origin)
        except TimeoutError:
            is_retried = not self._options.retry.exhausted(run.since_reset(attempt), point_ms(ctx.now()) - started_ms)
            if run.waits_for_thread(is_retried=is_retried):
                await wait_for_thread(ctx, result_id, seconds)
            return timed_out(seconds)

    async def _wait_for_other_worker(self, ctx: Context, request: Progress, reason: str, now_ms: int) -> NoReturn:
        """Back off, and start the invocation again. Raises TerminalError if it has waited for too long."""
        waits, since_ms = request.waits + 1, request.waiting_since_ms or now_ms
        if WAITING.exhausted(waits, now_ms - since_ms):
            raise TerminalError(f"no worker could run the task within {WAITING.max_duration}: {reason}")
        await ctx.run(wait_for_worker, reason, WAITING.delay_ms(waits) / 1000)
        await ctx.checkpoint(replace(request, waits=waits, waiting_since_ms=since_ms))
        raise AssertionError("nothing runs after a checkpoint")

    async def reconcile(self, ctx: Context, after_id: str | None = None) -> None:
        """Mark the tasks as failed whose invocation was killed, or cancelled before it started."""
        if (last_id := await self._reconcile_page(ctx, self, after_id)) is not None:
            ctx.send(self._reconcile_handler, last_id)

    async def reconcile_group(self, ctx: Context, group: str, after_id: str | None = None) -> None:
        """Like `reconcile`, for the invocations of a worker group."""
        runner = TaskRunner(self._alias, self._options, self._sender, group)
        if (last_id := await self._reconcile_page(ctx, runner, after_id)) is not None:
            ctx.send(self._reconcile_group_handler, group, last_id)

    async def _reconcile_page(self, ctx: Context, runner: TaskRunner, after_id: str | None) -> str | None:
        """Check a page of records against the invocations of ``runner``. Return its last id if more may follow."""
        page = await ctx.run(self.unfinished_ids, after_id)
        for result_id in page:
            try:
                await ctx.output(runner.run_handler, idempotency_key=result_id)
            except Cancelled:  # This invocation was cancelled; the failure of another one is a plain TerminalError.
                raise
            except TerminalError as error:
                await ctx.run(self.store, result_id, Outcome.of_error(error))
        return page[-1] if len(page) == RECONCILE_PAGE_RECORDS else None

    async def purge(self, ctx: Context) -> int:
        """Delete the results that are older than the retention, and return their number."""
        return await ctx.run(self.delete_expired)

    def execute(self, result_id: str, origin: Origin) -> Outcome | None:
        """Mark the task as running and call it. Return None if its record stays finished, or it is withdrawn."""
        run = RUN.get()
        try:
            record = self._find(result_id, origin)
            if record is None and run.reset:
                return Outcome.of_error(TerminalError("the task can't run again, because its record has been deleted"))
            if record is None or record.status == Status.SUCCESSFUL:
                return None
            has_failed = record.status == Status.FAILED and record.finished_at is not None
            if run.is_restart and (has_failed or record.return_value == REOPENED):
                return Outcome.of_error(run.refusal())
            if record.finished_at is not None and not (run.reset and self._reopen(record)):
                return None
            self._check_runnable(record, origin)
        except WrongWorker as error:
            return Outcome.of_error(error, needs_other_worker=True)
        if is_thread_abandoned():  # Finding the record has used up the time, so the task must not begin.
            return None
        if (seconds := self._options.timeout_seconds) is not None and keeps_losing_workers(record, seconds):
            return timed_out(seconds)
        now = timezone.now()
        worker_ids = json.dumps([*json.loads(record.worker_ids), f"{socket.gethostname()}:{os.getpid()}"])
        changes = {"status": Status.RUNNING, "started_at": record.started_at or now, "last_attempted_at": now}
        if not self._update(record, **changes, worker_ids=worker_ids):
            return None
        result = result_of(record)
        signals.task_started.send_robust(self._sender, task_result=result)
        close_old_connections()  # A pool gets its connection back until the task makes a query of its own.
        if (draws := STEP_DRAWS.get()) is not None:
            draws.retries_earlier_steps = True  # Each try under RETRY is a new step.
            if run.reset:  # Transaction steps find what the failed run has committed, as they do after a crash.
                draws.origin.seed, draws.origin.was_recorded = run.reset.seed, True
        try:
            context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
            return Outcome(json.dumps(normalize_json(result.task.call(*context, *result.args, **result.kwargs))))
        except Interrupted:  # It continues in another worker, so this was neither an attempt nor a lost execution.
            self._update(record, worker_ids=json.dumps(json.loads(worker_ids)[:-1]))
            raise
        except StepStopped:  # The invocation pauses or the step runs again, so the task has not ended.
            raise
        except BaseException as error:
            invocation, _ = current()
            output = "" if invocation is None else after_message(error_output(error, invocation))
            logger.warning("task %s (%s) raised an exception%s", record.task_path, result_id, output, exc_info=error)
            outcome = Outcome.of_error(error, advice=advice_on(error))
            if not is_thread_abandoned():  # Nothing would take it.
                self._exceptions.keep(result_id, outcome, error)
            return outcome

    def _reopen(self, record: TaskRecord) -> bool:
        """Make a failed record ready again. Return False if it has changed meanwhile, or the step was given up."""
        if is_thread_abandoned():
            return False
        return self._update(record, status=Status.READY, finished_at=None, return_value=REOPENED)

    def _find(self, result_id: str, origin: Origin | None) -> TaskRecord | None:
        """Return the record unless it is deleted. Raises WrongWorker if it may be in another database."""
        record: TaskRecord | None = self._records().filter(id=result_id).first()
        if record is not None:
            return record
        if origin is None:
            return None
        if origin.project != project_id(self._alias, self._options.database):
            raise WrongWorker(
                f"the task is not in this worker's database; if projects share the cluster, give each its own SERVICE "
                f"in TASKS[{self._alias!r}]['OPTIONS']; if the record {result_id} was deleted, cancel the invocation"
            )
        logger.warning("task %s is withdrawn, because its record has been deleted", result_id)
        return None

    def _check_runnable(self, record: TaskRecord, origin: Origin) -> None:
        """Raise WrongWorker if this release lacks the task, its queue or one of its parameters."""
        try:
            result = result_of(record)
        except Exception as error:
            raise WrongWorker(f"this worker can't load the task {record.task_path}: {format_error(error)}") from error
        if origin.arguments_fit and not accepts(result.task, result.args, result.kwargs):
            raise WrongWorker(f"the task {record.task_path} has other parameters here than where it was enqueued")

    def store(
        self,
        result_id: str,
        outcome: Outcome,
        attempt: int | None = None,
        is_final: bool = True,
        origin: Origin | None = None,
    ) -> None:
        """Store an outcome; a second time changes nothing. Only a final outcome may lack the attempt's number.

        With ``origin``, a worker of another project raises WrongWorker. Without, the invocation must end as a failure,
        which `reconcile` finds.
        """
        record = self._find(result_id, origin)
        if record is None or (record.finished_at is not None and not _supersedes(outcome, record)):
            self._exceptions.take(result_id, outcome)
            return
        earlier = json.loads(record.errors)[: None if attempt is None else attempt - 1]
        errors = json.dumps([*earlier, outcome.error] if outcome.error else earlier)
        if is_final:
            status = Status.FAILED if outcome.error else Status.SUCCESSFUL
            changes = {"status": status, "return_value": outcome.return_value, "finished_at": timezone.now()}
        else:
            changes = {"status": Status.READY, "finished_at": None}
        is_stored = self._update(record, **changes, errors=errors)
        error = self._exceptions.take(result_id, outcome)
        if is_stored and is_final:
            self._send_finished(record, error)

    def _send_finished(self, record: TaskRecord, error: BaseException | None) -> None:
        """Send the signal while ``error`` is the current exception, where Django's logging and monitors look for it."""
        try:
            result = result_of(record)
        except Exception:
            logger.exception("task_finished is not sent, because task %s can't be loaded", record.task_path)
            return
        if error is None:
            signals.task_finished.send_robust(self._sender, task_result=result)
            return
        try:
            raise error
        except BaseException:  # noqa: BLE001 - the task's exception is stored already
            signals.task_finished.send_robust(self._sender, task_result=result)

    def unfinished_ids(self, after_id: str | None) -> list[str]:
        records = self._records().filter(finished_at=None).order_by("id")
        if after_id is not None:
            records = records.filter(id__gt=after_id)
        return [str(each) for each in records.values_list("id", flat=True)[:RECONCILE_PAGE_RECORDS]]

    def delete_expired(self) -> int:
        deleted: int = self._records().filter(finished_at__lt=timezone.now() - self._options.retention).delete()[0]
        return deleted

    def _records(self) -> Any:
        return TaskRecord.objects.using(self._options.database).filter(backend=self._alias)

    def _update(self, record: TaskRecord, **changes: Any) -> bool:
        """Change the record in memory and in the database. Return False if it was finished or deleted meanwhile."""
        unchanged = self._records().filter(id=record.id, finished_at=record.finished_at)
        for name, value in changes.items():
            setattr(record, name, value)
        return bool(unchanged.update(**changes))


def _success_counts(error: TerminalError) -> bool:
    """Return whether the invocation of a task that has succeeded does so too, although this error has followed."""
    return isinstance(error, Cancelled) and not began_on_earlier_sdk(STOP_RULES)


def _supersedes(outcome: Outcome, record: TaskRecord) -> bool:
    """Return whether an outcome replaces a failure that `reconcile` has stored for the run before a reset."""
    run = RUN.get(None)
    if run is None or run.reset is None or record.status != Status.FAILED:
        return False
    return outcome.error not in json.loads(record.errors)[-1:]


async def wait_for_worker(reason: str, seconds: float) -> None:
    """Fail once, so that the invocation backs off with the reason. A sleep would show none, and hold its permit."""
    with without_handover():
        if not last_progress(bool, False):
            await record_progress(True)
            raise RetryableError(reason, after=seconds)
