"""The SQL conditions that leave out the runs whose work another run has taken over, after a restart.

A restart leaves the original failed, and only the copy records it. So an original, its copies and their copies are one
piece of work, for as long as the copies are stored. Only one of those runs stands for it:

1. Only the latest call under the original's id counts, with the copies that were made since. A key can be used again.
2. A copy or a reset that has not failed comes first. The call itself comes last, since a restart may repeat a success.
   So the descendants of a success rank like one: they are new work, which only a later run takes over.
3. Otherwise it is the newest run. A reset renews ``created_at``.

A copy that was killed or cancelled before its first command has taken nothing over, and does not count.

The text has no < or >, which the webhook escapes, and no ! or $, which a shell would read.
"""

from __future__ import annotations

from holdfast_proto.features.django_tasks import ID_ATTRIBUTE, RUN_HANDLER

IS_COPY = "invoked_by = 'restart_as_new'"
_IS_TASK = (
    f"(target_handler_name = '{RUN_HANDLER}' AND json_extract(attributes, '{ID_ATTRIBUTE}') = idempotency_key) IS TRUE"
)
"""A Django task's own invocation always stands for its work, since its copies only fail."""
_IS_WITHDRAWN = f"({IS_COPY} AND journal_size = 1 AND detailed_status IN ('killed', 'cancelled'))"


def not_restarted(handler: str) -> str:
    """Return the condition for a selection of one handler. It is shorter if that can't run Django's tasks.

    ``c`` has the copies with their parents. ``f`` pairs each id ``p`` with itself, its earlier runs and all of its
    descendants. The earlier runs tell when an id that was reset had last been called. Without DISTINCT, SQLite may
    read ``c`` again for each row of a join. The CROSS JOIN saves a scan where nothing was restarted. The UNION adds no
    row to ``r``, but without it SQLite expects a look-up by id to find one row, and joins in quadratic time.
    """
    task, task_first = (f", {_IS_TASK} task", "task DESC, ") if handler == RUN_HANDLER else ("", "")
    nulls = ", NULL" * (4 if task else 3)
    return (
        f"id NOT IN (WITH RECURSIVE c AS (SELECT DISTINCT restarted_from p, id FROM sys_invocation WHERE {IS_COPY}), "
        "f AS (SELECT * FROM c UNION SELECT p, p FROM c UNION SELECT earlier_run_of, id "
        "FROM (SELECT 1 FROM c LIMIT 1) CROSS JOIN sys_invocation "
        "WHERE completion_result = 'failure' AND earlier_run_of IS NOT NULL "
        "UNION SELECT c.p, f.id FROM f JOIN c ON c.id = f.p), "
        f"r AS (SELECT id, created_at t, completion_result e, resets = 0 AND NOT {IS_COPY} call{task} "
        f"FROM sys_invocation WHERE id IN (SELECT id FROM f) AND {_IS_WITHDRAWN} IS NOT TRUE "
        f"UNION SELECT p{nulls} FROM c WHERE p = '') "
        f"SELECT id FROM (SELECT id, rank() OVER (PARTITION BY p ORDER BY {task_first}calls DESC, call, "
        "e = 'failure' AND s IS NULL NULLS FIRST, t DESC, id) n FROM (SELECT *, sum(call::int) OVER (PARTITION BY p "
        "ORDER BY t) calls FROM f JOIN r USING (id) LEFT JOIN (SELECT DISTINCT f.id, 1 s FROM f JOIN r ON r.id = p "
        "WHERE e = 'success') USING (id))) WHERE NOT n = 1)"
    )


NOT_RESTARTED = not_restarted(RUN_HANDLER)
"""The condition for any selection. It reads the table, which a cached count of `IS_COPY` can often save."""
AUDITED_RESTART = (
    "id IN (SELECT i.id FROM audit_log JOIN sys_invocation i ON i.id = split_part(audit_log.target, '''', 2) "
    f"WHERE operation = 'RestartInvocation' AND outcome = 'done' AND at >= created_at AND NOT {_IS_TASK})"
)
"""The audit log outlasts a copy, but has no ids for a bulk action that ran as a job. It needs access to payloads."""
