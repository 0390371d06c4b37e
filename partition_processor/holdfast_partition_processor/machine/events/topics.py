"""The topic's side of events: it keeps them, calls their subscribers, and matches them with waits.

::

    PublishEvent ─▶ Invoke, for each subscriber
          │
          ▼  kept
    | e1 | e2 | e3 |  ◀── AwaitEvent takes the first event after `since` and its receiver's cursor, or is stored
           ▲              WithdrawWait deletes the wait, or gives back the event that it has taken
         cursor

The timeout of a wait is a timer of the topic, so one log decides whether the event or the timeout came first.
`model.features.event` defines the terms, and `waits` is the invocation's side.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext, is_well_formed
from holdfast_partition_processor.machine.events import records
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import COMPARED_EVENTS_FORMAT, UNLIMITED_CANCEL_ON_FORMAT
from holdfast_partition_processor.model.features.event import (
    POSITION_TIME_SHIFT,
    RECEIVER_BYTES,
    SUBSCRIBER_CALLED,
    SUBSCRIBER_KEY_PREFIX,
    TOPIC_ID_BYTES,
    Audience,
    Cursor,
    Effect,
    Eviction,
    KeptEvent,
    Publication,
    ReachedRun,
    Sweep,
    Topic,
    UnpublishedEvent,
    position_at,
    position_key,
)
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, invocation_id_of, publication_id
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.journal.framing import CODEC_MARK, MessageType, value_prefix
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id
from holdfast_proto.names.namespaces import local_name, namespace_of
from holdfast_proto.values.bodies import digest_of, sorted_json

TIMERS = frozenset(
    {TimerKind.EVENT_TIMEOUT, TimerKind.EXPIRE_EVENTS, TimerKind.EXPIRE_EVENT_RECORD, TimerKind.SWEEP_WATCHES}
)
_NO_RECEIVER = bytes(RECEIVER_BYTES)
SWEPT_AT_ONCE = 1_000
"""The most watches that one command offers an event to, since it blocks their partition."""
_WATCHES = b"w"
"""Follows a topic's id in the group of its watches."""
_FIRST_COPY = 1 << (POSITION_TIME_SHIFT - 1)
"""Within a millisecond, the positions of copies start here, beyond those that published events reach."""


# ------------------------------------------------------------ publishing


def apply_publish(context: ApplyContext, command: c.PublishEvent) -> None:
    """Deliver and keep an event, unless it was published before. The reply's detail is the receipt."""
    if len(command.id) != TOPIC_ID_BYTES or len(command.event_id) != INVOCATION_ID_BYTES - PARTITION_KEY_BYTES:
        context.reply(command.request, Outcome.INVALID, "the event has a malformed id")
        return
    record_id = publication_id(command.id, command.event_id)
    earlier = context.storage.get(t.EVENT_PUBLICATIONS, b"", record_id) if command.may_repeat else None
    if earlier is not None:
        _answer_repetition(context, command, earlier)
        return
    if not _make_room(context, command):
        problem = f"{events.KEPT_MAX:,} events with this key are kept, and this token may not displace those of others"
        context.reply(command.request, Outcome.GONE, problem)
        return
    position, event = _keep(context, command)
    calls = [_call_subscriber(context, command, position, number) for number in range(len(command.subscribers))]
    handlers = {each.name: encode_invocation_id(call.id) for each, call in zip(command.subscribers, calls, strict=True)}
    failed = {each.name: each.refusal for each in command.subscribers if each.refusal}
    waiters, reached = _offer(context, command.id, position, event)
    records.add(context, command.id, position, [*(records.started(context, call) for call in calls), *reached])
    waiters += _offer_to_watches(context, command.id, position, event)
    receipt = msgspec.json.encode(events.Receipt(handlers, waiters, failed=failed)).decode()
    unanswered = tuple((number, each.name) for number, each in enumerate(command.subscribers) if _may_not_start(each))
    if command.may_repeat or unanswered:
        publication = Publication(
            receipt,
            command.token,
            _digest(context, command),
            position=position,
            unanswered=unanswered,
            namespace=namespace_of(command.name),
            topic=command.id if unanswered and event.record is not None else b"",
        )
        if unanswered and (sink := command.sink) is not None:
            publication = replace(publication, publisher=(sink.caller, sink.completion_id, sink.incarnation))
            command = replace(command, sink=None)
        context.storage.put(t.EVENT_PUBLICATIONS, b"", record_id, publication)
        due_ms = context.now_ms + events.IDEMPOTENCY_RETENTION_MS
        context.set_timer(due_ms, t.timer(TimerKind.EXPIRE_EVENT_RECORD, record_id))
    _answer(context, command, receipt)


