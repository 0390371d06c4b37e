"""What passes between callers and callees in different partitions, under earlier formats, and with earlier SDKs."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import required_format
from holdfast_partition_processor.model.ids import partition_of_id, workflow_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import endings
from holdfast_proto.journal.framing import SIGNAL_CANCEL
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.partition_processor.machine.test_endings import BROKEN, INPUT, TARGET, Partition

PARTITIONS, DAY_MS, RELEASED = 64, 86_400_000, 4
ADA, BOB = bytes(8) + b"a" * 16, b"\xff" * 8 + b"b" * 16
RUN = c.Target("orders", "place", "o", c.HandlerType.WORKFLOW_RUN)
ORDER = workflow_id("orders", "o")
UNDO = pb.IssuedAt(undo=pb.Undo())
END = c.StoredFrame(M.END, b"")


class Cluster:
    """Ships messages as a leader does, which raises its partition's format if a message needs that."""

    def __init__(self, format: int = c.FORMAT_VERSION) -> None:
        self.format = format
        self._partitions = [Partition(number, PARTITIONS, RELEASED) for number in range(PARTITIONS)]

    def _of(self, invocation_id: bytes) -> Partition:
        return self._partitions[partition_of_id(invocation_id, PARTITIONS)]

    def row(self, invocation_id: bytes) -> Invocation:
        return self._of(invocation_id).row(invocation_id)

    def apply(self, command: c.Invoke | c.Effects | c.Cancel | c.Kill | c.AttemptFailed) -> list[a.Action]:
        return self._apply(self._of(command.id), command, self.format)

    def _apply(self, partition: Partition, command: c.Command, format: int) -> list[a.Action]:
        partition._format = format
        actions = partition.apply(command)
        for ship in [each for each in actions if isinstance(each, a.Ship)]:
            ingest = c.Ingest(self._partitions.index(partition), ship.sequence, ship.message)
            self._apply(self._partitions[ship.target], ingest, min(required_format(ingest), self.format))
        return actions

    def send(self, sender: bytes, *frames: c.StoredFrame) -> None:
        self.apply(c.Effects(sender, self.row(sender).attempt, frames))

    def call(self, caller: bytes, marks: pb.IssuedAt | None = None, flow: Flow | None = None) -> bytes:
        """Start ``caller``, let it call with an idempotency key, and return the callee."""
        target = RUN if caller == ORDER else TARGET
        self.apply(c.Invoke(caller, target, INPUT, completion_retention_ms=DAY_MS, journal_retention_ms=DAY_MS))
        call = pb.CallCommandMessage(
            service_name="shop",
            handler_name="order",
            idempotency_key="k",
            invocation_id_notification_idx=1,
            result_completion_id=2,
        )
        body = call.SerializeToString() + (b"" if marks is None else marks.SerializeToString())
        self.send(caller, c.StoredFrame(M.CALL, body, c.ResolvedCall(TARGET, flow=flow)))
        callee = callee_of(self._of(caller).storage, caller, 1)
        assert callee is not None
        assert self._of(callee) is not self._of(caller)
        return callee

    def cancel(self, caller: bytes, callee: bytes, is_inherited: bool | None) -> None:
        signal = pb.SendSignalCommandMessage(
            target_invocation_id=encode_invocation_id(callee), idx=SIGNAL_CANCEL, void=pb.Void()
        )
        body = signal.SerializeToString() + pb.IssuedAt(is_inherited=is_inherited).SerializeToString()
        self.send(caller, c.StoredFrame(M.SEND_SIGNAL, body))

    def fail(self, invocation_id: bytes, message: str, standing_work: int | None = None) -> None:
        output = pb.OutputCommandMessage(failure=pb.Failure(code=500, message=message), standing_work=standing_work)
        self.send(invocation_id, c.StoredFrame(M.OUTPUT, output.SerializeToString()), END)

    def has_result(self, caller: bytes) -> bool:
        return self._of(caller).storage.get(t.COMPLETED_COMMANDS, t.sortable_id(caller), t.number_key(2)) is not None

    def may_rerun(self) -> bool:
        actions = self.apply(c.Invoke(ORDER, RUN, INPUT, by_id=b"again", request=1, reruns_failed=True))
        [reply] = [each for each in actions if isinstance(each, a.Reply)]
        return reply.outcome is a.Outcome.ACCEPTED


@pytest.mark.parametrize(("format", "deadline_ms"), [(RELEASED, 1_000), (c.FORMAT_VERSION, 0)])
def test_an_undo_loses_its_deadline_once_all_nodes_are_upgraded(format: int, deadline_ms: int) -> None:
    cluster = Cluster(format)
    assert cluster.row(cluster.call(ADA, UNDO, Flow(deadline_ms=1_000))).flow.deadline_ms == deadline_ms


