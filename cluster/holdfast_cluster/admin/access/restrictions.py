"""Confines admin operations to the services of a token that is limited to some.

A *restriction* wraps an operation on the node that received the request: it checks the request, runs the operation and
filters the response. An operation without one refuses such tokens.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from holdfast_cluster.security.caller import Caller


@dataclass(frozen=True)
class RestrictedCall:
    """One request of a caller that is limited to services. Both functions raise AdminError."""

    caller: Caller
    run: Callable[[Message], Awaitable[Any]]
    """Runs the requested operation."""
    look_up: Callable[[str, Message], Awaitable[Any]]
    """Runs the reading operation with this name without restrictions, to learn which service something belongs to."""


Restriction = Callable[[RestrictedCall, Any], Awaitable[Any]]
"""Takes the call and the operation's request, and returns its response. Raises AdminError."""
