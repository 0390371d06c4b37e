"""Turns Kafka records into calls, and decides from which offset an edit of a subscription applies.

A *route* holds the settings of a subscription that turn a record into a call. The cluster recognizes a repeated record
only in the partition of its service and key. If an edit changes either, a record that was sent but not committed would
start a second invocation, or be taken for a duplicate in a partition that has seen a later one. So the bookmark of each
Kafka partition names its route, and in a *handover* the records that may have been sent take that earlier route again.
If the reader was killed, those are all records that were written until the next reader started. If the earlier service
is gone, the handover waits for it, unless a reader has seen it gone before any of those records was accepted.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable
from operator import methodcaller
from typing import cast

import msgspec
from confluent_kafka import TIMESTAMP_NOT_AVAILABLE, Message

from holdfast_cluster.core.config.kafka_subscription import Handler, Subscription, parse_handler, parse_refused
from holdfast_cluster.programs.sources.kafka.dead_letter import OMITTED_HEADER, REFUSED_HEADER
from holdfast_cluster.programs.sources.kafka.start_offset import Start
from holdfast_proto import admin_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.values.schema_prefix import schema_prefix_hint, without_schema_prefix

OPTIONAL_HEADERS = frozenset(
    ("kafka.key", "kafka.key.base64", "kafka.timestamp", "kafka.tombstone", REFUSED_HEADER, OMITTED_HEADER)
)
"""Headers that only some records get. A record's own headers of these names are dropped: a handler that republishes
records to Kafka copies them, and they would be untrue."""

_Headers = Iterable[tuple[str, bytes | str | None]]
_checked_headers = methodcaller("headers")
"""For a name that is not UTF-8, `Message.headers` sets an exception and still returns a list, which crashes the process
when it is read. A call from C turns that into a SystemError; the interpreter's specialized call does not check."""


class Route(msgspec.Struct, frozen=True):
    sink: Handler
    keyed: bool
    refused: str | Handler
    strips_key: bool
    strips_value: bool

    @classmethod
    def of(cls, subscription: Subscription, *, keyed: bool) -> Route:
        parts = subscription.stripped
        return cls(subscription.sink, keyed, subscription.refused, "key" in parts, "value" in parts)

    @classmethod
    def decode(cls, stored: admin_pb2.KafkaRoute) -> Route:
        sink, refused = parse_handler("sink", stored.sink), parse_refused(stored.refused)
        return cls(sink, stored.keyed, refused, stored.strips_key, stored.strips_value)

    def encode(self) -> admin_pb2.KafkaRoute:
        return admin_pb2.KafkaRoute(
            sink=str(self.sink),
            keyed=self.keyed,
            refused=str(self.refused),
            strips_key=self.strips_key,
            strips_value=self.strips_value,
        )

    @property
    def placement(self) -> tuple[str, bool] | None:
        """The settings that choose a record's partition in the cluster. Without a key, only its offset does."""
        return (self.sink.service, self.strips_key) if self.keyed else None

    def record_of(self, message: Message, tp: tuple[str, int], subscription_id: str) -> tuple[pb.IngestRecord, str]:
        """Convert a Kafka message. Return the record and the reason why it is invalid, or "" if it is valid."""
        offset, raw, value = int(message.offset() or 0), message.key(), message.value()
        headers, invalid = _producer_headers(message)
        headers["restate.subscription.id"] = subscription_id
        headers["kafka.topic"], headers["kafka.partition"] = tp[0], str(tp[1])
        headers["kafka.offset"] = str(offset)
        kind, time_ms = message.timestamp()
        if kind != TIMESTAMP_NOT_AVAILABLE:
            headers["kafka.timestamp"] = str(time_ms)
        if value is None:
            headers["kafka.tombstone"] = "true"
        elif self.strips_value:
            value = without_schema_prefix(value)
        target = pb.Target(service=self.sink.service, handler=self.sink.name)
        if raw is not None:
            if self.strips_key:
                raw = without_schema_prefix(raw)
            headers["kafka.key"] = key = _text(raw)
            if is_binary := key.encode() != raw:
                headers["kafka.key.base64"] = b64encode(raw).decode()
            if self.keyed:
                target.key = key
                invalid = f"its key is not UTF-8{schema_prefix_hint(raw)}" if is_binary else invalid
        elif self.keyed:
            invalid = f"it has no key, and {self.sink.service!r} needs one"
        return pb.IngestRecord(offset=offset, target=target, body=value or b"", headers=headers), invalid


def choose_route(wanted: Route, start: Start, bookmark: admin_pb2.KafkaBookmark, end: int) -> tuple[Route, int]:
    """Return the route with which a partition starts, and the offset from which no earlier reader has sent a record.

    A route other than ``wanted`` applies only before that offset. A reader that was killed may have sent anything
    before the ``end`` of the log.
    """
    if not start.sequence:
        return wanted, start.offset
    if bookmark.sequence != start.sequence or not bookmark.HasField("route"):
        return wanted, end
    sent_before = min(bookmark.sent_before, end) if bookmark.HasField("sent_before") else end
    earlier = Route.decode(bookmark.route)
    if earlier.sink == wanted.sink:  # That handler expects the edited form of a value, which does not affect placement.
        earlier = msgspec.structs.replace(earlier, strips_value=wanted.strips_value)
    needs_handover = earlier.placement != wanted.placement and start.offset < sent_before
    return earlier if needs_handover else wanted, sent_before


def _producer_headers(message: Message) -> tuple[dict[str, str], str]:
    """Return the headers that the producer set, and why the record is unfit if they can't be read."""
    try:
        given = cast(_Headers, _checked_headers(message) or ())
    except (UnicodeDecodeError, SystemError):
        return {}, "the name of one of its headers is not UTF-8"
    # The cluster lowers the names, so "Kafka.Offset" could otherwise replace the real offset.
    return {lower: _text(value) for name, value in given if (lower := name.lower()) not in OPTIONAL_HEADERS}, ""


def _text(value: bytes | str | None) -> str:
    """Decode bytes, with backslash escapes for invalid UTF-8."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value or ""
