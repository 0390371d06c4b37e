"""Checks the tokens of HTTP and gRPC requests, and determines their namespace. Without tokens it does only the latter.

A guard checks the permission of the token's role. It refuses a token that is limited to services or namespaces, unless
the handler has declared that it checks them itself; such a handler gets the `Caller` from `http_caller` or
`grpc_caller`.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextvars import ContextVar
from typing import Any

import grpc
import grpc.aio

from holdfast_cluster.core.http.message import (
    ANONYMOUS_BODY_BYTES_MAX,
    INTERNAL_ERROR,
    Refused,
    Request,
    Responder,
    Screening,
    loggable,
    screen,
)
from holdfast_cluster.core.http.server_state import Handler
from holdfast_cluster.core.security.caller import ANYONE, Caller, ForbiddenNamespace
from holdfast_cluster.core.security.denials import Denial
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.tokens import NEEDS_PROVIDER, Access, Credential, Refusal, Tokens
from holdfast_proto.names.namespaces import METHOD_SUFFIX, NAMESPACE_HEADER, BadNamespace

logger = logging.getLogger(__name__)

SIGN_ON_METADATA = "holdfast-sign-on-bin"
"""The trailing gRPC metadata that tells a client whose token is not accepted where to get one."""
LOGIN_METADATA = "holdfast-login"
"""Marks the gRPC calls with which `holdfast login` asks where to sign in, and then presents the new token."""
OPERATOR_METADATA = "x-holdfast-operator"
"""With this gRPC metadata, Attach and Signal reach private invocations, and need an operator's token."""

_NAMESPACE_HEADER = NAMESPACE_HEADER.encode()

LOOK_UPS_BY_ID = frozenset(
    {"GetInvocation", "GetStream", "ExplainInvocation", "ListCalls", "GetJob", "ListJobItems", "GetDeployment"}
)
"""The admin operations that read what the ``id`` of their request names, in whichever namespace that is."""
_OVERVIEW_METHODS = frozenset(
    f"/holdfast.admin.v1.Admin/{name}"
    for name in ("GetStatus", "ListTroubles", "ListAuditRecords", "ListNamespaces", *LOOK_UPS_BY_ID)
)
_OVERVIEW_ROUTE = re.compile(
    rb"(/v\d+)?/((troubles|audit|namespaces)(\?|$)|invocations/inv_|jobs/job_|deployments/dp_)"
)
"""These cover all namespaces of a token, so one that has several need not choose; see `Caller.moved_to`."""

Needed = Permission | Callable[[Request], Permission]


def guard_http(
    handler: Handler, tokens: Tokens | None, needed: Needed, *open_paths: bytes, checks_services: bool = False
) -> Handler:
    """Wrap a handler with the token check. OPTIONS requests need no token, nor do ``open_paths`` with any query."""
    if tokens is None:
        return _OpenGuard(handler)
    return _HttpGuard(handler, tokens, needed, open_paths, checks_services)


def http_caller(request: Request) -> Caller:
    return request.caller if isinstance(request.caller, Caller) else ANYONE


def route_of(request: Request) -> str:
    """Describe a request for a `Denial`."""
    return (request.method + b" " + loggable(request.target)).decode("latin-1")


def named_namespace(request: Request) -> str | None:
    named = request.headers.get(_NAMESPACE_HEADER)
    return None if named is None else named.decode("latin-1")


_responding: set[asyncio.Task[None]] = set()
"""The event loop has only weak references to its tasks."""


def respond_later(responding: Coroutine[Any, Any, None], responder: Responder) -> asyncio.Task[None]:
    """Run a coroutine that answers a request, and answer with 500 if it fails."""

    def finish(task: asyncio.Task[None]) -> None:
        _responding.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("a request failed", exc_info=error)
            responder.refuse(500, INTERNAL_ERROR)

    task = asyncio.create_task(responding)
    _responding.add(task)
    task.add_done_callback(finish)
    return task


def _credential(request: Request) -> Credential:
    if isinstance(request.caller, Access | Refusal):
        return request.caller
    raw = request.headers.get(b"authorization")
    return None if raw is None else raw.decode("latin-1")


def _is_overview(request: Request) -> bool:
    return request.method == b"GET" and _OVERVIEW_ROUTE.match(request.target) is not None


def _in_namespace(caller: Caller, request: Request) -> Caller:
    """Apply the request's namespace header, and remove it so that handlers don't see it. Raises Refused."""
    named = request.headers.pop(_NAMESPACE_HEADER, None)
    if named is None and _is_overview(request):
        return caller
    try:
        return caller.choose(None if named is None else named.decode("latin-1"))
    except BadNamespace as error:
        raise Refused(400, str(error)) from None
    except ForbiddenNamespace as error:
        raise Refused(403, str(error)) from None


