"""Serves /ui on the admin port: public static files, and the node's interfaces for signed-in users.

::

    /ui/…            the pages
    /ui/manual/….json    a page of the manual
    /ui/session, /ui/sign-on    see `sign_in`
    /ui/api/…        the REST interface     ┐ authenticated by the session in the cookie,
    /ui/call/…       POST to the ingress    ┘ and refused for cross-origin requests

Scripts cannot read the cookie, and browsers send it only from these pages and only to paths below /ui.

A proxy may serve the pages under any path and host name, without telling the node. So no response contains an absolute
path: redirects and the links in index.html are relative, and the cookie has the browser's default path.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
from collections.abc import Callable
from pathlib import Path

import msgspec

from holdfast_cluster.admin.ui import manual
from holdfast_cluster.admin.ui.sign_in import PRIVATE_HEADERS, SESSION_PATH, SIGN_ON_PATH, SignIn, message
from holdfast_cluster.core.http.message import Request, Responder, Screening, is_cross_origin, screen
from holdfast_cluster.core.security.tokens import Access
from holdfast_cluster.core.troubles.restarts import NOT_RESTARTED

DIRECTORY = Path(__file__).parent / "static"
INDEX = "index.html"
RESTARTS_NAME = "restarts.js"
RESTARTS_SCRIPT = f"export const NOT_RESTARTED = {json.dumps(NOT_RESTARTED)};\n"
"""A module that the node generates, so that the pages select as its remedies do."""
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

    def __init__(self) -> None:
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
                for path in DIRECTORY.iterdir()
                if path.suffix in TYPES
            } | {RESTARTS_NAME: _page_file(RESTARTS_SCRIPT.encode(), TYPES[".js"])}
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
_MANUAL_PAGE = re.compile(rb"/ui/manual/(.+)\.json")


class Pages(Screening):
    """Handles requests for /ui, and passes all others to the admin handler."""

    def __init__(self, admin: Handler, ingress: Handler, sign_in: SignIn) -> None:
        """``admin`` and ``ingress`` check permissions themselves."""
        self._admin = admin
        self._ingress = ingress
        self._sign_in = sign_in
        self._files = PageFiles()

    def __call__(self, request: Request, responder: Responder) -> None:
        path = request.target.partition(b"?")[0]
        if path == b"/" and b"text/html" in request.headers.get(b"accept", b""):
            responder.respond(302, b"location: ui/\r\n")
        elif path != b"/ui" and not path.startswith(b"/ui/"):
            self._admin(request, responder)
        elif path == b"/ui":
            responder.respond(302, b"location: ui/\r\n")  # Relative URLs need the trailing slash.
        elif path in (SESSION_PATH, SIGN_ON_PATH) and _is_foreign(request):
            responder.respond(403, PRIVATE_HEADERS, message("cross-origin sign-in is not allowed"))
        elif path in (SESSION_PATH, SIGN_ON_PATH):
            self._sign_in.serve(path, request, responder)
        elif path.startswith(b"/ui/api/"):
            self._forward(self._admin, b"/ui/api", request, responder)
        elif path.startswith(b"/ui/call/") and request.method != b"POST":  # A link must not run a handler.
            responder.respond(405, PRIVATE_HEADERS + b"allow: POST\r\n", message("use POST to call a handler"))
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
                return screen(handler, _forwarded(request, prefix, self._sign_in.access(request)))
        return False

    def _forward(self, handler: Handler, prefix: bytes, request: Request, responder: Responder) -> None:
        if _is_foreign(request):
            responder.respond(403, PRIVATE_HEADERS, message("cross-origin requests are not allowed"))
            return
        handler(_forwarded(request, prefix, self._sign_in.access(request)), responder)


def _is_foreign(request: Request) -> bool:
    """Return whether a page of another origin sent the request."""
    if UI_HEADER in request.headers and b"sec-fetch-site" not in request.headers:
        return False
    return is_cross_origin(request)


def _forwarded(request: Request, prefix: bytes, access: Access | None) -> Request:
    """Turn a request of the pages into that of a program: without ``prefix``, and with the access of its session."""
    headers, request.caller = request.headers, access
    path, mark, query = request.target.removeprefix(prefix).partition(b"?")
    if headers.pop(UI_HEADER, None) is not None:
        path = path.replace(b"~", b"%")
    headers.pop(b"cookie", None)
    headers.pop(b"origin", None)
    request.target = path + mark + query
    return request
