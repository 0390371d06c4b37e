"""Issues and checks the short-lived URLs with which a browser reads one invocation's stream.

A browser's EventSource can't send a token, and must not know the app's. So the app, which has one, requests a URL and
hands it to the page. `holdfast_cluster.core.security.stream_signature` describes the URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import ceil
from urllib.parse import parse_qsl

import msgspec

from holdfast_cluster.core.ingress.ingress import Ingress
from holdfast_cluster.core.ingress.requests import IngressRequest
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.routing.ingress_error import RETRY_SECONDS, IngressError, bad_request
from holdfast_cluster.core.routing.messages import Answer, Want
from holdfast_cluster.core.security.caller import Caller, ForbiddenNamespace
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.stream_signature import Signature
from holdfast_cluster.core.security.tokens import Refusal, Tokens
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import DEFAULT_NAME, NAMESPACE_HEADER, BadNamespace
from holdfast_proto.notation.quantity import format_duration

STREAM_PATH = "/holdfast/stream/"
NAMESPACE_PARAMETER = NAMESPACE_HEADER
"""An EventSource can't send a header either, so a stream's URL names its namespace."""
LIFETIME_MS_DEFAULT = 15 * 60_000
LIFETIME_MS_MIN = 1_000
LIFETIME_MS_MAX = 24 * 3_600_000
"""A URL ends up in browsers' histories and in proxies' logs, so it must not be valid for long."""


class StreamUrl(msgspec.Struct, frozen=True):
    url: str
    path: str
    """The path and the query of ``url``."""
    expires_ms: int
    """0 on a node without tokens, where the URL has no signature and does not expire."""


class Signer(msgspec.Struct, frozen=True):
    tokens: Tokens
    key: Callable[[], Awaitable[bytes]]
    """Returns the key that all nodes share. Raises AdminError."""


class StreamUrls:
    def __init__(
        self,
        ingress: Ingress,
        base_url: Callable[[], str] = lambda: "http://localhost:8080",
        signer: Signer | None = None,
    ) -> None:
        """``base_url`` returns the URL of this node's HTTP ingress. ``signer`` is None on a node without tokens."""
        self._ingress = ingress
        self._base_url = base_url
        self._signer = signer

    async def issue(self, invocation_id: bytes, lifetime_ms: int | None, caller: Caller) -> StreamUrl:
        """Return a URL for a stream that ``caller`` may read itself. Raises IngressError."""
        lifetime_ms = LIFETIME_MS_DEFAULT if lifetime_ms is None else lifetime_ms
        if not LIFETIME_MS_MIN <= lifetime_ms <= LIFETIME_MS_MAX:
            allowed = f"{format_duration(LIFETIME_MS_MIN)} to {format_duration(LIFETIME_MS_MAX)}"
            raise bad_request(f"expires_in must be from {allowed}, got {format_duration(lifetime_ms)}")
        await self._check_readable(invocation_id, caller)
        path, expires_s = STREAM_PATH + encode_invocation_id(invocation_id), 0
        if self._signer is not None:
            key = await _key(self._signer)
            access = self._signer.tokens.resolve(caller.reference)
            if access is None:  # It was revoked during this request.
                raise IngressError(*Refusal.UNKNOWN.value)
            entry = access.entry
            expires_s = ceil((self._ingress.clock_ms() + lifetime_ms) / 1000)
            if entry.expires is not None:
                expires_s = min(expires_s, int(entry.expires.timestamp()))
            path += "?" + Signature.create(key, invocation_id, expires_s, caller.reference, entry).query()
        if caller.namespace:
            path += f"{'&' if '?' in path else '?'}{NAMESPACE_PARAMETER}={caller.namespace}"
        return StreamUrl(self._base_url().removesuffix("/") + path, path, expires_s * 1000)

    async def verify(self, invocation_id: bytes, query: bytes) -> Caller:
        """Return the caller that requested a URL, with its present restrictions. Raises IngressError 401 or 503."""
        assert self._signer is not None, "only a node with tokens looks for signatures"
        invalid = IngressError(401, "the signature of this URL is not valid, or its token was revoked")
        signature = Signature.parse(query)
        if signature is None:
            raise invalid
        key = await _key(self._signer)
        access = self._signer.tokens.resolve(signature.token_name)
        if access is None or not signature.is_authentic(key, invocation_id, access.entry):
            raise invalid
        caller = access.select(Permission.CALL, _named_in(query, DEFAULT_NAME))
        if signature.expires_s * 1000 <= self._ingress.clock_ms() or access.entry.has_expired:
            raise IngressError(401, "this URL has expired: ask the app for a new one")
        if isinstance(caller, Refusal):
            raise invalid
        return in_namespace_of_url(caller, query, default=DEFAULT_NAME)

    async def _check_readable(self, invocation_id: bytes, caller: Caller) -> None:
        """Raise IngressError unless the invocation exists, is public, and belongs to one of the caller's services."""
        request = _Existence(self._ingress)
        self._ingress.attach(request, invocation_id, Want.EXISTENCE, caller=caller)
        try:
            await request.future
        finally:
            if not request.settled:
                request.abandon()


def in_namespace_of_url(caller: Caller, query: bytes, default: str | None = None) -> Caller:
    """Return the reader of a stream whose URL has this query. Raises IngressError 400 or 403."""
    named = _named_in(query, default)
    try:
        return caller if named is None else caller.choose(named)
    except BadNamespace as error:
        raise bad_request(str(error)) from None
    except ForbiddenNamespace as error:
        raise IngressError(403, str(error)) from None


def _named_in(query: bytes, default: str | None) -> str | None:
    return dict(parse_qsl(query.decode("latin-1"), keep_blank_values=True)).get(NAMESPACE_PARAMETER, default)


async def _key(signer: Signer) -> bytes:
    try:
        return await signer.key()
    except AdminError as error:
        message = f"this node can't get the key that signs URLs: {error.message}"
        raise IngressError(503, message, retry_after_seconds=RETRY_SECONDS) from error


class _Existence(IngressRequest):
    def __init__(self, ingress: Ingress) -> None:
        super().__init__(ingress.requests)
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def on_answer(self, answer: Answer) -> None:
        if not self.future.done():
            self.future.set_result(None)

    def on_refused(self, error: IngressError) -> None:
        if not self.future.done():
            self.future.set_exception(error)
