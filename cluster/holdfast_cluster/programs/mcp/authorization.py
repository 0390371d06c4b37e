"""Identifies the HTTP clients of the gateway, which with a sign-on provider is an OAuth resource server.

A refusal points to the gateway's metadata (RFC 9728), which names the provider. The client asks that for a token whose
audience is the gateway's URL (RFC 8707). So the nodes refuse such a token, and the gateway refuses theirs.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, PlainTextResponse, Response

from holdfast_cluster.core.security.caller import ANYONE, Caller, ForbiddenNamespace
from holdfast_cluster.core.security.denials import Denial, DenialLimiter
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import Refusal, Tokens
from holdfast_proto.names.namespaces import NAMESPACE_HEADER, BadNamespace

if TYPE_CHECKING:
    from holdfast_cluster.core.security.sign_on.provider import Provider

logger = logging.getLogger(__name__)

METADATA_PATH = "/.well-known/oauth-protected-resource"
REASON_CHARACTERS_MAX = 1_000
_WHAT = "MCP"


class ProtectedResource:
    def __init__(self, url: str, provider: Provider) -> None:
        """``url`` is the one that clients are given."""
        self.provider = provider
        self._url = url
        parts = urlsplit(url)
        own_path = METADATA_PATH + ("" if parts.path == "/" else parts.path)
        self.metadata_paths = (own_path, METADATA_PATH)
        self._metadata_url = f"{parts.scheme}://{parts.netloc}{own_path}"

    def metadata(self) -> Response:
        settings = self.provider.settings
        document = {
            "resource": self._url,
            "authorization_servers": [settings.issuer],
            "bearer_methods_supported": ["header"],
            **({"scopes_supported": settings.scopes} if settings.scopes else {}),
        }
        return JSONResponse(document)

    def challenge(self, error: str | None) -> str:
        scope = " ".join(self.provider.settings.scopes)
        fields = {"error": error, "resource_metadata": self._metadata_url, "scope": scope}
        return "Bearer " + ", ".join(f'{name}="{value}"' for name, value in fields.items() if value)


class Authorizer:
    def __init__(self, tokens: Tokens | None, resource: ProtectedResource | None, namespace: str | None) -> None:
        """``namespace`` is the only one that the gateway serves, as users write it. With None, callers choose."""
        self._tokens = tokens
        self._resource = resource
        self._namespace = namespace
        if tokens is not None:
            tokens.denied.subscribe(DenialLimiter(_log_denial).report)

    async def identify(self, headers: Headers, in_url: str | None = None) -> Caller | Response:
        """Return a request's caller, in its namespace, or the refusal. ``in_url`` is the namespace of its path."""
        given, named = headers.get("authorization"), headers.get(NAMESPACE_HEADER, in_url or self._namespace)
        if in_url not in (None, named):
            return PlainTextResponse(f"the URL and the header {NAMESPACE_HEADER} name different namespaces", 400)
        caller = ANYONE
        if self._tokens is not None:
            # As for an overview, a user who may call in only one of their namespaces need not name it.
            found = await self._tokens.admit_waiting(given, Permission.CALL, named, is_overview=True)
            if isinstance(found, Refusal):
                if found is not Refusal.UNKNOWN:  # Every assistant starts without a token.
                    self._tokens.report(given, named, _WHAT, found.message(Permission.CALL))
                status, message = found.value[0], self._tokens.explain(given).told(found.value[1])
                return PlainTextResponse(message, status, self._challenge(status, has_token=given is not None))
            caller = found
        if named != self._namespace and (self._namespace is not None or self._tokens is None):
            return self._forbid(caller, "this gateway serves only its own namespace")
        try:
            return caller.choose(named)
        except ForbiddenNamespace as error:
            return self._forbid(caller, str(error))
        except BadNamespace as error:
            advice = ", or add /NAMESPACE to the gateway's URL" if named is None else ""
            return PlainTextResponse(f"{error}{advice}", 400)

    def _forbid(self, caller: Caller, reason: str) -> Response:
        if self._tokens is not None:
            self._tokens.deny(Denial(caller, _WHAT, reason))
        return PlainTextResponse(reason, 403)

    def _challenge(self, status: int, *, has_token: bool) -> dict[str, str]:
        errors = {401: "invalid_token" if has_token else None, 403: "insufficient_scope"}
        if self._resource is not None and status in errors:
            return {"www-authenticate": self._resource.challenge(errors[status])}
        return {"www-authenticate": "Bearer"} if status == 401 else {}


def _log_denial(denial: Denial) -> None:
    """The request reaches no node, so this line is its only record."""
    logger.warning("%s was denied %r: %r", denial.caller.audit_name, denial.what, denial.reason[:REASON_CHARACTERS_MAX])
