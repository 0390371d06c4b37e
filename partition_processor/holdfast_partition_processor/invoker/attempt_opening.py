"""What opens an attempt at an endpoint: who is to run, with which state, and what its journal holds so far."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from holdfast_partition_processor.invoker.protocol_versions import WITH_ACKS, WITHOUT_METADATA, without_metadata
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.scope import split
from holdfast_partition_processor.model.tables import Expiring
from holdfast_partition_processor.model.trace import TraceContext
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import FEATURES, HEADER, PROTOCOL_VERSION, MessageType, decode_frames
from holdfast_proto.identifiers import encode_invocation_id, seed_of


class EagerState(NamedTuple):
    """Of the object that the handler is for; ``NO_STATE`` for a service."""

    entries: Sequence[tuple[bytes, bytes]]
    partial: bool
    """There may be more."""
    absent: Sequence[bytes] = ()
    """Names that were to be sent, and have no value."""
    expiring: Sequence[tuple[bytes, int]] = ()
    """Name and expiry time of the entries that have a time to live."""


NO_STATE = EagerState((), partial=True)
EAGER_ROWS_MAX = 10_000
"""Values that are sent with the start of an attempt, however small: all other attempts wait while they are read."""


def eager_state(
    rows: Iterable[tuple[bytes, bytes | Expiring]], names: Sequence[bytes] | None, bytes_max: int
) -> EagerState:
    """``rows`` are all that the object has, or, unless ``names`` is None, all that it has of those. Of a large object
    they are not all read: small values behind large ones are looked for as long as those are no more than is sent."""
    absent: list[bytes] = []
    if names is not None:
        rows = list(rows)
        there = {name for name, _ in rows}
        absent = [name for name in names if name not in there]
    fitting: list[tuple[bytes, bytes]] = []
    room, left_out = bytes_max, 0
    expiring: list[tuple[bytes, int]] = []
    for name, row in rows:
        if left_out > bytes_max or len(fitting) == EAGER_ROWS_MAX:
            return EagerState(fitting, True, absent, expiring)
        value = row if isinstance(row, bytes) else row.value
        size = len(name) + len(value)
        if size <= room:
            room -= size
            fitting.append((name, value))
            if not isinstance(row, bytes):
                expiring.append((name, row.until_ms))
        else:
            left_out += size
    return EagerState(fitting, names is not None or left_out > 0, absent, expiring)


def opening_frames(
    invocation: Invocation,
    journal: bytes,
    known_entries: int,
    state: EagerState,
    now_ms: int,
    protocol: int = 0,
    trace: TraceContext | None = None,
    untraced: bool = False,
    predecessor: int = 0,
    step_reports: bool = False,
) -> bytes:
    """Open, Start and the journal, which has ``known_entries`` frames. ``protocol``: see `Attempt`. ``trace``: of the
    attempt; ``untraced``: there is none, although this node traces. ``predecessor``: see `Open`."""
    target = invocation.target
    debug_id = encode_invocation_id(invocation.id)
    _, key = split(target.key or "")
    open_ = ep.Open()  # field by field, which takes half as long as to name them when it is made
    open_.service = target.service
    open_.handler = target.handler
    open_.key = key
    open_.protocol_version = protocol or PROTOCOL_VERSION
    open_.attempt = invocation.attempt
    open_.invocation_id = debug_id
    open_.created_at_ms = invocation.created_ms
    open_.node_time_ms = now_ms
    open_.features = FEATURES
    if predecessor:
        open_.predecessor = predecessor
    if invocation.stream is not None:
        open_.items = invocation.stream.of_handler
        open_.step_items = bool(invocation.stream.begun)
    open_.step_reports = step_reports
    for failed in invocation.failed_steps:
        open_.failed_steps.add(step=failed.step, failures=failed.failures, elapsed_ms=max(0, now_ms - failed.since_ms))
    if invocation.awakeables:
        open_.awakeables = invocation.awakeables
    if state.absent:
        open_.absent_state.extend(state.absent)
    for name, expires_at_ms in state.expiring:
        open_.expiring_state.add(name=name, expires_at_ms=expires_at_ms)
    if trace is not None:
        open_.traceparent = trace.traceparent
        open_.tracestate = trace.state
    elif untraced:
        open_.untraced = True
    opening = open_.SerializeToString()
    start = pb.StartMessage()
    start.id = invocation.id
    start.debug_id = debug_id
    start.known_entries = known_entries
    start.partial_state = state.partial
    start.key = key
    start.random_seed = invocation.random_seed or seed_of(invocation.id)
    if invocation.retry_count > invocation.unreached:
        start.retry_count_since_last_stored_entry = invocation.retry_count - invocation.unreached
        start.duration_since_last_stored_entry = max(0, now_ms - invocation.last_progress_ms)
    if protocol == WITHOUT_METADATA:
        start.random_seed = 0
        journal = without_metadata(journal)
    elif protocol >= WITH_ACKS and invocation.idempotency_key is not None:
        start.idempotency_key = split(invocation.idempotency_key)[1]
    if protocol >= WITH_ACKS and invocation.flow is not None and invocation.flow.scope:
        start.scope = invocation.flow.scope
        if invocation.flow.limit_key:
            start.limit_key = invocation.flow.limit_key
    for name, value in state.entries:
        start.state_map.add(key=name, value=value)
    body = start.SerializeToString()
    open_header, start_header = (
        HEADER.pack(MessageType.OPEN, 0, len(opening)),
        HEADER.pack(MessageType.START, 0, len(body)),
    )
    return b"".join((open_header, opening, start_header, body, journal))


def frame_count(frames: bytes) -> int:
    """Of a journal, which may hold longer ones than an endpoint takes: that is found out when they are sent."""
    return sum(1 for _ in decode_frames(frames, body_bytes_max=len(frames)))


def frame_body(frames: bytes, index: int) -> bytes:
    """Of one entry of a journal that has it."""
    _, _, start, end = next(islice(decode_frames(frames, body_bytes_max=len(frames)), index, None))
    return frames[start:end]
