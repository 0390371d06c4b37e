"""Each failed step keeps its record until it has a result, however many have failed."""

from __future__ import annotations

from collections import Counter

import pytest

from holdfast_partition_processor.machine.invocation import failed_steps
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import FAILED_STEP_ROWS_FORMAT
from holdfast_partition_processor.model.invocation import FailureTally, Invocation
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M

ID = bytes(8) + b"\x01" * 16
TARGET = c.Target("texts", "campaign", None, c.HandlerType.SERVICE)
BROKEN = c.Failure(500, "broken")
NOW_MS, DEADLINE_MS = 1_000, 60_000
EARLIER_FORMAT = FAILED_STEP_ROWS_FORMAT - 1


class Run:
    """One invocation, whose steps 1 to 5 have no result."""

    def __init__(self, format: int = c.FORMAT_VERSION) -> None:
        self.storage, self.format, self.now_ms = MemoryStorage(), format, NOW_MS
        self._machine, self._index = StateMachine(self.storage, 0, 1), 0
        self.apply(c.Invoke(ID, TARGET, b"", journal_retention_ms=10**9, flow=Flow(deadline_ms=DEADLINE_MS)))
        for step in range(1, 6):
            self.send(M.RUN, pb.RunCommandMessage(result_completion_id=step))

    def apply(self, *commands: c.Command) -> None:
        self._index += 1
        self._machine.apply(self._index, c.Batch(self.format, self.now_ms, commands))

    @property
    def row(self) -> Invocation:
        return self.storage.get(t.INVOCATIONS, b"", t.sortable_id(ID))

    def send(self, code: int, message) -> None:
        self.apply(c.Effects(ID, self.row.attempt, (c.StoredFrame(code, message.SerializeToString()),)))

    def report(self, step: int, failures: int, due_ms: int = 0) -> None:
        error = pb.ErrorMessage(code=500, message="broken").SerializeToString()
        self.send(M.STEP_REPORT, ep.StepReport(step=step, failures=failures, error=error, due_ms=due_ms))

    def succeed(self, step: int) -> None:
        self.send(M.PROPOSE_RUN_COMPLETION, pb.ProposeRunCompletionMessage(result_completion_id=step, value=b"1"))

    def fail(self, then: c.AfterFailure, **fields) -> None:
        self.apply(c.AttemptFailed(ID, self.row.attempt, BROKEN, then, **fields))

    def fire(self, kind: t.TimerKind) -> None:
        (key,) = (key for key, _ in self.storage.scan(t.TIMERS, b"") if key[8] == kind)
        self.now_ms = int.from_bytes(key[:8], "big")
        self.apply(c.TimerFired(self.now_ms, key[8:]))

    def counts(self) -> dict[int, tuple[int, int]]:
        """Return the failures and the crashes by step, after checking that the row and the table agree."""
        stored = [record for _, record in self.storage.scan(t.FAILED_STEPS, t.sortable_id(ID))]
        tally = self.row.failed_steps.steps_by_failures if isinstance(self.row.failed_steps, FailureTally) else ()
        assert dict(tally) == Counter(record.failures for record in stored)
        return {each.step: (each.failures, each.crashes) for each in failed_steps.read_all(self.storage, self.row)}


@pytest.fixture(autouse=True)
def _small_rows(monkeypatch) -> None:
    monkeypatch.setattr(failed_steps, "IN_ROW_MAX", 3)


def test_the_invocations_count_follows_the_step_that_has_failed_most() -> None:
    run = Run()
    for step, failures in ((1, 1), (1, 2), (1, 3), (2, 2), (3, 2), (4, 1), (5, 1)):
        run.report(step, failures)
    assert run.counts() == {1: (3, 0), 2: (2, 0), 3: (2, 0), 4: (1, 0), 5: (1, 0)}
    retry_counts = [run.row.retry_count]
    for step in range(1, 6):
        run.succeed(step)
        retry_counts.append(run.row.retry_count)
    assert (retry_counts, run.counts(), run.row.failed_steps) == ([3, 2, 2, 1, 1, 0], {}, ())


def test_the_earlier_format_keeps_the_latest_in_the_row_as_its_release_does() -> None:
    run = Run(EARLIER_FORMAT)
    for step in (1, 2, 3, 1, 4):
        run.report(step, 1)
    assert [record.step for record in run.row.failed_steps] == [3, 1, 4]
    run.fail(c.Retry(NOW_MS), crash=c.Crash(c.Involvement.RAN, (1, 2, 3, 5)))
    assert (list(run.counts()), run.row.suspicion.culprits) == ([2, 3, 5], (2, 3, 5))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda run: run.report(4, 1), {1: (2, 0), 2: (1, 0), 3: (1, 0), 4: (1, 0)}),
        (lambda run: run.report(2, 2), {1: (2, 0), 2: (2, 0), 3: (1, 0)}),
        (lambda run: run.succeed(2), {1: (2, 0), 3: (1, 0)}),
        (lambda run: run.fail(c.Retry(NOW_MS), waiting_steps=(2,)), {1: (2, 1), 2: (1, 0), 3: (1, 0)}),
        (
            lambda run: run.fail(c.Retry(NOW_MS), crash=c.Crash(c.Involvement.RAN, (1, 4, 5, 2**32))),
            {1: (2, 1), 2: (1, 0), 3: (1, 0), 4: (0, 1), 5: (0, 1)},
        ),
    ],
    ids=["new failure", "further failure", "result", "failed attempt", "crash"],
)
@pytest.mark.parametrize("format", [EARLIER_FORMAT, FAILED_STEP_ROWS_FORMAT])
def test_records_keep_their_counts_whichever_format_has_written_them(format, change, expected) -> None:
    run = Run(format)
    run.report(1, 2)
    run.report(2, 1)
    run.report(3, 1, due_ms=NOW_MS + 5_000)
    run.format = FAILED_STEP_ROWS_FORMAT
    change(run)
    assert run.counts() == expected
    assert failed_steps.read(run.storage, run.row, 3).due_ms == NOW_MS + 5_000


def test_an_acquittal_forgets_all_crashes_and_no_failure() -> None:
    run = Run()
    run.report(1, 2)
    run.fail(c.Retry(NOW_MS), crash=c.Crash(c.Involvement.RAN, (1, 2, 3, 4)))
    assert run.row.suspicion.culprits == (1, 2, 3, 4)
    run.fire(t.TimerKind.RETRY)
    run.send(M.STEP_REPORT, ep.StepReport(resumed=True))
    assert run.counts() == {1: (2, 0)}


@pytest.mark.parametrize("how", ["resume", "deadline", "checkpoint", "reset", "purge", "purge journal"])
def test_the_rows_go_with_what_they_count(how: str) -> None:
    run = Run()
    run.report(1, 2)
    if how == "checkpoint":
        run.send(M.CHECKPOINT, ep.Checkpoint())
    else:
        run.fail(c.Pause())
        assert run.counts() == {1: (2, 0)}
    match how:
        case "resume":
            run.apply(c.ResumeInvocation(ID))
        case "deadline":
            run.fire(t.TimerKind.DEADLINE)
        case "reset":
            run.apply(c.ResetInvocation(ID, run.row.incarnation, force=True))
        case "purge" | "purge journal":
            run.apply(c.Kill(ID), c.Purge(ID, journal_only=how == "purge journal"))
    assert list(run.storage.scan_groups(t.FAILED_STEPS, b"")) == []
    assert how.startswith("purge") or run.counts() == {}
