"""The reasons by which a program tells apart a node's refusals that have the same status. Messages are for people.

A reason travels in the trailing metadata of a gRPC error, and between nodes in `Refused`.
"""

from __future__ import annotations

from enum import StrEnum

REASON_METADATA = "x-holdfast-reason"
OFFSET_METADATA = "x-holdfast-offset"
"""In the error of an Ingest stream, the offset of the record that was refused. With `Reason.OTHER_RECORD`, the offset
after which to resume."""
CAN_MOVE_METADATA = "x-holdfast-can-move"
"""Request metadata that means the same as ``CallIdentity.can_move``, for requests other than calls and sends."""
HOLD_METADATA = "x-holdfast-hold-seconds"
"""Trailing metadata that means the same as ``IngressError.hold_seconds``."""
WORK_PAUSED = 424
"""The code with which an embedded node ends a wait for paused work. The message begins with that work's id."""
OTHER_INPUT_MESSAGE = "this idempotency key was used before, with other input; nothing was started"
"""The message of a handler's 422, which a node or, under a codec, the SDK decides on."""
NOTHING_STARTED = "; nothing was started"
"""The end of a refusal's message. A client removes it if an earlier try of the call may have been started."""


class Reason(StrEnum):
    PRIVATE = "private"  # Only handlers and operators may address the handler.
    UNKNOWN_HANDLER = "unknown-handler"  # Its service is registered.
    TAKES_NO_BODY = "takes-no-body"
    INVALID_INPUT = "invalid-input"  # The call would supersede another, and then fail for its input.
    NEEDS_CODEC = "needs-codec"  # The service has a codec, and the client has none.
    FAILED_KEY = "failed-key"  # A send's key names work that has failed, or was cancelled or killed.
    OTHER_RECORD = "other-record"  # A producer has sent other content at this offset.
    NOTHING_CHANGED = "nothing-changed"  # An operation that is unavailable has certainly had no effect.
    STOPPING = "stopping"  # The node stops, and another one can serve the request.
    UNKNOWN_METHOD = "unknown-method"  # The node that was asked runs an earlier release.
    UNKNOWN_COLUMNS = "unknown-columns"  # Likewise.
    TOO_LARGE = "too-large"  # A value is over its limit, which is 413 in HTTP.
    CHECK_OF_VALUE = "check-of-value"  # A value has not passed a check, and the message may quote it.
