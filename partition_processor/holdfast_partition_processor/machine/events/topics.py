"""The topic's side of events: it keeps them, calls their subscribers, and matches them with waits.

::

    PublishEvent ─▶ Invoke, for each subscriber
          │
          ▼  kept
    | e1 | e2 | e3 |  ◀── AwaitEvent takes the first event after `since` and its receiver's cursor, or is stored
           ▲              WithdrawWait deletes the wait, or gives back the event that it has taken
         cursor

The timeout of a wait is a timer of the topic, so one log decides whether the event or the timeout came first.
`matching` finds the event for a wait, and `fan_out` the waits for an event.
`model.features.event` defines the terms, and `waits` is the invocation's side.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext, is_well_formed
from holdfast_partition_processor.machine.events import expiry, fan_out, matching, offers, records, rows
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.retention import key_expiry, unconsumed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import (
    COMPARED_CALLS_FORMAT,
    COMPARED_EVENTS_FORMAT,
    LASTING_KEYS_FORMAT,
    UNLIMITED_CANCEL_ON_FORMAT,
    UNLIMITED_EVENTS_FORMAT,
)
from holdfast_partition_processor.model.features.event import (
    EARLIER_KEPT_MAX,
    EARLIER_WAITS_MAX,
    POSITION_TIME_SHIFT,
    RECEIVER_BYTES,
    SUBSCRIBER_CALLED,
    SUBSCRIBER_KEY_PREFIX,
    TOPIC_ID_BYTES,
    Audience,
    Cursor,
    KeptEvent,
    LatestEvent,
    Publication,
    Topic,
    UnpublishedEvent,
    position_at,
    position_key,
)
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, event_id, invocation_id_of, publication_id
from holdfast_partition_processor.model.operations.failed_work import DEFAULT_RETENTION_MS, LATE_REPEAT_MS
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.journal.framing import CODEC_MARK, MessageType, value_prefix
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id
from holdfast_proto.names.namespaces import local_name, namespace_of
from holdfast_proto.values import outlines
from holdfast_proto.values.bodies import digest_of, sorted_json

TIMERS = frozenset(
    {
        TimerKind.EVENT_TIMEOUT,
        TimerKind.EXPIRE_EVENTS,
        TimerKind.EXPIRE_EVENT_RECORD,
        TimerKind.SWEEP_WATCHES,
        TimerKind.FAN_OUT,
        TimerKind.RECEIPT,
    }
)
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
    if context.format < UNLIMITED_EVENTS_FORMAT and not _make_room(context, command):
        problem = f"{EARLIER_KEPT_MAX:,} events with this key are kept, and this token may not displace those of others"
        context.reply(command.request, Outcome.GONE, problem)
        return
    position, event = _keep(context, command)
    calls = [_call_subscriber(context, command, position, number) for number in range(len(command.subscribers))]
    handlers = {each.name: encode_invocation_id(call.id) for each, call in zip(command.subscribers, calls, strict=True)}
    failed = {each.name: each.refusal for each in command.subscribers if each.refusal}
    records.add(context, command.id, position, [records.started(context, call) for call in calls])
    if context.format >= UNLIMITED_EVENTS_FORMAT:
        waiters = fan_out.offer(context, command.id, position, event.audience)
    else:
        waiters, reached = offers.offer_to_all(context, command.id, position, event)
        records.add(context, command.id, position, reached)
    waiters += offers.offer_to_watches(context, command.id, position, event)
    receipt = msgspec.json.encode(events.Receipt(handlers, waiters, failed=failed)).decode()
    unanswered = tuple((number, each.name) for number, each in enumerate(command.subscribers) if _may_not_start(each))
    is_delivering = fan_out.is_delivering(context.storage, command.id, position)
    if command.may_repeat or unanswered or is_delivering:
        publication = Publication(
            receipt,
            command.token,
            _digest(context, command),
            position=position,
            unanswered=unanswered,
            namespace=namespace_of(command.name),
            topic=command.id if (unanswered and event.record is not None) or is_delivering else b"",
        )
        if (unanswered or is_delivering) and (sink := command.sink) is not None:
            publication = replace(publication, publisher=(sink.caller, sink.completion_id, sink.incarnation))
            command = replace(command, sink=None)
            if not unanswered:
                context.set_timer(context.now_ms, t.timer(TimerKind.RECEIPT, record_id))
        context.storage.put(t.EVENT_PUBLICATIONS, b"", record_id, publication)
        is_lasting = _has_idempotency_key(command) and context.format >= LASTING_KEYS_FORMAT
        due_ms = context.now_ms + (
            key_expiry.event_key_ms(command.retention_ms) if is_lasting else DEFAULT_RETENTION_MS
        )
        context.set_timer(due_ms, t.timer(TimerKind.EXPIRE_EVENT_RECORD, record_id))
    _answer(context, command, receipt)


def _has_idempotency_key(command: c.PublishEvent) -> bool:
    """A client's event without one may be repeated too, but only by a retry of its request."""
    return command.may_repeat and command.event_id != event_id(command.id, command.audience.services, command.token)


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
        unstarted = receipt.handlers.pop(name, None)
        if row.topic:
            records.remove_unstarted(context, row.topic, row.position, unstarted)
    row = replace(row, receipt=msgspec.json.encode(receipt).decode(), unanswered=tuple(unanswered.items()))
    context.storage.put(t.EVENT_PUBLICATIONS, b"", record_id, row)
    if not unanswered:
        _answer_when_delivered(context, record_id, row)


