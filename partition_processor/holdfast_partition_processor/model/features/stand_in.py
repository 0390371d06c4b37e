"""Stand-ins: accepted messages for code that is not deployed.

Only the catalog knows a handler's type, limits and retention. Until it has the handler, an invocation with a
provisional target stands in for the call, so that the call has an id, can be awaited and cancelled, and obeys its
deadline. A stand-in with a key counts as exclusive, which keeps its place among the messages for that key::

                   DeliverCall                  its turn at the key
    MISSING ──┬──────────────────▶ QUEUED ─────────────────┐
              └────────────────────────────────────────────┼──▶ an ordinary invocation, in the same row
                                                           ├──▶ a signal in its run's journal; the row is deleted
                                                           └──▶ FORWARDED to an invocation with another id

Only a call that says that it starts a workflow's run has that type from the beginning, and so the run's id.

A stand-in has no attempts. Its status is SCHEDULED during its delay, INBOXED behind other calls for its key, SUSPENDED
once it is forwarded, and otherwise BACKING_OFF, without a timer.

A stand-in belongs to its sender's namespace, so that it can't block a key of another. Its service is then named as the
sender names it, ``other::service``.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from holdfast_partition_processor.model.limits.gathering import Stamp
from holdfast_proto.names.namespaces import resolve_reference, split

SIGNAL_HANDLER = "(signal)"
"""The handler in the target of a stand-in for a workflow's signal. No handler can have this name."""
ATTACH_HANDLER = "(attach)"
"""The same for a handler's wait for a workflow's result, which is only ever QUEUED."""


class MessageKind(IntEnum):
    """What a stand-in stands for. The numbers are stored."""

    CALL = 1
    SEND = 2
    SIGNAL = 3
    RECORD = 4
    """A producer's record, such as a row of an app's outbox. The rules for clients apply to it."""
    ATTACH = 5


class Phase(IntEnum):
    """The numbers are stored."""

    MISSING = 1
    """Its handler is not registered, or not exported to its sender. It has a row in MISSING_CALLS."""
    QUEUED = 2
    """It is resolved, and waits for earlier stand-ins of its key. Its message is in QUEUED_MESSAGES."""
    FORWARDED = 3
    """Its handler has turned out to be a workflow's run, whose id follows from its key. It ends with that run."""
    INVALID = 4
    """It is a send that no deployment could accept. It has failed at once."""


class StandIn(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the leader needs to resolve a message later, besides the invocation's row and its input.

    It stays in the row of a stand-in that ends undelivered, so that a restart or a reset waits again.
    """

    kind: MessageKind
    phase: Phase = Phase.MISSING
    shape: str = ""  # The shape for which the sender has written the input.
    deployment: str = ""  # The sender's.
    is_restate: bool = False  # Whether Restate's rules for keys apply; see `Catalog.call_of`.
    signal: bytes = b""  # Of a signal: its Notification, without the value, which is the stand-in's input.
    stamp: Stamp | None = None  # When it was sent, in case it joins a gathering.
    position: bytes = b""  # While MISSING and not ended: its sub in MISSING_CALLS.
    forwarded_to: bytes = b""  # Once FORWARDED.
    client: str = ""  # Of a record: the name of the token with which it was sent.
    services: tuple[str, ...] | None = None  # Of a record: the services to which that token is limited, if it is.
    start_declaration: str = ""  # Of the input for the run that the message may start.


def service_meant(service: str) -> str:
    """Return the stored name of the service that a stand-in's target names. Other names are returned unchanged."""
    return resolve_reference(*split(service))
