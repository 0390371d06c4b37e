"""How long keys and failed work are kept, and the commands and rows for that; see `machine.retention`."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from holdfast_proto.features import events

DEFAULT_RETENTION_MS = 86_400_000
"""A journal's retention, unless code, an operator or the node's configuration sets another. Before format 8, also a
key's. `apply` compares retentions with it, so another value needs a new data format."""
KEY_RETENTION_MS = events.RETENTION_MS
"""The default retention of a workflow key or an idempotency key. Payment providers repeat a webhook for days."""
LATE_REPEAT_MS = 86_400_000
"""A repeat of a key that comes this long after its work has ended is reported, since it may be new work."""
FAILURE_RETENTION_MS = 30 * 86_400_000
"""How long failed work is kept, unless such a setting is shorter. It covers a weekend, a holiday and a monthly run."""


class FailureBounds(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a row's retentions don't show about a handler's settings, since a default may also have been set.

    The first two say how far its default retentions may be extended when it fails.
    """

    journal_ms: int = FAILURE_RETENTION_MS
    completion_ms: int = FAILURE_RETENTION_MS  # Applies only to workflows, and to calls with an idempotency key.
    result_ms: int = 0  # If set, a key that lasts longer loses its result and its workflow's state after this time.
    is_key_retention_set: bool = False  # If so, late repeats are expected.


class FailureRules(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partition's copy of the `FailureBounds` in the catalog. Calls don't carry them, since few calls fail."""

    default: FailureBounds = FailureBounds()
    handlers: tuple[tuple[str, FailureBounds], ...] = ()  # Those that differ, sorted by ``service/handler``.

    @property
    def describes_keys(self) -> bool:
        """Whether it uses the fields that format 8 has added."""
        return any(each.result_ms or each.is_key_retention_set for _, each in (("", self.default), *self.handlers))


class SetFailureRules(msgspec.Struct, frozen=True, array_like=True, tag=150):
    """Replace the partition's `FailureRules`."""

    rules: FailureRules


class DropFailures(msgspec.Struct, frozen=True, array_like=True, tag=151):
    """The disk is filling: delete a page of the oldest failed work, unless all of it fits into ``bytes_max``."""

    bytes_max: int


class KeptRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row of a failed workflow's state, lists or promises, which only a reset reads; see `kept_state`."""

    table: str
    group: bytes
    sub: bytes
    encoded: bytes


class MessageKind(StrEnum):
    """The kinds of messages that can be accepted and then not consumed. The values are stored, and shown."""

    SIGNAL = "signal"
    ANSWER = "answer"
    PROMISE = "promise"
    CALL = "call"
    EVENT = "event"
    WRITE = "write"  # Of state or attributes; see `machine.journal.invalid_commands`.


class Unconsumed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes the message that a row stands for."""

    kind: MessageKind
    name: str  # Of the signal, promise or event; an awakeable's id; a call's idempotency key, if it has one.
    recipient: bytes  # The id of the invocation that it was meant for, or that has its key.
