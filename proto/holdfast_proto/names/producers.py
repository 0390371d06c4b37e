"""The ids of a public log's producers."""

from __future__ import annotations

import secrets

TEMPORARY_PREFIX = "~"
"""A log forgets an idle producer only if its id starts with this."""


def temporary_producer_id() -> str:
    return TEMPORARY_PREFIX + secrets.token_urlsafe(16)
