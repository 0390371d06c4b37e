"""Recognizes a worker that a web app starts.

A refusal ends a standalone worker, so its platform stops the rollout. A web app would go on passing its health checks
while its handlers never run, so its startup must fail instead. Other programs that embed a worker have been promised
the refusal from ``wait_refused``.
"""

from __future__ import annotations

import inspect
from traceback import walk_stack
from typing import Any, cast


def is_in_asgi_lifespan() -> bool:
    """Return whether the caller is awaited by an ASGI application that handles the lifespan protocol."""
    for frame, _ in walk_stack(inspect.currentframe()):
        scope = frame.f_locals.get("scope") if "scope" in frame.f_code.co_varnames else None
        if isinstance(scope, dict) and cast("dict[str, Any]", scope).get("type") == "lifespan":
            return True
    return False
