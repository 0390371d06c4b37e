"""The types of the ASGI interface, and responses that are sent whole."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

from holdfast_proto.version import describe_old_node

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Header = tuple[bytes, bytes]

SECONDS_LEFT = "holdfast.seconds_left"
"""The key in a request's scope of the time after which the platform discards the response."""
REQUEST_SECONDS_MAX = 300.0
"""Time allowed for receiving a discovery request, or the journal of an attempt."""


class Refused(Exception):
    """A request is not served. The message is sent to the caller, so it must not contain secrets."""

    def __init__(self, status: int, message: str, headers: Iterable[Header] = ()) -> None:
        super().__init__(message)
        self.status, self.headers = status, headers


class OldNode(Refused):
    """The request is from a node before 0.10.0. With Retry-After, that counts no failure against the invocation."""

    def __init__(self) -> None:
        super().__init__(503, describe_old_node("the node that calls this app"), [(b"retry-after", b"5")])


def response_start(status: int, content_type: bytes, headers: Iterable[Header] = ()) -> Message:
    return {"type": "http.response.start", "status": status, "headers": [(b"content-type", content_type), *headers]}


def response_body(data: bytes, *, is_last: bool) -> Message:
    return {"type": "http.response.body", "body": data, "more_body": not is_last}
