"""What a trace tells of an attempt, and of the beginning and the end of its invocation.

::

    span in the input's headers (of the ingress, or of the attempt that calls)
     └ invocation-start      from its acceptance until its first attempt began
        ├ invocation-attempt   each: what the handler and its steps trace, and those that it calls, are below it
        └ invocation-end       at its result

All are told when the command that ends an attempt is applied, so by one leader, once: an attempt that died with its
leader is run again by the next one under the same number, and then that is the one that is told.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from holdfast_partition_processor.catalog.catalog import ResolvedHandler
from holdfast_partition_processor.model.action import InvocationStopped
from holdfast_partition_processor.model.command import AttemptFailed, Effects, Failure, GiveUp, StoredFrame, Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.trace import (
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
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import is_command
from holdfast_proto.identifiers import encode_invocation_id

EVENTS_MAX = 128
"""Of one span, as OpenTelemetry's own limit is."""
_START, _END = 0, -1
"""Their spans' numbers, beside those of attempts."""
_LIFECYCLE = "restate.invocation.lifecycle."


def name_of(what: str, target: Target) -> str:
    """Without the key: names of spans are grouped by."""
    path = f"{target.service}/{target.handler}" if target.key is None else f"{target.service}/{{key}}/{target.handler}"
    return f"{what} {path}"


def attributes_of(invocation_id: bytes, target: Target) -> Attributes:
    """Of each span that a node makes."""
    path = (target.service, target.handler) if target.key is None else (target.service, target.key, target.handler)
    return (
        ("restate.invocation.id", encode_invocation_id(invocation_id)),
        ("restate.invocation.target", "/".join(path)),
        ("rpc.service", target.service),
        ("rpc.method", target.handler),
    )


class About(NamedTuple):
    """An invocation that belongs to a trace, and the span above it."""

    origin: TraceContext
    id: bytes
    target: Target
    created_ms: int

    def named(self, number: int) -> TraceContext:
        """Of one of its spans, see `span_id_of`."""
        origin, span_id = self.origin, span_id_of(self.id, self.created_ms, number)
        return TraceContext(origin.trace_id, span_id, origin.flags, origin.state)


_RETURNED = (StoredFrame(int(M.OUTPUT), b""),)


