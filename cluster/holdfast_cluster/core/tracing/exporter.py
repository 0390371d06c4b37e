"""Sends spans to a collector as OTLP over HTTP, from a background thread.

::

    event loop ── add ──▶ queue ──▶ thread: batch ─▶ protobuf ─▶ POST
                            └ full: dropped, and counted

The event loop never waits for the collector. An unavailable collector is retried with exponential back-off.

Spans are encoded with generated stubs rather than OpenTelemetry's SDK, so tracing needs no extra package, and a span
costs a third as much.
"""

from __future__ import annotations

import gzip
import logging
import random
import threading
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from http.client import HTTPException

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_cluster.core.http.redirects import NoRedirects
from holdfast_cluster.core.tracing.otel import TracingOptions
from holdfast_partition_processor.model.telemetry.trace import Attributes, Span
from holdfast_proto import otlp_pb2 as pb
from holdfast_proto.network.retry_after import retry_after_ms
from holdfast_proto.notation.text import one_line
from holdfast_proto.system.back_off import BackOff
from holdfast_proto.tls import client_context

logger = logging.getLogger(__name__)

SCOPE = "holdfast"
RETRYABLE_STATUSES = frozenset((429, 502, 503, 504))
"""The statuses that OTLP defines as retryable."""
TOO_LARGE = 413
REQUEST_BYTES_MAX = 1_000_000
"""Limit for the spans of one request, before compression. The smallest common limit of a receiver is nginx's 1 MiB."""
TEXT_CHARACTERS_MAX = 4_000
"""Longest error message or attribute value that is exported. A handler's error can hold a whole response body."""
PAUSE_SECONDS, PAUSE_SECONDS_MAX = 1.0, 30.0
CLOSE_SECONDS_MAX = 2.0
"""Longest time that a stopping node waits for its last spans to be sent."""
ANSWER_BYTES_MAX = 64 * 1024
CACHED_ATTRIBUTES_MAX = 1_024