@pytest.mark.parametrize(
    ("marks", "is_shared", "is_cancelled"), [(None, False, True), (None, True, False), (UNDO, False, False)]
)
def test_a_handler_that_cannot_finish_cancels_neither_undos_nor_shared_work(marks, is_shared, is_cancelled) -> None:
    cluster = Cluster()
    callee = cluster.call(ADA, marks)
    if is_shared:
        cluster.call(BOB)
    while (row := cluster.row(ADA)).status is not Status.COMPLETED:
        cluster.apply(c.AttemptFailed(ADA, row.attempt, BROKEN, c.Unwind()))
    assert bool(cluster.row(callee).cancelled_ms) == is_cancelled


@pytest.mark.parametrize(
    ("format", "is_inherited", "is_caller_cancelled", "is_spared"),
    [
        (c.FORMAT_VERSION, True, False, True),
        (c.FORMAT_VERSION, False, True, False),
        (c.FORMAT_VERSION, None, True, True),
        (c.FORMAT_VERSION, None, False, False),
        (RELEASED, True, True, False),
    ],
    ids=["inherited", "explicit", "old SDK, cancelled", "old SDK, not cancelled", "old nodes"],
)
def test_which_cancellations_spare_shared_work(format, is_inherited, is_caller_cancelled, is_spared) -> None:
    cluster = Cluster(RELEASED)  # The callers have joined before the upgrade.
    callee, _ = cluster.call(ADA), cluster.call(BOB)
    cluster.format = format
    if is_caller_cancelled:
        cluster.apply(c.Cancel(ADA))
    cluster.cancel(ADA, callee, is_inherited)
    assert (not cluster.row(callee).cancelled_ms, cluster.has_result(ADA)) == (is_spared, is_spared)
    assert not cluster.has_result(BOB)


def test_killing_a_caller_that_has_left_spares_the_work() -> None:
    cluster = Cluster()
    callee, _ = cluster.call(ADA), cluster.call(BOB)
    cluster.cancel(ADA, callee, is_inherited=True)
    cluster.apply(c.Kill(ADA))
    assert cluster.row(callee).status is Status.INVOKED


def test_a_late_cancellation_spares_the_next_run_of_the_key() -> None:
    cluster = Cluster()
    callee = cluster.call(ADA)
    cluster.fail(callee, "no rates")
    assert cluster.call(BOB) == callee
    cluster.cancel(ADA, callee, is_inherited=True)
    assert not cluster.row(callee).cancelled_ms


NOTES = [endings.COMMITTED, endings.STEP_MAY_ACT, endings.UNDO_FAILED, endings.UNDO_UNFINISHED]


@pytest.mark.parametrize("format", [RELEASED, c.FORMAT_VERSION])
@pytest.mark.parametrize("note", [*NOTES, "nothing else"])
def test_the_notes_of_an_earlier_sdk_count(format: int, note: str) -> None:
    cluster = Cluster(format)
    cluster.call(ORDER)
    cluster.fail(ORDER, f"cancelled; {note}")
    cluster.format = c.FORMAT_VERSION
    assert cluster.may_rerun() == (note not in NOTES)


def test_the_note_of_a_callee_with_an_earlier_sdk_survives_rewording() -> None:
    cluster = Cluster()
    cluster.fail(cluster.call(ORDER), endings.UNDO_FAILED)
    cluster.fail(ORDER, "sorry")
    assert not cluster.may_rerun()


def test_a_note_counts_that_a_new_sdk_passes_on_from_before_the_upgrade() -> None:
    cluster = Cluster(RELEASED)
    cluster.fail(cluster.call(ORDER), endings.UNDO_FAILED)
    cluster.format = c.FORMAT_VERSION
    cluster.fail(ORDER, endings.UNDO_FAILED, standing_work=0)
    assert not cluster.may_rerun()


@pytest.mark.parametrize("format", [RELEASED, c.FORMAT_VERSION])
def test_a_commit_that_a_new_sdk_has_reported_before_the_upgrade_counts_after_it(format: int) -> None:
    cluster = Cluster(RELEASED)
    cluster.call(ORDER)
    cluster.fail(ORDER, "sorry", endings.StandingWork.COMMIT)
    cluster.format = format
    assert cluster.may_rerun() == (format == RELEASED)


def test_flags_reach_no_node_of_the_previous_release() -> None:
    cluster = Cluster(RELEASED)
    cluster.fail(cluster.call(ORDER), "sorry", endings.StandingWork.COMMIT)
    cluster.apply(c.Kill(ORDER))
    assert cluster.row(ORDER).standing_work is None
