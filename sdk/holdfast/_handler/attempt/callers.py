"""Reads a body according to who has written it: an HTTP caller, or a Python SDK that adds members to its JSON."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from holdfast._calls.parameters import Parameters
from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.journal.rules import PLAIN_INPUT_RULES, VALUE_RULES
from holdfast._sdk_logger import SdkLogger
from holdfast._values.unset_fields import has_added_members, without_added_members
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.http_callers import is_from_http

logger = SdkLogger()


def body_for(parameters: Parameters | None, body: bytes, headers: Iterable[pb.Header], rules: int) -> bytes:
    """Return a body without the added members that ``parameters`` don't read. An HTTP caller's body stays as it is."""
    if not has_added_members(body) or VALUE_RULES <= rules < PLAIN_INPUT_RULES or is_from_http(headers):
        return body
    return without_added_members(body) if parameters is None else parameters.without_unread_members(body)


@lru_cache(maxsize=1_000)
def warn_of_query(path: str, name: str) -> None:
    """Warn once about an argument in a URL. A refusal would break a handler that reads the query string itself."""
    logger.warning(
        "a call of %s has `%s` in the URL's query string, so the parameter gets its default; arguments go into the "
        "body, as JSON",
        path,
        name,
        extra=outside_replay(),
    )