def _may_not_start(subscriber: c.Subscriber) -> bool:
    """A workflow's key may have a run already, which only that run's partition knows."""
    return subscriber.target.type is c.HandlerType.WORKFLOW_RUN and not subscriber.refusal


def apply_subscriber_called(context: ApplyContext, response: c.InvocationResponse) -> None:
    """Take a workflow that has not started out of the receipt. After the last answer, a handler gets that receipt."""
    record_id, number = response.sink.caller, response.sink.completion_id
    if len(record_id) != INVOCATION_ID_BYTES:
        return  # A log may hold any command.
    row = context.storage.get(t.EVENT_PUBLICATIONS, b"", record_id)
    unanswered = {} if row is None else dict(row.unanswered)
    if row is None or (name := unanswered.pop(number, None)) is None:
        return
    receipt = msgspec.json.decode(row.receipt, type=events.Receipt)
    if response.notification != completion(number, value=None, failure=None):
        unstarted = Effect.STARTED, receipt.handlers.pop(name, None)
        if row.topic:
            records.remove(
                context, row.topic, row.position, lambda run: (run.effect, encode_invocation_id(run.id)) == unstarted
            )
    row = replace(row, receipt=msgspec.json.encode(receipt).decode(), unanswered=tuple(unanswered.items()))
    context.storage.put(t.EVENT_PUBLICATIONS, b"", record_id, row)
    if not unanswered:
        _answer_publisher(context, row)


def _answer_publisher(context: ApplyContext, row: Publication) -> None:
    if row.publisher is not None:
        caller, number, incarnation = row.publisher
        sink = c.ResponseSink(caller, number, MessageType.PUBLISH_EVENT_COMPLETION, incarnation)
        context.respond(sink, row.receipt.encode(), failure=None)


def _answer_repetition(context: ApplyContext, command: c.PublishEvent, earlier: Publication) -> None:
    """Refuse a client's other value. A handler's is listed, since failing its command would break released programs."""
    differs, sink = _differs(context, command, earlier), command.sink
    if differs and sink is None:
        context.reply(command.request, Outcome.CONFLICT)
    elif command.token and command.token == earlier.token:
        _answer(context, command, earlier.receipt)
    else:
        _repeat_for_reruns(context, command.id, earlier.position)
        first = msgspec.json.decode(earlier.receipt, type=events.Receipt)
        receipt = msgspec.json.encode(replace(first, previously_accepted=True))
        if differs and sink is not None and is_well_formed(sink):
            event = UnpublishedEvent(local_name(command.name), command.key, command.event_id, command.value)
            result = completion(sink.completion_id, receipt, failure=None)
            context.send(c.InvocationResponse(sink, result, unpublished=event))
        else:
            _answer(context, command, receipt.decode())


def _digest(context: ApplyContext, command: c.PublishEvent) -> bytes:
    """Return the digest of a value that may be repeated. A codec may encode equal values differently."""
    if command.sink is None or context.format < COMPARED_EVENTS_FORMAT:
        return command.digest
    is_comparable = command.may_repeat and not command.value.startswith(CODEC_MARK)
    return digest_of(sorted_json(command.value)) if is_comparable else b""