def _answer_when_delivered(context: ApplyContext, record_id: bytes, row: Publication) -> None:
    """Answer a handler only after its event's last page, so that nothing it does next can overtake the event."""
    if row.publisher is None:
        return
    if row.topic and fan_out.is_delivering(context.storage, row.topic, row.position):
        context.set_timer(context.now_ms, t.timer(TimerKind.RECEIPT, record_id))
        return
    _answer_publisher(context, row)
    if context.format >= UNLIMITED_EVENTS_FORMAT:
        context.storage.put(t.EVENT_PUBLICATIONS, b"", record_id, replace(row, publisher=None))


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
        is_late = context.now_ms >= (earlier.position >> POSITION_TIME_SHIFT) + LATE_REPEAT_MS
        if is_late and not differs and context.format >= LASTING_KEYS_FORMAT:
            unconsumed.record_late_event(context, command, publication_id(command.id, command.event_id))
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
    if first is None or sorted_json(first.value) == in_order:
        return first is None
    return context.format < COMPARED_CALLS_FORMAT or not outlines.messages_agree(
        first.value, first.declaration, command.value, command.declaration
    )


def _repeat_for_reruns(context: ApplyContext, topic_id: bytes, position: int) -> None:
    """Offer an event that is published again to the runs that have replaced failed ones since the first time."""
    event = context.storage.get(t.EVENTS_KEPT, topic_id, position_key(position))
    if event is None:
        return
    topic, before = matching.indexed(context, topic_id), event.repeated
    event = replace(event, repeated=(context.now_ms, context.index))
    context.storage.put(t.EVENTS_KEPT, topic_id, position_key(position), event)
    if context.format >= UNLIMITED_EVENTS_FORMAT:
        rows.save(context, topic_id, topic)
        context.storage.delete(t.EVENT_REPEATS, topic_id, rows.repeat_key(before, position))
        context.storage.put(t.EVENT_REPEATS, topic_id, rows.repeat_key(event.repeated, position), position)
        fan_out.offer_repeat(context, topic_id)
        return
    for _, wait in list(context.storage.scan(t.EVENT_WAITS, topic_id)):
        if matching.is_early(wait, position, event) and (found := matching.next_event(context, wait)) is not None:
            rows.delete_wait(context, wait)
            offers.deliver(context, wait, *found)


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
    topic = rows.load(context, command.id)
    if topic.kept < EARLIER_KEPT_MAX:
        return True
    position, oldest = next(rows.kept(context, command.id, 0))
    if command.audience.services is not None and command.audience != oldest.audience:
        return False
    others = (each for each in topic.evictions if each.audience != oldest.audience and each.expires_ms > context.now_ms)
    evictions = (*others, LatestEvent(oldest.audience, position, oldest.expires_ms))
    context.storage.delete(t.EVENTS_KEPT, command.id, position_key(position))
    rows.save(context, command.id, replace(topic, kept=topic.kept - 1, evictions=evictions))
    return True