class AttemptTrace:
    __slots__ = (
        "__weakref__", "_about", "_attempt", "_began_ns", "_dropped", "_events", "_output", "_spans", "_told",
        "context",
    )  # fmt: skip

    def __init__(self, spans: Spans, about: About, attempt: int = 1, earlier_output: bytes | None = None) -> None:
        self.context = about.named(attempt)
        """Of the attempt's span."""
        self._spans = spans
        self._about = about
        self._attempt = attempt
        self._output = earlier_output
        self._began_ns = time.time_ns()
        self._events: list[SpanEvent] = []
        self._dropped = 0
        self._told: list[Span] = []

    @classmethod
    def begin(
        cls, spans: Spans, invocation: Invocation, journal: bytes, earlier_output: bytes | None = None
    ) -> AttemptTrace | None:
        """None: it belongs to no trace."""
        origin = context_of(journal)
        if origin is None:
            return None
        about = About(origin, invocation.id, invocation.target, invocation.created_ms)
        return cls(spans, about, invocation.attempt, earlier_output)

    @property
    def for_callees(self) -> bytes:
        return context_headers(self.context)

    def stores(self, frames: tuple[StoredFrame, ...]) -> None:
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
        self._began_ns = time.time_ns()

    def discard(self) -> None:
        """Export no spans for the attempt, because its commands are ignored."""
        self._told.clear()

    def tell(self) -> None:
        """The command that ends the attempt is applied."""
        told, self._told = self._told, []
        for span in told:
            self._spans.add(span)

    def end(self, last: Effects | AttemptFailed, resolved: ResolvedHandler | None) -> None:
        """The attempt is over with ``last``: `tell` will be called when that is applied, if it ever is."""
        if not self.context.sampled:
            return
        failure: Failure | None
        if isinstance(last, AttemptFailed):
            failure, over = last.failure, isinstance(last.then, GiveUp)
            self._conclude(resolved, failure.message, failure, over)
        elif last.frames[-1].type == M.END:
            self._conclude(resolved, None, self._failure(), True)
        else:
            how = "checkpoint" if last.frames[-1].type == M.CHECKPOINT else "suspended"
            self._events.append(SpanEvent(time.time_ns(), f"{_LIFECYCLE}{how}"))
            self._conclude(resolved, None, None, False)

    def stop(self, failure: Failure, resolved: ResolvedHandler | None) -> None:
        """Somebody has ended the invocation, whatever its attempt says."""
        if self.context.sampled:
            self._told.clear()
            self._conclude(resolved, failure.message, failure, True)
            self.tell()

    def _conclude(
        self, resolved: ResolvedHandler | None, error: str | None, failure: Failure | None, over: bool
    ) -> None:
        """``error`` is of the attempt, ``failure`` of the invocation, if it is ``over``."""
        now_ns, around = time.time_ns(), _Around(self._about)
        if self._attempt == 1:
            self._told.append(around.start(self._began_ns))
        attributes = (*around.attributes, ("restate.invocation.attempt", self._attempt), *_deployment(resolved))
        self._told.append(
            Span(
                self.context, around.id, name_of("invocation-attempt", self._about.target), INTERNAL, self._began_ns,
                now_ns, attributes, error, tuple(self._events), self._dropped,
            )
        )  # fmt: skip
        if over:
            self._told.append(around.end(failure, now_ns))

    def _failure(self) -> Failure | None:
        """None: it ended well."""
        if self._output is None:
            return None
        message = pb.OutputCommandMessage.FromString(self._output)
        return Failure(message.failure.code, message.failure.message) if message.HasField("failure") else None


def tell_stopped(spans: Spans, stopped: InvocationStopped) -> None:
    """One that was ended while no attempt of it was under way."""
    origin, invocation, now_ns = context_of(stopped.input), stopped.invocation, time.time_ns()
    if origin is None or not origin.sampled:
        return
    around = _Around(About(origin, invocation.id, invocation.target, invocation.created_ms))
    if invocation.attempt <= (invocation.status is Status.INVOKED):  # else it was told with its first attempt
        spans.add(around.start(now_ns))
    spans.add(around.end(stopped.failure, now_ns))


class _Around:
    """The spans of an invocation that are not those of its attempts."""

    __slots__ = ("_about", "_context", "attributes", "id")

    def __init__(self, about: About) -> None:
        self._about = about
        self._context = about.named(_START)
        self.id = self._context.span_id
        """Of the first, under which all others are."""
        self.attributes = attributes_of(about.id, about.target)

    def start(self, until_ns: int) -> Span:
        # The time of its acceptance is known in whole milliseconds: not before that of the span above it.
        created_ns = min(self._about.created_ms * 1_000_000 + 999_999, until_ns)
        name, parent_id = name_of("invocation-start", self._about.target), self._about.origin.span_id
        return Span(self._context, parent_id, name, CONSUMER, created_ns, until_ns, self.attributes)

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
        name, error = name_of("invocation-end", self._about.target), None if failure is None else failure.message
        return Span(self._about.named(_END), self.id, name, INTERNAL, now_ns, now_ns, attributes, error)


def _deployment(resolved: ResolvedHandler | None) -> Attributes:
    """None: it came to none."""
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
    """What it does, and to whom."""
    if frame.type == M.RUN:
        return *_COMMANDS[frame.type], ("name", pb.RunCommandMessage.FromString(frame.body).name)
    if frame.resolved is not None:
        target = frame.resolved.target
        return *_COMMANDS[frame.type], ("name", f"{target.service}/{target.handler}")
    return _COMMANDS[frame.type]
