"""The HTTP ingress: it converts requests into calls and their results into responses. `routes` defines the paths.

::

    200  the result, with x-restate-id and the content type that the handler declares
    202  {"invocationId": ..., "status": "Accepted" | "PreviouslyAccepted", "executionTime": ...} for a send
    4xx, 5xx  {"code": ..., "message": ..., "source": "ingress" | "invocation"}; `ingress_error` lists the codes

The source shows what failed: the ingress (nothing was started, unless x-restate-id names an invocation) or the handler.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from email.utils import formatdate
from functools import partial
from typing import assert_never

import msgspec

from holdfast_cluster.core.http.message import (
    ANY_ORIGIN,
    CORS,
    ERROR_HEADERS,
    INTERNAL_ERROR,
    JSON_TYPE,
    RESTATE_PATHS,
    Request,
    Responder,
    error_body,
)
from holdfast_cluster.core.ingress import routes
from holdfast_cluster.core.ingress.ingress import Callee, Ingress, parse_invocation_id
from holdfast_cluster.core.ingress.payloads import (
    InputHeaders,
    are_plain,
    as_json,
    check_no_input,
    check_types,
    encode_header,
    is_plain,
    signal_value,
)
from holdfast_cluster.core.ingress.publishing import Event, PublishRequest
from holdfast_cluster.core.ingress.requests import CallRequest, IngressRequest, SendRequest, SignalRequest
from holdfast_cluster.core.ingress.stream_reading import ENDED, EventStream
from holdfast_cluster.core.ingress.stream_urls import StreamUrls, in_namespace_of_url
from holdfast_cluster.core.routing.ingress_error import IngressError, Unregistered, bad_request
from holdfast_cluster.core.routing.messages import Accepted, Answer, Want
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.guards import http_caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.flow_rules import LIMIT_KEY_HEADER, SCOPE_HEADER
from holdfast_partition_processor.model.command import Failure, Invoke
from holdfast_partition_processor.model.features import scope
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_proto.features.events import Receipt
from holdfast_proto.features.workflow_messages import START_HEADER
from holdfast_proto.names.identifiers import encode_invocation_id, invocation_id_bytes
from holdfast_proto.names.namespaces import DEFAULT, NAMESPACE_HEADER, local_name, qualify
from holdfast_proto.notation.text import Unreadable, json_bytes

logger = logging.getLogger(__name__)

PLANS_MAX = 10_000
"""Maximum number of cached plans; the cache is cleared when it is full, or when a deployment changes."""
PREFLIGHT = (
    CORS + b"access-control-allow-methods: GET, POST, OPTIONS\r\n"
    b"access-control-allow-headers: *, authorization\r\n"  # browsers don't include it in the wildcard
    b"access-control-max-age: 86400\r\n"
)
ERROR_FROM_INVOCATION = JSON_TYPE + b"x-restate-error-source: invocation\r\n" + CORS
ACCEPTED = JSON_TYPE + CORS
_NAMESPACE_IN_QUERY = re.compile(b"[?&]%b=" % NAMESPACE_HEADER.encode())

WANTS = {
    routes.FindMode.ATTACH: Want.RESULT,
    routes.FindMode.OUTPUT: Want.RESULT_NOW,
    routes.FindMode.STATUS: Want.EXISTENCE,
    routes.FindMode.LOOKUP: Want.EXISTENCE,
}


class Plan(msgspec.Struct, frozen=True):
    """A parsed and resolved call target, valid until the catalog changes."""

    callee: Callee
    send: bool
    delay_ms: int | None
    scope: str
    limit_key: str
    supersedes: bool  # A call may end an earlier one, by debounce or cancel_running.


def _supersedes(callee: Callee) -> bool:
    flow = callee.resolved.flow
    if flow is None or flow.gather is None:
        return False
    return not flow.gather.batch and not callee.resolved.settings.ingress_private  # The latter is refused anyway.


def ingress_permission(request: Request) -> Permission:
    """Return the permission that the guard requires of a request.

    ``/a/b/send`` is a call if ``a`` has keys, which this node may learn only later. So `IngressHttp` checks each call.
    """
    if b"send" not in request.target:
        return Permission.CALL
    try:
        route = routes.parse_route(request.method, request.target, is_keyed=lambda _: False)
    except routes.RouteError:
        return Permission.SEND  # The handler explains the mistake, such as a malformed delay.
    return Permission.SEND if isinstance(route, routes.CallRoute) and route.send else Permission.CALL


class RepeatedCall:
    """The fast path for repeated calls or sends that differ only in their body; see `Head.remember`."""

    def __init__(self, ingress: Ingress, plan: Plan, headers: bytes, content_type: str | None) -> None:
        self._ingress = ingress
        self._catalog = ingress.catalog
        self._plan = plan
        self._headers = headers
        self._content_type = content_type

    def take(self, body: bytes, responder: Responder) -> bool:
        """Start the call, or return False to leave it to the ordinary path. Implements `FastPath`."""
        ingress, callee = self._ingress, self._plan.callee
        if body and not (0x20 <= body[0] < 0x7F and body[1:2] != b"\0"):
            return False  # as in `is_plain`
        if self._catalog is not ingress.catalog:
            return False
        call: HttpCall | HttpSend
        try:
            if self._plan.send:
                call = HttpSend(ingress, responder)
                ingress.send(call, callee, self._headers, self._content_type, body, None, None)
            else:
                call = HttpCall(ingress, responder)
                ingress.call(call, callee, self._headers, self._content_type, body, None)
        except IngressError:
            return False  # The handler of the listener reports the error.
        responder.on_disconnect = call.abandon
        return True


class IngressHttp:
    """The request handler of the ingress listener."""

    def __init__(self, ingress: Ingress, urls: StreamUrls | None = None) -> None:
        self._ingress = ingress
        self._urls = urls or StreamUrls(ingress)
        self._tasks: set[asyncio.Task[None]] = set()
        self._headers = InputHeaders()
        self._plans: dict[tuple[str, bytes], Plan] = {}  # By namespace and target.
        self._plans_of: Catalog | None = None

    def __call__(self, request: Request, responder: Responder) -> None:
        if b"origin" in request.headers and request.target.startswith(RESTATE_PATHS):
            responder = OriginResponder(responder, request.headers[b"origin"])
        self._answer(request, responder)

    def serve_signed(self, request: Request, responder: Responder) -> None:
        """Serve a request that has no token, if it is for a stream and its URL has a valid signature."""
        try:
            match routes.parse_route(request.method, request.target, self._ingress.is_keyed):
                case routes.ReadStream(coordinates=routes.ById(invocation_id=text), offset=offset):
                    invocation_id = parse_invocation_id(text)
                    verify = partial(self._urls.verify, invocation_id, request.target.partition(b"?")[2])
                    self._stream(invocation_id, offset, request, responder, verify)
                case _:
                    responder.refuse(401, "a signed URL is valid only for a stream")
        except routes.RouteError as error:
            responder.refuse(error.status, error.message)
        except IngressError as error:
            refuse(responder, error)

    def _answer(self, request: Request, responder: Responder, may_catch_up: bool = True) -> None:
        """Handle a request, and send any error as its response. With ``may_catch_up``, an unknown service is looked up
        once more after this node's catalog has been refreshed.
        """
        try:
            try:
                self._handle(request, responder)
            except Unregistered as error:
                if not may_catch_up:
                    raise
                self._ingress.retry_after_catch_up(partial(self._answer, request, responder, may_catch_up=False), error)
        except routes.RouteError as error:
            allowed = b"allow: %b\r\n" % b", ".join(error.allowed) if error.allowed else b""
            responder.respond(error.status, allowed + ERROR_HEADERS, error_body(error.status, error.message))
        except IngressError as error:
            refuse(responder, error)

    def _handle(self, request: Request, responder: Responder) -> None:
        """Serve a request from its cached plan, or else parse its route. Raises RouteError or IngressError."""
        catalog = self._ingress.catalog
        if catalog is not self._plans_of or len(self._plans) >= PLANS_MAX:
            self._plans.clear()
            self._plans_of = catalog
        plan = self._plans.get((DEFAULT if request.caller is None else http_caller(request).namespace, request.target))
        if plan is not None and request.method in routes.CALL_METHODS:
            if request.caller is not None:
                self._ingress.check_service(plan.callee.call.target.service, http_caller(request))
            self._start(plan, request, responder)
        elif request.method == b"OPTIONS":
            responder.respond(200, PREFLIGHT)
        else:
            self._route(request, responder)

    def _route(self, request: Request, responder: Responder) -> None:
        ingress, caller = self._ingress, http_caller(request)
        route = routes.parse_route(
            request.method, request.target, lambda name: ingress.is_keyed(qualify(caller.namespace, name))
        )
        if _NAMESPACE_IN_QUERY.search(request.target) and not isinstance(route, routes.ReadStream):
            raise bad_request(f"send {NAMESPACE_HEADER} as a header; only the URL of a stream can have it")
        match route:
            case routes.CallRoute():
                service = ingress.service_for(caller, route.service)
                as_restate = route.long or ingress.uses_restate_sdk(service)
                key = route.key
                if route.scope or route.limit_key:
                    _check_scope(route.scope, route.limit_key)
                    key = None if key is None else scope.within(route.scope, key)
                callee = ingress.callee(service, route.handler, key, as_restate)
                if request.method == b"HEAD":  # Some webhook senders probe an address with HEAD before they use it.
                    responder.respond(200, CORS)
                    return
                plan = Plan(callee, route.send, route.delay_ms, route.scope, route.limit_key, _supersedes(callee))
                if not callee.may_exist:  # a workflow's run is called once for each key
                    self._plans[caller.namespace, request.target] = plan
                self._start(plan, request, responder)
            case routes.CompleteAwakeable():
                signal = HttpSignal(ingress, responder)
                value = self._value(request) if route.resolve else None
                reason = None if route.resolve else _utf8(request.body, "the reason")
                ingress.complete_awakeable(signal, route.awakeable_id, value, reason, caller)
                responder.on_disconnect = signal.abandon
            case routes.Find(mode=mode, coordinates=coordinates):
                self._find(mode, coordinates or _coordinates(request.body), caller, responder)
            case routes.ReadStream(coordinates=coordinates, offset=offset):
                caller = in_namespace_of_url(caller, request.target.partition(b"?")[2])
                self._stream(self._named(coordinates, caller), offset, request, responder, partial(_known, caller))
            case routes.SignStreamUrl():
                if request.body.strip() not in (b"", b"{}"):
                    raise bad_request("this route takes no body; give the lifetime as in ?expires_in=5m")
                signing = self._sign(self._named(route.coordinates, caller), route.lifetime_ms, caller, responder)
                task = asyncio.get_running_loop().create_task(signing)
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            case routes.Signal(name=name, reject=reject):
                signal = HttpSignal(ingress, responder)
                value = None if reject else self._value(request)
                reason = _utf8(request.body, "the reason") if reject else None
                invocation_id = self._named(route.coordinates, caller)
                start = self._run_start(route.coordinates, request, caller)
                key = _idempotency_key(request)
                ingress.signal(
                    signal,
                    invocation_id,
                    name=name,
                    value=value,
                    reason=reason,
                    idempotency_key=key,
                    caller=caller,
                    start=start,
                )
                responder.on_disconnect = signal.abandon
            case routes.Publish(event=name, key=key, retention_ms=retention_ms):
                headers = self._headers.of_http(request.headers, request.target, ())
                event = Event(
                    name=name,
                    key=key,
                    value=self._value(request),
                    headers=headers,
                    idempotency_key=_idempotency_key(request),
                    retention_ms=retention_ms,
                )
                publishing = HttpPublish(ingress, event, responder)
                responder.on_disconnect = publishing.abandon
                ingress.publish(publishing, event, caller)
            case routes.Health():
                _health(ingress, caller, responder)
            case _:
                assert_never(route)

    def _value(self, request: Request) -> bytes:
        return signal_value(request.headers, request.body, self._ingress.options.body_bytes_max)

    def _start(self, plan: Plan, request: Request, responder: Responder) -> None:
        """Start the call or send that ``plan`` describes. Raises IngressError."""
        headers, body = request.headers, request.body
        if request.caller is not None:
            caller = http_caller(request)
            if not plan.send:
                caller = self._ingress.admit_call(caller, plan.callee.call.target.service)
            if (callee := plan.callee.for_caller(caller)) is not plan.callee:
                plan = msgspec.structs.replace(plan, callee=callee)
        limit_key = plan.limit_key
        if b"x-restate-limit-key" in headers:
            limit_key = _utf8(headers[b"x-restate-limit-key"], "x-restate-limit-key")
            _check_scope(plan.scope, limit_key)
        if not is_plain(headers, body):
            wanted = plan.callee.resolved.handler.input.content_type
            headers, body = as_json(headers, body, wanted, self._ingress.options.body_bytes_max)
        raw_type = headers.get(b"content-type")
        content_type = None if raw_type is None else raw_type.decode("latin-1")
        if plan.callee.as_restate and not body:
            check_no_input(plan.callee.resolved.handler.input, plan.callee.name, content_type)
        if plan.supersedes:
            check_types(plan.callee.resolved.handler.input, plan.callee.name, content_type, body)
        key = _idempotency_key(request)
        forwarded = self._headers.of_http(headers, request.target, plan.callee.allowed_secrets)
        if plan.scope:
            key = None if key is None else scope.within(plan.scope, key)
            forwarded += encode_header(SCOPE_HEADER, plan.scope) + encode_header(LIMIT_KEY_HEADER, limit_key)
        call: HttpCall | HttpSend
        if plan.send:
            call = HttpSend(self._ingress, responder, self._ingress.clock_ms() if plan.delay_ms == 0 else 0)
            self._ingress.send(call, plan.callee, forwarded, content_type, body, key, plan.delay_ms)
        else:
            call = HttpCall(self._ingress, responder)
            self._ingress.call(call, plan.callee, forwarded, content_type, body, key)
        responder.on_disconnect = call.abandon
        if request.head is None or plan.supersedes:
            return
        is_plain_call = key is None and headers is request.headers and type(responder) is not OriginResponder
        if is_plain_call and plan.delay_ms is None and are_plain(headers):
            same = RepeatedCall(self._ingress, plan, forwarded, content_type)
            request.head.remember(same.take, len(body))

    def _find(
        self, mode: routes.FindMode, coordinates: routes.Coordinates, caller: Caller, responder: Responder
    ) -> None:
        """Serve a request for an existing invocation's result, status or id. Raises IngressError."""
        ingress = self._ingress
        pending = REQUEST_CLASSES[mode](ingress, responder)
        if isinstance(coordinates, routes.ByWorkflow):  # A run may exist for a workflow that is no longer registered.
            name = qualify(caller.namespace, coordinates.name)
            if not caller.covers(name):
                raise ingress.forbid(caller, caller.not_covered(name), name)
            ingress.check_public_workflow(name)
            invocation_id = workflow_id(name, coordinates.key)
        else:
            invocation_id = self._named(coordinates, caller)
        ingress.attach(pending, invocation_id, WANTS[mode], caller=caller)
        responder.on_disconnect = pending.abandon

    async def _sign(self, invocation_id: bytes, lifetime_ms: int | None, caller: Caller, responder: Responder) -> None:
        try:
            issued = await self._urls.issue(invocation_id, lifetime_ms, caller)
        except IngressError as error:
            refuse(responder, error)
        except Exception:
            logger.exception("signing the URL of a stream failed")
            responder.refuse(500, INTERNAL_ERROR)
        else:
            expires = _rfc3339(issued.expires_ms) if issued.expires_ms else None
            answer = {"url": issued.url, "path": issued.path, "expiresAt": expires}
            _respond_json(responder, 200, answer, b"cache-control: no-store\r\n")

    def _stream(
        self, invocation_id: bytes, offset: int, request: Request, responder: Responder,
        authorize: Callable[[], Awaitable[Caller]],
    ) -> None:  # fmt: skip
        """Serve an invocation's stream as server-sent events, resuming after Last-Event-ID. Raises IngressError."""
        last = request.headers.get(b"last-event-id", b"")
        if last == ENDED:
            responder.respond(204, CORS)  # 204 stops a browser from reconnecting.
            return
        if last:
            if not (last.isdigit() and len(last) < 19):
                raise bad_request(f"last-event-id {last[:40].decode('latin-1')!r} is not an event id of this stream")
            offset = int(last) + 1
        is_browser = b"text/event-stream" in request.headers.get(b"accept", b"")
        EventStream(
            ingress=self._ingress,
            responder=responder,
            invocation_id=invocation_id,
            offset=offset,
            is_browser=is_browser,
            authorize=authorize,
        )

    def _run_start(self, coordinates: routes.Coordinates, request: Request, caller: Caller) -> Invoke | None:
        """Return the call of the run that a signal starts if its key has none. Raises IngressError."""
        if START_HEADER.encode() not in request.headers:
            return None
        if not isinstance(coordinates, routes.ByWorkflow):
            raise bad_request(f"{START_HEADER} needs a workflow key: use /holdfast/workflow/NAME/KEY/signal/SIGNAL")

        def headers(callee: Callee) -> bytes:
            return self._headers.of_http(request.headers, request.target, callee.allowed_secrets)

        workflow = self._ingress.service_for(caller, coordinates.name)
        return self._ingress.run_start(workflow, coordinates.key, headers, caller)

    def _named(self, coordinates: routes.Coordinates, caller: Caller) -> bytes:
        """Return the id of the invocation that the coordinates name. Raises IngressError."""
        match coordinates:
            case routes.ById(invocation_id=text):
                return parse_invocation_id(text)
            case routes.ByWorkflow(name=name, key=key):
                return self._ingress.invocation_of_workflow(self._ingress.service_for(caller, name), key)
            case routes.ByIdempotencyKey():
                service = self._ingress.service_for(caller, coordinates.service)
                return self._ingress.invocation_of_key(
                    service, coordinates.key, coordinates.handler, coordinates.idempotency_key,
                    may_be_empty=True,
                )  # fmt: skip
            case _:
                assert_never(coordinates)