class _OpenGuard(Screening):
    """The guard of a node without tokens, where a request may name any namespace."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    def screen(self, request: Request) -> bool:
        return screen(self._handler, request)

    def __call__(self, request: Request, responder: Responder) -> None:
        if _NAMESPACE_HEADER in request.headers:
            try:
                request.caller = _in_namespace(ANYONE, request)
            except Refused as refused:
                responder.refuse(refused.status, refused.message)
                return
        self._handler(request, responder)


class _HttpGuard(Screening):
    def __init__(
        self, handler: Handler, tokens: Tokens, needed: Needed, open_paths: tuple[bytes, ...], checks_services: bool
    ) -> None:
        self._checks_services = checks_services
        self._handler = handler
        self._tokens = tokens
        self._needed = needed
        self._open_paths = open_paths

    def screen(self, request: Request) -> bool:
        if (lacking := self._lacking(request)) is None:
            return self._authorize(request)
        if lacking is Refusal.USERINFO_UNAVAILABLE:  # The provider has signed the token.
            return True
        length = request.headers.get(b"content-length", b"")
        if length.isdigit() and len(length) < 10 and int(length) <= ANONYMOUS_BODY_BYTES_MAX:
            return False
        raise Refused(*Refusal.KEYS_UNAVAILABLE.value)  # No large body is read for a token that may be forged.

    def __call__(self, request: Request, responder: Responder) -> None:
        if self._lacking(request) is not None:
            responder.on_disconnect = respond_later(self._handle_completed(request, responder), responder).cancel
        else:
            self._handle(request, responder)

    def _lacking(self, request: Request) -> Refusal | None:
        """Return the refusal of a request whose token can't be checked without asking the provider."""
        found = None if self._tokens.sign_on is None else self._tokens.authenticate(_credential(request))
        return found if isinstance(found, Refusal) and found in NEEDS_PROVIDER else None

    async def _handle_completed(self, request: Request, responder: Responder) -> None:
        if isinstance(found := await self._tokens.complete(_credential(request)), Refusal):
            request.caller = found
        responder.on_disconnect = None
        self._handle(request, responder)

    def _handle(self, request: Request, responder: Responder) -> None:
        try:
            self._authorize(request)
        except Refused as refused:
            responder.refuse(refused.status, refused.message)
        else:
            self._handler(request, responder)

    def _authorize(self, request: Request) -> bool:
        """Check the request's token and return True, or return False if it needs none. Raises Refused."""
        if request.method == b"OPTIONS" or request.target.partition(b"?")[0] in self._open_paths:
            return False
        tokens, needed = self._tokens, self._needed
        given, named = _credential(request), named_namespace(request)
        # The header is removed, because the remaining ones are stored with the invocation and shown to its handler.
        request.headers.pop(b"authorization", None)
        permission = needed if isinstance(needed, Permission) else needed(request)
        is_overview = _is_overview(request)
        caller = tokens.admit(given, permission, named, is_overview=is_overview)
        if isinstance(caller, Refusal):
            tokens.report(given, named, route_of(request), caller.message(permission))
            raise Refused(caller.value[0], tokens.explain(given).told(caller.message(permission)))
        try:
            if not self._checks_services and not caller.reaches_cluster:
                raise Refused(403, caller.needs_cluster("this route"))
            request.caller = _in_namespace(caller, request)
        except Refused as refused:
            if refused.status == 403:
                tokens.deny(Denial(caller, route_of(request), refused.message))
            raise
        if isinstance(given, Access):  # The fast path could not repeat the check that has produced it.
            request.head = None
        if request.head is not None:  # A cached head includes the token, which may later expire or be changed.
            request.head.is_allowed = lambda: tokens.peek(given, permission, named, is_overview=is_overview) is caller
        return True


STREAM_REFUSAL_SECONDS = 1.0
"""Delay before a request stream is refused. A client that is about to write its first message would otherwise report
that writing failed, instead of why."""
_STATUS = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    503: grpc.StatusCode.UNAVAILABLE,
}
METHOD_KINDS: dict[tuple[bool, bool], Callable[..., Any]] = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, False): grpc.stream_unary_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}
"""gRPC's handler factories, by whether the request and the response are streams."""


_HEALTH_PREFIX = "/grpc.health.v1.Health/"
_REFLECTION_PREFIX = "/grpc.reflection."
_CALLER = ContextVar("caller", default=ANYONE)
"""gRPC runs the interceptors and the handler of a call in one context of their own."""
_IS_TOKEN_UNCHANGED = ContextVar[Callable[[], bool]]("is_token_unchanged", default=lambda: True)


def grpc_caller() -> Caller:
    """Return the sender of the gRPC call whose handler is running."""
    return _CALLER.get()