def _differs(context: ApplyContext, command: c.PublishEvent, earlier: Publication) -> bool:
    """Return whether a repetition is known to have another value, regardless of the order of its dicts."""
    digest = _digest(context, command)
    if not (digest and earlier.digest) or digest == earlier.digest:
        return False
    if context.format < COMPARED_EVENTS_FORMAT:
        return True
    in_order = sorted_json(command.value)
    first = context.storage.get(t.EVENTS_KEPT, command.id, position_key(earlier.position))
    if earlier.digest in (digest_of(command.value), digest_of(in_order)):
        return False
    return first is None or sorted_json(first.value) != in_order


def _repeat_for_reruns(context: ApplyContext, topic_id: bytes, position: int) -> None:
    """Offer an event that is published again to the runs that have replaced failed ones since the first time."""
    event = context.storage.get(t.EVENTS_KEPT, topic_id, position_key(position))
    if event is None:
        return
    event = replace(event, repeated=(context.now_ms, context.index))
    context.storage.put(t.EVENTS_KEPT, topic_id, position_key(position), event)
    for _, wait in list(context.storage.scan(t.EVENT_WAITS, topic_id)):
        if _is_early(wait, position, event) and (found := _next_event(context, wait)) is not None:
            _delete_wait(context, wait)
            _deliver(context, wait, *found)


def _answer(context: ApplyContext, command: c.PublishEvent, receipt: str) -> None:
    context.reply(command.request, Outcome.DONE, receipt)
    if command.sink is not None:
        context.respond(command.sink, receipt.encode(), failure=None)


def _call_subscriber(context: ApplyContext, command: c.PublishEvent, position: int, number: int) -> c.Invoke:
    """Send a subscriber's call, and return it.

    The id follows from the event's, so an event that is published again after a restore leads to the same references.
    """
    subscriber = command.subscribers[number]
    target = subscriber.target
    sink = c.ResponseSink(publication_id(command.id, command.event_id), number, SUBSCRIBER_CALLED)
    key = None if target.type is c.HandlerType.WORKFLOW_RUN else SUBSCRIBER_KEY_PREFIX + command.event_id.hex()
    named = [
        pb.Header(key=events.EVENT_HEADER, value=local_name(command.name)),
        pb.Header(key=events.EVENT_KEY_HEADER, value=command.key),
        pb.Header(key=events.POSITION_HEADER, value=str(position)),
    ]
    value = command.value if subscriber.takes_value else b""
    headers = command.headers + pb.InputCommandMessage(headers=named).SerializeToString()
    invoke = c.Invoke(
        id=invocation_id_of(target, key, bytes(INVOCATION_ID_BYTES)),
        target=target,
        input=headers + value_prefix(len(value)) + value,
        by=c.InvokedBy.INGRESS if command.sink is None else c.InvokedBy.SERVICE,
        by_id=b"" if command.sink is None else command.sink.caller,
        idempotency_key=key,
        completion_retention_ms=subscriber.completion_retention_ms,
        journal_retention_ms=subscriber.journal_retention_ms,
        flow=subscriber.flow,
        caller=command.caller,
        started_for=command.started_for,
        sink=sink if _may_not_start(subscriber) else None,
    )
    context.send(c.RefuseCall(invoke.id, invoke, c.Failure(400, subscriber.refusal)) if subscriber.refusal else invoke)
    return invoke


def _make_room(context: ApplyContext, command: c.PublishEvent) -> bool:
    """Drop the oldest event of a full topic. Return False if that is another publisher's, and this one is limited."""
    topic = _topic(context, command.id)
    if topic.kept < events.KEPT_MAX:
        return True
    position, oldest = next(_kept(context, command.id, 0))
    if command.audience.services is not None and command.audience != oldest.audience:
        return False
    others = (each for each in topic.evictions if each.audience != oldest.audience and each.expires_ms > context.now_ms)
    evictions = (*others, Eviction(oldest.audience, position, oldest.expires_ms))
    context.storage.delete(t.EVENTS_KEPT, command.id, position_key(position))
    _save(context, command.id, replace(topic, kept=topic.kept - 1, evictions=evictions))
    return True


