"""A backend for ``django.tasks``: set ``BACKEND`` in ``TASKS`` to ``"holdfast.django.tasks.Backend"``.

Enqueuing writes a `TaskRecord` and an outbox row in one transaction. The invocation carries only the record's id; the
cluster delays, orders and retries it. Results are read from the record, so web processes need no connection to the
cluster, and a result can be read while no worker runs.

The backend sorts priorities into five levels: 50 and above, 1 to 49, 0, -1 to -49, and -50 and below.

Each queue's concurrency is a limit with the name ``SERVICE:QUEUE``, or ``SERVICE.GROUP:QUEUE`` in a worker group. Each
group is a service named ``SERVICE.GROUP``, and its workers' token must allow that name. Their version ends in
``+GROUP``.

With ``TIMEOUT`` and ``--replace-hung-after``, a task that holds the GIL is killed with its process. It then runs again,
like any task whose worker has died. A task that has lost its worker three times, for whatever reason, fails with the
``TimeoutError`` if its last start is longer ago than ``TIMEOUT``.

After a reset, a result stays ``FAILED`` until a worker takes the task, which then sends its signals again. Its
``attempts`` and ``errors`` include those before the reset. If ``RETENTION`` has deleted the result, the invocation
fails again and says so. When most tasks fail, ``holdfast status`` prints a command that resets the function that has
failed most often.

A restart would repeat the writes of transaction steps. So ``holdfast invocations restart`` prints a warning, and the
copy that it makes of a ``FAILED`` task only fails. To leave such copies out of a reset, add ``--where "restarted_from
IS NULL"``.
"""

from holdfast.django.tasks.backend import Backend, task_services

__all__ = ["Backend", "task_services"]
