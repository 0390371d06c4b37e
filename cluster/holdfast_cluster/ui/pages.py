"""Serves /ui on the admin port: public static files, and the node's interfaces for signed-in users.

::

    /ui/…            the pages
    /ui/manual/….json    a page of the manual
    /ui/session      POST a token to sign in, DELETE to sign out; GET returns the permissions
    /ui/api/…        the REST interface     ┐ authenticated by the token in the cookie,
    /ui/call/…       POST to the ingress    ┘ and refused for cross-origin requests

The cookie holds the token itself, so every node accepts it, no node stores sessions, and it expires with the token.
Scripts cannot read it, and browsers send it only from these pages and only to paths below /ui.

A proxy may serve the pages under any path and host name, without telling the node. So no response contains an absolute
path: redirects and the links in index.html are relative, and the cookie has the browser's default path.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from holdfast_cluster.http.message import JSON_TYPE, Request, Responder, Screening, is_cross_origin, screen
from holdfast_cluster.security.caller import ANYONE, Caller
from holdfast_cluster.security.permissions import ROLES, Permission
from holdfast_cluster.security.tokens import Refusal, Tokens
from holdfast_cluster.ui import manual
from holdfast_proto.namespaces import DEFAULT, display_name

DIRECTORY = Path(__file__).parent / "static"
INDEX = "index.html"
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
        found = None if path == INDEX else self.read().get(path)
        if found is None:
            if "/" not in path and path.endswith((".js", ".css", ".svg", ".map")):
                responder.respond(404, SECURITY_HEADERS)
                return
            index = self.read()[INDEX]
            found = _page_file(index.plain.replace(b'="./', b'="./' + b"../" * path.count("/")), index.type)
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
            self._files = {
                path.name: _page_file(path.read_bytes(), TYPES[path.suffix])
                for path in self._directory.iterdir()
                if path.suffix in TYPES
            }
        return self._files


def _page_file(plain: bytes, media_type: str) -> PageFile:
    tag = f'"{hashlib.sha256(plain).hexdigest()[:20]}"'.encode()
    return PageFile(plain, gzip.compress(plain, 9, mtime=0), media_type, tag)


Handler = Callable[[Request, Responder], None]

UI_HEADER = b"x-holdfast-ui"
"""Marks the requests of api.js, which writes ``~`` for ``%`` in paths, because proxies decode or refuse ``%2F``.