def _keep(context: ApplyContext, command: c.PublishEvent) -> tuple[int, KeptEvent]:
    topic = matching.indexed(context, command.id)
    position = max(topic.position + 1, position_at(context.now_ms))
    expires_ms = max(topic.expires_ms, t.clamp_time(context.now_ms + max(command.retention_ms, 1)))
    record = records.first_record(context, command)
    declaration = context.declaration_to_store(command.declaration)
    event = KeptEvent(
        command.value, command.audience, context.index, expires_ms, record=record, declaration=declaration
    )
    if record is not None:
        topic = replace(topic, name=command.name, key=command.key)
    context.storage.put(t.EVENTS_KEPT, command.id, position_key(position), event)
    if context.format >= UNLIMITED_EVENTS_FORMAT:
        others = (each for each in topic.latest if each.audience != event.audience and _is_needed(context, topic, each))
        topic = replace(topic, latest=(*others, LatestEvent(event.audience, position, expires_ms)))
    if not topic.kept:
        topic = replace(topic, namespace=namespace_of(command.name))
        context.set_timer(expires_ms, rows.timer(TimerKind.EXPIRE_EVENTS, command.id))
    rows.save(context, command.id, replace(topic, kept=topic.kept + 1, position=position, expires_ms=expires_ms))
    return position, event


def _is_needed(context: ApplyContext, topic: Topic, latest: LatestEvent) -> bool:
    """Return whether a wait may still get this event: it has not expired, or is owed."""
    return latest.expires_ms > context.now_ms or fan_out.may_be_owed(topic, latest.position)


# ------------------------------------------------------------ waiting


def apply_await(context: ApplyContext, command: c.AwaitEvent) -> None:
    """Complete a wait with a kept event, or store it. A wait that cancels is confirmed at once in either case."""
    if len(command.id) != TOPIC_ID_BYTES or len(command.receiver) != RECEIVER_BYTES or not is_well_formed(command.sink):
        return
    # A message can't arrive before it was sent, so the difference is the least by which this clock is behind.
    behind_ms, (rerun_ms, rerun_index) = max(command.sent_ms - context.now_ms, 0), command.rerun_since
    rerun_since = max(rerun_ms - behind_ms, 0), rerun_index
    wait = replace(command, since_ms=command.since_ms - behind_ms, rerun_since=rerun_since)
    fan_out.catch_up(context, wait.id, wait.receiver)
    if (known := rows.stored_wait(context, wait)) is not None:  # As after a recovery.
        rows.delete_wait(context, known)
    topic = rows.load(context, wait.id)
    if (taken := matching.taken_by(context, wait)) is not None:
        context.respond(wait.sink, taken.value, failure=None, declaration=taken.declaration)
    elif (missed := matching.missed(context, topic, wait)) is not None:
        if not wait.cancels:
            cursor = rows.cursor_of(context, wait)
            rows.put_cursor(context, wait, cursor, replace(cursor, position=missed.position), missed.expires_ms)
        problem = f"has missed events: only the latest {EARLIER_KEPT_MAX:,} with one key are kept"
        offers.fail(context, wait, events.MISSED, problem)
    elif (found := matching.next_event(context, wait)) is not None:
        offers.deliver(context, wait, *found)
    elif wait.until_ms and wait.until_ms <= context.now_ms:
        offers.time_out(context, wait)
    elif wait.cancels and context.format >= UNLIMITED_CANCEL_ON_FORMAT:
        context.storage.put(t.EVENT_WAITS, wait.id + rows.WATCHES, rows.sub_of(wait), replace(wait, until_ms=0))
        rows.save(context, wait.id, replace(topic, watches=topic.watches + 1))
    elif context.format < UNLIMITED_EVENTS_FORMAT and topic.waits >= EARLIER_WAITS_MAX:
        offers.fail(
            context, wait, events.TOO_MANY, f"was refused: {EARLIER_WAITS_MAX:,} others wait, which is the limit"
        )
    else:
        if context.format >= UNLIMITED_EVENTS_FORMAT:
            wait = replace(wait, offered=topic.position)
        context.storage.put(t.EVENT_WAITS, wait.id, rows.sub_of(wait), wait)
        rows.save(context, wait.id, replace(topic, waits=topic.waits + 1))
        if wait.until_ms:
            context.set_timer(wait.until_ms, rows.timeout_timer(wait))
    if wait.cancels:
        context.respond(wait.sink, str(wait.unwatched_ms).encode(), failure=None)


