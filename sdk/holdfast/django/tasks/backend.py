"""The side of the task backend that Django calls: enqueuing tasks and reading their results."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.utils import timezone

from holdfast._main_process import refuse_if_repeated
from holdfast.django import outbox
from holdfast.django._sqlite import warn_of_options
from holdfast.django.tasks._api import BaseTaskBackend, Status, exceptions, normalize_json, signals, task_backends
from holdfast.django.tasks.options import parse_options
from holdfast.django.tasks.origin import Origin, accepts, project_id, store_id
from holdfast.service import Service
from holdfast_proto.features.django_tasks import ID_ATTRIBUTE, PATH_ATTRIBUTE, RUN_HANDLER
from holdfast_proto.features.passed_headers import PRIORITY_HEADER

TASK_ATTRIBUTE_CHARACTERS_MAX = 200


class Backend(BaseTaskBackend):
    """A task backend that enqueues in the current transaction, and whose tasks ``holdfast_worker`` runs.

    ``@task`` creates the backend, possibly before Django has loaded its models. So methods import them when needed.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if apps.apps_ready and not apps.is_installed("holdfast.django"):
            raise ImproperlyConfigured(f"TASKS[{alias!r}] needs 'holdfast.django' in INSTALLED_APPS")
        self._options = parse_options(alias, self.options, self.queues)

    @property
    def database(self) -> str:
        return self._options.database

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        from holdfast.django.models import TaskRecord
        from holdfast.django.tasks.results import result_of
        from holdfast.django.tasks.runner import QUEUE_HEADER

        self.validate_task(task)
        refuse_if_repeated("enqueue", task.module_path, idempotency_key=None)
        record = TaskRecord(
            id=uuid.uuid4(),
            backend=self.alias,
            task_path=task.module_path,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after,
            arguments=json.dumps(normalize_json([args, kwargs])),
            status=Status.READY,
            enqueued_at=timezone.now(),
        )
        result = result_of(record)  # A task that the worker could not import is refused here.
        attributes = {PATH_ATTRIBUTE: task.module_path[-TASK_ATTRIBUTE_CHARACTERS_MAX:], ID_ATTRIBUTE: result.id}
        database = self._options.database
        headers = {
            **Origin(project_id(self.alias, database), accepts(task, args, kwargs)).headers(),
            QUEUE_HEADER: task.queue_name,
            PRIORITY_HEADER: str(priority_level(task.priority)),
            "x-holdfast-attributes": urlencode(attributes),
        }
        service = self._options.service_of(self._options.group_of_queue.get(task.queue_name))
        # Without USE_TZ, run_after is naive, and Django has set the process's time zone to TIME_ZONE.
        sender = outbox.options(
            using=database,
            headers=headers,
            idempotency_key=result.id,
            delay=task.run_after.astimezone() if task.run_after else 0,
        )
        with transaction.atomic(using=database):
            record.save(using=database, force_insert=True)
            sender.send_by_name(service, RUN_HANDLER, {"id": result.id})
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        from holdfast.django.models import TaskRecord
        from holdfast.django.tasks.results import result_of

        try:
            record = TaskRecord.objects.using(self._options.database).get(
                id=uuid.UUID(str(result_id)), backend=self.alias
            )
        except (ValueError, TaskRecord.DoesNotExist):
            raise exceptions.TaskResultDoesNotExist(result_id) from None
        return result_of(record)

    @property
    def worker_groups(self) -> list[str]:
        return self._options.groups

    def service(self, group: str | None = None) -> Service:
        """Return the service that runs this backend's tasks on the ordinary workers, or on those of a worker group."""
        from holdfast.django.tasks.runner import TaskRunner

        warn_of_options()
        return TaskRunner(self.alias, self._options, type(self), group).service

    def services(self, group: str | None, *, with_store: bool) -> list[Service]:
        """Return `service`, and one for each former name. ``with_store`` queries the database for its id."""
        from holdfast.django.tasks.runner import TaskRunner

        former = [replace(self._options, service=name) for name in self._options.former_services]
        runners = [TaskRunner(self.alias, options, type(self), group, is_former=True) for options in former]
        services = [self.service(group), *(runner.service for runner in runners)]
        store = store_id(self.alias, self._options.database, group) if with_store else ""
        for service in services:
            service.store_id = store
        return services


def priority_level(priority: int) -> int:
    """Map Django's priority, from 100 (first) to -100, to Holdfast's, from 1 (first) to 5."""
    return 1 + sum(priority < lowest for lowest in (50, 1, 0, -49))


def task_services(group: str | None = None, *, with_stores: bool = False) -> list[Service]:
    """Return a service for each Holdfast backend in the setting TASKS, or for each that has the worker group.

    With ``with_stores``, the databases are queried, so that the cluster can tell this project's workers from another's.
    """
    backends = [backend for backend in task_backends.all() if isinstance(backend, Backend)]
    chosen = [backend for backend in backends if group is None or group in backend.worker_groups]
    return [service for backend in chosen for service in backend.services(group, with_store=with_stores)]
