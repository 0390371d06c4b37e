"""A row tells an error from a decision, and a job that selects errors never overturns a decision."""

from itertools import pairwise

import pytest

from holdfast_partition_processor.machine.ending.detailed_status import detailed_status, unselected_decision
from holdfast_partition_processor.machine.invocation.signals import SAME_CANCELLATION_MS
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import InvocationTimed
from holdfast_partition_processor.model.cluster.release import (
    ENDINGS_FORMAT,
    HELD_PAUSES_FORMAT,
    LATE_CANCEL_FORMAT,
    required_format,
)
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.operations.job import AddJobItems, AdvanceJobPart, PartStage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.machine.test_endings import DEADLINE, ID, RUN, Partition


def begun(format=c.FORMAT_VERSION, flow=None):
    partition = Partition(format=format)
    partition.start(flow)
    partition.apply(c.Effects(ID, 1, (RUN,)))
    return partition


@pytest.mark.parametrize(
    ("format", "expected"), [(HELD_PAUSES_FORMAT - 1, "paused_by_error"), (HELD_PAUSES_FORMAT, "held")]
)
def test_pausing_a_paused_invocation_holds_it_once_the_upgrade_is_finished(format, expected):
    partition = begun(format)
    partition.fail(c.Pause())
    partition.apply(c.PauseInvocation(ID))
    assert detailed_status(partition.row()) == expected
    partition.apply(c.ResumeInvocation(ID))
    partition.fail(c.Pause())
    assert detailed_status(partition.row()) == "paused_by_error"


@pytest.mark.parametrize(
    ("statuses", "is_spared"),
    [(("paused_by_error",), True), (("paused_by_error", "held"), False), (("killed", "paused"), False), ((), False)],
)
def test_a_pause_that_overtakes_the_item_of_a_job_stays(statuses, is_spared):
    partition = begun()
    partition.fail(c.Pause())
    partition.apply(AddJobItems("job", (ID,)), AdvanceJobPart("job", PartStage.RUNNING))
    item = c.RunJobItem("job", ID, partition.now_ms, c.ResumeInvocation(ID), statuses=statuses)
    partition.apply(c.PauseInvocation(ID), item)
    assert detailed_status(partition.row()) == ("held" if is_spared else None)


def test_a_pause_that_waits_for_a_running_attempt_is_a_decision_too():
    partition = begun()
    assert not unselected_decision(partition.row(), ["paused_by_error"])
    partition.apply(c.PauseInvocation(ID))
    assert unselected_decision(partition.row(), ["paused_by_error"])


@pytest.mark.parametrize(
    ("format", "is_cancelled", "expected"),
    [
        (c.FORMAT_VERSION, False, "failed_by_error"),
        (c.FORMAT_VERSION, True, "cancelled"),
        (HELD_PAUSES_FORMAT - 1, True, None),
    ],
)
def test_a_deadline_hides_no_cancellation(format, is_cancelled, expected):
    partition = begun(format, DEADLINE)
    partition.advance(1_000)
    if is_cancelled:
        partition.apply(c.Cancel(ID, request=1))
    while not partition.row().failure:
        partition.fail(c.Unwind())
    assert (partition.row().failure.code, detailed_status(partition.row())) == (408, expected)


@pytest.mark.parametrize(
    ("format", "ending", "status"),
    [
        (ENDINGS_FORMAT - 1, Ending.UNRECORDED, "cancelled"),
        (ENDINGS_FORMAT, Ending.CANCELLED_CALLEE, "failed_by_error"),
    ],
)
def test_a_passed_on_cancellation_is_an_error_in_lists_and_metrics_once_the_upgrade_is_finished(format, ending, status):
    partition = begun(format)
    output = pb.OutputCommandMessage(failure=pb.Failure(code=409, message="cancelled")).SerializeToString()
    frames = (c.StoredFrame(MessageType.OUTPUT, output), c.StoredFrame(MessageType.END, b""))
    [timed] = [each for each in partition.apply(c.Effects(ID, 1, frames)) if isinstance(each, InvocationTimed)]
    row = partition.row()
    assert (row.ending, detailed_status(row), timed.is_withdrawn) == (ending, status, status == "cancelled")
    assert not unselected_decision(row, [status]), "a purge skips nothing"


def test_the_ending_of_a_batch_waits_for_a_partition_that_knows_it():
    verdict = c.GatheringVerdict(ID, 1, c.Verdict.END, ending=Ending.CANCELLED)
    assert required_format(verdict) == ENDINGS_FORMAT


@pytest.mark.parametrize(
    ("format", "after_ms", "is_paused", "added"),
    [
        (LATE_CANCEL_FORMAT, 1, False, [0, 1]),
        (LATE_CANCEL_FORMAT, SAME_CANCELLATION_MS, False, [1, 1]),
        (LATE_CANCEL_FORMAT, 1, True, [1, 1]),
        (LATE_CANCEL_FORMAT - 1, 1, False, [1, 1]),
    ],
)
def test_only_the_first_cancellation_just_after_a_deadline_adds_no_signal(format, after_ms, is_paused, added):
    """Until the upgrade is finished, the log must give the same journal as on the previous release."""
    partition = begun(format, DEADLINE)
    partition.advance(1_000)
    if is_paused:
        partition.fail(c.Retry(0))
        partition.advance(1)
        partition.apply(c.Effects(ID, partition.row().attempt, (RUN,)))  # It has begun to undo its work.
        partition.fail(c.Pause())
    assert (partition.row().status is Status.PAUSED) == is_paused
    partition.advance(after_ms)
    lengths = [partition.row().journal_length]
    for request in (1, 2):
        partition.apply(c.Cancel(ID, request=request))
        lengths.append(partition.row().journal_length)
    assert [after - before for before, after in pairwise(lengths)] == added