class Exporter:
    """Queues finished spans and sends them to the collector in batches. Implements `trace.Spans`."""

    def __init__(self, options: TracingOptions) -> None:
        self._options = options
        self._queue: deque[Span] = deque()
        # Each of these counters is written by only one thread, so neither needs a lock. An event counts as much as a
        # span, because both take memory.
        self._added = self._taken = 0
        self._overflown = self._refused = 0
        self.exported = 0
        self._wake = threading.Event()
        self._closing = threading.Event()
        self._healthy = True
        self._request_bytes_max = REQUEST_BYTES_MAX  # lowered when the collector answers 413
        named = [pb.KeyValue(key=key, value=pb.AnyValue(string_value=text)) for key, text in options.resource.items()]
        resource = pb.Resource(attributes=named)
        self._resource = pb.ResourceSpans(resource=resource)
        self._resource.scope_spans.add(scope=pb.Scope(name=SCOPE, version=options.resource.get("service.version", "")))
        handlers: list[urllib.request.BaseHandler] = [NoRedirects()]
        if options.endpoint.lower().startswith("https:"):
            handlers.append(urllib.request.HTTPSHandler(context=options.tls or client_context()))
        self._opener = urllib.request.build_opener(*handlers)
        self._thread = threading.Thread(target=self._run, name="traces", daemon=True)
        self._thread.start()

    @property
    def dropped(self) -> int:
        """The number of spans lost because the queue was full, the collector rejected them, or the node stopped."""
        return self._overflown + self._refused

    def add(self, span: Span) -> None:
        if self._added - self._taken >= self._options.queue_max:
            self._overflown += 1
            return
        if span.error is not None:  # shortened already here, so that the queue's memory is bounded too
            span = replace(span, error=span.error[:TEXT_CHARACTERS_MAX], attributes=_shortened(span.attributes))
        self._queue.append(span)
        self._added += 1 + len(span.events)
        if len(self._queue) == self._options.batch_max:
            self._wake.set()

    def close(self) -> None:
        """Send the remaining spans, waiting at most CLOSE_SECONDS_MAX."""
        self._closing.set()
        self._wake.set()
        self._thread.join(CLOSE_SECONDS_MAX)

    # ------------------------------------------------------------ in the thread

    def _run(self) -> None:
        while not self._closing.is_set():
            self._wake.wait(self._options.delay_seconds)
            self._wake.clear()
            while self._queue:
                self._export([_encoded(span) for span in self._take()])

    def _take(self) -> list[Span]:
        batch = [self._queue.popleft() for _ in range(min(len(self._queue), self._options.batch_max))]
        self._taken += sum(1 + len(span.events) for span in batch)
        return batch

    def _export(self, spans: list[bytes]) -> None:
        """Send encoded spans, in as many requests as their size needs."""
        for part in _split(spans, self._request_bytes_max):
            try:
                self._deliver(part)
            except _TooLarge:
                self._request_bytes_max = min(self._request_bytes_max, sum(map(len, part)) // 2)
                self._export(part)

    def _deliver(self, spans: list[bytes]) -> None:
        """Send one request until the collector accepts or rejects it, or the node stops. Raises _TooLarge."""
        request = pb.ExportTraceServiceRequest(resource_spans=[self._resource])
        request.resource_spans[0].scope_spans[0].spans.extend(spans)
        body = request.SerializeToString()
        back_off = BackOff(PAUSE_SECONDS, PAUSE_SECONDS_MAX)
        while (asked_seconds := self._send(body, len(spans))) is not None:
            if self._closing.wait(max(asked_seconds, back_off.next_pause(random.uniform(1, 1.2)))):
                self._refused += len(spans)
                return

    def _send(self, body: bytes, count: int) -> float | None:
        """Make one request. Return the least number of seconds before a retry, or None if no retry is to follow.
        Raises _TooLarge."""
        headers = {"content-type": "application/x-protobuf", **self._options.headers}
        if self._options.compressed:
            body, headers["content-encoding"] = gzip.compress(body, 1), "gzip"
        request = urllib.request.Request(self._options.endpoint, body, headers)
        try:
            with self._opener.open(request, timeout=self._options.timeout_seconds) as response:
                answer = pb.ExportTraceServiceResponse.FromString(response.read(ANSWER_BYTES_MAX))
        except urllib.error.HTTPError as error:
            error.close()
            if error.code == TOO_LARGE and count > 1:
                raise _TooLarge from None
            self._log_problem(f"it answers with HTTP status {error.code}")
            if error.code in RETRYABLE_STATUSES:
                fields = {name.lower().encode(): value.encode() for name, value in error.headers.items()}
                return (retry_after_ms(fields) or 0) / 1000
            self._refused += count
        except (OSError, HTTPException, ValueError) as error:
            self._log_problem(str(error))
            return 0
        except DecodeError:
            self._log_problem("its response is not valid OTLP")
            self._refused += count
        else:
            rejected = min(max(answer.partial_success.rejected_spans, 0), count)
            self._refused += rejected
            self.exported += count - rejected
            if rejected:
                self._log_problem(f"it rejects spans: {answer.partial_success.error_message}")
            elif not self._healthy:
                self._healthy = True
                logger.info("the collector at %s accepts traces again", self._options.safe_url)
        return None

    def _log_problem(self, problem: str) -> None:
        """Log a problem, but only once until an export succeeds again."""
        if self._healthy:
            self._healthy = False
            logger.warning("traces can't be exported to %s: %s", self._options.safe_url, one_line(problem, 300))


class _TooLarge(Exception):
    """The collector refused a request of several spans for its size."""


def _split(spans: list[bytes], bytes_max: int) -> Iterator[list[bytes]]:
    """Yield consecutive groups of at most ``bytes_max`` bytes. A larger span forms a group of its own."""
    start = size = 0
    for index, span in enumerate(spans):
        if index > start and size + len(span) > bytes_max:
            yield spans[start:index]
            start, size = index, 0
        size += len(span)
    yield spans[start:]


def _shortened(attributes: Attributes) -> Attributes:
    return tuple((name, value[:TEXT_CHARACTERS_MAX] if isinstance(value, str) else value) for name, value in attributes)


def _encoded(span: Span) -> bytes:
    context = span.context
    encoded = pb.Span(
        trace_id=context.trace_id,
        span_id=context.span_id,
        parent_span_id=span.parent_id,
        name=span.name,
        kind=span.kind,  # type: ignore[arg-type]  # numbered alike
        start_time_unix_nano=span.start_ns,
        end_time_unix_nano=max(span.start_ns, span.end_ns),
        attributes=[_attribute(*attribute) for attribute in span.attributes],
        flags=context.flags,
    )
    if context.state:
        encoded.trace_state = context.state
    for event in span.events:
        attributes = [_attribute(*attribute) for attribute in _shortened(event.attributes)]
        encoded.events.add(time_unix_nano=event.at_ns, name=event.name, attributes=attributes)
    if span.events_dropped:
        encoded.dropped_events_count = span.events_dropped
    if span.error is not None:
        encoded.status.code = pb.ERROR
        encoded.status.message = span.error
    return encoded.SerializeToString()


@lru_cache(CACHED_ATTRIBUTES_MAX)
def _attribute(name: str, value: str | int) -> bytes:
    """Encode an attribute. The result is cached because consecutive spans share most of their attributes."""
    if isinstance(value, str):
        return pb.KeyValue(key=name, value=pb.AnyValue(string_value=value)).SerializeToString()
    return pb.KeyValue(key=name, value=pb.AnyValue(int_value=value)).SerializeToString()
