"""The tracing span of a client's request, and the trace context that its invocation inherits."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from holdfast_cluster.core.tracing.sampler import Sampler
from holdfast_partition_processor.invoker.attempt.attempt_trace import span_attributes, span_name
from holdfast_partition_processor.model.command import Target
from holdfast_partition_processor.model.telemetry.trace import (
    SAMPLED,
    SERVER,
    Span,
    Spans,
    TraceContext,
    context_headers,
    split_context,
)

if TYPE_CHECKING:
    from holdfast_cluster.core.tracing.exporter import Exporter


class IngressTracing:
    """Decides whether a client's request is traced, and starts its span."""

    def __init__(self, sampler: Sampler, spans: Spans, follows_client: bool = True) -> None:
        """With ``follows_client``, the client's trace context decides sampling; otherwise it can only opt out."""
        self.sampler = sampler
        self._spans = spans
        self._follows_client = follows_client

    def start(self, headers: bytes, target: Target) -> tuple[RequestSpan | None, bytes]:
        """Return the request's span, or None if it is not sampled, and the `InputHeaders` for the invocation."""
        client, others = split_context(headers)
        if client is None:
            if not self.sampler.samples():
                return None, headers
            own, parent_id = self.sampler.start(), b""
        else:
            sampled = client.sampled and (self._follows_client or self.sampler.takes(client.trace_id))
            if not sampled:
                return None, context_headers(replace(client, flags=client.flags & ~SAMPLED)) + others
            own, parent_id = replace(client, span_id=self.sampler.span_id()), client.span_id
        return RequestSpan(self._spans, own, parent_id, target), context_headers(own) + others


class RequestSpan:
    """The span from the arrival of a request to its response."""

    __slots__ = ("_context", "_parent_id", "_spans", "_started_ns", "_target")

    def __init__(self, spans: Spans, context: TraceContext, parent_id: bytes, target: Target) -> None:
        self._spans = spans
        self._context = context
        self._parent_id = parent_id
        self._target = target
        self._started_ns = time.time_ns()

    def end(self, invocation_id: bytes, error: str | None) -> None:
        span = Span(
            self._context, self._parent_id, span_name("ingress", self._target), SERVER, self._started_ns,
            time.time_ns(), span_attributes(invocation_id, self._target), error,
        )  # fmt: skip
        self._spans.add(span)


logger = logging.getLogger(__name__)


def open_traces(
    environment: Mapping[str, str], node: str, cluster: str
) -> tuple[Exporter, IngressTracing] | tuple[None, None]:
    """Create the exporter and the tracing that the environment configures. Without tracing, import neither."""
    if not any(name.startswith("OTEL_") for name in environment):
        return None, None
    from holdfast_cluster.core.tracing.otel import from_environment

    options = from_environment(environment, node, cluster)
    if options is None:
        return None, None
    from holdfast_cluster.core.tracing.exporter import Exporter
    from holdfast_cluster.core.tracing.sampler import Sampler

    logger.info("exporting traces to %s", options.safe_url)
    exporter = Exporter(options)
    return exporter, IngressTracing(Sampler(options.ratio), exporter, options.follows_client)