def _keep(context: ApplyContext, command: c.PublishEvent) -> tuple[int, KeptEvent]:
    topic = _topic(context, command.id)
    position = max(topic.position + 1, position_at(context.now_ms))
    expires_ms = max(topic.expires_ms, t.clamp_time(context.now_ms + max(command.retention_ms, 1)))
    record = records.first_record(context, command)
    event = KeptEvent(command.value, command.audience, context.index, expires_ms, record=record)
    if record is not None:
        topic = replace(topic, name=command.name, key=command.key)
    context.storage.put(t.EVENTS_KEPT, command.id, position_key(position), event)
    if not topic.kept:
        topic = replace(topic, namespace=namespace_of(command.name))
        context.set_timer(expires_ms, t.timer(TimerKind.EXPIRE_EVENTS, command.id + _NO_RECEIVER))
    _save(context, command.id, replace(topic, kept=topic.kept + 1, position=position, expires_ms=expires_ms))
    return position, event


def _offer(context: ApplyContext, topic_id: bytes, position: int, event: KeptEvent) -> tuple[int, list[ReachedRun]]:
    """Give a new event to the oldest wait of each receiver, and return the number of receivers and their runs.

    Every wait that cancels gets it, because the oldest may be one that a cancellation has ended.
    """
    served: dict[bytes, ReachedRun] = {}
    for _, wait in list(context.storage.scan(t.EVENT_WAITS, topic_id)):
        if (wait.cancels or wait.receiver not in served) and _matches(wait, position, event):
            served[wait.receiver] = records.served(context, wait)
            _delete_wait(context, wait)
            _hand_over(context, wait, position, event)
    return len(served), list(served.values())


def _offer_to_watches(context: ApplyContext, topic_id: bytes, position: int, event: KeptEvent) -> int:
    """Cancel the invocations that watch for a new event, and return their number. Beyond a page it is an estimate."""
    watches = _topic(context, topic_id).watches
    if not watches:
        return 0
    cancelled, rest = _sweep(context, topic_id, Sweep(position, replace(event, value=b"", record=None)))
    if rest is None:
        return cancelled
    # An event reaches every watch that an earlier one for the same audience does. Only the first sweep is under way.
    topic = _topic(context, topic_id)
    queued = (each for each in topic.sweeps[1:] if each.event.audience != event.audience)
    _save_sweeps(context, topic_id, (*topic.sweeps[:1], *queued, rest))
    return cancelled + (watches - SWEPT_AT_ONCE if event.audience.services is None else 0)


def _continue_sweep(context: ApplyContext, topic_id: bytes) -> None:
    if sweeps := _topic(context, topic_id).sweeps:
        _, rest = _sweep(context, topic_id, sweeps[0])
        _save_sweeps(context, topic_id, sweeps[1:] if rest is None else (rest, *sweeps[1:]))


def _sweep(context: ApplyContext, topic_id: bytes, sweep: Sweep) -> tuple[int, Sweep | None]:
    """Offer an event to a page of watches. Return how many have taken it, and the rest of the sweep."""
    rows = list(context.storage.scan(t.EVENT_WAITS, topic_id + _WATCHES, sweep.start, SWEPT_AT_ONCE + 1))
    rest = replace(sweep, start=rows.pop()[0]) if len(rows) > SWEPT_AT_ONCE else None
    matching = [watch for _, watch in rows if _matches(watch, sweep.position, sweep.event)]
    for watch in matching:
        _delete_wait(context, watch)
        _hand_over(context, watch, sweep.position, sweep.event)
    records.add(context, topic_id, sweep.position, [records.served(context, watch) for watch in matching])
    return len(matching), rest


def _save_sweeps(context: ApplyContext, topic_id: bytes, sweeps: tuple[Sweep, ...]) -> None:
    _save(context, topic_id, replace(_topic(context, topic_id), sweeps=sweeps))
    if sweeps:
        context.set_timer(context.now_ms + 1, t.timer(TimerKind.SWEEP_WATCHES, topic_id + _NO_RECEIVER))


