"""The service that runs the tasks of one backend.

Running a task and storing its outcome are separate steps. So if the database is down when a task ends, only the storing
is retried.

The journals record only this module's steps, whatever the tasks' code is. The service declares that, so nodes move its
invocations to the latest version when their own has no worker left.
"""

from __future__ import annotations

import json
import logging
import os
import socket
from dataclasses import dataclass
from itertools import count
from traceback import format_exception
from typing import Any

from django.utils import timezone

from holdfast._values.wire import format_error, utf8_safe
from holdfast.context import Context
from holdfast.django.models import TaskRecord
from holdfast.django.tasks._api import Status, base, normalize_json, signals
from holdfast.django.tasks.options import BackendOptions
from holdfast.django.tasks.results import result_of
from holdfast.errors import Cancelled, TerminalError
from holdfast.limit import Limit
from holdfast.service import Service
from holdfast_proto.workers import JOURNAL_SHAPE_METADATA

logger = logging.getLogger("holdfast.django.tasks")

RUN_HANDLER = "run"
QUEUE_HEADER = "x-django-queue"
"""The header that selects the limit. Nodes could not read the queue from an input that a codec has encoded."""
JOURNAL_REVISION = 1
"""Increase this with any change after which the handlers can't replay earlier journals."""
MAINTENANCE_INTERVAL = "1h"
RECONCILE_PAGE_RECORDS = 200
"""Records that one invocation checks, which bounds its journal."""
SUMMARY_CHARACTERS_MAX = 1_000


@dataclass(frozen=True)
class TaskRequest:
    """The input of an invocation: the id of the task's record."""

    id: str


@dataclass(frozen=True)
class Outcome:
    """The recorded outcome of one attempt of a task."""

    return_value: str = "null"
    """The task's return value, as JSON."""
    error: dict[str, str] | None = None
    """The fields of a TaskError, if the attempt failed."""
    summary: str = ""
    """The error's type and message."""
    is_terminal: bool = False

    @classmethod
    def of_error(cls, error: BaseException) -> Outcome:
        fields = {
            "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
            "traceback": utf8_safe("".join(format_exception(error))),
        }
        summary = utf8_safe(format_error(error))[:SUMMARY_CHARACTERS_MAX]
        return cls(error=fields, summary=summary, is_terminal=isinstance(error, TerminalError))


class TaskRunner:
    """The service of a backend, with its handlers and steps. ``sender`` is the sender of Django's task signals."""

    def __init__(self, alias: str, options: BackendOptions, sender: type) -> None:
        self._alias = alias
        self._options = options
        self._sender = sender
        self.service = service = Service(
            options.service,
            documentation=f"Runs Django's task backend {alias!r}.",
            metadata={JOURNAL_SHAPE_METADATA: f"{JOURNAL_REVISION} {options.retry!r}"},  # The policy selects the steps.
        )
        queue_limit = Limit(options.concurrency, f"{options.service}:{{headers.{QUEUE_HEADER}}}")
        self._run_handler = service.handler(name=RUN_HANDLER, limit=queue_limit)(self.run)
        self._reconcile_handler = service.handler(self.reconcile)
        service.schedule(self._reconcile_handler, every=MAINTENANCE_INTERVAL)
        service.schedule(service.handler(self.purge), every=MAINTENANCE_INTERVAL)

    async def run(self, ctx: Context, request: TaskRequest) -> None:
        """Run a task until it succeeds or its retries are used up."""
        policy, started = self._options.retry, ctx.now()
        for attempt in count(1):
            outcome, is_final = None, False
            try:
                if attempt > 1:
                    await ctx.sleep(policy.delay_ms(attempt - 1) / 1000)
                outcome = await ctx.run(self.execute, request.id)
                if outcome is None:
                    return
                elapsed_ms = int((ctx.now() - started).total_seconds() * 1000)
                is_final = outcome.error is None or outcome.is_terminal or policy.exhausted(attempt, elapsed_ms)
                await ctx.run(self.store, request.id, outcome, attempt, is_final)
            except TerminalError as error:  # The invocation was cancelled, or the outcome is too large.
                await ctx.run(self.store, request.id, outcome if outcome and is_final else Outcome.of_error(error))
                raise
            if outcome.error is None:
                return
            if is_final:
                raise TerminalError(outcome.summary)

    async def reconcile(self, ctx: Context, after_id: str | None = None) -> None:
        """Mark the tasks as failed whose invocation was killed, or cancelled before it started."""
        page = await ctx.run(self.unfinished_ids, after_id)
        for result_id in page:
            try:
                await ctx.output(self._run_handler, idempotency_key=result_id)
            except Cancelled:  # This invocation was cancelled; the failure of another one is a plain TerminalError.
                raise
            except TerminalError as error:
                await ctx.run(self.store, result_id, Outcome.of_error(error))
        if len(page) == RECONCILE_PAGE_RECORDS:
            ctx.send(self._reconcile_handler, page[-1])

    async def purge(self, ctx: Context) -> int:
        """Delete the results that are older than the retention, and return their number."""
        return await ctx.run(self.delete_expired)

    def execute(self, result_id: str) -> Outcome | None:
        """Mark the task as running and call it. Return None if its record is finished or has been deleted."""
        record = self._unfinished(result_id).first()
        if record is None:
            return None
        now = timezone.now()
        worker_ids = json.dumps([*json.loads(record.worker_ids), f"{socket.gethostname()}:{os.getpid()}"])
        changes = {"status": Status.RUNNING, "started_at": record.started_at or now, "last_attempted_at": now}
        if not self._update(record, **changes, worker_ids=worker_ids):
            return None
        try:
            result = result_of(record)
            signals.task_started.send_robust(self._sender, task_result=result)
            context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
            return Outcome(json.dumps(normalize_json(result.task.call(*context, *result.args, **result.kwargs))))
        except BaseException as error:
            logger.warning("task %s (%s) raised an exception", record.task_path, result_id, exc_info=error)
            return Outcome.of_error(error)

    def store(self, result_id: str, outcome: Outcome, attempt: int | None = None, is_final: bool = True) -> None:
        """Store an outcome; a second time changes nothing. Only a final outcome may lack the attempt's number."""
        record = self._unfinished(result_id).first()
        if record is None:
            return
        earlier = json.loads(record.errors)[: None if attempt is None else attempt - 1]
        errors = json.dumps([*earlier, outcome.error] if outcome.error else earlier)
        if not is_final:
            self._update(record, status=Status.READY, errors=errors)
            return
        status = Status.FAILED if outcome.error else Status.SUCCESSFUL
        changes = {"status": status, "errors": errors, "return_value": outcome.return_value}
        if self._update(record, **changes, finished_at=timezone.now()):
            try:
                signals.task_finished.send_robust(self._sender, task_result=result_of(record))
            except Exception:
                logger.exception("task_finished is not sent, because task %s can't be loaded", record.task_path)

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

    def _unfinished(self, result_id: object) -> Any:
        return self._records().filter(id=result_id, finished_at=None)

    def _update(self, record: TaskRecord, **changes: Any) -> bool:
        """Change the record in memory and in the database. Return False if it was finished or deleted meanwhile."""
        for name, value in changes.items():
            setattr(record, name, value)
        return bool(self._unfinished(record.id).update(**changes))
