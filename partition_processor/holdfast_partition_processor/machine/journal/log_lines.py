"""What handlers and steps have logged: kept beside an invocation's journal, as long as that, and in bounds.

::

    LOGS   | 4: lines | 5: lines | 6: lines |        a row for what came at once; the oldest go when there is too much
             ^ first                          ^ next
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import LogRange

LOGGED_BYTES_MAX = 64 * 1024
"""Of one invocation. What comes at once may be as much more."""


def keep(context: ApplyContext, update: InvocationUpdate, lines: bytes) -> None:
    """``lines`` is the body of a LogLines frame. Nobody reads it here: whoever shows it can live with anything."""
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