# ------------------------------------------------------------ waiting


def apply_await(context: ApplyContext, command: c.AwaitEvent) -> None:
    """Complete a wait with a kept event, or store it. A wait that cancels is confirmed at once in either case."""
    if len(command.id) != TOPIC_ID_BYTES or len(command.receiver) != RECEIVER_BYTES or not is_well_formed(command.sink):
        return
    # A message can't arrive before it was sent, so the difference is the least by which this clock is behind.
    behind_ms, (rerun_ms, rerun_index) = max(command.sent_ms - context.now_ms, 0), command.rerun_since
    rerun_since = max(rerun_ms - behind_ms, 0), rerun_index
    wait = replace(command, since_ms=command.since_ms - behind_ms, rerun_since=rerun_since)
    if (known := _stored_wait(context, wait)) is not None:  # As after a recovery.
        _delete_wait(context, known)
    topic = _topic(context, wait.id)
    if (taken := _taken_by(context, wait)) is not None:
        context.respond(wait.sink, taken.value, failure=None)
    elif (missed := _missed(context, topic, wait)) is not None:
        if not wait.cancels:
            cursor = _cursor(context, wait)
            _put_cursor(context, wait, cursor, replace(cursor, position=missed.position), missed.expires_ms)
        problem = f"has missed events: only the latest {events.KEPT_MAX:,} with one key are kept"
        _fail(context, wait, events.MISSED, problem)
    elif (found := _next_event(context, wait)) is not None:
        _deliver(context, wait, *found)
    elif wait.until_ms and wait.until_ms <= context.now_ms:
        _time_out(context, wait)
    elif wait.cancels and context.format >= UNLIMITED_CANCEL_ON_FORMAT:
        context.storage.put(t.EVENT_WAITS, wait.id + _WATCHES, _sub(wait), replace(wait, until_ms=0))
        _save(context, wait.id, replace(topic, watches=topic.watches + 1))
    elif topic.waits >= events.WAITS_MAX:
        _fail(context, wait, events.TOO_MANY, f"was refused: {events.WAITS_MAX:,} others wait, which is the limit")
    else:
        context.storage.put(t.EVENT_WAITS, wait.id, _sub(wait), wait)
        _save(context, wait.id, replace(topic, waits=topic.waits + 1))
        if wait.until_ms:
            context.set_timer(wait.until_ms, _timeout_timer(wait))
    if wait.cancels:
        context.respond(wait.sink, str(wait.unwatched_ms).encode(), failure=None)


def apply_withdraw(context: ApplyContext, command: c.WithdrawWait) -> None:
    """Delete a wait. If it has taken an event, which its handler has then not read, the receiver gets that again."""
    if len(command.id) != TOPIC_ID_BYTES or len(command.receiver) != RECEIVER_BYTES or not is_well_formed(command.sink):
        return
    wait = _stored_wait(context, command)
    if wait is not None and wait.sink == command.sink:
        _delete_wait(context, wait)
        return
    cursor = _cursor(context, command)
    taken = dict(cursor.taken) if cursor.taker == (command.sink.caller, command.sink.incarnation) else {}
    position, expires_ms = taken.pop(command.sink.completion_id, None), 0
    if position is not None and command.value is None:
        unread = Effect.WOKE, command.sink.caller
        records.remove(context, command.id, position, lambda run: (run.effect, run.id) == unread)
    if command.value is not None:
        expires_ms = t.clamp_time(context.now_ms + events.RETENTION_MS)
        position = _keep_for_receiver(
            context, command, cursor, KeptEvent(command.value, Audience(), context.index, expires_ms)
        )
    if position is None:
        return
    returned = tuple(sorted((*cursor.returned, position)))
    _put_cursor(context, command, cursor, replace(cursor, returned=returned, taken=tuple(taken.items())), expires_ms)
    rows = context.storage.scan(t.EVENT_WAITS, command.id, command.receiver)
    for _, other in list(takewhile(lambda row: row[1].receiver == command.receiver, rows)):
        if (found := _next_event(context, other)) is not None:
            _delete_wait(context, other)
            _deliver(context, other, *found)


