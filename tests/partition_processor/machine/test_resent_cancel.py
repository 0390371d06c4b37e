"""During an upgrade, a replica must apply a resent cancellation as the previous release does."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.tables import sortable_id
from holdfast_partition_processor.tables.memory_store import MemoryStorage

CALL = c.Invoke(bytes(24), c.Target("greeter", "greet", None, c.HandlerType.SERVICE), b"")


@pytest.mark.parametrize(("format", "signals"), [(3, 2), (4, 1)])
def test_a_cancellations_id_counts_from_format_4(format: int, signals: int) -> None:
    storage, cancel = MemoryStorage(), c.Cancel(CALL.id, request=1, sent_id=b"a")
    StateMachine(storage, 0, 1).apply(1, c.Batch(format, 1_000, (CALL, cancel, cancel)))
    row = storage.get_invocation(sortable_id(CALL.id))
    assert row is not None
    assert row.journal_length == 1 + signals