# ---------------------------------------------------------------- pending requests


class HttpCall(CallRequest):
    """An HTTP request that responds with an invocation's result."""

    def __init__(self, ingress: Ingress, responder: Responder) -> None:
        self.outstanding = ingress.requests  # inlines `IngressRequest.__init__` to save a call
        self.responder = responder

    def on_result(self, value: bytes | None, failure: Failure | None) -> None:
        head = b"x-restate-id: %b\r\n" % invocation_id_bytes(self.id)
        if self.expires_ms:
            head += f"idempotency-expires: {formatdate(self.expires_ms / 1000, usegmt=True)}\r\n".encode()
        if failure is not None:
            status = failure.code if 400 <= failure.code <= 599 else 500
            body = error_body(failure.code or status, failure.message, "invocation", dict(failure.metadata))
            self.responder.respond(status, head + ERROR_FROM_INVOCATION, body)
        elif value:
            self.responder.respond(200, head + self.response_type.with_body + CORS, self.response_type.body_of(value))
        else:
            self.responder.respond(200, head + self.response_type.without_body + CORS)

    def on_refused(self, error: IngressError) -> None:
        refuse(self.responder, error)


class HttpAttached(HttpCall):
    """A request to the ``attach`` route, which waits for the result of an existing invocation."""

    def on_refused(self, error: IngressError) -> None:
        if error.code == 404:
            error.invocation_id = self.id
        refuse(self.responder, error)


