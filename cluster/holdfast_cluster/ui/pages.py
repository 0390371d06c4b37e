"""Serves /ui on the admin port: public static files, and the node's interfaces for signed-in users.

::

    /ui/…            the pages
    /ui/session      POST a token to sign in, DELETE to sign out; GET returns the permissions
    /ui/api/…        the REST interface     ┐ authenticated by the token in the cookie,
    /ui/call/…       the HTTP ingress       ┘ and refused for cross-origin requests

The cookie holds the token itself, so every node accepts it, no node stores sessions, and it expires with the token.
Scripts cannot read it, and browsers send it only from these pages and only to paths below /ui.
"""

from __future__ import annotations

import gzip
import hashlib
import json
from collections.abc import Callable, Iterable
from http.cookies import CookieError, SimpleCookie
from pathlib import Path

import msgspec

from holdfast_cluster.http.message import JSON_TYPE, Request, Responder, Screening, is_cross_origin, screen
from holdfast_cluster.security.permissions import ROLES, Permission
from holdfast_cluster.security.tokens import Tokens

DIRECTORY = Path(__file__).parent / "static"
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
SECURITY_HEADERS = (
    b"content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    b"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n"
    b"x-content-type-options: nosniff\r\nreferrer-policy: no-referrer\r\ncross-origin-opener-policy: same-origin\r\n"
    b"cache-control: no-cache\r\nvary: accept-encoding\r\n"
)


class PageFile(msgspec.Struct, frozen=True):
    plain: bytes
    compressed: bytes
    type: str
    tag: bytes


class PageFiles:
    """The static files, compressed once and served with ETags."""

    def __init__(self, directory: Path = DIRECTORY) -> None:
        self._directory = directory
        self._files: dict[str, PageFile] | None = None

    def serve(self, path: str, request: Request, responder: Responder) -> None:
        """Serve ``path``, the part of the URL after /ui/. The path of a page gets index.html."""
        if request.method not in (b"GET", b"HEAD"):
            responder.respond(405, SECURITY_HEADERS + b"allow: GET, HEAD\r\n")
            return
        found = self.read().get(path)
        if found is None:
            if "." in path.rpartition("/")[2] and path.rpartition(".")[2] in ("js", "css", "svg", "map"):
                responder.respond(404, SECURITY_HEADERS)
                return
            found = self.read()["index.html"]
        headers = SECURITY_HEADERS + b"etag: " + found.tag + b"\r\n"
        if request.headers.get(b"if-none-match") == found.tag:
            responder.respond(304, headers)
            return
        headers += f"content-type: {found.type}; charset=utf-8\r\n".encode()
        if b"gzip" in request.headers.get(b"accept-encoding", b""):
            responder.respond(200, headers + b"content-encoding: gzip\r\n", found.compressed)
        else:
            responder.respond(200, headers, found.plain)

    def read(self) -> dict[str, PageFile]:
        """Return the files. They are loaded on first use, so that a node whose UI is unused does not hold them."""
        if self._files is None:
            self._files = {path.name: _file(path) for path in self._directory.iterdir() if path.suffix in TYPES}
        return self._files


def _file(path: Path) -> PageFile:
    plain = path.read_bytes()
    tag = f'"{hashlib.sha256(plain).hexdigest()[:20]}"'.encode()
    return PageFile(plain, gzip.compress(plain, 9, mtime=0), TYPES[path.suffix], tag)


Handler = Callable[[Request, Responder], None]

COOKIE = "holdfast"
COOKIE_SECONDS = 30 * 86_400
TOKEN_BYTES_MAX = 1_024
_PRIVATE_HEADERS = JSON_TYPE + b"cache-control: no-store\r\nx-content-type-options: nosniff\r\n"


