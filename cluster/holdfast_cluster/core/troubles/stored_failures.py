"""The queries and words for the calls that remain failed. They are no trouble, but nothing retries them.

`holdfast status` counts them as the web UI's Home does in stored-failures.js. The webhook counts those of one handler.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

SCANNED_MAX = 50_000
"""Nodes cache the counts by result, but must read every row to tell failures apart."""
COUNT_SECONDS_MAX = 5.0
"""Neither a status nor an announcement may wait long for a count."""
_BY_ERROR = "detailed_status = 'failed_by_error' AND earlier_run_of IS NULL"
_STANDS = "standing_work IS NOT NULL AND earlier_run_of IS NULL"
_FAILURES = "FROM sys_invocation WHERE completion_result = 'failure'"
_LIST = "holdfast invocations list --status failed_by_error"
_BY_RESULT = "SELECT completion_result, count(*) FROM sys_invocation GROUP BY 1"
BY_HANDLER = f"SELECT target_service_name, target_handler_name, count(*) {_FAILURES} AND {_BY_ERROR} GROUP BY 1, 2"


def notes(query: Callable[[str], Sequence[Sequence[Any]]]) -> Iterator[str]:
    """Yield what there is to say about the stored failures. ``query`` returns the rows of a statement."""
    results = {row[0]: row[1] for row in query(_BY_RESULT)}
    if not (unsorted := results.get("failure")):
        return
    if sum(results.values()) > SCANNED_MAX:
        runs = f"{unsorted:,} stored run{'s' * (unsorted > 1)}"
        yield f"{runs} did not succeed, counting cancelled and reset ones; `{_LIST}` lists those that remain failed"
        return
    counts = f"count(CASE WHEN {_BY_ERROR} THEN 1 END), count(CASE WHEN {_STANDS} THEN 1 END)"
    [(failed, standing)] = query(f"SELECT {counts} {_FAILURES}")
    if standing:
        calls = "1 failed call has" if standing == 1 else f"{standing:,} failed calls have"
        yield f'{calls} work that was not undone: `holdfast invocations list --where "{_STANDS}"`'
    if failed:
        yield remaining(failed)


def remaining(count: int, **filters: str) -> str:
    """Say that so many calls remain failed. ``filters`` are the options that list them; empty ones are left out."""
    calls = "1 call remains" if count == 1 else f"{count:,} calls remain"
    options = "".join(f" --{name} {shlex.quote(value)}" for name, value in filters.items() if value)
    return f"{calls} failed after an error, and will not be retried: `{_LIST}{options}`"
