"""How nodes and commands recognize the invocation of a Django task. Every release of the SDK enqueues it this way."""

from __future__ import annotations

import re
from collections.abc import Mapping

RUN_HANDLER = "run"
TASK_STEP = "execute"
"""The step that calls the task's function, once for each attempt."""
PATH_ATTRIBUTE, ID_ATTRIBUTE = "task", "task_id"
WITHOUT_RESTARTS = "restarted_from IS NULL"
"""The SQL condition that leaves out the restarts of tasks, which no reset repairs."""
_PATH = re.compile(r"[\w.]+")


def is_task(handler: str, idempotency_key: str | None, attributes: Mapping[str, object]) -> bool:
    """Return whether it is a task's own invocation. A restart has the same attributes, but no key."""
    is_keyed_by_id = bool(idempotency_key) and attributes.get(ID_ATTRIBUTE) == idempotency_key
    return handler == RUN_HANDLER and PATH_ATTRIBUTE in attributes and is_keyed_by_id


def task_path(handler: str, idempotency_key: str | None, attributes: Mapping[str, object]) -> str:
    """Return the function of a task's own invocation, or else an empty text. It is safe to print in a command."""
    path = str(attributes[PATH_ATTRIBUTE]) if is_task(handler, idempotency_key, attributes) else ""
    return path if _PATH.fullmatch(path) else ""
