"""The calls with a key that a reset has dropped. When one is made again, it goes on with its earlier callee.

Each is a row of COMPLETED_COMMANDS until then. Any later call of that callee follows the ordinary rules for its key.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t

_DROPPED = b"dropped "
_MADE_AGAIN, _EXPECTED = range(2)


def rows(context: ApplyContext, old: InvocationUpdate, callees: list[bytes]) -> list[tuple[bytes, int]]:
    """Return the rows for the run that a reset begins: of these callees, and of those that are still expected."""
    found = [(_DROPPED + callee, _EXPECTED) for callee in callees]
    for key, state in context.storage.scan(t.COMPLETED_COMMANDS, old.sub, _DROPPED):
        if not key.startswith(_DROPPED):
            break
        if state == _EXPECTED:
            found.append((key, state))
    return found


def take(context: ApplyContext, caller: InvocationUpdate, callee: bytes) -> bool:
    """Return whether this call repeats a dropped one, which it then no longer counts as."""
    is_expected = context.storage.get(t.COMPLETED_COMMANDS, caller.sub, _DROPPED + callee) == _EXPECTED
    if is_expected:
        context.storage.put(t.COMPLETED_COMMANDS, caller.sub, _DROPPED + callee, _MADE_AGAIN)
    return is_expected
