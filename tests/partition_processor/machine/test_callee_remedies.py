"""What a callee tells its caller of a failure, and where it runs when it is reset with that caller."""

from typing import NamedTuple

import pytest

from holdfast_partition_processor.machine.reset.failed_step import NAME_CHARACTERS_MAX, failed_step
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import CALLEE_REMEDIES_FORMAT
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.machine.test_endings import ID, INPUT, TARGET, Partition

CALLER = b"\xff" * 24
SINK = c.ResponseSink(caller=CALLER, completion_id=1, notification=M.CALL_COMPLETION)
CALLERS_PARTITION = (1).to_bytes(2, "big")  # The second of two, as its group in OUTBOX.
OLD_FORMAT, NEW_FORMAT = CALLEE_REMEDIES_FORMAT - 1, CALLEE_REMEDIES_FORMAT
PINNED, LATEST = "dp_old", ""  # Values of `Invocation.deployment`.


class Stay(NamedTuple):
    """An item of `CalleeRules.stays`. The defaults match the callee."""

    deployment: str = PINNED
    service: str = "shop"
    handlers: tuple[str, ...] = ("order",)


def failed_callee(format, step="charge"):
    partition, failure = Partition(count=2, format=format), pb.Failure(code=500, message="refused")
    retentions = {"journal_retention_ms": 10**9, "completion_retention_ms": 10**9}
    partition.apply(c.Invoke(ID, TARGET, INPUT, by=c.InvokedBy.SERVICE, by_id=CALLER, sink=SINK, **retentions))
    frames = {
        M.RUN: pb.RunCommandMessage(result_completion_id=1, name=step),
        M.PROPOSE_RUN_COMPLETION: pb.ProposeRunCompletionMessage(result_completion_id=1, failure=failure),
        M.OUTPUT: pb.OutputCommandMessage(failure=failure),
        M.END: pb.EndMessage(),
    }
    stored = tuple(c.StoredFrame(code, message.SerializeToString()) for code, message in frames.items())
    partition.apply(c.Effects(ID, attempt=1, frames=stored, deployment=PINNED))
    return partition


@pytest.mark.parametrize(("format", "expected_step"), [(OLD_FORMAT, ""), (NEW_FORMAT, "charge")])
def test_the_step_goes_to_callers_that_wait_and_to_those_that_come_later(format, expected_step):
    partition = failed_callee(format)
    partition.apply(c.Attach(ID, SINK, wait=True))
    responses = [message for _, message in partition.storage.scan(t.OUTBOX, CALLERS_PARTITION)]
    assert [pb.Notification.FromString(each.notification).failed_step for each in responses] == [expected_step] * 2


def test_a_long_name_keeps_both_ends():
    partition = failed_callee(NEW_FORMAT, step=f"first{'-' * 500}last")
    name = failed_step(partition.row(), partition.storage)
    assert name.startswith("first")
    assert name.endswith("last")
    assert len(name) == NAME_CHARACTERS_MAX


@pytest.mark.parametrize(
    ("format", "stay", "expected_deployment"),
    [
        pytest.param(NEW_FORMAT, Stay(), PINNED, id="listed"),
        pytest.param(OLD_FORMAT, Stay(), LATEST, id="listed, but in the old format"),
        pytest.param(NEW_FORMAT, Stay(deployment="dp_other"), LATEST, id="another deployment"),
        pytest.param(NEW_FORMAT, Stay(service="bank"), LATEST, id="another service"),
        pytest.param(NEW_FORMAT, Stay(handlers=("refund",)), LATEST, id="another handler"),
    ],
)
def test_only_a_listed_callee_keeps_its_deployment(format, stay, expected_deployment):
    partition = failed_callee(format)
    partition.apply(c.ResetCallee(ID, caller=CALLER, sink=SINK, callees=c.CalleeRules(stays=(stay,))))
    assert len(partition.row().resets) == 1
    assert partition.row().deployment == expected_deployment