def _keep_for_receiver(context: ApplyContext, command: c.WithdrawWait, cursor: Cursor, event: KeptEvent) -> int:
    """Store a copy of an event under the cursor's id, and return its position. It comes after the earlier copies."""
    position = max((position_at(command.received_ms) + _FIRST_COPY, *(each + 1 for each in cursor.returned)))
    context.storage.put(t.EVENTS_KEPT, command.id + command.receiver, position_key(position), event)
    return position


def _is_early(wait: c.AwaitEvent, position: int, event: KeptEvent) -> bool:
    """Return whether the wait's run has replaced a failed one since the event was first published."""
    return (position >> POSITION_TIME_SHIFT, event.index) < wait.rerun_since


def _published_at(wait: c.AwaitEvent, position: int, event: KeptEvent) -> tuple[int, int]:
    """Return the time and index of the event, as the wait sees them."""
    is_repeated = _is_early(wait, position, event) and event.repeated >= wait.rerun_since
    return event.repeated if is_repeated else (position >> POSITION_TIME_SHIFT, event.index)


def _matches(wait: c.AwaitEvent, position: int, event: KeptEvent) -> bool:
    is_new = _published_at(wait, position, event) >= (wait.since_ms, wait.since_index)
    return is_new and position > wait.after and event.audience.includes(wait.service, wait.is_private)


def _next_event(context: ApplyContext, wait: c.AwaitEvent) -> tuple[int, KeptEvent] | None:
    """Return the oldest event that the wait may take. An expired one may have outlived the cursor that has read it."""
    cursor = _cursor(context, wait)
    for position in cursor.returned:
        event = _event_at(context, wait, position)
        if event is not None and event.expires_ms > context.now_ms and _matches(wait, position, event):
            return position, event
    received = set(cursor.early)

    def is_available(kept: tuple[int, KeptEvent]) -> bool:
        return kept[1].expires_ms > context.now_ms and kept[0] not in received and _matches(wait, *kept)

    first = max(cursor.position + 1, wait.after + 1, position_at(wait.since_ms))
    found = list(islice(filter(is_available, _kept(context, wait.id, first)), 1))
    if any(wait.rerun_since):
        early = takewhile(lambda kept: _is_early(wait, *kept), _kept(context, wait.id, 0))
        repeated = [kept for kept in early if kept[1].repeated >= wait.rerun_since and is_available(kept)]
        if not (found and _is_early(wait, *found[0])):  # The cursor must not pass one that `since` asks for.
            found += repeated
    return min(found, key=lambda kept: _published_at(wait, *kept), default=None)


def _taken_by(context: ApplyContext, wait: c.AwaitEvent) -> KeptEvent | None:
    """Return the event that this wait has taken already, if a recovery has made its invocation forget that."""
    cursor = _cursor(context, wait)
    if cursor.taker != (wait.sink.caller, wait.sink.incarnation):
        return None
    position = dict(cursor.taken).get(wait.sink.completion_id)
    return None if position is None else _event_at(context, wait, position)


def _event_at(context: ApplyContext, wait: c.AwaitEvent, position: int) -> KeptEvent | None:
    """Return the receiver's copy with this position, or else the topic's event."""
    key = position_key(position)
    copy = context.storage.get(t.EVENTS_KEPT, wait.id + wait.receiver, key)
    return copy or context.storage.get(t.EVENTS_KEPT, wait.id, key)


