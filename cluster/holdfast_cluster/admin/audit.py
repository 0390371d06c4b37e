"""Who did what: a log line for each change that was asked of this node, by command line, page, REST or gRPC.

Who it was is the name of the token; its secret is nowhere. Of what was asked, names and numbers are said, no values:
state, headers and metadata may be private.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from holdfast_cluster.security.tokens import TOKEN

logger = logging.getLogger(__name__)

UNKNOWN = "somebody"
"""Where no tokens are needed."""
CHARACTERS_MAX = 200
"""Of each value."""
_READS = re.compile(r"(Get|List|Watch|Explain|Query|ReportSources|SyncKafkaBookmarks)")
"""Methods that are not audited: reads, and what source processes send every few seconds."""
_SCALARS = (str, int, float)


def name_of(authorization: str | bytes | None) -> str:
    """Of a token that was accepted."""
    text = authorization.decode("latin-1") if isinstance(authorization, bytes) else authorization or ""
    found = TOKEN.search(text)
    return found[1] if found is not None else UNKNOWN


def note(who: str, method: str, request: Message, refusal: str | None = None) -> None:
    """``refusal``: why it was not done."""
    if _READS.match(method):
        return
    about = " ".join(_about(request))
    outcome = "" if refusal is None else f": refused, {refusal}"
    logger.info("%s asked for %s %s%s", who, method, about, outcome, extra={"who": who, "did": method})


def _about(request: Message) -> Iterator[str]:
    for field, value in request.ListFields():
        if isinstance(value, _SCALARS):
            shown = value[:CHARACTERS_MAX] if isinstance(value, str) else value  # repr of megabytes is slow
            yield f"{field.name}={shown!r}"[:CHARACTERS_MAX]
        elif isinstance(value, Message):
            yield f"{field.name}=({' '.join(_about(value))})"
        elif not isinstance(value, bytes):
            yield f"{field.name}=[{', '.join(map(_name, value))}]"


def _name(item: Any) -> str:
    return str(getattr(item, "name", "…") if isinstance(item, Message) else item)[:CHARACTERS_MAX]
