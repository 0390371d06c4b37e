"""A worker's check of a journal. tests/cluster/workers/test_moves.py covers which journals fit."""

from __future__ import annotations

import asyncio
import gc

import pytest

from holdfast import Context, Service, Workflow, WorkflowContext
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.replay.journal_check import JournalCheck
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast.handler import HandlerDefinition
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import PROTOCOL_VERSION, MessageType
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled

approvals = Service("approvals")


@approvals.handler
async def wait(ctx: Context) -> None:
    await ctx.signal("go", str)


async def check(environment: AttemptEnvironment, signal: bytes = b"") -> ep.JournalChecked:
    opening = ep.Open(service="approvals", handler="wait", protocol_version=PROTOCOL_VERSION, invocation_id="inv_1")
    answer = environment.loop.create_future()
    opening.rules = CURRENT_RULES
    request = ep.CheckJournal(open=opening, is_suspended=bool(signal), waiting_named_signals=["go"])
    checking = JournalCheck(wait.definition, request, environment, answer.set_result)
    start = pb.StartMessage(id=b"1" * 24, known_entries=2 if signal else 1)
    environment.loop.call_soon(checking.receive, MessageType.START, start.SerializeToString())
    environment.loop.call_soon(checking.receive, MessageType.INPUT, pb.InputCommandMessage().SerializeToString())
    if signal:
        sent = pb.Notification(signal_name="go", value=pb.Value(content=signal))
        environment.loop.call_soon(checking.receive, MessageType.SIGNAL, sent.SerializeToString())
    return await answer


async def test_code_that_would_set_aside_a_signal_that_was_read_does_not_fit() -> None:
    loop = asyncio.get_running_loop()
    threads = WorkerThreads(loop, "checks", 1)
    checked = await check(AttemptEnvironment(loop, StepExecutor(loop, threads), threads), signal=b"1")
    assert (checked.fits, 'has read the message "go"' in checked.difference) == (False, True)


async def test_a_check_leaves_nothing_to_the_garbage_collector() -> None:
    loop = asyncio.get_running_loop()
    threads = WorkerThreads(loop, "checks", 1)
    environment = AttemptEnvironment(loop, StepExecutor(loop, threads), threads)
    gc.collect()
    gc.disable()
    try:
        answers = [await check(environment) for _ in range(20)]
        kept = [each for each in gc.get_objects(generation=0) if isinstance(each, StepExecutor)]
    finally:
        gc.enable()
        threads.close()
    assert all(each.fits for each in answers)
    assert not kept


async def check_lost_attempt(definition: HandlerDefinition, asked: str) -> ep.JournalChecked:
    """Check, under a codec, an invocation without commands whose attempt has failed after it asked for a signal."""
    loop = asyncio.get_running_loop()
    threads = WorkerThreads(loop, "checks", 1)
    environment = AttemptEnvironment(loop, StepExecutor(loop, threads), threads, codec=Scrambled())
    opening = ep.Open(protocol_version=PROTOCOL_VERSION, invocation_id="inv_1", rules=CURRENT_RULES)
    request, answer = ep.CheckJournal(open=opening, has_failed=True, asked_signals=[asked]), loop.create_future()
    checking = JournalCheck(definition, request, environment, answer.set_result)
    start = pb.StartMessage(id=b"1" * 24, known_entries=1)
    loop.call_soon(checking.receive, MessageType.START, start.SerializeToString())
    loop.call_soon(checking.receive, MessageType.INPUT, pb.InputCommandMessage().SerializeToString())
    return await answer


async def test_a_codec_hides_the_error_that_is_raised_in_place_of_a_wait() -> None:
    @Service("cards").handler
    async def verify(ctx: Context) -> None:
        raise ValueError(SECRET)

    checked = await check_lost_attempt(verify.definition, "go")
    assert (checked.fits, "ValueError" in checked.difference, SECRET in checked.difference) == (False, True, False)


@pytest.mark.parametrize("handles_updates", [True, False])
async def test_a_run_that_has_waited_for_updates_fits_code_that_handles_them(handles_updates: bool) -> None:
    claims = Workflow("claims")

    @claims.main
    async def run(ctx: WorkflowContext) -> None:
        if handles_updates:
            await ctx.handle_updates([])

    @claims.update
    async def approve(ctx: WorkflowContext, approvals: list) -> None:
        pass

    assert (await check_lost_attempt(run.definition, UPDATE_SIGNAL)).fits == handles_updates
