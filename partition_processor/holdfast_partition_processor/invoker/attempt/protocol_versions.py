"""Chooses the version of the service protocol for endpoints over HTTP, and adapts frames to it.

::

    V5   Failures have no metadata, and Start has no random seed.
    V6   The format of journals, and the version of Holdfast's own SDK on every transport.
    V7   Start has the idempotency key. A step outcome can be acknowledged instead of sent back.
         Suspensions are trees of futures; see `machine.invocation.suspension`.

An invocation stays with the version of its first attempt, because its journal is replayed to code that expects it.
"""

from __future__ import annotations

from holdfast_partition_processor.catalog.catalog import CatalogError
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    HEADER_BYTES,
    PROTOCOL_VERSION,
    PROTOCOL_VERSION_MIN,
    decode_frames,
    encode_frame,
    is_notification,
)

WITHOUT_METADATA = 5
WITH_ACKS = 7


def uses_restate_sdk(deployment: Deployment) -> bool:
    """Return whether the deployment's app speaks Restate's protocol, without Holdfast's extensions."""
    return deployment.http is not None and not deployment.http.native


def choose_version(invocation: Invocation, deployment: Deployment, version_max: int) -> int:
    """Return `Attempt.protocol` for the invocation's next attempt. Raises CatalogError if no version is common."""
    is_restate = uses_restate_sdk(deployment)
    low, high = deployment.min_protocol_version, deployment.max_protocol_version
    if is_restate:
        low_ours, wanted = PROTOCOL_VERSION_MIN, min(high, version_max)
    elif low <= PROTOCOL_VERSION <= high and invocation.uses_own_sdk:
        return 0
    else:
        low_ours, wanted = PROTOCOL_VERSION, PROTOCOL_VERSION
    if invocation.commands > 1:  # The journal has more than the input.
        # Use the journal's recorded version. If none is recorded but the invocation is bound to a deployment, the
        # journal has the default version, PROTOCOL_VERSION. If neither is recorded, keep the choice above.
        wanted = invocation.protocol or (PROTOCOL_VERSION if invocation.deployment else wanted)
    if not max(low, low_ours) <= wanted <= high:
        supported = f"deployment {deployment.id} supports protocol {low} to {high}"
        raise CatalogError(
            f"{supported}, this invocation {wanted}" if invocation.commands > 1 else f"{supported}, this node {wanted}"
        )
    return wanted if is_restate else 0


def without_metadata(frames: bytes) -> bytes:
    """Remove the metadata from the failures in notifications, for V5."""
    if b"\x1a" not in frames:  # This byte is the tag of a failure's metadata field.
        return frames
    parts: list[bytes] = []
    for code, flags, start, end in decode_frames(frames, body_bytes_max=len(frames)):
        frame = frames[start - HEADER_BYTES : end]
        if is_notification(code):
            message = pb.Notification.FromString(frames[start:end])
            if message.failure.metadata:
                del message.failure.metadata[:]
                frame = encode_frame(code, message.SerializeToString(), flags)
        parts.append(frame)
    return b"".join(parts)
