"""A backend for ``django.tasks``: set ``BACKEND`` in ``TASKS`` to ``"holdfast.django.tasks.Backend"``.

Results are read from a `TaskRecord`, so web processes need no connection to the cluster.

The backend sorts priorities into five levels: 50 and above, 1 to 49, 0, -1 to -49, and -50 and below.

Each queue's concurrency is a limit with the name ``SERVICE:QUEUE``, or ``SERVICE.GROUP:QUEUE`` in a worker group. The
version of a group's workers ends in ``+GROUP``.

With ``TIMEOUT`` and ``--replace-hung-after``, a task that holds the GIL is killed with its process. It then runs again,
like any task whose worker has died. A task that has lost its worker three times, for whatever reason, fails with the
``TimeoutError`` if its last start is longer ago than ``TIMEOUT``.

After a reset, a result stays ``FAILED`` until a worker takes the task, which then sends its signals again. Its
``attempts`` and ``errors`` include those before the reset. If ``RETENTION`` has deleted the result, the invocation
fails again and says so. When most tasks fail, ``holdfast status`` prints a command that resets the function that has
failed most often.
"""

from holdfast.django.tasks.backend import Backend, task_services

__all__ = ["Backend", "task_services"]
