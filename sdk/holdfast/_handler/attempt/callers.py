"""Reads a body according to who has written it: an HTTP caller, or a Python SDK that adds members to its JSON."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast._calls.parameters import Parameters
from holdfast._handler.journal.rules import PLAIN_INPUT_RULES, VALUE_RULES
from holdfast._values.unset_fields import has_added_members, without_added_members
from holdfast.errors import InvalidValue
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.http_callers import is_from_http


def body_for(parameters: Parameters | None, body: bytes, headers: Iterable[pb.Header], rules: int) -> bytes:
    """Return a body without the added members that ``parameters`` don't read. An HTTP caller's body stays as it is."""
    if not has_added_members(body) or VALUE_RULES <= rules < PLAIN_INPUT_RULES or is_from_http(headers):
        return body
    return without_added_members(body) if parameters is None else parameters.without_unread_members(body)


def is_url_of(handler: str, url: str) -> bool:
    """Return whether the URL names the handler. Otherwise it is that of an event, or a caller has passed on its own."""
    return handler in url.partition("?")[0].split("/")


def check_query(parameters: Parameters, url: str, body: bytes) -> None:
    """Raise InvalidValue for an argument that only the URL has, since its parameter would get the default."""
    if (name := parameters.only_in_query(url, body)) is not None:
        raise InvalidValue(f"`{name}` is in the URL's query string; arguments go into the body, as JSON")
