"""W3C trace contexts, their place in an invocation's input, and spans as values.

A traced invocation has its context in the first headers of its input. The context is therefore in the log, survives a
change of leader, and costs untraced invocations nothing::

    Input frame   | header traceparent | header tracestate, if any | other headers | value |

The ids of an invocation's spans are derived from the invocation's id, so every leader uses the same ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from struct import Struct
from typing import Protocol

import msgspec

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES

TRACEPARENT, TRACESTATE = "traceparent", "tracestate"
STATE_CHARACTERS_MAX = 4_096
"""Maximum length of a tracestate that is propagated; a longer one is omitted. W3C requires at least 512."""
SAMPLED = 1

_TRACEPARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")


class TraceContext(msgspec.Struct, frozen=True, gc=False):
    """The identity of a span, as it is propagated to its children."""

    trace_id: bytes  # 16 bytes
    span_id: bytes  # 8 bytes
    flags: int
    state: str = ""

    @property
    def sampled(self) -> bool:
        return bool(self.flags & SAMPLED)

    @property
    def traceparent(self) -> str:
        return f"00-{self.trace_id.hex()}-{self.span_id.hex()}-{self.flags:02x}"


def parse_context(traceparent: str, tracestate: str = "") -> TraceContext | None:
    """Parse the two headers. Return None if they are invalid, in which case W3C requires a new trace."""
    found = _TRACEPARENT.fullmatch(traceparent.strip())
    if found is None or found[1] == "ff" or (found[1] == "00" and found[5]):
        return None
    trace_id, span_id = bytes.fromhex(found[2]), bytes.fromhex(found[3])
    if not any(trace_id) or not any(span_id):
        return None
    state = tracestate.strip()
    return TraceContext(trace_id, span_id, int(found[4], 16), state if len(state) <= STATE_CHARACTERS_MAX else "")


# ---------------------------------------------------------------- in an invocation's input


def _header(name: str, value: str) -> bytes:
    """Encode one header. Serialized protobuf messages can be concatenated, so an input may start with the result."""
    return pb.InputCommandMessage(headers=[pb.Header(key=name, value=value)]).SerializeToString()


_PARENT_BYTES = 55
_TRACEPARENT_PREFIX = _header(TRACEPARENT, "0" * _PARENT_BYTES)[:-_PARENT_BYTES]
_FIRST_BYTES = len(_TRACEPARENT_PREFIX) + _PARENT_BYTES
_NAME, _STATE = TRACEPARENT.encode(), TRACESTATE.encode()
_STATE_WITHIN = 8 + len(_STATE)
"""The name of the tracestate header, with the tags and lengths before it, fits into this many bytes."""


def context_headers(context: TraceContext) -> bytes:
    """Return the encoded headers that start the input of an invocation whose parent span is ``context``."""
    first = _TRACEPARENT_PREFIX + context.traceparent.encode()
    return first + _header(TRACESTATE, context.state) if context.state else first


def trace_headers_in(headers: Iterable[pb.Header]) -> bytes:
    """Encode those of a call's headers that `context_headers` would replace."""
    return b"".join(_header(each.key, each.value) for each in headers if each.key in (TRACEPARENT, TRACESTATE))


def context_of(journal: bytes) -> TraceContext | None:
    """Return the trace context in the Input frame at the start of ``journal``, or None if there is none."""
    if not journal.startswith(_TRACEPARENT_PREFIX, HEADER_BYTES):
        return None
    end = HEADER_BYTES + _FIRST_BYTES
    state = ""
    if _STATE in journal[end : end + _STATE_WITHIN]:
        size = HEADER.unpack_from(journal)[2]
        headers = pb.InputCommandMessage.FromString(journal[HEADER_BYTES : HEADER_BYTES + size]).headers
        state = headers[1].value
    return parse_context(journal[end - _PARENT_BYTES : end].decode(errors="replace"), state)


def split_context(headers: bytes) -> tuple[TraceContext | None, bytes]:
    """Split a client's encoded headers into the trace context and the remaining headers."""
    if _NAME not in headers:
        return None, headers
    message = pb.InputCommandMessage.FromString(headers)
    given = {header.key: header.value for header in message.headers if header.key in (TRACEPARENT, TRACESTATE)}
    others = [header for header in message.headers if header.key not in given]
    rest = pb.InputCommandMessage(headers=others).SerializeToString()
    return parse_context(given.get(TRACEPARENT, ""), given.get(TRACESTATE, "")), rest


# ---------------------------------------------------------------- ids

_THREE_WORDS = Struct(">QQQ")
_IDS = 1 << 64
_SPREAD = 0x9E3779B97F4A7C15
"""A multiplier that mixes the bits well. It is odd, so that no two numbers map to the same id."""


def span_id_of(invocation_id: bytes, created_ms: int, number: int) -> bytes:
    """Return the id of span ``number`` of an invocation; each attempt has its own number.

    ``created_ms`` distinguishes it from an earlier invocation with the same id, and does not change at a checkpoint.
    """
    first, _, last = _THREE_WORDS.unpack(invocation_id)
    mixed = (first ^ last) + _SPREAD * (number + _SPREAD * created_ms)
    return (mixed % _IDS or 1).to_bytes(8, "big")


def untraced(invocation_id: bytes) -> str:
    """Return an unsampled traceparent for an untraced invocation, so that its callees don't start a trace."""
    return f"00-{invocation_id[-16:].hex()}-{invocation_id[-8:].hex()}-00"


# ---------------------------------------------------------------- spans

INTERNAL, SERVER, CONSUMER = 1, 2, 5
"""Span kinds, as numbered by OTLP."""

Attributes = tuple[tuple[str, str | int], ...]


class SpanEvent(msgspec.Struct, frozen=True, gc=False):
    """A named point in time within a span."""

    at_ns: int
    name: str
    attributes: Attributes = ()


class Span(msgspec.Struct, frozen=True, gc=False):
    """A finished span."""

    context: TraceContext
    parent_id: bytes  # Empty for the root span of a trace.
    name: str
    kind: int
    start_ns: int
    end_ns: int
    attributes: Attributes
    error: str | None = None
    events: tuple[SpanEvent, ...] = ()
    events_dropped: int = 0


class Spans(Protocol):
    """A sink for finished spans. It sends them to a collector, and drops them if that is unreachable."""

    def add(self, span: Span) -> None:
        """Queue a span without blocking."""
