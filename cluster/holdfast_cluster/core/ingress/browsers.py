"""The two handlers in front of the HTTP ingress that concern browsers. Each is installed only if settings call for it.

::

    request ──▶ AllowedOrigins ──▶ SignedStreams ──▶ the guard, which needs a token ──▶ IngressHttp
                                        └──────── a signed URL needs none ──────────────▶┘
"""

from __future__ import annotations

from collections.abc import Collection

from holdfast_cluster.core.http.message import (
    ERROR_FROM_INGRESS,
    JSON_TYPE,
    Request,
    Responder,
    Screening,
    error_body,
    is_cross_origin,
    screen,
)
from holdfast_cluster.core.http.server_state import Handler
from holdfast_cluster.core.ingress.http_api import IngressHttp, OriginResponder
from holdfast_cluster.core.ingress.stream_urls import STREAM_PATH
from holdfast_cluster.core.security.stream_signature import SIGNATURE_PARAMETER

_STREAM_PATH = STREAM_PATH.encode()


class AllowedOrigins(Screening):
    """Refuses the requests of web pages from other origins than the given ones.

    Omitting the CORS headers would not suffice: it hides the response, but a form or a link would still run a handler.
    """

    def __init__(self, handler: Handler, origins: Collection[str]) -> None:
        self._handler = handler
        self._origins = frozenset(origin.encode() for origin in origins)

    def screen(self, request: Request) -> bool:
        return not self._is_refused(request) and screen(self._handler, request)

    def __call__(self, request: Request, responder: Responder) -> None:
        origin = request.headers.get(b"origin")
        if self._is_refused(request):
            sender = "a link or page of another site" if origin is None else origin[:200].decode("latin-1")
            message = f"{sender} is not among the origins that may use this ingress (ingress.allowed_origins)"
            responder.respond(403, JSON_TYPE + ERROR_FROM_INGRESS + b"vary: origin\r\n", error_body(403, message))
        else:
            self._handler(request, responder if origin is None else OriginResponder(responder, origin))

    def _is_refused(self, request: Request) -> bool:
        return is_cross_origin(request) and request.headers.get(b"origin") not in self._origins


class SignedStreams(Screening):
    """Passes the requests for signed URLs to the ingress, which verifies them, and all others to the guard."""

    def __init__(self, guarded: Handler, ingress: IngressHttp) -> None:
        self._guarded = guarded
        self._ingress = ingress

    def screen(self, request: Request) -> bool:
        return not _is_signed(request) and screen(self._guarded, request)

    def __call__(self, request: Request, responder: Responder) -> None:
        if _is_signed(request):
            self._ingress.serve_signed(request, responder)
        else:
            self._guarded(request, responder)


def _is_signed(request: Request) -> bool:
    target = request.target
    return target.startswith(_STREAM_PATH) and request.method == b"GET" and SIGNATURE_PARAMETER in target