class HttpOutput(HttpCall):
    """A request to the ``output`` route, which returns an invocation's result without waiting for it."""

    def on_refused(self, error: IngressError) -> None:
        refuse(self.responder, error, "ingress")


class HttpStatus(IngressRequest):
    """A request to the ``status`` route, which returns whether an invocation is created, started or completed."""

    def __init__(self, ingress: Ingress, responder: Responder) -> None:
        super().__init__(ingress.requests)
        self.responder = responder

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Accepted), answer
        head = b"x-restate-id: %b\r\n" % encode_invocation_id(self.id).encode()
        _respond_json(self.responder, 200, {"stage": answer.stage}, head)

    def on_refused(self, error: IngressError) -> None:
        refuse(self.responder, error, "ingress")


class HttpLookUp(IngressRequest):
    """A request to the ``lookup`` route, which returns the id for a workflow key or an idempotency key."""

    def __init__(self, ingress: Ingress, responder: Responder) -> None:
        super().__init__(ingress.requests)
        self.responder = responder

    def on_answer(self, answer: Answer) -> None:
        _respond_json(self.responder, 200, {"invocationId": encode_invocation_id(self.id)})

    def on_refused(self, error: IngressError) -> None:
        """Respond with the id even if the invocation does not exist."""
        if error.code == 404:
            _respond_json(self.responder, 200, {"invocationId": encode_invocation_id(self.id)})
        else:
            refuse(self.responder, error)


