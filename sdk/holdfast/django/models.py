"""The table of task results."""

from django.db import models


class TaskRecord(models.Model):
    """One enqueued task, with its status and outcome.

    JSON is stored as text, because PostgreSQL's jsonb refuses NUL characters and NaN, and reorders keys.
    """

    id = models.UUIDField(primary_key=True)
    backend = models.TextField()
    task_path = models.TextField()
    queue_name = models.TextField()
    priority = models.IntegerField()
    run_after = models.DateTimeField(null=True)
    arguments = models.TextField()  # JSON: [args, kwargs]
    status = models.CharField(max_length=10)
    return_value = models.TextField(default="null")  # JSON
    errors = models.TextField(default="[]")  # JSON: the fields of a TaskError for each failure
    worker_ids = models.TextField(default="[]")  # JSON: one for each attempt
    enqueued_at = models.DateTimeField()
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True, db_index=True)