A page of another origin can't send this header, since its preflight request is refused. That identifies the pages' own
requests where nothing else does: over plain HTTP, through a proxy that replaces the Host header.
"""
COOKIE = b"holdfast"
COOKIE_SECONDS = 30 * 86_400
TOKEN_BYTES_MAX = 1_024
_MANUAL_PAGE = re.compile(rb"/ui/manual/(.+)\.json")
_PRIVATE_HEADERS = JSON_TYPE + b"cache-control: no-store\r\nx-content-type-options: nosniff\r\n"


class Pages(Screening):
    """Handles requests for /ui, and passes all others to the admin handler."""

    def __init__(
        self,
        admin: Handler,
        ingress: Handler,
        tokens: Tokens | None,
        *,
        secure: bool,
        grpc_port: Callable[[], int],
        namespaces: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """``admin`` and ``ingress`` check tokens themselves. ``secure`` is whether the listener has TLS.

        ``grpc_port`` returns the port that the pages put into the CLI commands they show, and ``namespaces`` those
        that are in use besides the default one.
        """
        self._admin = admin
        self._ingress = ingress
        self._tokens = tokens
        self._secure = secure
        self._grpc_port = grpc_port
        self._namespaces = namespaces
        self._files = PageFiles()

    def __call__(self, request: Request, responder: Responder) -> None:
        path = request.target.partition(b"?")[0]
        if path == b"/" and b"text/html" in request.headers.get(b"accept", b""):
            responder.respond(302, b"location: ui/\r\n")
        elif path != b"/ui" and not path.startswith(b"/ui/"):
            self._admin(request, responder)
        elif path == b"/ui":
            responder.respond(302, b"location: ui/\r\n")  # Relative URLs need the trailing slash.
        elif path == b"/ui/session":
            self._session(request, responder)
        elif path.startswith(b"/ui/api/"):
            self._forward(self._admin, b"/ui/api", request, responder)
        elif path.startswith(b"/ui/call/") and request.method != b"POST":  # A link must not run a handler.
            responder.respond(405, _PRIVATE_HEADERS + b"allow: POST\r\n", _message("use POST to call a handler"))
        elif path.startswith(b"/ui/call/"):
            self._forward(self._ingress, b"/ui/call", request, responder)
        elif request.method == b"GET" and (page := _MANUAL_PAGE.fullmatch(path)):
            manual.serve_page(page[1].decode("latin-1"), responder)
        else:
            self._files.serve(path.decode("latin-1").removeprefix("/ui/"), request, responder)

    def screen(self, request: Request) -> bool:
        path = request.target.partition(b"?")[0]
        if path != b"/ui" and not path.startswith(b"/ui/"):
            return screen(self._admin, request)
        for prefix, handler in ((b"/ui/api", self._admin), (b"/ui/call", self._ingress)):
            if path.startswith(prefix + b"/") and not _is_foreign(request):
                return screen(handler, _forwarded(request, prefix))
        return False

    def _forward(self, handler: Handler, prefix: bytes, request: Request, responder: Responder) -> None:
        if _is_foreign(request):
            responder.respond(403, _PRIVATE_HEADERS, _message("cross-origin requests are not allowed"))
            return
        handler(_forwarded(request, prefix), responder)

    # ------------------------------------------------------------ signing in

    def _session(self, request: Request, responder: Responder) -> None:
        if _is_foreign(request):
            responder.respond(403, _PRIVATE_HEADERS, _message("cross-origin sign-in is not allowed"))
        elif request.method == b"GET":
            responder.respond(200, _PRIVATE_HEADERS, self._describe_session(_cookie(request)))
        elif request.method == b"DELETE":
            responder.respond(204, self._set_cookie(request, b"", 0))
        elif request.method == b"POST":
            self._sign_in(request, responder)
        else:
            responder.respond(
                405, _PRIVATE_HEADERS + b"allow: GET, POST, DELETE\r\n", _message("use GET, POST or DELETE")
            )

    def _sign_in(self, request: Request, responder: Responder) -> None:
        if self._tokens is None:
            responder.respond(200, _PRIVATE_HEADERS, self._describe_session(b""))
            return
        token = request.body.strip()
        found = self._tokens.find(_bearer(token)) if len(token) <= TOKEN_BYTES_MAX else None
        if found is None:
            responder.respond(401, _PRIVATE_HEADERS, _message("unknown token; create one with `holdfast token`"))
        elif found[1].has_expired:
            reason = f"{Refusal.EXPIRED.value[1]} (it was valid until {found[1].expires:%Y-%m-%d %H:%M %Z})"
            responder.respond(401, _PRIVATE_HEADERS, _message(reason))
        else:
            headers = _PRIVATE_HEADERS + self._set_cookie(request, token, COOKIE_SECONDS)
            responder.respond(200, headers, self._describe_session(token))

    def _describe_session(self, token: bytes) -> bytes:
        """Describe whether the node requires a token, and what ``token`` permits."""
        permits: Iterable[Permission] = Permission if self._tokens is None else ()
        caller, role = ANYONE, None
        found = None if self._tokens is None else self._tokens.find(_bearer(token))
        if found is not None and not found[1].has_expired:
            name, entry = found
            caller, role, permits = entry.caller(name), entry.role, ROLES[entry.role]
        session = {
            "needed": self._tokens is not None,
            "permits": sorted(each.name.lower() for each in permits),
            "name": None if role is None else caller.name,
            "role": role,
            "services": caller.services,
            "namespaces": self._offered_namespaces(caller) if permits else [],
            "must_choose_namespace": len(caller.namespaces or ()) > 1,
            "cluster": caller.reaches_cluster,
            "payloads": caller.payloads,
            "grpc_port": self._grpc_port(),
        }
        return json.dumps(session).encode()

    def _offered_namespaces(self, caller: Caller) -> list[str]:
        return [display_name(each) for each in caller.namespaces or (DEFAULT, *sorted(self._namespaces()))]

    def _set_cookie(self, request: Request, token: bytes, seconds: int) -> bytes:
        """Without a Path, browsers confine the cookie to the directory of the request's URL, which ends in /ui."""
        is_https = self._secure or request.headers.get(b"origin", b"").startswith(b"https://")
        secure = b"; Secure" if is_https else b""
        return b"set-cookie: %b=%b; Max-Age=%d; HttpOnly; SameSite=Strict%b\r\n" % (COOKIE, token, seconds, secure)


def _is_foreign(request: Request) -> bool:
    """Return whether a page of another origin sent the request."""
    if UI_HEADER in request.headers and b"sec-fetch-site" not in request.headers:
        return False
    return is_cross_origin(request)


def _forwarded(request: Request, prefix: bytes) -> Request:
    """Turn a request of the pages into that of a program: without ``prefix``, and with an Authorization header."""
    headers = request.headers
    if token := _cookie(request):
        headers[b"authorization"] = b"Bearer " + token
    path, mark, query = request.target.removeprefix(prefix).partition(b"?")
    if headers.pop(UI_HEADER, None) is not None:
        path = path.replace(b"~", b"%")
    headers.pop(b"cookie", None)
    headers.pop(b"origin", None)
    request.target = path + mark + query
    return request


def _cookie(request: Request) -> bytes:
    """Return the token in the Cookie header, or empty bytes if it has none.

    `http.cookies` would drop it if another application on the same host has set a cookie with an unusual value.
    """
    for pair in request.headers.get(b"cookie", b"").split(b";"):
        name, _, value = pair.strip().partition(b"=")
        if name == COOKIE:
            return value
    return b""


def _bearer(token: bytes) -> str:
    return f"Bearer {token.decode('latin-1')}"


def _message(text: str) -> bytes:
    return json.dumps({"message": text}).encode()