def apply_withdraw(context: ApplyContext, command: c.WithdrawWait) -> None:
    """Delete a wait. If it has taken an event, which its handler has then not read, the receiver gets that again."""
    if len(command.id) != TOPIC_ID_BYTES or len(command.receiver) != RECEIVER_BYTES or not is_well_formed(command.sink):
        return
    fan_out.catch_up(context, command.id, command.receiver)
    wait = rows.stored_wait(context, command)
    if wait is not None and wait.sink == command.sink:
        rows.delete_wait(context, wait)
        return
    cursor = rows.cursor_of(context, command)
    position, expires_ms = rows.taken_position(context, command, cursor), 0
    if position is not None and command.value is None:
        records.remove_unread(context, command.id, position, command.sink.caller)
    if command.value is not None:
        expires_ms = t.clamp_time(context.now_ms + rows.default_retention_ms(context))
        declaration = context.declaration_to_store(command.declaration)
        event = KeptEvent(command.value, Audience(), context.index, expires_ms, declaration=declaration)
        position = _keep_for_receiver(context, command, cursor, event)
    if position is None:
        return
    returned = tuple(sorted((*cursor.returned, position)))
    after = replace(rows.without_taken(context, command, cursor), returned=returned)
    rows.put_cursor(context, command, cursor, after, expires_ms)
    for other in rows.waits_of(context, command.id, command.receiver):
        if (found := matching.next_event(context, other)) is not None:
            rows.delete_wait(context, other)
            offers.deliver(context, other, *found)
            if context.format >= UNLIMITED_EVENTS_FORMAT:
                break  # Only one event was given back.


def _keep_for_receiver(context: ApplyContext, command: c.WithdrawWait, cursor: Cursor, event: KeptEvent) -> int:
    """Store a copy of an event under the cursor's id, and return its position. It comes after the earlier copies."""
    position = max((position_at(command.received_ms) + _FIRST_COPY, *(each + 1 for each in cursor.returned)))
    context.storage.put(t.EVENTS_KEPT, command.id + command.receiver, position_key(position), event)
    return position


# ------------------------------------------------------------ timers


def on_timer(context: ApplyContext, kind: TimerKind, timer_id: bytes, extra: int) -> None:
    """Carry out one of `TIMERS`."""
    topic_id = timer_id[:TOPIC_ID_BYTES]
    if kind is TimerKind.EXPIRE_EVENTS:
        expiry.expire_events(context, topic_id)
    elif kind is TimerKind.SWEEP_WATCHES:
        offers.continue_sweep(context, topic_id)
    elif kind is TimerKind.FAN_OUT:
        fan_out.on_timer(context, topic_id)
    elif kind is TimerKind.RECEIPT:
        row = context.storage.get(t.EVENT_PUBLICATIONS, b"", timer_id)
        if row is not None and not row.unanswered:
            _answer_when_delivered(context, timer_id, row)
    elif kind is TimerKind.EXPIRE_EVENT_RECORD:
        if not expiry.postpone_cursor(context, timer_id):
            delete_record(context, timer_id)
    else:
        receiver = timer_id[TOPIC_ID_BYTES:]
        fan_out.catch_up(context, topic_id, receiver)
        if (wait := context.storage.get(t.EVENT_WAITS, topic_id, receiver + t.number_key(extra))) is not None:
            rows.delete_wait(context, wait)
            offers.time_out(context, wait)


def delete_record(context: ApplyContext, record_id: bytes) -> None:
    """Delete a cursor or a publication."""
    expiry.delete_cursor(context, record_id)
    row = context.storage.get(t.EVENT_PUBLICATIONS, b"", record_id)
    if row is not None and (row.unanswered or (row.topic and context.format >= UNLIMITED_EVENTS_FORMAT)):
        _answer_publisher(context, row)  # An answer was lost in a recovery, or the event is erased first.
    context.storage.delete(t.EVENT_PUBLICATIONS, b"", record_id)