def _missed(context: ApplyContext, topic: Topic, wait: c.AwaitEvent) -> Eviction | None:
    """Return the latest evicted event that the wait could have taken. For a cancellation, any other one will do."""
    if not topic.evictions or (wait.cancels and _next_event(context, wait) is not None):
        return None
    first = max(_cursor(context, wait).position + 1, wait.after + 1, position_at(wait.since_ms))
    for each in reversed(topic.evictions):
        is_relevant = each.position >= first and each.expires_ms > context.now_ms
        if is_relevant and each.audience.includes(wait.service, wait.is_private):
            return each
    return None


def _deliver(context: ApplyContext, wait: c.AwaitEvent, position: int, event: KeptEvent) -> None:
    """Give a kept event to one wait, and record that."""
    records.add(context, wait.id, position, [records.served(context, wait)])
    _hand_over(context, wait, position, event)


def _hand_over(context: ApplyContext, wait: c.AwaitEvent, position: int, event: KeptEvent) -> None:
    if wait.cancels:
        _cancel(context, wait, c.Failure(409, f"cancelled by the event {wait.shown}"))
        return
    cursor, taker = _cursor(context, wait), (wait.sink.caller, wait.sink.incarnation)
    taken = cursor.taken if cursor.taker == taker else ()
    advanced = replace(
        cursor,
        position=cursor.position if position in cursor.returned else max(position, cursor.position),
        early=tuple(sorted({*cursor.early, position})) if _is_early(wait, position, event) else cursor.early,
        returned=tuple(each for each in cursor.returned if each != position),
        taker=taker,
        taken=(*taken, (wait.sink.completion_id, position))[-events.OWN_WAITS_MAX :],
    )
    _put_cursor(context, wait, cursor, advanced, event.expires_ms)
    context.respond(wait.sink, event.value, failure=None)


def _time_out(context: ApplyContext, wait: c.AwaitEvent) -> None:
    began_late = wait.sent_ms - wait.since_ms > events.RETENTION_MS
    hint = "; it looked back further than events are kept by default, so an earlier one may have expired"
    _fail(context, wait, events.TIMED_OUT, "has timed out" + (hint if began_late else ""))


def _fail(context: ApplyContext, wait: c.AwaitEvent, code: int, problem: str) -> None:
    """Fail a wait. If it is one that cancels, its invocation must not go on as if it could be cancelled."""
    failure = c.Failure(code, f"the wait for the event {wait.shown} {problem}")
    if wait.cancels:
        _cancel(context, wait, failure)
    else:
        context.respond(wait.sink, value=None, failure=failure)


def _cancel(context: ApplyContext, wait: c.AwaitEvent, cause: c.Failure) -> None:
    context.send(c.CancelByEvent(wait.sink.caller, wait.sink.incarnation, wait.cancelled_ms, cause))


# ------------------------------------------------------------ timers


def on_timer(context: ApplyContext, kind: TimerKind, timer_id: bytes, extra: int) -> None:
    """Carry out one of `TIMERS`."""
    topic_id = timer_id[:TOPIC_ID_BYTES]
    if kind is TimerKind.EXPIRE_EVENTS:
        _expire_events(context, topic_id)
    elif kind is TimerKind.SWEEP_WATCHES:
        _continue_sweep(context, topic_id)
    elif kind is TimerKind.EXPIRE_EVENT_RECORD:
        context.storage.delete(t.EVENT_CURSORS, b"", timer_id)
        context.storage.delete_group(t.EVENTS_KEPT, timer_id)
        if (row := context.storage.get(t.EVENT_PUBLICATIONS, b"", timer_id)) is not None and row.unanswered:
            _answer_publisher(context, row)  # An answer was lost in a recovery.
        context.storage.delete(t.EVENT_PUBLICATIONS, b"", timer_id)
    else:
        wait = context.storage.get(t.EVENT_WAITS, topic_id, timer_id[TOPIC_ID_BYTES:] + t.number_key(extra))
        assert wait is not None, "a wait and its timer are deleted together"
        _delete_wait(context, wait)
        _time_out(context, wait)


