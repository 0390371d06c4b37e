"""A failure or a wait for a permit vouches for a step only until the step may have begun again."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LAST_WORDS_FORMAT
from holdfast_partition_processor.model.tables import LastWord
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.machine.test_failed_steps import ID, NOW_MS, Run


def word_of(run: Run, step: int = 1) -> LastWord:
    record = run.storage.get(t.STEP_RECORDS, t.sortable_id(ID), completion_key(step))
    return LastWord.NONE if record is None else record.last_word


def end(run: Run) -> None:
    run.send(M.OUTPUT, pb.OutputCommandMessage(failure=pb.Failure(code=500)))
    run.send(M.END, pb.EndMessage())


INTERRUPTIONS: dict[str, Callable[[Run], None]] = {
    "kill": lambda run: run.apply(c.Kill(ID)),
    "cancellation": lambda run: run.apply(c.Cancel(ID)),
    "end": end,
    "crash": lambda run: run.fail(c.Pause()),
    "lost leader": lambda run: run.fail(c.Retry(NOW_MS), reached=False, steps_may_run=True),
    "invalid frame": lambda run: run.send(M.END, pb.EndMessage()),
}


@pytest.mark.parametrize("how", INTERRUPTIONS)
def test_an_interruption_voids_only_the_failures_whose_retries_are_due(how: str) -> None:
    run = Run()
    for step, due_ms in ((1, NOW_MS), (2, NOW_MS + 1), (3, 0)):
        run.report(step, 1, due_ms)
    INTERRUPTIONS[how](run)
    assert [word_of(run, step) for step in (1, 2, 3)] == [LastWord.LOST, LastWord.FAILED, LastWord.FAILED]


def test_a_retry_that_is_known_to_wait_keeps_its_failure() -> None:
    run = Run()
    run.report(1, 1, NOW_MS)
    run.fail(c.Pause(), waiting_steps=(1,))
    run.apply(c.Kill(ID))
    assert word_of(run) is LastWord.FAILED


def test_only_a_new_failure_vouches_for_a_lost_execution_and_nothing_for_a_thread() -> None:
    run = Run()
    run.report(1, 1, NOW_MS)
    run.apply(c.Cancel(ID))
    run.send(M.STEP_LIMIT, ep.StepLimit(step=1, unused=True))
    assert word_of(run) is LastWord.LOST
    run.report(1, 2, NOW_MS)
    assert word_of(run) is LastWord.FAILED
    run.send(M.STEP_LIMIT, ep.StepLimit(step=1, thread_runs=True))
    run.report(1, 3, NOW_MS)
    assert word_of(run) is LastWord.THREAD_RAN_ON


def test_a_reset_keeps_a_failure_and_the_thread_of_a_kept_result() -> None:
    run = Run()
    run.report(1, 1)
    run.send(M.STEP_LIMIT, ep.StepLimit(step=2, thread_runs=True))
    run.send(M.PROPOSE_RUN_COMPLETION, pb.ProposeRunCompletionMessage(result_completion_id=2, failure=pb.Failure()))
    run.fail(c.Pause())
    run.apply(c.ResetInvocation(ID, run.row.incarnation, force=True))
    assert (len(run.row.resets), word_of(run, 1), word_of(run, 2)) == (1, LastWord.FAILED, LastWord.THREAD_RAN_ON)


def test_an_sdk_of_restate_reports_the_failure_of_a_step_with_that_of_its_attempt() -> None:
    run = Run()
    run.fail(c.Pause(), deployment="dp_1", protocol=5, related_index=2, related_type=M.RUN)
    assert [word_of(run, step) for step in (1, 2)] == [LastWord.NONE, LastWord.FAILED]


def test_nothing_is_recorded_in_an_earlier_format() -> None:
    run = Run(LAST_WORDS_FORMAT - 1)
    run.report(1, 1, NOW_MS)
    run.send(M.STEP_LIMIT, ep.StepLimit(step=2, thread_runs=True))
    run.apply(c.Kill(ID))
    assert not run.row.has_step_records
