"""The audit log: one log line for each change that was requested from this node, over gRPC or REST.

The caller is identified by the name of its token, never by the secret. An entry shows the names and numbers of the
request, but not the values of bytes and maps, because state, headers and metadata may be private.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import islice
from typing import Any

from google.protobuf.message import Message

from holdfast_cluster.security.caller import ANONYMOUS
from holdfast_cluster.security.tokens import TOKEN

logger = logging.getLogger(__name__)

VALUE_CHARACTERS_MAX = 200
ITEMS_MAX = 1_000
"""Items shown of a list or map. All ids of a valid SteerInvocations request fit."""
_SCALARS = (str, int, float)


def caller_name(authorization: str | bytes | None) -> str:
    """Return the name of the token in an Authorization header that has already been accepted."""
    text = authorization.decode("latin-1") if isinstance(authorization, bytes) else authorization or ""
    found = TOKEN.search(text)
    return found[1] if found is not None else ANONYMOUS


def record(caller: str, method: str, request: Message, refusal: str | None = None) -> None:
    """Log a request that succeeded, or that was refused for the reason ``refusal``."""
    _log(caller, method, request, "" if refusal is None else f": refused, {refusal}")


def record_interrupted(caller: str, method: str, request: Message) -> None:
    """Log a request that was cancelled or hit a bug, and that may have taken effect nevertheless."""
    _log(caller, method, request, ": interrupted, the outcome is unknown")


def _log(caller: str, method: str, request: Message, outcome: str) -> None:
    fields = " ".join(_describe_fields(request))
    logger.info("%s requested by %s: %s%s", method, caller, fields, outcome, extra={"who": caller, "did": method})


def _describe_fields(request: Message) -> Iterator[str]:
    for field, value in request.ListFields():
        if isinstance(value, _SCALARS):
            shown = value[:VALUE_CHARACTERS_MAX] if isinstance(value, str) else value  # repr() of megabytes is slow.
            yield f"{field.name}={shown!r}"[:VALUE_CHARACTERS_MAX]
        elif isinstance(value, Message):
            yield f"{field.name}=({' '.join(_describe_fields(value))})"
        elif not isinstance(value, bytes):
            more = ", …" if len(value) > ITEMS_MAX else ""
            yield f"{field.name}=[{', '.join(map(_item_name, islice(value, ITEMS_MAX)))}{more}]"


def _item_name(item: Any) -> str:
    return str(getattr(item, "name", "…") if isinstance(item, Message) else item)[:VALUE_CHARACTERS_MAX]