REQUEST_CLASSES: dict[routes.FindMode, type[HttpCall | HttpStatus | HttpLookUp]] = {
    routes.FindMode.ATTACH: HttpAttached,
    routes.FindMode.OUTPUT: HttpOutput,
    routes.FindMode.STATUS: HttpStatus,
    routes.FindMode.LOOKUP: HttpLookUp,
}


class HttpSend(SendRequest):
    """An HTTP request that starts an invocation and responds with 202 once it is durable."""

    def __init__(self, ingress: Ingress, responder: Responder, now_ms: int = 0) -> None:
        """``now_ms`` is the execution time to report for a send with a delay of zero, and otherwise 0."""
        super().__init__(ingress.requests)
        self.responder = responder
        self.now_ms = now_ms

    def on_accepted(self, previously: bool, execute_at_ms: int) -> None:
        if not previously:
            execute_at_ms = execute_at_ms or self.now_ms
        text, status = invocation_id_bytes(self.id), b"PreviouslyAccepted" if previously else b"Accepted"
        when = b', "executionTime": "%b"' % _rfc3339(execute_at_ms).encode() if execute_at_ms else b""
        answer = b'{"invocationId": "%b", "status": "%b"%b}' % (text, status, when)
        self.responder.respond(202, b"x-restate-id: %b\r\n%b" % (text, ACCEPTED), answer)

    def on_refused(self, error: IngressError) -> None:
        refuse(self.responder, error)


