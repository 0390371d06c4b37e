"""The log lines of handlers and steps. They are bounded in size, and retained as long as the invocation's journal.

::

    LOGS   | 4: lines | 5: lines | 6: lines |        one row per frame; the oldest are deleted beyond the limit
             ^ first                          ^ next
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import LogRange

LOGGED_BYTES_MAX = 64 * 1024
"""Maximum size of one invocation's log lines. The newest frame is stored even if it exceeds the limit."""


def store(context: ApplyContext, update: InvocationUpdate, lines: bytes) -> None:
    """Store the body of a LogLines frame. It is not decoded here, so readers must tolerate any bytes."""
    logged = update.row.logged or LogRange()
    storage, first, size = context.storage, logged.first, logged.bytes + len(lines)
    while size > LOGGED_BYTES_MAX and first < logged.next:
        oldest = storage.get(t.LOGS, update.sub, first.to_bytes(4, "big"))
        assert oldest is not None, "there are no gaps"
        storage.delete(t.LOGS, update.sub, first.to_bytes(4, "big"))
        size -= len(oldest.lines)
        first += 1
    storage.put(t.LOGS, update.sub, logged.next.to_bytes(4, "big"), t.LoggedLines(lines, update.row.attempt))
    update.row = replace(update.row, logged=LogRange(first, logged.next + 1, size))
