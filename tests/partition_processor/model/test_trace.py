"""Trace contexts are parsed, stored in an invocation's input, and propagated to callees."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationStopped
from holdfast_partition_processor.model.telemetry.trace import (
    TraceContext,
    context_headers,
    context_of,
    parse_context,
    split_context,
)
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType, encode_frame

TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
CONTEXT = TraceContext(bytes.fromhex(TRACE), bytes.fromhex(SPAN), 1, "vendor=x")
PLAIN = c.Target("shop", "order", None, c.HandlerType.SERVICE)


@pytest.mark.parametrize(
    ("traceparent", "sampled"),
    [
        (f"00-{TRACE}-{SPAN}-01", True),
        (f" 00-{TRACE}-{SPAN}-00 ", False),
        (f"00-{TRACE}-{SPAN}-03", True),  # The flag for a random trace id is set too.
        (f"cc-{TRACE}-{SPAN}-01-what-comes-later", True),
        (f"00-{TRACE}-{SPAN}-01-more", None),
        (f"ff-{TRACE}-{SPAN}-01", None),
        (f"00-{'0' * 32}-{SPAN}-01", None),
        (f"00-{TRACE}-{'0' * 16}-01", None),
        (f"00-{TRACE.upper()}-{SPAN}-01", None),
        (f"00-{TRACE}-{SPAN}", None),
        ("", None),
    ],
)
def test_traceparent_headers_are_validated_by_the_w3c_rules(traceparent: str, sampled: bool | None) -> None:
    found = parse_context(traceparent)
    assert sampled == (None if found is None else found.sampled)


@pytest.mark.parametrize("state", ["", "vendor=x", "v=" + "y" * 500])
def test_a_context_is_read_back_from_an_input(state: str) -> None:
    context = TraceContext(CONTEXT.trace_id, CONTEXT.span_id, 1, state)
    others = pb.InputCommandMessage(headers=[pb.Header(key="x", value="1")], value=pb.Value(content=b"tracestate"))
    journal = encode_frame(MessageType.INPUT, context_headers(context) + others.SerializeToString())
    assert context_of(journal + encode_frame(MessageType.OUTPUT, b"")) == context
    assert context_of(encode_frame(MessageType.INPUT, others.SerializeToString())) is None
    assert context_of(encode_frame(MessageType.INPUT, b"")) is None


def test_a_clients_context_is_split_from_its_other_headers() -> None:
    sent = {"a": "1", "tracestate": "vendor=x", "traceparent": CONTEXT.traceparent, "b": "2"}
    headers = pb.InputCommandMessage(headers=[pb.Header(key=k, value=v) for k, v in sent.items()]).SerializeToString()
    found, others = split_context(headers)
    assert found == CONTEXT
    assert [header.key for header in pb.InputCommandMessage.FromString(others).headers] == ["a", "b"]


def headers_of(storage: MemoryStorage, target: str) -> dict[str, str]:
    (row,) = [row for _, row in storage.scan(t.INVOCATIONS, b"") if row.target.service == target]
    frame = storage.get(t.JOURNAL, t.sortable_id(row.id), bytes(4))
    assert frame is not None
    headers = pb.InputCommandMessage.FromString(frame.raw[HEADER_BYTES:]).headers
    assert len({header.key for header in headers}) == len(headers)
    return {header.key: header.value for header in headers}


def start_traced_invocation() -> tuple[StateMachine, MemoryStorage]:
    storage = MemoryStorage()
    machine = StateMachine(storage, 0, 1)
    machine.apply(1, c.Batch(1, 1_000, (c.Invoke(b"i" * 24, PLAIN, context_headers(CONTEXT)),)))
    return machine, storage


def test_a_callee_gets_the_trace_and_the_journal_stays_as_its_sdk_wrote_it() -> None:
    """If the journal entry changed, the SDK would report a mismatch in the next attempt."""
    machine, storage = start_traced_invocation()
    sent = [pb.Header(key="traceparent", value=f"00-{'9' * 32}-{SPAN}-01"), pb.Header(key="mine", value="1")]
    call = pb.CallCommandMessage(
        service_name="stock",
        handler_name="take",
        invocation_id_notification_idx=1,
        result_completion_id=2,
        headers=sent,
    ).SerializeToString()
    resolved = c.ResolvedCall(c.Target("stock", "take", None, c.HandlerType.SERVICE), trace=context_headers(CONTEXT))
    machine.apply(2, c.Batch(1, 1_000, (c.Effects(b"i" * 24, 1, (c.StoredFrame(MessageType.CALL, call, resolved),)),)))
    assert headers_of(storage, "stock") == {"traceparent": CONTEXT.traceparent, "tracestate": "vendor=x", "mine": "1"}
    stored = storage.get(t.JOURNAL, t.sortable_id(b"i" * 24), (1).to_bytes(4, "big"))
    assert stored is not None
    assert stored.raw[HEADER_BYTES:] == call


def test_killing_a_traced_invocation_is_reported_for_its_trace() -> None:
    machine, _ = start_traced_invocation()
    (stopped,) = [a for a in machine.apply(2, c.Batch(1, 1_000, (c.Kill(b"i" * 24),))) if type(a) is InvocationStopped]
    assert context_of(stopped.input) == CONTEXT
