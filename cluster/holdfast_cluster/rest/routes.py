"""What a route is: method, path, the permission that it needs, and a function from a `RestRequest` to a `Reply`.

A path is written as ``/services/{service}``; what stands in braces is handed over decoded. Each route answers under the
prefixes /v2 to /v5 as well, which are versions of Restate's admin API.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import parse_qsl, unquote

import msgspec
from google.protobuf.message import Message

from holdfast_cluster.admin.invocations.filter import InvalidFilter, single_values
from holdfast_cluster.routing.admin_error import InvalidRequest, WrongShape
from holdfast_cluster.security.tokens import Permission
from holdfast_proto import admin_pb2 as pb

if TYPE_CHECKING:
    from holdfast_cluster.admin.servicer import AdminServicer
    from holdfast_cluster.sql.query import Queries

T = TypeVar("T")

VERSION_MIN, VERSION_MAX = 2, 5
UNKNOWN_FIELDS_MAX = 100
"""Each unknown field of a body is compared with the known ones, which blocks the event loop."""
_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_VERSION = re.compile(rf"/v([{VERSION_MIN}-{VERSION_MAX}])(?=/|$)")


def _check_spelling(type: Any, body: bytes) -> None:
    """Fields that are not known are left alone, as clients may be newer; but not what is a known one, misspelt, which
    would do nothing without a word. Raises WrongShape."""
    known = getattr(type, "__struct_encode_fields__", ())
    given = _FIELDS.decode(body) if body and known else {}
    unknown = given.keys() - set(known)
    if len(unknown) > UNKNOWN_FIELDS_MAX:
        raise WrongShape(f"the body has {len(unknown):,} unknown fields, the limit is {UNKNOWN_FIELDS_MAX}")
    for name in unknown:
        meant = get_close_matches(name[:80], [each for each in known if each not in given], n=1, cutoff=0.85)
        if meant:
            raise WrongShape(f"{name[:80]!r} is not known here; did you mean {meant[0]!r}?")


class RestRequest(msgspec.Struct):
    """A request that has found its route."""

    admin: AdminServicer
    queries: Queries
    path: dict[str, str]
    query: dict[str, str]
    headers: Mapping[bytes, bytes]
    body: bytes
    version: int = 0
    """Of Restate's API, as the path's prefix says; 0: it has none."""
    who: str = ""
    """Whoever asks, as the audit log names them."""
    parameters: list[tuple[str, str]] = []
    """The query in its order, including the repeated parameters of which ``query`` has only the last."""

    def filters(self, *known: str) -> dict[str, str]:
        """Return the query of a route that takes filters, where a parameter that is ignored would widen the answer.

        Raises InvalidRequest if a parameter is not ``known``, is empty, or is repeated."""
        try:
            return single_values(self.parameters, known)
        except InvalidFilter as error:
            raise InvalidRequest(str(error)) from None

    def read(self, type: type[T]) -> T:
        """The body, a JSON document. Raises InvalidRequest."""
        try:
            body = msgspec.json.decode(self.body or b"{}", type=type)
            _check_spelling(type, self.body)
            return body
        except msgspec.ValidationError as error:
            raise WrongShape(f"the body is not what is expected here: {error}") from None
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidRequest(f"the body can't be read: {error}") from None

    def flag(self, name: str, default: bool = False) -> bool:
        """Raises InvalidRequest."""
        given = self.query.get(name)
        if given is None:
            return default
        if given.lower() not in ("", "true", "false", "1", "0"):
            raise InvalidRequest(f"{name}={given[:80]}: it is true or false")
        return given.lower() in ("", "true", "1")

    def number(self, name: str, default: int, most: int) -> int:
        """Raises InvalidRequest."""
        given = self.query.get(name, str(default))
        if not (given.isascii() and given.isdigit() and len(given) < 20 and int(given) <= most):
            raise InvalidRequest(f"{name}={given[:80]}: it is a number up to {most:,}")
        return int(given)

    async def do(self, method: str, request: Message) -> Any:
        """An rpc of the Admin service. Raises AdminError."""
        return await self.admin.do(method, request, self.who)


class Reply(msgspec.Struct, frozen=True):
    body: Any = None
    """Written as JSON, unless it is bytes; None: there is no body."""
    status: int = 200
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)

    @property
    def content(self) -> bytes:
        if self.body is None:
            return b""
        if isinstance(self.body, bytes):
            return self.body
        return json.dumps(self.body, ensure_ascii=False).encode("utf-8", "replace")


Work = Callable[[RestRequest], Awaitable[Reply]]


class Route(msgspec.Struct, frozen=True):
    method: str
    path: str
    pattern: re.Pattern[str]
    permission: Permission
    work: Work


class Routes:
    def __init__(self) -> None:
        self._routes: list[Route] = []

    def add(self, method: str, path: str, permission: Permission) -> Callable[[Work], Work]:
        pattern = re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", path))

        def register(work: Work) -> Work:
            self._routes.append(Route(method, path, pattern, permission, work))
            return work

        return register

    def extend(self, others: Routes) -> None:
        self._routes += others._routes

    def document(self) -> dict[str, Any]:
        """The paths of an OpenAPI document."""
        paths: dict[str, dict[str, Any]] = {}
        for route in self._routes:
            name = getattr(route.work, "__name__", "")
            names = re.findall(r"\{(\w+)\}", route.path)
            about = {
                "operationId": name,
                "summary": name.replace("_", " "),
                "parameters": [
                    {"name": each, "in": "path", "required": True, "schema": {"type": "string"}} for each in names
                ],
                "responses": {"default": {"description": "JSON; an error has a `message`"}},
            }
            paths.setdefault(route.path, {})[route.method.lower()] = about
        return paths

    def find(self, method: str, path: str) -> tuple[Route, dict[str, str]] | list[str]:
        """The route and what its path holds; else the methods that there are for this path, perhaps none."""
        allowed = []
        for route in self._routes:
            match = route.pattern.fullmatch(path)
            if match is not None:
                if route.method == method:
                    return route, {name: unquote(value) for name, value in match.groupdict().items()}
                allowed.append(route.method)
        return allowed


def split_target(target: bytes) -> tuple[int, str, list[tuple[str, str]]]:
    """API version (0: it says none), path and query."""
    path, _, query = target.decode("latin-1").partition("?")
    version = 0
    if (match := _VERSION.match(path)) is not None:
        version, path = int(match[1]), path[match.end() :]
    return version, path.rstrip("/") or "/", parse_qsl(query, keep_blank_values=True)


__all__ = ["Permission", "Reply", "RestRequest", "Routes", "pb", "split_target"]