class HttpSignal(SignalRequest):
    """An HTTP request that sends a signal or completes an awakeable, and responds with 202 once that is durable."""

    def __init__(self, ingress: Ingress, responder: Responder) -> None:
        self.outstanding = ingress.requests  # inlines `IngressRequest.__init__` to save a call
        self.responder = responder

    def on_accepted(self) -> None:
        self.responder.respond(202, CORS)

    def on_refused(self, error: IngressError) -> None:
        refuse(self.responder, error)


class HttpPublish(PublishRequest):
    """An HTTP request that publishes an event, and responds with 202 and its receipt once that is durable."""

    def __init__(self, ingress: Ingress, event: Event, responder: Responder) -> None:
        super().__init__(ingress.requests, event)
        self.responder = responder

    def on_published(self, receipt: Receipt) -> None:
        _respond_json(self.responder, 202, msgspec.to_builtins(receipt))

    def on_failed(self, error: IngressError) -> None:
        refuse(self.responder, error, "ingress")


# ---------------------------------------------------------------- responses


class OriginResponder(Responder):
    """Wraps a responder so that its CORS header names the page's origin instead of the wildcard."""

    __slots__ = ("_headers", "_responder")

    def __init__(self, responder: Responder, origin: bytes) -> None:
        super().__init__()
        self._responder = responder
        self._headers = b"access-control-allow-origin: %b\r\nvary: origin\r\n" % origin
        responder.on_disconnect = self.disconnected

    def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
        self.on_disconnect = None
        self._responder.respond(status, headers.replace(ANY_ORIGIN, self._headers), body)

    def start(self, status: int, headers: bytes) -> None:
        self._responder.on_drained = self.drained
        self._responder.start(status, headers.replace(ANY_ORIGIN, self._headers))

    def write(self, piece: bytes) -> None:
        self._responder.write(piece)

    def end(self) -> None:
        self.on_disconnect = None
        self._responder.end()

    @property
    def is_writable(self) -> bool:
        if not self._responder.is_writable:
            self._responder.on_drained = self.drained
            return False
        return True