def is_grpc_token_unchanged() -> bool:
    """Return whether the token of the running gRPC call still gives the rights that it gave when the call began."""
    return _IS_TOKEN_UNCHANGED.get()()


def _follow_login(tokens: Tokens, given: Credential) -> bool:
    """Return whether a call of `holdfast login` goes as it should, so that it is no denial. Announce a sign-in."""
    if isinstance(access := tokens.authenticate(given), Access) and not access.entry.has_expired:
        tokens.signed_in.notify(access.caller, "holdfast login")
        return True
    return given is None


class GrpcGuard(grpc.aio.ServerInterceptor):
    """Checks the token of each gRPC call. A stream is checked when it starts; see `is_grpc_token_unchanged`."""

    def __init__(
        self, tokens: Tokens | None, permissions: Mapping[str, Permission], checks_services: Collection[str] = ()
    ) -> None:
        """Both ``permissions`` and ``checks_services`` name a method by its path, ``/package.Service/Method``."""
        self._checks_services = checks_services
        self._tokens = tokens
        self._permissions = permissions

    def permission_for(self, path: str) -> Permission | None:
        """Return what a method requires, or None if it needs no token. An undeclared method is for admins only."""
        if path.startswith(_HEALTH_PREFIX):
            return None
        if path.startswith(_REFLECTION_PREFIX):
            return Permission.DESCRIBE
        return self._permissions.get(path, Permission.ADMINISTER)

    def _challenge(self, verdict: Caller | Refusal) -> tuple[tuple[str, bytes], ...]:
        sign_on = None if self._tokens is None else self._tokens.sign_on
        is_accepted = isinstance(verdict, Caller) or verdict in (Refusal.FORBIDDEN, Refusal.NO_NAMESPACE)
        return () if sign_on is None or is_accepted else ((SIGN_ON_METADATA, sign_on.challenge()),)

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        path = details.method.removesuffix(METHOD_SUFFIX)
        handler, needed = await continuation(details), self.permission_for(path)
        if handler is None or needed is None:
            return handler
        metadata = details.invocation_metadata
        named = [str(value) for name, value in metadata if name == NAMESPACE_HEADER]
        if self._tokens is None and not named:
            return handler
        if needed in (Permission.CALL, Permission.SEND) and any(name == OPERATOR_METADATA for name, _ in metadata):
            needed = Permission.OPERATE
        given = next((value for name, value in metadata if name == "authorization" and isinstance(value, str)), None)
        namespace = ",".join(named) if named else None
        is_overview = needed is Permission.DESCRIBE or path in _OVERVIEW_METHODS
        caller: Caller | Refusal = ANYONE
        is_login = False
        if self._tokens is not None:
            completed = given if self._tokens.sign_on is None else await self._tokens.complete(given)
            if needed is Permission.DESCRIBE and any(name == LOGIN_METADATA for name, _ in metadata):
                is_login = _follow_login(self._tokens, completed)
            check = self._tokens.peek if is_login else self._tokens.admit
            caller = check(completed, needed, namespace, is_overview=is_overview)
            peek = self._tokens.peek
            _IS_TOKEN_UNCHANGED.set(lambda: peek(given, needed, namespace, is_overview=is_overview) == caller)
        if isinstance(caller, Refusal):
            status, message = _STATUS[caller.value[0]], caller.message(needed)
        elif needed is Permission.DESCRIBE:
            return handler
        elif caller.reaches_cluster or path in self._checks_services:
            try:
                chosen = caller if namespace is None and is_overview else caller.choose(namespace)
                if chosen.namespace and path not in self._checks_services:
                    raise BadNamespace(chosen.needs_no_namespace(path.rpartition(".")[2]))
                _CALLER.set(chosen)
                return handler
            except BadNamespace as error:
                status, message = grpc.StatusCode.INVALID_ARGUMENT, str(error)
            except ForbiddenNamespace as error:
                status, message = grpc.StatusCode.PERMISSION_DENIED, str(error)
        else:
            status = grpc.StatusCode.PERMISSION_DENIED
            message = caller.needs_cluster(path.rpartition(".")[2])
        if self._tokens is not None and status is not grpc.StatusCode.INVALID_ARGUMENT and not is_login:
            if isinstance(caller, Refusal):
                self._tokens.report(given, namespace, path.rpartition(".")[2], message)
                message = self._tokens.explain(given).told(message)
            else:
                self._tokens.deny(Denial(caller, path.rpartition(".")[2], message))

        async def refuse(asked: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            if handler.request_streaming:
                await asyncio.sleep(STREAM_REFUSAL_SECONDS)
            await context.abort(status, message, self._challenge(caller))

        # Always a streaming handler, because gRPC receives the whole message before it calls a unary one.
        return METHOD_KINDS[True, handler.response_streaming](refuse)
