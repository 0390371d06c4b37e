"""Serves handlers as an AWS Lambda function::

    handler = holdfast.aws_lambda.handler([greeter])

Register the ARN of a published version with a node. Each attempt is one invocation of the function.
"""

from __future__ import annotations

import asyncio
import logging
import os
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from threading import Lock, Thread
from typing import Any

import msgspec

from holdfast._registration import ServiceBase
from holdfast._serving.http.application import Application
from holdfast._serving.http.identity import IdentityKeys
from holdfast._serving.http.messages import SECONDS_LEFT, Message
from holdfast._serving.runtime import HANDLER_THREADS_MAX, STEP_THREADS_MAX
from holdfast.codec import Codec
from holdfast.interceptor import Interceptor
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.http_binding import INVOCATION_TYPE
from holdfast_proto.journal.framing import SIZE_ADVICE, MessageType, decode_frames, encode_frame

__all__ = ["handler"]

BODY_BYTES_MAX = 4_700_000
"""Largest body that fits, in Base64, into Lambda's limit of 6 MiB for an event or a response."""
VALUE_BYTES_MAX = 4 * 1024 * 1024
"""Largest command or step result. A larger one fails terminally, because no retry could deliver it."""


def handler(
    services: Iterable[ServiceBase],
    *,
    identity_keys: Iterable[str] | None = None,
    interceptors: Iterable[Interceptor] = (),
    codec: Codec | None = None,
    handler_threads: int = HANDLER_THREADS_MAX,
    step_threads: int = STEP_THREADS_MAX,
    log_level: int | None = logging.INFO,
) -> Callable[[Any, Any], dict[str, Any]]:
    """Return the entry point of a Lambda function. The options are those of `holdfast.asgi.app`.

    Warm invocations share one event loop, so resources stay open. A step's result or a command may have 4 MiB. Raises
    DefinitionError for services that can't be served and for malformed keys.

    The node can't stop a running function. It gives up on the function after ``inactivity_timeout`` plus
    ``abort_timeout``, by default 11 minutes. A killed step gives up its permits at once. A timed-out thread gives them
    up when the function returns, but continues when Lambda next uses that process.

    Stream items, log lines and attributes arrive when the function returns. ``AWS_LAMBDA_LOG_LEVEL`` overrides
    ``log_level``.
    """
    root = logging.getLogger()
    if log_level is not None and root.level == logging.WARNING and "AWS_LAMBDA_LOG_LEVEL" not in os.environ:
        root.setLevel(log_level)  # The runtime has given the root logger a handler, so it only seems configured.
    return _Function(
        Application(
            services,
            identity_keys=IdentityKeys.configured(identity_keys),
            warns_if_unsigned=False,  # IAM decides who may invoke a function.
            interceptors=interceptors,
            codec=codec,
            bidirectional=False,
            handler_threads=handler_threads,
            step_threads=step_threads,
            step_result_bytes_max=VALUE_BYTES_MAX,
            request_bytes_max=2 * BODY_BYTES_MAX,  # Lambda enforces its own, lower limit.
            frame_bytes_max=VALUE_BYTES_MAX,
            log_level=log_level,
            serves_one_request=True,
        )
    )


class _Event(msgspec.Struct, rename="camel"):
    """The event that a node sends. API Gateway's REST APIs send the same fields."""

    path: str
    http_method: str
    headers: dict[str, str] | None = None
    body: str | None = None
    is_base64_encoded: bool = False


class _Function:
    """Converts events into requests to the application, which runs on an event loop in a thread of its own."""

    def __init__(self, application: Application) -> None:
        self._application = application
        self._loop: asyncio.AbstractEventLoop | None = None
        self._lock = Lock()

    def __call__(self, event: Any, context: Any = None) -> dict[str, Any]:
        try:
            request = msgspec.convert(event, _Event)
            text = request.body or ""
            body = b64decode(text, validate=True) if request.is_base64_encoded else text.encode()
        except (msgspec.ValidationError, ValueError) as error:
            raise ValueError(
                f"this event does not come from a Holdfast node ({error}): register the function's ARN with "
                "`holdfast deployments register`, and send calls to the node"
            ) from None
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                Thread(target=self._loop.run_forever, name="holdfast-lambda", daemon=True).start()
        return asyncio.run_coroutine_threadsafe(self._respond(request, body, context), self._loop).result()

    async def _respond(self, request: _Event, body: bytes, context: Any) -> dict[str, Any]:
        headers = [(name.lower().encode(), value.encode()) for name, value in (request.headers or {}).items()]
        scope: dict[str, Any] = {"type": "http", "method": request.http_method, "path": request.path}
        scope["headers"] = headers
        if hasattr(context, "get_remaining_time_in_millis"):
            scope[SECONDS_LEFT] = context.get_remaining_time_in_millis() / 1000
        incoming = asyncio.Queue[Message]()
        incoming.put_nowait({"type": "http.request", "body": body})
        response = _Response(on_full=lambda: incoming.put_nowait({"type": "http.disconnect"}))
        await self._application(scope, incoming.get, response.send)
        return {
            "statusCode": response.status,
            "headers": {name.decode(): value.decode() for name, value in response.headers.items()},
            "body": b64encode(response.body).decode(),
            "isBase64Encoded": True,
        }


class _Response:
    """Collects a response. An attempt that outgrows Lambda's limit is stopped, and the frames that fit are returned."""

    def __init__(self, on_full: Callable[[], None]) -> None:
        self.status = 0
        self.headers: dict[bytes, bytes] = {}
        self.body = bytearray()
        self._on_full = on_full
        self._is_full = False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.status, self.headers = message["status"], dict(message["headers"])
            return
        if self._is_full:
            return
        data: bytes = message["body"]
        free = BODY_BYTES_MAX - len(self.body)
        if len(data) > free and self.headers[b"content-type"] == INVOCATION_TYPE:
            fitting = max((end for _, _, _, end in decode_frames(data) if end <= free), default=0)
            problem = f"the attempt produced more than {BODY_BYTES_MAX:,} bytes, which is all that Lambda can return"
            error = pb.ErrorMessage(code=413, message=f"{problem}; {SIZE_ADVICE}")
            data = data[:fitting] + encode_frame(MessageType.ERROR, error.SerializeToString())
            self._is_full = True
            self._on_full()
        self.body += data
