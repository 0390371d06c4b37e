"""Optional OpenTelemetry tracing: a span for each invocation and each execution of a step, and none for a replay.

::

    caller's span ─▶ span of the invocation ─┬─▶ span of each step that runs; the user's own spans are below it
                     (created at its end)    └─▶ spans of the invocations that it calls

If the node traces, it exports the spans of invocations and attempts itself, for any SDK, and propagates the trace to
callees. It sends the parent span for an attempt's steps, and only steps get spans here.

An invocation may run for months and in many processes, so the attempt that ends it creates its span. The span's id is
derived from the invocation's id. Every attempt can therefore use it as the parent of its steps, and send it to callees
in the ``traceparent`` header.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from contextvars import Context as Variables
from typing import TYPE_CHECKING, Any

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics.trace import Trace, attach_context
from holdfast._handler.steps.model.interruption import Interrupted
from holdfast._handler.steps.model.step import Step, StepDone
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext, Tracer, TracerProvider

TRACEPARENT = "traceparent"
UUID_BYTES = 16  # at the end of a raw invocation id
SPAN_ID_BYTES = 8


class Telemetry:
    """Creates the spans of one process."""

    def __init__(self, provider: TracerProvider) -> None:
        self._tracer = provider.get_tracer("holdfast")
        self._ids = _KnownIds(getattr(self._tracer, "id_generator", None))
        if self._ids.default is not None:
            self._tracer.id_generator = self._ids  # type: ignore[attr-defined]  # the API does not know ids; its SDK does

    @staticmethod
    def installed() -> Telemetry | None:
        """Return a `Telemetry` for the program's tracer provider, or None if it has not imported OpenTelemetry."""
        if "opentelemetry.trace" not in sys.modules:
            return None
        from opentelemetry.trace import get_tracer_provider

        return Telemetry(get_tracer_provider())

    def begin(self, invocation: Invocation, opening: ep.Open) -> None:
        """Set ``invocation.trace``, unless neither this process, the node nor the caller traces."""
        if opening.traceparent or opening.untraced:
            invocation.trace = Trace(None, self._context_from_node(invocation, opening), None)
            return
        if not self.traces(invocation.raw_headers):
            return
        from opentelemetry.propagate import extract
        from opentelemetry.trace import SpanContext, TraceFlags, get_current_span

        caller = get_current_span(extract(dict(invocation.headers))).get_span_context()
        trace_id = caller.trace_id if caller.is_valid else int.from_bytes(invocation.raw_id[-UUID_BYTES:], "big")
        flags = caller.trace_flags if caller.is_valid else TraceFlags(_is_sampled(self._tracer, trace_id, invocation))
        span_id = int.from_bytes(invocation.raw_id[-SPAN_ID_BYTES:], "big") or 1
        own = SpanContext(trace_id, span_id, is_remote=True, trace_flags=flags, trace_state=caller.trace_state)
        invocation.trace = Trace(caller if caller.is_valid else None, own, opening.created_at_ms)

    def traces(self, headers: Iterable[pb.Header]) -> bool:
        """Return whether a call with these headers is traced, if the node leaves that decision to the app."""
        return self._ids.default is not None or any(header.key == TRACEPARENT for header in headers)

    def _context_from_node(self, invocation: Invocation, opening: ep.Open) -> SpanContext:
        """Return the span context that the node has chosen for the attempt."""
        from opentelemetry.trace import SpanContext, get_current_span
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        if opening.untraced:
            trace_id, span_id = invocation.raw_id[-UUID_BYTES:], invocation.raw_id[-SPAN_ID_BYTES:]
            return SpanContext(int.from_bytes(trace_id, "big"), int.from_bytes(span_id, "big"), is_remote=True)
        headers = {TRACEPARENT: opening.traceparent, "tracestate": opening.tracestate}
        return get_current_span(TraceContextTextMapPropagator().extract(headers)).get_span_context()

    def step(self, step: Step, context: Variables, done: StepDone) -> StepDone:
        """Start the span of a step's execution, and return ``done`` wrapped so that it ends the span."""
        from opentelemetry.trace import StatusCode, set_span_in_context

        invocation = step.invocation
        if invocation.trace is None:
            return done
        span = self._tracer.start_span(f"run {step.name}", invocation.trace.context, attributes=_attributes(invocation))
        context.run(attach_context, set_span_in_context(span))

        def ended(step: Step, value: Any, error: BaseException | None) -> None:
            if error is not None and type(error) is not Interrupted:
                span.record_exception(error)
                span.set_status(StatusCode.ERROR, str(error))
            span.end()
            done(step, value, error)

        return ended

    def end(self, invocation: Invocation, failure: str | None) -> None:
        """Create the span of an invocation that has ended."""
        trace = invocation.trace
        if trace is None or trace.created_ms is None:
            return
        from opentelemetry.context import Context
        from opentelemetry.trace import NonRecordingSpan, SpanKind, StatusCode, set_span_in_context

        caller = Context() if trace.caller is None else set_span_in_context(NonRecordingSpan(trace.caller), Context())
        self._ids.next = trace.own
        span = self._tracer.start_span(
            f"{invocation.service}/{invocation.handler}",
            caller,
            kind=SpanKind.SERVER,
            attributes=_attributes(invocation),
            start_time=trace.created_ms * 1_000_000 or None,
        )
        self._ids.next = None
        if failure is not None:
            span.set_status(StatusCode.ERROR, failure)
        span.end(max(time.time_ns(), trace.created_ms * 1_000_000))


class _KnownIds:
    """An id generator that returns the ids of `next` if that is set, and otherwise delegates to the default."""

    def __init__(self, default: Any) -> None:
        self.default = default
        self.next: SpanContext | None = None

    def generate_span_id(self) -> int:
        span_id: int = self.default.generate_span_id() if self.next is None else self.next.span_id
        return span_id

    def generate_trace_id(self) -> int:
        trace_id: int = self.default.generate_trace_id() if self.next is None else self.next.trace_id
        return trace_id

    def is_trace_id_random(self) -> bool:
        return True


def _is_sampled(tracer: Tracer, trace_id: int, invocation: Invocation) -> bool:
    """Return the sampler's decision for the invocation's span, so that its children are sampled with it."""
    sampler = getattr(tracer, "sampler", None)
    return sampler is None or sampler.should_sample(None, trace_id, invocation.path).decision.is_sampled()


def _attributes(invocation: Invocation) -> dict[str, str]:
    attributes = {
        "restate.invocation.id": invocation.id,  # as in the spans of nodes
        "holdfast.invocation.id": invocation.id,
        "holdfast.service": invocation.service,
        "holdfast.handler": invocation.handler,
    }
    return {**attributes, "holdfast.key": invocation.key} if invocation.key else attributes
