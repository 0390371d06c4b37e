"""A kill reaches a step although its worker is cut off, and spares later runs: real invokers and workers, in memory."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.model.command import AttemptFailed
from holdfast_partition_processor.model.invocation import Invocation, Reset, Status
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.workers.in_memory import Leader, Worker
from tests.waiting import until


@pytest.fixture
async def leader(lead) -> Leader:
    return lead(LeaderTerm(number=1))


async def begin(leader: Leader, worker: Worker, row: Invocation | None = None) -> Invocation:
    """Connect the worker, and let it begin a step, which it holds because its result is never confirmed."""
    row, begun = row or leader.row(), len(worker.begun)
    leader.connect(worker)
    leader.start(row)
    await until(lambda: len(worker.begun) > begun)
    await settle()
    return row


def cut_off(worker: Worker) -> None:
    """Lose all that the node sends. The worker gives its session up before the node does."""
    session = worker.sessions.pop()
    session.receive = lambda lost: None
    session.close()


def end_sessions(leader: Leader) -> None:
    for session in list(leader.sessions.workers_of("v1").sessions):
        session.end("it is silent")


def end_run(leader: Leader, row: Invocation, how: str = "kill") -> None:
    """Leave the tables as they are after one entry that kills the run, and may do more."""
    leader.host.rows[row.id] = replace(row, status=Status.COMPLETED)
    if how == "purge":
        del leader.host.rows[row.id]
    elif how == "reset":
        copy_id = b"c" * 24
        leader.host.rows[copy_id] = replace(row, id=copy_id, status=Status.COMPLETED)
        record = Reset(copy_id, at_ms=0, entry=1, commands=0, checkpoints=0, awakeables=0, renews=False)
        leader.host.rows[row.id] = later_run(row, after_ms=1).with_extras(resets=(record,))


def later_run(row: Invocation, after_ms: int) -> Invocation:
    return replace(row, created_ms=row.created_ms + after_ms, incarnation=row.incarnation + 1)


def holds(worker: Worker, row: Invocation) -> bool:
    return (encode_invocation_id(row.id), row.created_ms) in worker.steps.detached.held()


async def settle() -> None:
    """Let all messages and their answers arrive; each takes one iteration of the loop."""
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize("how", ["kill", "purge", "reset"])
@pytest.mark.parametrize("order", ["ends, returns", "returns", "has returned, ends", "ends, is deposed, returns"])
async def test_a_kill_reaches_a_worker_that_was_cut_off(leader, how, order):
    row = await begin(leader, worker := Worker("a"))
    [silent] = leader.sessions.workers_of("v1").sessions
    cut_off(worker)
    if "has returned" in order:
        leader.connect(worker)
    end_run(leader, row, how)
    leader.invoker.abort(row.id)
    await settle()
    assert holds(worker, row)
    if "is deposed" in order:
        leader.invoker.close()
    if "ends" in order:
        silent.end("it is silent")
        await settle()
    if "returns" in order:
        leader.connect(worker)
    await settle()
    assert not holds(worker, row)


@pytest.mark.parametrize("is_killed", [True, False])
async def test_a_kill_that_overtakes_the_report_of_a_lost_session_reaches_the_worker(leader, is_killed):
    row = await begin(leader, worker := Worker("a"))
    cut_off(worker)
    end_sessions(leader)
    assert isinstance(leader.host.submitted[-1], AttemptFailed)
    if is_killed:
        end_run(leader, row)
        leader.invoker.abort(row.id)
    for applied in leader.host.on_applied:
        applied()
    leader.connect(worker)
    await settle()
    assert holds(worker, row) != is_killed


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("how", ["kill", "reset"])
async def test_a_new_leader_stops_the_steps_of_runs_that_ended_before_its_term(lead, leader, how, is_late):
    killed = await begin(leader, worker := Worker("a"))
    running, unknown = await begin(leader, worker), await begin(leader, worker)
    reused = await begin(leader, worker)
    while worker.sessions:
        cut_off(worker)
    new = lead(LeaderTerm(number=2), *(() if is_late else (worker,)))
    end_run(new, killed, how)
    new.host.rows[running.id] = running
    end_run(new, later_run(reused, after_ms=1))  # The worker may have the earlier one from another cluster.
    new.invoker.stop_ended_runs()
    if is_late:
        new.connect(worker)
    await settle()
    assert [holds(worker, row) for row in (killed, running, unknown, reused)] == [False, True, True, True]


@pytest.mark.parametrize("after_ms", [0, 1])
@pytest.mark.parametrize("is_detached", [False, True])
async def test_a_stop_spares_a_later_run_of_the_same_id(leader, after_ms, is_detached):
    row = await begin(leader, first := Worker("a"))
    cut_off(first)
    end_run(leader, row)
    leader.invoker.abort(row.id)
    end_sessions(leader)
    await settle()
    later = await begin(leader, second := Worker("b"), later_run(row, after_ms))
    if is_detached:
        cut_off(second)
    leader.connect(second)
    await settle()
    assert holds(second, later)


async def test_an_aborted_attempt_of_a_run_that_goes_on_leaves_no_stop_behind(leader):
    row = await begin(leader, first := Worker("a"))
    cut_off(first)
    leader.invoker.abort(row.id)
    end_sessions(leader)
    await settle()
    await begin(leader, second := Worker("b"), replace(row, attempt=2))
    leader.connect(second)
    await settle()
    assert holds(second, row)


async def test_a_kill_that_arrives_costs_other_workers_nothing_and_leaves_nothing_behind(leader):
    row = await begin(leader, worker := Worker("a"))
    leader.connect(bystander := Worker("b"))
    end_run(leader, row)
    leader.invoker.abort(row.id)
    await settle()
    assert not holds(worker, row)
    assert not any(each.mux.streams for each in leader.sessions.workers_of("v1").sessions)
    leader.connect(worker)
    await settle()
    assert (bystander.sessions[0].last_id, worker.sessions[1].last_id) == (0, 0)
