"""Requests, limits and answers of the node's HTTP listeners.

Header names are lower case. Headers of an answer are passed as bytes that end each line with CRLF, so that those which
never change are encoded once.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from http import HTTPStatus

import msgspec

MIB = 1024 * 1024
ANONYMOUS_BODY_BYTES_MAX = 64 * 1024
"""Longest body that is read for a target that needs no token, such as a probe or the sign-in form."""

SETTINGS = {
    "header_bytes_max": "ingress.header_max",
    "header_count_max": "ingress.header_count_max",
    "body_bytes_max": "ingress.body_max",
    "connections_max": "ingress.connections_max",
    "head_seconds_max": "ingress.head_timeout",
    "body_seconds_max": "ingress.body_timeout",
}
"""Where an operator finds a limit that a client was told of."""


class HttpLimits(msgspec.Struct, frozen=True):
    """What one listener takes. Each limit is named in the answer to a request that breaks it."""

    header_bytes_max: int = 32 * 1024  # URL, names and values of one request: kept in memory until it is answered
    header_count_max: int = 100
    body_bytes_max: int = 32 * MIB  # the service protocol's own limit for a message
    connections_max: int = 10_000  # file descriptors, and about 20 KiB of memory each
    pipelined_requests_max: int = 64  # per connection handed to the handler at once; more wait, and reading pauses
    head_seconds_max: float = 10.0  # from the first byte of a request to the end of its headers
    body_seconds_max: float = 30.0  # for a body, beyond what `body_bytes_per_second_min` allows for its size
    body_bytes_per_second_min: int = 16 * 1024  # slower senders hold a connection and its memory for nothing
    bodies_bytes_max: int = 256 * MIB  # of all bodies that are not complete, see `BodyBudget`
    idle_seconds_max: float = 120.0  # between two requests of a connection
    write_seconds_max: float = 60.0  # while the client does not read its answer
    half_closed_seconds_max: float = 5.0  # for answers after the client closed its side; then nobody waits
    linger_seconds: float = 2.0  # a refused sender is ignored until it is silent for so long, so that it sees why
    linger_seconds_max: float = 30.0  # and no longer than this
    configurable: bool = True  # by the settings of SETTINGS, which answers then name

    def setting(self, field: str) -> str:
        """For the end of a message about the limit ``field``."""
        return f" ({SETTINGS[field]})" if self.configurable else ""

    def head_too_large(self) -> str:
        where = self.setting("header_bytes_max")
        return f"URL and headers have more than {self.header_bytes_max} bytes, the limit{where}"

    def too_many_headers(self) -> str:
        return f"more than {self.header_count_max} headers, the limit{self.setting('header_count_max')}"

    def body_too_large(self, size: int) -> str:
        return f"body of {size} bytes or more, the limit is {self.body_bytes_max}{self.setting('body_bytes_max')}"

    def anonymous_body_too_large(self) -> str:
        return f"the limit for the body of a request that needs no token is {ANONYMOUS_BODY_BYTES_MAX} bytes"

    def body_seconds(self, size: int) -> float:
        """That a body may take of which so much has come."""
        return self.body_seconds_max + size / self.body_bytes_per_second_min

    def bodies_too_many(self) -> str:
        return f"the bodies of unfinished requests have more than {self.bodies_bytes_max} bytes; nothing was started"

    def too_slow(self, what: str, seconds: float, field: str) -> str:
        return f"{what} took more than {seconds:g} s{self.setting(field)}"


class Head:
    """All before the body, as it was understood when it was read: clients say the same again and again."""

    __slots__ = ("again", "connection_header", "headers", "is_allowed", "length", "method", "target")

    def __init__(self, request: Request, connection_header: bytes) -> None:
        self.method = request.method
        self.target = request.target
        self.headers = dict(request.headers)
        self.length = len(request.body)
        self.connection_header = connection_header  # what the answer says of it
        self.again: Again | None = None
        """See `remember`."""
        self.is_allowed: Callable[[], bool] | None = None
        """Set by who guards the handler: whether `again` may be asked."""

    def remember(self, again: Again, length: int) -> None:
        """Called by a handler who knows what to do with requests of which only the body is new, and as long as that of
        the last one: with HTTP/2 the head need not say it. When ``again`` gives False, it did nothing, and the handler
        is given all of that request."""
        self.length = length
        allowed = self.is_allowed
        self.again = again if allowed is None else lambda body, responder: allowed() and again(body, responder)

    def request(self, body: bytes) -> Request:
        return Request(self.method, self.target, self.headers.copy(), body, self)


class Request(msgspec.Struct):
    """``headers`` joins a repeated name with a comma, as RFC 9110 allows."""

    method: bytes
    target: bytes  # path and query as they came
    headers: dict[bytes, bytes]
    body: bytes
    head: Head | None = None
    """Shared by all requests that begin with the same bytes."""


JSON_TYPE = b"content-type: application/json\r\n"
TEXT_TYPE = b"content-type: text/plain; charset=utf-8\r\n"
RESTATE_PATHS = (b"/restate/", b"/holdfast/")
"""Below these the ingress answers as Restate does, also where a body is too large: in plain text."""
ERROR_FROM_INGRESS = b"x-restate-error-source: ingress\r\n"
ANY_ORIGIN = b"access-control-allow-origin: *\r\n"
CORS = ANY_ORIGIN + b"access-control-expose-headers: *\r\n"

INTERNAL_ERROR = "internal error; the node's log has the details"
STATUS_NOT_READY = 470
_PHRASES = {status.value: status.phrase for status in HTTPStatus} | {STATUS_NOT_READY: "Not Ready"}


def is_foreign(request: Request) -> bool:
    """Sent by a page that came from elsewhere. Programs send none of these headers."""
    if request.headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site"):
        return True
    origin = request.headers.get(b"origin")
    return origin is not None and origin.partition(b"://")[2] != request.headers.get(b"host")


def status_line(status: int) -> bytes:
    return f"HTTP/1.1 {status} {_PHRASES.get(status, 'Status')}\r\n".encode()


def error_body(code: int, message: str, source: str = "ingress", metadata: dict[str, str] | None = None) -> bytes:
    body: dict[str, object] = {"code": code, "message": message}
    if metadata:
        body["metadata"] = metadata
    return json.dumps(body | {"source": source}, ensure_ascii=False).encode("utf-8", "replace")


ERROR_HEADERS = JSON_TYPE + ERROR_FROM_INGRESS + CORS
_CHALLENGE = b"www-authenticate: Bearer\r\n" + ERROR_HEADERS


class Refused(Exception):
    """A request breaks a rule of HTTP or a limit, or lacks a token. The rest of it is not read."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class Responder(ABC):
    """Where the answer to one request goes."""

    __slots__ = ("on_disconnect", "on_room")

    def __init__(self) -> None:
        self.on_disconnect: Callable[[], None] | None = None
        self.on_room: Callable[[], None] | None = None
        """Called once, when `has_room` again."""

    @abstractmethod
    def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
        """Nothing happens when the client is gone."""

    # An answer that is written while it comes to be: `begin`, `write` for each piece, `end`.

    @abstractmethod
    def begin(self, status: int, headers: bytes) -> None: ...

    @abstractmethod
    def write(self, piece: bytes) -> None:
        """Nothing happens when the client is gone."""

    @abstractmethod
    def end(self) -> None: ...

    @property
    @abstractmethod
    def has_room(self) -> bool:
        """Whether the client takes what is written. If not, it would gather in memory."""

    def room_again(self) -> None:
        callback, self.on_room = self.on_room, None
        if callback is not None:
            callback()

    def refuse(self, status: int, message: str, target: bytes = b"") -> None:
        if status == 413 and target.startswith(RESTATE_PATHS):
            self.respond(status, TEXT_TYPE + CORS, message.encode())
        else:
            self.respond(status, _CHALLENGE if status == 401 else ERROR_HEADERS, error_body(status, message))

    def disconnected(self) -> None:
        callback, self.on_disconnect = self.on_disconnect, None
        if callback is not None:
            callback()


Again = Callable[[bytes, Responder], bool]
"""Takes the body of a request, and who is to answer it."""


class Screening(ABC):
    """A handler that can refuse a request from its head, before the server waits for the body.

    Screening only saves memory and time. A request that arrives in one piece is not screened, and a token can be
    revoked while a body arrives, so the handler must still check every complete request."""

    @abstractmethod
    def screen(self, request: Request) -> bool:
        """Return whether the request may have a body larger than ANONYMOUS_BODY_BYTES_MAX, or raise Refused.

        ``request`` is a copy without the body, which the handler may change."""


def screen(handler: object, request: Request) -> bool:
    """Call `Screening.screen` if the handler has it; any other handler takes all bodies."""
    return handler.screen(request) if isinstance(handler, Screening) else True