def drop_events(context: ApplyContext, topic_id: bytes) -> None:
    """Delete all events that a topic keeps. Its waits end with their invocations."""
    context.storage.delete_group(t.EVENTS_KEPT, topic_id)
    topic = _topic(context, topic_id)
    _save(context, topic_id, Topic(waits=topic.waits, watches=topic.watches, sweeps=topic.sweeps))


def _expire_events(context: ApplyContext, topic_id: bytes) -> None:
    """Delete the expired events of a topic, and set its timer for the oldest of the others."""
    expired: list[int] = []
    for position, event in _kept(context, topic_id, 0):
        if event.expires_ms > context.now_ms:
            context.set_timer(event.expires_ms, t.timer(TimerKind.EXPIRE_EVENTS, topic_id + _NO_RECEIVER))
            break
        expired.append(position)
    for position in expired:
        context.storage.delete(t.EVENTS_KEPT, topic_id, position_key(position))
    topic = _topic(context, topic_id)
    _save(context, topic_id, replace(topic, kept=topic.kept - len(expired)))


# ------------------------------------------------------------ rows


def _topic(context: ApplyContext, topic_id: bytes) -> Topic:
    return context.storage.get(t.EVENT_TOPICS, b"", topic_id) or Topic()


def _save(context: ApplyContext, topic_id: bytes, topic: Topic) -> None:
    if topic.waits or topic.kept or topic.watches:
        context.storage.put(t.EVENT_TOPICS, b"", topic_id, topic)
    else:
        context.storage.delete(t.EVENT_TOPICS, b"", topic_id)


def _kept(context: ApplyContext, topic_id: bytes, first: int) -> Iterator[tuple[int, KeptEvent]]:
    for sub, event in context.storage.scan(t.EVENTS_KEPT, topic_id, position_key(min(first, 2**64 - 1))):
        yield int.from_bytes(sub, "big"), event


def _sub(wait: c.AwaitEvent | c.WithdrawWait) -> bytes:
    return wait.receiver + t.number_key(wait.sink.completion_id)


def _timeout_timer(wait: c.AwaitEvent) -> bytes:
    return t.timer(TimerKind.EVENT_TIMEOUT, wait.id + wait.receiver, wait.sink.completion_id)


def _stored_wait(context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait) -> c.AwaitEvent | None:
    get = context.storage.get
    return get(t.EVENT_WAITS, wait.id, _sub(wait)) or get(t.EVENT_WAITS, wait.id + _WATCHES, _sub(wait))


def _delete_wait(context: ApplyContext, wait: c.AwaitEvent) -> None:
    topic = _topic(context, wait.id)
    if topic.watches and context.storage.get(t.EVENT_WAITS, wait.id + _WATCHES, _sub(wait)) is not None:
        context.storage.delete(t.EVENT_WAITS, wait.id + _WATCHES, _sub(wait))
        _save(context, wait.id, replace(topic, watches=topic.watches - 1))
        return
    context.storage.delete(t.EVENT_WAITS, wait.id, _sub(wait))
    if wait.until_ms:
        context.drop_timer(wait.until_ms, _timeout_timer(wait))
    _save(context, wait.id, replace(topic, waits=topic.waits - 1))


def _cursor(context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait) -> Cursor:
    return context.storage.get(t.EVENT_CURSORS, b"", wait.id + wait.receiver) or Cursor()


def _put_cursor(
    context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait, before: Cursor, after: Cursor, expires_ms: int
) -> None:
    """Store a cursor, and keep it until ``expires_ms`` at least."""
    cursor_id = wait.id + wait.receiver
    if expires_ms > before.expires_ms:
        timer = t.timer(TimerKind.EXPIRE_EVENT_RECORD, cursor_id)
        context.drop_timer(before.expires_ms, timer)
        context.set_timer(expires_ms, timer)
        namespace = namespace_of(wait.service) if isinstance(wait, c.AwaitEvent) else wait.namespace
        after = replace(after, expires_ms=expires_ms, namespace=namespace)
    context.storage.put(t.EVENT_CURSORS, b"", cursor_id, after)
