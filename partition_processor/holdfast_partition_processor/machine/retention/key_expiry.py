"""Until when a repeated call with a key is certain to find its callee, or a repeated event to be recognized.

A reset that drops such a command relies on that, and a failed invocation outlasts the callees that have succeeded. A
callee may be in another partition, so its caller keeps the facts, in COMPLETED_COMMANDS: the callee's retention if it
is not a day, and after a reset, which stamps the copied entries anew, the time of the expiry.
"""

from __future__ import annotations

from hashlib import blake2b

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import KEPT_FAILURES_FORMAT, LASTING_KEYS_FORMAT
from holdfast_partition_processor.model.operations.failed_work import DEFAULT_RETENTION_MS, KEY_RETENTION_MS
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events

_PREFIX = b"key "
_RETENTION, _EXPIRY = _PREFIX + b"retention ", _PREFIX + b"expiry "


def note_call(context: ApplyContext, caller: InvocationUpdate, callee: bytes, retention_ms: int) -> None:
    """Record the retention of a callee that has a key."""
    if retention_ms != DEFAULT_RETENTION_MS and context.format >= KEPT_FAILURES_FORMAT:
        context.storage.put(t.COMPLETED_COMMANDS, caller.sub, _RETENTION + callee, t.clamp_time(retention_ms))


def note_event(context: ApplyContext, publisher: InvocationUpdate, event: pb.PublishEventCommandMessage) -> None:
    """Record the retention of an event's idempotency key."""
    if context.format >= LASTING_KEYS_FORMAT:
        note_call(context, publisher, event_subject(event), event_key_ms(event.retention_ms or events.RETENTION_MS))


def event_key_ms(retention_ms: int) -> int:
    """Return how long an idempotency key lasts, given the retention of its event."""
    return min(max(retention_ms, DEFAULT_RETENTION_MS), KEY_RETENTION_MS)


def event_subject(event: pb.PublishEventCommandMessage) -> bytes:
    return blake2b("\0".join((event.event, event.key, event.idempotency_key)).encode(), digest_size=16).digest()


def expiry_ms(storage: t.TableReader, sub: bytes, subject: bytes, since_ms: int) -> int:
    """Return when a callee or an event is forgotten, whose retention began at ``since_ms`` unless a reset knew more."""
    if (carried := storage.get(t.COMPLETED_COMMANDS, sub, _EXPIRY + subject)) is not None:
        return carried
    retention_ms = storage.get(t.COMPLETED_COMMANDS, sub, _RETENTION + subject)
    return t.clamp_time(since_ms + (DEFAULT_RETENTION_MS if retention_ms is None else retention_ms))


def rows(storage: t.TableReader, sub: bytes, expiries: dict[bytes, int]) -> list[tuple[bytes, int]]:
    """Return the rows for the run that a reset begins, given the expiry of each subject in the old journal."""
    found = {_EXPIRY + subject: at_ms for subject, at_ms in expiries.items()}
    for key, value in storage.scan(t.COMPLETED_COMMANDS, sub, _PREFIX):
        if not key.startswith(_PREFIX):
            break
        found[key] = value
    return list(found.items())
