"""A backend for ``django.tasks``: set ``BACKEND`` in ``TASKS`` to ``"holdfast.django.tasks.Backend"``.

Enqueuing writes a `TaskRecord` and an outbox row in one transaction. The invocation carries only the record's id; the
cluster delays, orders and retries it. Results are read from the record, so web processes need no connection to the
cluster, and a result can be read while no worker runs.
"""

from holdfast.django.tasks.backend import Backend, task_services

__all__ = ["Backend", "task_services"]
