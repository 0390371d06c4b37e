"""The position of an invocation in an OpenTelemetry trace. OpenTelemetry is optional, so it is imported lazily."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext


class Trace:
    """The span contexts of an invocation and of its caller."""

    __slots__ = ("caller", "context", "created_ms", "headers", "own")

    def __init__(self, caller: SpanContext | None, own: SpanContext, created_ms: int | None) -> None:
        """``created_ms`` is None if the node exports the invocation's span and propagates it to callees."""
        from opentelemetry.context import Context
        from opentelemetry.propagate import inject
        from opentelemetry.trace import NonRecordingSpan, set_span_in_context

        self.caller = caller
        self.own = own
        self.created_ms = created_ms
        self.context = set_span_in_context(NonRecordingSpan(own), Context())
        """The parent context for child spans."""
        self.headers: dict[str, str] = {}
        """The trace headers for outgoing calls, which are the same in each attempt."""
        if created_ms is not None:
            inject(self.headers, self.context)

    @property
    def is_recorded_here(self) -> bool:
        """Whether this process records the invocation's span when the handler ends."""
        return self.created_ms is not None and bool(self.own.trace_flags.sampled)

    def enter(self) -> None:
        """Make the invocation's span the current span."""
        attach_context(self.context)


def attach_context(context: Any) -> None:
    from opentelemetry.context import attach

    attach(context)
