"""Serves handlers as an ASGI application, on its own or mounted in a web app::

    app = holdfast.asgi.app([greeter])                      # uvicorn module:app
    api.mount("/holdfast", holdfast.asgi.app([greeter]))    # FastAPI or Starlette

Register its URL with a node, with ``--http1`` unless the server speaks HTTP/2.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from holdfast._handler.steps.process.executor import RESULT_BYTES_MAX
from holdfast._registration import ServiceBase
from holdfast._serving.http.application import Application as Application
from holdfast._serving.http.identity import IdentityKeys
from holdfast.codec import Codec
from holdfast.interceptor import Interceptor
from holdfast_proto.journal.framing import FRAME_BYTES_MAX

__all__ = ["app"]

REQUEST_BYTES_MAX = 256 * 1024 * 1024


def app(
    services: Iterable[ServiceBase],
    *,
    identity_keys: Iterable[str] | None = None,
    interceptors: Iterable[Interceptor] = (),
    codec: Codec | None = None,
    bidirectional: bool = True,
    concurrency: int | None = None,
    handler_threads: int | None = None,
    step_threads: int | None = None,
    step_result_bytes_max: int = RESULT_BYTES_MAX,
    request_bytes_max: int = REQUEST_BYTES_MAX,
    log_level: int | None = logging.INFO,
) -> Application:
    """Return an ASGI application that serves handlers on the server's asyncio loop.

    ``identity_keys`` are the public keys that ``holdfast identity`` prints, by default those in
    ``HOLDFAST_IDENTITY_KEYS``. With keys, handlers run only for requests that a node has signed.

    Over HTTP/2, handlers receive results while they run. Pass ``bidirectional=False`` if a proxy or middleware buffers
    requests or responses. ``request_bytes_max`` limits a request, which holds the invocation's journal and state.
    ``log_level=None`` leaves logging as it is. The other options are those of `holdfast.serve`.

    Raises DefinitionError for services that can't be served and for malformed keys.

    If a request is lost and its retry reaches the same process, the retry reuses the finished results, and waits for
    ``def`` steps that still run. A running step starts over if it has a named limit, or has meanwhile called
    `step_cancelled`, `record_progress` or `emit`. So does an ``async def``. Either first waits for its earlier threads,
    if the node has recorded the step.

    The thread of a step that has timed out or was killed still counts towards a concurrency limit, provided that your
    gateway passes on ``POST /threads`` below the app's path. In request-response mode, behind a proxy that buffers
    responses, a killed step counts for at most 5 more seconds.

    In request-response mode, some steps take an extra request, and start only after the steps of the current request.
    These are steps with a named limit or ``at_most_once``, a saga's steps, its first undo, and the first step after the
    saga.
    """
    return Application(
        services,
        identity_keys=IdentityKeys.configured(identity_keys),
        warns_if_unsigned=True,
        interceptors=interceptors,
        codec=codec,
        bidirectional=bidirectional,
        concurrency=concurrency,
        handler_threads=handler_threads,
        step_threads=step_threads,
        step_result_bytes_max=step_result_bytes_max,
        request_bytes_max=request_bytes_max,
        frame_bytes_max=FRAME_BYTES_MAX,
        log_level=log_level,
    )
