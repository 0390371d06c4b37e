"""The OpenTelemetry spans of an attempt, and of the start and the end of its invocation.

::

    span in the input's headers (of the ingress, or of the calling attempt)
     └ invocation-start      from the invocation's acceptance until its first attempt started
        ├ invocation-attempt   one for each attempt; parent of the handler's own spans and of its callees
        └ invocation-end       at the result

Spans are exported when the command that ends an attempt is applied, so exactly one leader exports each. An attempt that
was lost with its leader runs again under the same number, and only that run is exported.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from holdfast_partition_processor.catalog.catalog import ResolvedHandler
from holdfast_partition_processor.model.action import InvocationStopped
from holdfast_partition_processor.model.command import AttemptFailed, Effects, Failure, GiveUp, StoredFrame, Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.telemetry.trace import (
    CONSUMER,
    INTERNAL,
    Attributes,
    Span,
    SpanEvent,
    Spans,
    TraceContext,
    context_headers,
    context_of,
    span_id_of,
)
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import is_command
from holdfast_proto.names.identifiers import encode_invocation_id

EVENTS_MAX = 128
"""Most events of one span, which is OpenTelemetry's default limit."""
_START, _END = 0, -1
"""The numbers from which the ids of the start and end spans are derived. Attempts use their own numbers."""
_LIFECYCLE = "restate.invocation.lifecycle."


def span_name(what: str, target: Target) -> str:
    """Return a span's name. It omits the object's key, because tracing tools group spans by name."""
    path = f"{target.service}/{target.handler}" if target.key is None else f"{target.service}/{{key}}/{target.handler}"
    return f"{what} {path}"


def span_attributes(invocation_id: bytes, target: Target) -> Attributes:
    """Return the attributes that every span of a node has."""
    path = (target.service, target.handler) if target.key is None else (target.service, target.key, target.handler)
    return (
        ("restate.invocation.id", encode_invocation_id(invocation_id)),
        ("restate.invocation.target", "/".join(path)),
        ("rpc.service", target.service),
        ("rpc.method", target.handler),
    )


class TracedInvocation(NamedTuple):
    """An invocation that belongs to a trace. ``origin`` is the context of its parent span."""

    origin: TraceContext
    id: bytes
    target: Target
    created_ms: int

    def span_context(self, number: int) -> TraceContext:
        """Return the context of one of the invocation's spans; see `span_id_of`."""
        origin, span_id = self.origin, span_id_of(self.id, self.created_ms, number)
        return TraceContext(origin.trace_id, span_id, origin.flags, origin.state)


class AttemptTrace:
    """Collects the spans of one attempt until its last command is applied."""

    __slots__ = (
        "__weakref__", "_attempt", "_dropped", "_events", "_invocation", "_output", "_pending_spans", "_spans",
        "_started_ns", "context",
    )  # fmt: skip

    def __init__(
        self, spans: Spans, traced: TracedInvocation, attempt: int = 1, earlier_output: bytes | None = None
    ) -> None:
        self.context = traced.span_context(attempt)
        """The context of the attempt's span."""
        self._spans = spans
        self._invocation = traced
        self._attempt = attempt
        self._output = earlier_output
        self._started_ns = time.time_ns()
        self._events: list[SpanEvent] = []
        self._dropped = 0
        self._pending_spans: list[Span] = []

    @classmethod
    def start(
        cls, spans: Spans, invocation: Invocation, journal: bytes, earlier_output: bytes | None = None
    ) -> AttemptTrace | None:
        """Start the trace of an attempt. Return None if the invocation belongs to no trace."""
        origin = context_of(journal)
        if origin is None:
            return None
        traced = TracedInvocation(origin, invocation.id, invocation.target, invocation.created_ms)
        return cls(spans, traced, invocation.attempt, earlier_output)

    @property
    def for_callees(self) -> bytes:
        """The encoded headers that make this attempt's span the parent of a callee."""
        return context_headers(self.context)

    def record_commands(self, frames: tuple[StoredFrame, ...]) -> None:
        """Add a span event for each command among the frames."""
        if not self.context.sampled:
            return
        for frame in frames:
            if frame.type == M.OUTPUT:
                self._output = frame.body
            if not is_command(frame.type):
                continue
            if len(self._events) == EVENTS_MAX:
                self._dropped += 1
            else:
                self._events.append(SpanEvent(time.time_ns(), f"{_LIFECYCLE}new_command", _command(frame)))

    def restart(self) -> None:
        """Start the span now: the attempt has waited in its app for the calls ahead of it."""
        self._started_ns = time.time_ns()

    def discard(self) -> None:
        """Export no spans for the attempt, because its commands are ignored."""
        self._pending_spans.clear()

    def export(self) -> None:
        """Export the spans, because the command that ends the attempt is applied."""
        spans, self._pending_spans = self._pending_spans, []
        for span in spans:
            self._spans.add(span)

    def end(self, last: Effects | AttemptFailed, resolved: ResolvedHandler | None) -> None:
        """Prepare the spans for an attempt that ends with ``last``. `export` is called if that command is applied."""
        if not self.context.sampled:
            return
        failure: Failure | None
        if isinstance(last, AttemptFailed):
            failure, over = last.failure, isinstance(last.then, GiveUp)
            self._conclude(resolved, failure.message, failure, over)
        elif last.frames[-1].type == M.END:
            self._conclude(resolved, error=None, failure=self._failure(), over=True)
        else:
            how = "checkpoint" if last.frames[-1].type == M.CHECKPOINT else "suspended"
            self._events.append(SpanEvent(time.time_ns(), f"{_LIFECYCLE}{how}"))
            self._conclude(resolved, error=None, failure=None, over=False)

    def stop(self, failure: Failure, resolved: ResolvedHandler | None) -> None:
        """Export the spans of an invocation that was killed or cancelled, whatever the outcome of its attempt."""
        if self.context.sampled:
            self._pending_spans.clear()
            self._conclude(resolved, failure.message, failure, over=True)
            self.export()

    def _conclude(
        self, resolved: ResolvedHandler | None, error: str | None, failure: Failure | None, over: bool
    ) -> None:
        """Prepare the spans. ``error`` is the attempt's; ``failure`` is the invocation's, and matters only if it is
        ``over``.
        """
        now_ns, outer = time.time_ns(), _InvocationSpans(self._invocation)
        if self._attempt == 1:
            self._pending_spans.append(outer.start(self._started_ns))
        attributes = (*outer.attributes, ("restate.invocation.attempt", self._attempt), *_deployment(resolved))
        self._pending_spans.append(
            Span(
                self.context,
                parent_id=outer.id,
                name=span_name("invocation-attempt", self._invocation.target),
                kind=INTERNAL,
                start_ns=self._started_ns,
                end_ns=now_ns,
                attributes=attributes,
                error=error,
                events=tuple(self._events),
                events_dropped=self._dropped,
            )
        )
        if over:
            self._pending_spans.append(outer.end(failure, now_ns))

    def _failure(self) -> Failure | None:
        """Return the failure in the handler's Output, or None if it succeeded."""
        if self._output is None:
            return None
        message = pb.OutputCommandMessage.FromString(self._output)
        return Failure(message.failure.code, message.failure.message) if message.HasField("failure") else None


