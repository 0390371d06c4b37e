"""A worker's check of a journal. tests/cluster/workers/test_moves.py covers which journals fit."""

from __future__ import annotations

import asyncio
import gc

from holdfast import Context, Service
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.replay.journal_check import JournalCheck
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import PROTOCOL_VERSION, MessageType

approvals = Service("approvals")


@approvals.handler
async def wait(ctx: Context) -> None:
    await ctx.signal("go", str)


async def check(environment: AttemptEnvironment) -> ep.JournalChecked:
    opening = ep.Open(service="approvals", handler="wait", protocol_version=PROTOCOL_VERSION, invocation_id="inv_1")
    answer = environment.loop.create_future()
    checking = JournalCheck(wait.definition, ep.CheckJournal(open=opening), environment, answer.set_result)
    start = pb.StartMessage(id=b"1" * 24, known_entries=1)
    environment.loop.call_soon(checking.receive, MessageType.START, start.SerializeToString())
    environment.loop.call_soon(checking.receive, MessageType.INPUT, pb.InputCommandMessage().SerializeToString())
    return await answer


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