def refuse(responder: Responder, error: IngressError, source: str = "") -> None:
    """Send an error response. Without ``source``, an invocation that is missing, duplicate or ended is the source."""
    if not source:
        source = "invocation" if error.code in (404, 409) and not isinstance(error, Unregistered) else "ingress"
    head = ERROR_HEADERS if source == "ingress" else ERROR_FROM_INVOCATION
    if error.retry_after_seconds is not None:
        head += b"retry-after: %d\r\n" % error.retry_after_seconds
    if error.invocation_id is not None:
        head += b"x-restate-id: %b\r\n" % encode_invocation_id(error.invocation_id).encode()
    responder.respond(error.code, head, error_body(error.code, error.message, source))


async def _known(caller: Caller) -> Caller:
    return caller


def _health(ingress: Ingress, caller: Caller, responder: Responder) -> None:
    if not ingress.ready:
        refuse(responder, ingress.not_ready())
        return
    _respond_json(
        responder, 200, {"services": [local_name(each) for each in ingress.catalog.services if caller.covers(each)]}
    )


def _respond_json(responder: Responder, status: int, answer: object, headers: bytes = b"") -> None:
    responder.respond(status, headers + ACCEPTED, json.dumps(answer).encode())


def _rfc3339(milliseconds: int) -> str:
    return datetime.fromtimestamp(milliseconds / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


# ---------------------------------------------------------------- bodies


def _idempotency_key(request: Request) -> str | None:
    raw = request.headers.get(b"idempotency-key")
    if raw is not None and b"\n" in raw:
        raise bad_request("a request has one idempotency-key header, this one has several")
    return None if raw is None else _utf8(raw, "idempotency-key")


def _utf8(raw: bytes, what: str) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise bad_request(f"{what} is not UTF-8") from None


def _check_scope(given: str, limit_key: str = "") -> None:
    """Raise IngressError 400 if the scope or the limit key is malformed."""
    try:
        scope.check(given, limit_key)
    except scope.BadScope as error:
        raise bad_request(str(error)) from None


class _Invocation(msgspec.Struct, tag_field="target", tag="invocation", rename="camel"):
    invocation_id: str


class _Workflow(msgspec.Struct, tag_field="target", tag="workflow", rename="camel"):
    workflow_name: str
    workflow_key: str
    scope: str | None = None


class _IdempotentInvocation(msgspec.Struct, tag_field="target", tag="idempotentInvocation", rename="camel"):
    service: str
    handler: str
    idempotency_key: str
    key: str | None = None
    scope: str | None = None


_target_decoder: msgspec.json.Decoder[_Invocation | _Workflow | _IdempotentInvocation] = msgspec.json.Decoder(
    _Invocation | _Workflow | _IdempotentInvocation
)


def _coordinates(body: bytes) -> routes.Coordinates:
    """Parse a JSON body that names an invocation. Raises IngressError 400."""
    try:
        target = _target_decoder.decode(json_bytes(body))
    except RecursionError:
        raise bad_request("the body must name an invocation, as JSON: it is nested too deeply") from None
    except (msgspec.DecodeError, Unreadable) as error:
        raise bad_request(f"the body must name an invocation, as JSON: {error}") from None
    within = "" if isinstance(target, _Invocation) else target.scope or ""
    _check_scope(within)
    match target:
        case _Invocation(invocation_id=invocation_id):
            return routes.ById(invocation_id)
        case _Workflow():
            return routes.ByWorkflow(target.workflow_name, scope.within(within, target.workflow_key))
        case _IdempotentInvocation():
            key = None if target.key is None else scope.within(within, target.key)
            idempotency_key = scope.within(within, target.idempotency_key)
            return routes.ByIdempotencyKey(target.service, key, target.handler, idempotency_key)
