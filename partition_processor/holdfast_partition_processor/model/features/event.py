"""The rows and ids of events.

A *topic* is an event's name with one key. All its rows are in one partition, and are found by its id, so the cost of an
event does not depend on other topics. An event's *position* orders it in its topic, and starts with its time.

A *receiver* gets each event of a topic at most once. It is an invocation or, for exclusive handlers, their virtual
object: a queued call must not take the event that the call before it has caused and received.

A *watch* is the wait of a ``cancel_on``.

::

    topic id, 16 bytes     | partition key | hash |
    cursor id, 24 bytes    | topic id | receiver, 8 bytes |          also the id in the timer of a wait
    a wait's sub           | receiver | completion id u32 |
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

import msgspec

from holdfast_proto.features.workers import covers
from holdfast_proto.names.namespaces import local_name

TOPIC_ID_BYTES, RECEIVER_BYTES = 16, 8
POSITION_TIME_SHIFT = 16
"""A position is the time in milliseconds, shifted by this many bits, plus a count of the events in that millisecond."""
POSITION_TIME_MS_MAX = 2**46
"""A log may hold any time, but a position must fit into 64 bits."""
INLINE_RUNS_MAX = 1_000
"""Most runs in an event's own row, which each of them rewrites. Further ones are rows of EVENT_RUNS."""
INLINE_TAKEN_MAX = 100
"""Most entries in `Cursor.taken`. Earlier ones are rows of TAKEN_EVENTS."""
EARLIER_WAITS_MAX = EARLIER_KEPT_MAX = 1_000
"""The most waits and kept events of a topic before `UNLIMITED_EVENTS_FORMAT`."""
SUBSCRIBER_KEY_PREFIX = "event-"
"""Starts the idempotency key of a subscriber's call."""
SUBSCRIBER_CALLED = 2
"""The notification of a sink that is a `Publication`. It learns at once whether its call has started a workflow."""

Moment: TypeAlias = tuple[int, int]
"""A time, and the log index that decides within its millisecond."""


class Audience(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handlers that an event may reach, which are those that its publisher could call."""

    includes_private: bool = True
    services: tuple[str, ...] | None = None  # As in a token; None for all.

    def includes(self, service: str, is_private: bool) -> bool:
        is_covered = self.services is None or covers(self.services, local_name(service))
        return is_covered and (self.includes_private or not is_private)


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The moment from which events count for an invocation's waits. Checkpoints and resets keep it."""

    ms: int
    index: int = 0  # In that millisecond, events of the same partition count from this log entry on.
    spent_ms: int = 0  # Events until then don't cancel it: it was cancelled, and then reset at that time.
    # The time and log index of the latest reset of undone work. Waits skip earlier events, which may report it.
    renewed: tuple[int, int] = (0, 0)


class Effect(IntEnum):
    """What an event has done to a run. The numbers are stored."""

    STARTED = 1
    WOKE = 2
    CANCELLED = 3


class ReachedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: bytes
    service: str
    effect: Effect
    at_ms: int


class EventRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where an event came from, and where it went. Operators and erasures read it; delivery does not."""

    publisher: str  # As in `Invocation.caller`.
    publisher_id: bytes  # Empty for a client.
    runs: tuple[ReachedRun, ...] = ()  # Up to `INLINE_RUNS_MAX`.
    further_services: tuple[str, ...] = ()  # Of its runs in EVENT_RUNS; empty if it has never had any.


class KeptEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that later waits can still receive."""

    value: bytes
    audience: Audience
    index: int  # Of its log entry. It orders the event and an invocation of the same millisecond and partition.
    expires_ms: int  # Never before that of an earlier event of the topic.
    repeated: tuple[int, int] = (0, 0)  # The time and index at which it was last published again.
    record: EventRecord | None = None  # None in a receiver's copy, and before `EVENT_RECORDS_FORMAT`.
    declaration: str = ""  # Of the value's class.


class LatestEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest of some events that have the same audience."""

    audience: Audience
    position: int
    expires_ms: int


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that has yet to reach some of a topic's watches, because one command serves only a page of them."""

    position: int
    event: KeptEvent  # Without its value.
    start: bytes = b""  # The sub of the next watch.


class FanOut(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The pass that offers new events to a topic's waits; see `machine.events.fan_out`."""

    first: int  # The position of the oldest event that a wait may still be owed.
    start: bytes = b""  # The next receiver.
    next_first: int = 0  # `first` of the pass that must follow, or 0.


class Topic(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A topic's counts. The row exists while it has waits, watches or kept events."""

    waits: int = 0
    kept: int = 0
    position: int = 0  # Of the latest event.
    expires_ms: int = 0  # Of the latest event.
    evictions: tuple[LatestEvent, ...] = ()  # Of those that a full topic of an earlier format has dropped.
    namespace: str = ""  # Set by the first event. Ids are hashes, so a deletion finds the rows by this field.
    watches: int = 0  # Waits that cancel. They are not among `waits`, unless an earlier release has stored them.
    sweeps: tuple[Sweep, ...] = ()  # Oldest first.
    name: str = ""  # Like the key, set by the first event that has a record.
    key: str = ""
    latest: tuple[LatestEvent, ...] = ()  # For each audience. Empty while all events are of an earlier format.
    fan_out: FanOut | None = None


class Cursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far a receiver has read a topic. The row expires with the last of the events that it refers to."""

    position: int = 0
    expires_ms: int = 0
    returned: tuple[int, ...] = ()  # The positions of events that it has given back, in order.
    taker: tuple[bytes, int] = (b"", 0)  # The id and incarnation of the invocation that `taken` is about.
    taken: tuple[tuple[int, int], ...] = ()  # For its latest waits, the completion id and the event's position.
    early: tuple[int, ...] = ()  # For a run that has replaced a failed one, the older events that it has received.
    namespace: str = ""
    has_early_rows: bool = False  # From `UNLIMITED_EVENTS_FORMAT` on, EARLY_EVENTS lists those instead.
    next_repeat: bytes = b""  # Such a run has passed the earlier rows of EVENT_REPEATS.
    has_taken_rows: bool = False  # Whether TAKEN_EVENTS has earlier entries of `taken`.


class Publication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is remembered about an event, to recognize it when it is published again."""

    receipt: str  # A `Receipt`, as JSON.
    token: bytes  # As in `PublishEvent`.
    digest: bytes  # Of the value; empty if it can't be compared.
    position: int = 0
    unanswered: tuple[tuple[int, str], ...] = ()  # The number and name of each workflow that has yet to answer.
    publisher: tuple[bytes, int, int] | None = None  # The id, completion id and incarnation that await the receipt.
    namespace: str = ""
    topic: bytes = b""  # Set if the event had pages left, or if it has unanswered workflows and a record.


class UnpublishedEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A handler's event whose idempotency key was used before, with another value."""

    name: str
    key: str
    event_id: bytes
    value: bytes


def position_at(time_ms: int) -> int:
    """Return the lowest position of an event at this time."""
    return min(max(time_ms, 0), POSITION_TIME_MS_MAX) << POSITION_TIME_SHIFT


def position_key(position: int) -> bytes:
    return position.to_bytes(8, "big")