class Pages(Screening):
    """Handles requests for /ui, and passes all others to the admin handler."""

    def __init__(
        self, admin: Handler, ingress: Handler, tokens: Tokens | None, *, secure: bool, grpc_port: Callable[[], int]
    ) -> None:
        """``admin`` and ``ingress`` check tokens themselves. ``secure`` is whether the listener has TLS.

        ``grpc_port`` returns the port that the pages put into the CLI commands they show.
        """
        self._admin = admin
        self._ingress = ingress
        self._tokens = tokens
        self._secure = secure
        self._grpc_port = grpc_port
        self._files = PageFiles()

    def __call__(self, request: Request, responder: Responder) -> None:
        path = request.target.partition(b"?")[0]
        if path == b"/" and b"text/html" in request.headers.get(b"accept", b""):
            responder.respond(302, b"location: /ui/\r\n")
        elif path != b"/ui" and not path.startswith(b"/ui/"):
            self._admin(request, responder)
        elif path == b"/ui":
            responder.respond(302, b"location: /ui/\r\n")  # Relative URLs need the trailing slash.
        elif path == b"/ui/session":
            self._session(request, responder)
        elif path.startswith(b"/ui/api/"):
            self._forward(self._admin, b"/ui/api", request, responder)
        elif path.startswith(b"/ui/call/"):
            self._forward(self._ingress, b"/ui/call", request, responder)
        else:
            self._files.serve(path.decode("latin-1").removeprefix("/ui/"), request, responder)

    def screen(self, request: Request) -> bool:
        path = request.target.partition(b"?")[0]
        if path != b"/ui" and not path.startswith(b"/ui/"):
            return screen(self._admin, request)
        for prefix, handler in ((b"/ui/api", self._admin), (b"/ui/call", self._ingress)):
            if path.startswith(prefix + b"/") and not is_cross_origin(request):
                return screen(handler, _forwarded(request, prefix))
        return False

    def _forward(self, handler: Handler, prefix: bytes, request: Request, responder: Responder) -> None:
        if is_cross_origin(request):
            responder.respond(403, _PRIVATE_HEADERS, _message("cross-origin requests are not allowed"))
            return
        handler(_forwarded(request, prefix), responder)

    # ------------------------------------------------------------ signing in

    def _session(self, request: Request, responder: Responder) -> None:
        if is_cross_origin(request):
            responder.respond(403, _PRIVATE_HEADERS, _message("cross-origin sign-in is not allowed"))
        elif request.method == b"GET":
            responder.respond(
                200,
                _PRIVATE_HEADERS,
                json.dumps(self._describe_session(_cookie(request.headers.get(b"cookie", b"")))).encode(),
            )
        elif request.method == b"DELETE":
            responder.respond(204, self._set_cookie(b"", 0))
        elif request.method == b"POST":
            self._sign_in(request.body.strip(), responder)
        else:
            responder.respond(
                405, _PRIVATE_HEADERS + b"allow: GET, POST, DELETE\r\n", _message("use GET, POST or DELETE")
            )

    def _sign_in(self, token: bytes, responder: Responder) -> None:
        session = self._describe_session(token) if len(token) <= TOKEN_BYTES_MAX else {"needed": True, "permits": []}
        if not session["needed"]:
            responder.respond(200, _PRIVATE_HEADERS, json.dumps(session).encode())
        elif not session["permits"]:
            responder.respond(401, _PRIVATE_HEADERS, _message("unknown token; create one with `holdfast token`"))
        else:
            responder.respond(
                200, _PRIVATE_HEADERS + self._set_cookie(token, COOKIE_SECONDS), json.dumps(session).encode()
            )

    def _describe_session(self, token: bytes) -> dict[str, object]:
        """Return whether the node requires a token, and the permissions of ``token``."""
        permits: Iterable[Permission] = Permission
        if self._tokens is not None:
            role = self._tokens.role(f"Bearer {token.decode('latin-1')}")
            permits = ROLES[role] if role else ()
        names = sorted(each.name.lower() for each in permits)
        return {"needed": self._tokens is not None, "permits": names, "grpc_port": self._grpc_port()}

    def _set_cookie(self, token: bytes, seconds: int) -> bytes:
        secure = b"; Secure" if self._secure else b""
        value = b"%b=%b; Path=/ui; Max-Age=%d; HttpOnly; SameSite=Strict%b" % (COOKIE.encode(), token, seconds, secure)
        return b"set-cookie: " + value + b"\r\n"


def _forwarded(request: Request, prefix: bytes) -> Request:
    """Remove ``prefix`` from the request's target, and turn its cookie into an Authorization header."""
    token = _cookie(request.headers.pop(b"cookie", b""))
    if token:
        request.headers[b"authorization"] = b"Bearer " + token
    request.target = request.target.removeprefix(prefix)
    return request


def _cookie(header: bytes) -> bytes:
    """Return the token in a Cookie header, or empty bytes if it has none."""
    try:
        found = SimpleCookie(header.decode("latin-1")).get(COOKIE)
    except CookieError:
        return b""
    return b"" if found is None else found.value.encode("latin-1")


def _message(text: str) -> bytes:
    return json.dumps({"message": text}).encode()