def export_stopped(spans: Spans, stopped: InvocationStopped) -> None:
    """Export the spans of an invocation that was killed or cancelled while it had no attempt."""
    origin, invocation, now_ns = context_of(stopped.input), stopped.invocation, time.time_ns()
    if origin is None or not origin.sampled:
        return
    outer = _InvocationSpans(TracedInvocation(origin, invocation.id, invocation.target, invocation.created_ms))
    # No attempt has ended yet: none has started, or the first one is current (INVOKED counts as 1).
    if invocation.attempt <= (invocation.status is Status.INVOKED):  # Otherwise its first attempt exported this.
        spans.add(outer.start(now_ns))
    spans.add(outer.end(stopped.failure, now_ns))


class _InvocationSpans:
    """Builds the invocation-start and invocation-end spans."""

    __slots__ = ("_context", "_invocation", "attributes", "id")

    def __init__(self, traced: TracedInvocation) -> None:
        self._invocation = traced
        self._context = traced.span_context(_START)
        self.id = self._context.span_id
        """The id of the start span, which is the parent of all others."""
        self.attributes = span_attributes(traced.id, traced.target)

    def start(self, until_ns: int) -> Span:
        # The creation time is in whole milliseconds. It is rounded up so that the span does not precede its parent.
        created_ns = min(self._invocation.created_ms * 1_000_000 + 999_999, until_ns)
        name, parent_id = span_name("invocation-start", self._invocation.target), self._invocation.origin.span_id
        return Span(
            self._context,
            parent_id,
            name,
            kind=CONSUMER,
            start_ns=created_ns,
            end_ns=until_ns,
            attributes=self.attributes,
        )

    def end(self, failure: Failure | None, now_ns: int) -> Span:
        attributes = self.attributes
        if failure is None:
            attributes += (("restate.invocation.result", "success"),)
        else:
            attributes += (
                ("restate.invocation.result", "failure"),
                ("restate.invocation.error.code", failure.code),
                ("error.message", failure.message),
            )
        name, error = span_name("invocation-end", self._invocation.target), None if failure is None else failure.message
        return Span(
            context=self._invocation.span_context(_END),
            parent_id=self.id,
            name=name,
            kind=INTERNAL,
            start_ns=now_ns,
            end_ns=now_ns,
            attributes=attributes,
            error=error,
        )


def _deployment(resolved: ResolvedHandler | None) -> Attributes:
    """Return the attributes of the attempt's deployment; none if the handler could not be resolved."""
    if resolved is None:
        return ()
    deployment = resolved.deployment
    return (
        ("rpc.system", "restate"),
        ("restate.deployment.id", deployment.id),
        ("restate.deployment.address", deployment.address),
    )


_COMMANDS = {int(code): (("command", code.name.replace("_", " ").lower()),) for code in M if is_command(code)}


def _command(frame: StoredFrame) -> Attributes:
    """Return the attributes of a command's event: its type, and the name of its step or callee."""
    if frame.type == M.RUN:
        return *_COMMANDS[frame.type], ("name", pb.RunCommandMessage.FromString(frame.body).name)
    if frame.resolved is not None:
        target = frame.resolved.target
        return *_COMMANDS[frame.type], ("name", f"{target.service}/{target.handler}")
    return _COMMANDS[frame.type]
