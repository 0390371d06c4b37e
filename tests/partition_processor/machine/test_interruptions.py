"""Which commands count as a risk for a running job. `test_random_logs` checks the prediction against `apply`."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.ending.interruptions import COMMANDS_READ_MAX, may_be_interrupted
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.gathering import Membership
from holdfast_partition_processor.model.limits.spill import SpillAttempt
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.machine.frames import target_of

ID, OTHER = bytes(24), b"\1" * 24
JOB = Invocation(
    id=ID, target=target_of("greeter/greet"), status=Status.INVOKED, created_ms=0, modified_ms=0,
    by=c.InvokedBy.INGRESS, by_id=b"", sinks=(), idempotency_key=None, execute_at_ms=0, completion_retention_ms=0,
    journal_retention_ms=0, journal_length=1, commands=1,
)  # fmt: skip
AWAITED = replace(JOB, sinks=(c.ResponseSink(OTHER, 1, M.CALL_COMPLETION),))
SEND = c.Invoke(OTHER, JOB.target, b"")


def effects(*types: M) -> c.Effects:
    return c.Effects(OTHER, 1, tuple(c.StoredFrame(each, b"") for each in types))


@pytest.mark.parametrize(
    ("command", "for_job", "for_awaited_job"),
    [
        (effects(M.LOG, M.RUN, M.PROPOSE_RUN_COMPLETION), False, False),
        (c.OutboxShipped(1, 1), False, False),
        (effects(M.OUTPUT, M.END), False, True),
        (SEND, False, True),
        (c.Ingest(1, 1, SEND), False, True),
        (SpillAttempt(OTHER, 1, 1), False, True),
        (replace(SEND, id=ID), True, True),
        (effects(M.RUN, M.SEND_SIGNAL), True, True),
        (effects(M.PUBLISH_EVENT), True, True),
        (c.Cancel(OTHER), True, True),
        (c.Ingest(1, 1, c.Cancel(ID)), True, True),
        (c.TimerFired(0, b""), True, True),
    ],
)
def test_only_listed_commands_are_harmless(command, for_job, for_awaited_job):
    assert [may_be_interrupted(row, [command]) for row in (JOB, AWAITED)] == [for_job, for_awaited_job]


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(replace(JOB, journal_length=2), id="notified"),
        pytest.param(replace(JOB, pause_requested=True), id="pausing"),
        pytest.param(replace(JOB, target=target_of("counter/k/add")), id="keyed"),
        pytest.param(replace(JOB, extras=JOB.with_extras(membership=Membership(b"g", 1)).extras), id="replaceable"),
    ],
)
def test_some_invocations_are_at_risk_without_a_command(row):
    assert may_be_interrupted(row, [])


def test_a_long_queue_of_commands_is_not_read():
    assert not may_be_interrupted(JOB, [SEND] * COMMANDS_READ_MAX)
    assert may_be_interrupted(JOB, [SEND] * (COMMANDS_READ_MAX + 1))
