"""What a callee tells its caller of a failure, and where it runs when it is reset with that caller."""

import pytest

from holdfast_partition_processor.machine.reset.failed_step import NAME_CHARACTERS_MAX, failed_step
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import CALLEE_REMEDIES_FORMAT
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.machine.test_endings import ID, INPUT, TARGET, Partition

CALLER = b"\xff" * 24
SINK = c.ResponseSink(CALLER, 1, M.CALL_COMPLETION)
OLD, NEW = CALLEE_REMEDIES_FORMAT - 1, CALLEE_REMEDIES_FORMAT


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
    partition.apply(c.Effects(ID, 1, stored, "dp_old"))
    return partition


@pytest.mark.parametrize(("format", "expected"), [(OLD, ""), (NEW, "charge")])
def test_the_step_goes_to_callers_that_wait_and_to_those_that_come_later(format, expected):
    partition = failed_callee(format)
    partition.apply(c.Attach(ID, SINK, wait=True))
    responses = [message for _, message in partition.storage.scan(t.OUTBOX, (1).to_bytes(2, "big"))]
    assert [pb.Notification.FromString(each.notification).failed_step for each in responses] == [expected] * 2


def test_a_long_name_keeps_both_ends():
    partition = failed_callee(NEW, f"first{'-' * 500}last")
    name = failed_step(partition.row(), partition.storage)
    assert (name[:5], len(name), name[-4:]) == ("first", NAME_CHARACTERS_MAX, "last")


@pytest.mark.parametrize(
    ("format", "stay", "expected"),
    [
        (NEW, ("dp_old", "shop", ("order",)), "dp_old"),
        (OLD, ("dp_old", "shop", ("order",)), ""),
        (NEW, ("dp_other", "shop", ("order",)), ""),
        (NEW, ("dp_old", "bank", ("order",)), ""),
        (NEW, ("dp_old", "shop", ("refund",)), ""),
    ],
)
def test_only_a_listed_callee_keeps_its_deployment(format, stay, expected):
    partition = failed_callee(format)
    partition.apply(c.ResetCallee(ID, CALLER, SINK, c.CalleeRules(stays=(stay,))))
    assert (len(partition.row().resets), partition.row().deployment) == (1, expected)
