"""The rows and commands of *spilled* calls, which wait in the tables instead of the leader's memory.

::

                      its queue is long: SpillAttempt
    an attempt  ──────────────────────────────────────▶ INVOKED, with its permits ────┐
    that no app                                                                       ├─ RecallInvocation ─▶ an attempt
    has got     ──────────────────────────────────────▶ BACKING_OFF, without permits ─┘
                      its app is absent: AttemptFailed

A spilled call has no row in RUNNING and no retry timer. No leader sends it to an app before its recall is in the log,
so a new leader neither loads it nor asks an app about it.

Calls that are served alike share a *stored queue*. In a queue the fairness keys take turns, and the calls of one key
are ordered by age. `machine.invocation.spills` writes these rows, and `invoker.queue.stored_queues` makes the
decisions.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

import msgspec

QUEUE_ID_BYTES, KEY_ID_BYTES = 12, 8
GROUP_BYTES = QUEUE_ID_BYTES + KEY_ID_BYTES
"""The length of a group in QUEUED_CALLS."""


class QueueName(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the calls of one stored queue have in common. Its encoding determines the queue's id, so it is final."""

    service: str
    handler: str
    deployment: str  # The deployment to which they are pinned, or empty.
    is_in_ramp: bool  # They were in the share of a ramp when they were spilled.
    priority: int
    is_new_work: bool  # They count as a backlog.
    awaits_app: bool  # They are BACKING_OFF, because their app was absent.
    follows_loss: bool  # As `Invocation.may_have_detached_steps`.


class StoredQueue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The counts of one queue. An empty queue has no row."""

    name: QueueName
    length: int = 0
    keys: int = 0  # The fairness keys that have calls.
    last_number: int = 0  # Numbers the calls that are equally old, and the turns of keys.


class QueueKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The calls of one fairness key in one queue. A key without calls has no row."""

    length: int
    turn: bytes  # Its sub in QUEUE_TURNS.


class SpillAttempt(msgspec.Struct, frozen=True, array_like=True, tag=160, gc=False):
    """The leader has forgotten this attempt, which no app has."""

    id: bytes
    attempt: int
    incarnation: int
    is_in_ramp: bool = False


class RecallInvocation(msgspec.Struct, frozen=True, array_like=True, tag=161, gc=False):
    """Take a spilled call out of its queue, and start it."""

    id: bytes
    deployment: str = ""  # If set, a call that awaits the app of ``source`` moves there.
    source: str = ""


@lru_cache(maxsize=1_024)
def queue_id(name: QueueName) -> bytes:
    return blake2b(msgspec.msgpack.encode(name), digest_size=QUEUE_ID_BYTES).digest()


@lru_cache(maxsize=1_024)
def key_id(fairness_key: str) -> bytes:
    """Return a hash of the key, so that the queue's rows hold nothing that an erasure would have to find."""
    return blake2b(fairness_key.encode(), digest_size=KEY_ID_BYTES).digest()
