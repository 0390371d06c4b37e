"""Which commands a loop of sends holds, and what releases them. Time is virtual, and the test commits the log."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from itertools import count

import pytest
from msgspec.structs import replace

from holdfast_log.types import LogFull, NotLeader
from holdfast_partition_processor.leader.proposing.proposals import RETRY_SECONDS
from holdfast_partition_processor.leader.proposing.send_loop import (
    HOLD_SECONDS_MAX,
    PATIENCE,
    SENDS_MIN,
    TURN_SECONDS,
    SendLoop,
)
from holdfast_partition_processor.leader.proposing.unwritten_bytes import CHARGED_BYTES_MIN
from holdfast_partition_processor.machine.journal.validation import validate
from holdfast_partition_processor.model.command import (
    AttemptFailed,
    Cancel,
    Effects,
    Failure,
    HandlerType,
    InvokedBy,
    ParsedFrame,
    ResponseSink,
    Retry,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.invocation import Extras
from holdfast_partition_processor.model.limits.flow import FailureHandler, Flow, Limit, StepPermit, Use
from holdfast_partition_processor.model.limits.spill import RecallInvocation, SpillAttempt
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.leader.fakes import FakeWaiter, invocation_id, invoke, loop_iterations
from tests.partition_processor.leader.fixture import Fixture
from tests.programs.pairs.virtual_loop import on_virtual_time

SYNC_SECONDS = 0.004
HOLD_SECONDS = PATIENCE * (SYNC_SECONDS + TURN_SECONDS)
MOMENT = 0.0001
JOB = invocation_id(0)
SMALL_WORKER = "dp_small"
"""The deployment whose workers have a ``concurrency``."""

RUN = StoredFrame(M.RUN, pb.RunCommandMessage(result_completion_id=1).SerializeToString())
RESULT = StoredFrame(
    M.PROPOSE_RUN_COMPLETION, pb.ProposeRunCompletionMessage(result_completion_id=1, value=b"1").SerializeToString()
)


def ending(value: bytes = b"1") -> tuple[StoredFrame, StoredFrame]:
    body = pb.OutputCommandMessage(value=pb.Value(content=value)).SerializeToString()
    return StoredFrame(M.OUTPUT, body), StoredFrame(M.END, b"")


END = Effects(JOB, 1, ending())
TASK = Effects(JOB, 1, (RUN, RESULT, *ending()))
FAILURE = AttemptFailed(JOB, 1, Failure(503, "no worker"), Retry(10**9))


class Node:
    """Two partitions that share a `SendLoop`. Sends go to the first."""

    def __init__(self) -> None:
        self.has_queue = False
        self.sends = SendLoop(lambda deployment: deployment == SMALL_WORKER, lambda partition: self.has_queue)
        self.partitions = [Fixture(partition=number, send_loop=self.sends) for number in range(2)]
        for each in self.partitions:
            each.log.run()
        self.processor, self.log = self.partitions[0].processor, self.partitions[0].log
        self._numbers = count()

    def begin_send(self, partition: int = 0) -> None:
        processor = self.partitions[partition].processor
        processor.submit(invoke(next(self._numbers), request=processor.next_request(FakeWaiter())))

    async def send(self, times: int = 1) -> None:
        for _ in range(times):
            self.begin_send()
            await asyncio.sleep(SYNC_SECONDS)
            self.log.commit()

    async def holds(self, command) -> bool:
        self.processor.submit(command)
        return await self.is_holding()

    async def is_holding(self) -> bool:
        await loop_iterations()
        return self.processor.counts.appended < self.processor.counts.accepted


async def in_a_loop() -> Node:
    node = Node()
    await node.send(SENDS_MIN)
    return node


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(END, id="an end"),
        pytest.param(TASK, id="a task's result with its end"),
        pytest.param(replace(END, deployment=SMALL_WORKER), id="an end that has freed its worker's slot"),
        pytest.param(replace(FAILURE, awaits_app=True), id="parking"),
        pytest.param(SpillAttempt(JOB, 1, 0), id="spilling"),
    ],
)
@on_virtual_time
async def test_this_shares_the_entry_of_the_next_send(command):
    node = await in_a_loop()

    assert await node.holds(command)
    assert list(node.processor.unapplied()) == [command]
    await node.send()

    assert node.log.batches()[-1].commands[0] == command
    assert len(node.log.batches()) == SENDS_MIN + 1


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Effects(JOB, 1, (RUN, RESULT)), id="a result for which the next step waits"),
        pytest.param(Effects(JOB, 1, (RUN,)), id="a step that may wait for a barrier"),
        pytest.param(Effects(JOB, 1, (RUN, StoredFrame(M.STEP_START, b""))), id="a step that runs at most once"),
        pytest.param(Effects(JOB, 1, (StoredFrame(M.ONE_WAY_CALL, b""), *ending())), id="an end that sends a job"),
        pytest.param(replace(TASK, deployment=SMALL_WORKER), id="a result that keeps its worker's slot"),
        pytest.param(Effects(JOB, 1, ending(bytes(CHARGED_BYTES_MIN))), id="a large output"),
        pytest.param(replace(END, id=invocation_id(99)), id="an unknown invocation"),
        pytest.param(FAILURE, id="a failure that is retried"),
        pytest.param(RecallInvocation(JOB), id="a recall"),
        pytest.param(Cancel(JOB), id="a cancellation"),
    ],
)
@on_virtual_time
async def test_this_is_not_held(command):
    node = await in_a_loop()

    assert not await node.holds(command)


@pytest.mark.parametrize("command", [TASK, replace(FAILURE, awaits_app=True)], ids=["end", "parking"])
@pytest.mark.parametrize(
    "tie",
    [
        {"target": Target("cart", "add", "key", HandlerType.EXCLUSIVE)},
        {"sinks": (ResponseSink(invocation_id(7), 1, M.CALL_COMPLETION),)},
        {"flow": Flow((Use("api", Limit(1)),))},
        {"flow": Flow(is_batch=True)},
        {"steps": (StepPermit(1, "api"),)},
        {"extras": Extras(awaits_events=True)},
        {"by": InvokedBy.SCHEDULE},
    ],
    ids=lambda tie: next(iter(tie)),
)
@on_virtual_time
async def test_nothing_is_held_of_a_job_on_which_other_work_may_depend(command, tie):
    node = await in_a_loop()
    row = node.processor.invocation(JOB)

    assert node.sends.may_hold(0, command, lambda _: row)
    assert not node.sends.may_hold(0, command, lambda _: replace(row, **tie))


@pytest.mark.parametrize("fails", [False, True])
@on_virtual_time
async def test_an_end_is_held_unless_it_starts_a_failure_handler(fails):
    node, failure = await in_a_loop(), pb.OutputCommandMessage(failure=pb.Failure(code=500))
    body = failure.SerializeToString() if fails else ending()[0].body
    output = ParsedFrame(M.OUTPUT, body, None, validate(M.OUTPUT, body, HandlerType.SERVICE))
    flow = Flow(priority=1, on_failure=FailureHandler("alerts", "failed", HandlerType.SERVICE))
    row = replace(node.processor.invocation(JOB), flow=flow)

    assert node.sends.may_hold(0, Effects(JOB, 1, (output, ending()[1])), lambda _: row) != fails
    assert not node.sends.may_hold(0, TASK, lambda _: replace(row, flow=Flow(deadline_ms=60_000)))


@pytest.mark.parametrize(
    ("deployment", "ended", "is_held"),
    [("", JOB, True), (SMALL_WORKER, JOB, False), ("", invocation_id(1), False)],
    ids=["a task", "a task in a small worker", "the end of another job"],
)
@on_virtual_time
async def test_a_result_is_held_if_its_jobs_end_follows_at_once(deployment, ended, is_held):
    node = await in_a_loop()

    node.processor.submit(Effects(JOB, 1, (RUN, RESULT), deployment))

    assert await node.holds(replace(END, id=ended)) == is_held


@on_virtual_time
async def test_a_handler_that_waits_ends_only_the_current_loop():
    node = await in_a_loop()
    assert not await node.holds(Effects(invocation_id(1), 1, (RUN,)))
    assert node.sends.is_running

    assert not await node.holds(Effects(invocation_id(1), 1, (RESULT,)))
    assert not node.sends.is_running

    await node.send(SENDS_MIN)
    node.processor.submit(Effects(JOB, 1, (RUN, RESULT)))
    assert await node.holds(END)


@on_virtual_time
async def test_the_end_of_a_handler_with_a_stored_result_is_not_held():
    node = Node()
    await node.send()
    node.processor.submit(Effects(JOB, 1, (RUN, RESULT)))
    await node.send(SENDS_MIN)

    assert not await node.holds(END)


@on_virtual_time
async def test_a_result_is_not_held_while_jobs_wait_for_a_slot():
    node = await in_a_loop()
    node.has_queue = True

    assert not await node.holds(TASK)


@pytest.mark.parametrize(("command", "stays_held"), [(TASK, False), (END, True)], ids=["result", "end"])
@on_virtual_time
async def test_a_result_is_released_when_the_next_job_finds_no_slot(command, stays_held):
    node = await in_a_loop()
    node.begin_send()
    await loop_iterations()
    assert await node.holds(command)

    node.has_queue = True
    node.log.commit()

    assert await node.is_holding() == stays_held


@on_virtual_time
async def test_a_result_is_not_held_if_the_pinned_deployment_limits_its_concurrency():
    node = Node()
    await node.send()
    node.processor.submit(Effects(JOB, 1, (RUN,), deployment=SMALL_WORKER))
    await node.send(SENDS_MIN)

    assert not await node.holds(Effects(JOB, 1, (RESULT, *ending())))


@pytest.mark.parametrize("wait", ["wait_for", "wait_for_more"])
@on_virtual_time
async def test_the_end_of_a_job_for_which_a_client_waits_is_not_held(wait):
    node = Node()
    getattr(node.processor, wait)(JOB, FakeWaiter())
    await node.send(SENDS_MIN)

    assert await node.holds(replace(END, id=invocation_id(1)))
    assert not await node.holds(END)


@on_virtual_time
async def test_nothing_is_held_before_the_loop_has_begun():
    node = Node()
    await node.send(SENDS_MIN - 1)

    assert not await node.holds(END)


@on_virtual_time
async def test_a_send_that_is_not_prompt_ends_the_loop_and_still_shares_its_entry():
    node = await in_a_loop()
    assert await node.holds(END)

    await asyncio.sleep(SYNC_SECONDS + TURN_SECONDS + MOMENT)
    await node.send()

    assert len(node.log.batches()[-1].commands) == 2
    assert not await node.holds(replace(END, id=invocation_id(1)))


@pytest.mark.parametrize("partition", [0, 1])
@on_virtual_time
async def test_sends_that_overlap_are_no_loop(partition):
    node = await in_a_loop()
    node.begin_send()
    await loop_iterations()
    for _ in range(2 * SENDS_MIN):
        node.begin_send(partition)
        node.log.commit()
        await loop_iterations()
        node.begin_send()
        node.partitions[partition].log.commit()
        await loop_iterations()

        assert not node.sends.is_running


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda processor: processor.wait_for(JOB, FakeWaiter()), id="a client waits"),
        pytest.param(lambda processor: processor.wait_for_more(JOB, FakeWaiter()), id="a client reads a stream"),
        pytest.param(lambda processor: processor.confirm(lambda error: None), id="a read"),
        pytest.param(lambda processor: processor.submit(Cancel(invocation_id(9))), id="another command"),
        pytest.param(lambda processor: processor.submit(invoke(9, request=99)), id="a send"),
    ],
)
@pytest.mark.parametrize("partition", [0, 1])
@on_virtual_time
async def test_this_releases_the_commands_of_every_partition_at_once(event, partition):
    node = await in_a_loop()
    assert await node.holds(END)

    event(node.partitions[partition].processor)

    assert not await node.is_holding()


@pytest.mark.parametrize("is_before_answer", [False, True])
@on_virtual_time
async def test_the_hold_is_counted_from_the_answer(is_before_answer):
    node = await in_a_loop()
    node.begin_send()
    await asyncio.sleep(SYNC_SECONDS)
    if is_before_answer:
        assert await node.holds(END)
    node.log.commit()
    await asyncio.sleep(HOLD_SECONDS - MOMENT)

    assert await (node.is_holding() if is_before_answer else node.holds(END))
    await asyncio.sleep(2 * MOMENT)
    assert not await node.is_holding()


@on_virtual_time
async def test_nothing_is_held_when_the_next_send_is_overdue():
    node = await in_a_loop()
    await asyncio.sleep(HOLD_SECONDS + MOMENT)

    assert not await node.holds(END)
    assert not node.sends.is_running


@pytest.mark.parametrize("is_answered", [False, True])
@on_virtual_time
async def test_the_hold_is_bounded_if_a_commit_takes_long(is_answered):
    node = await in_a_loop()
    node.begin_send()
    await loop_iterations()
    assert await node.holds(END)

    await asyncio.sleep(HOLD_SECONDS_MAX - MOMENT)
    if is_answered:
        node.log.commit()
    await asyncio.sleep(2 * MOMENT)

    assert not await node.is_holding()


@on_virtual_time
async def test_a_deposed_leader_fails_its_held_commands_and_leaves_no_timer():
    node, failed = await in_a_loop(), []
    node.processor.submit(END, failed=lambda: failed.append(END))
    timer = node.sends._timer

    node.log.depose()

    assert failed == [END]
    assert timer.cancelled()
    assert not node.sends.held


@on_virtual_time
async def test_another_partitions_commands_are_still_released_after_a_loss_of_leadership():
    node = await in_a_loop()
    assert await node.holds(END)

    node.partitions[1].log.depose()
    await asyncio.sleep(HOLD_SECONDS + MOMENT)

    assert not await node.is_holding()


@on_virtual_time
async def test_closing_proposes_the_held_commands_and_leaves_no_timer():
    node = await in_a_loop()
    assert await node.holds(END)
    timer = node.sends._timer

    await node.processor.close()
    node.log.commit()

    assert node.log.commands()[-1] == END
    assert timer.cancelled()


@on_virtual_time
async def test_commands_that_wait_for_any_entry_do_not_release_the_held_ones_but_join_them():
    node = await in_a_loop()
    node.processor.before_next_entry(lambda: node.processor.submit(Cancel(invocation_id(9))))
    assert await node.holds(END)

    await node.send()

    assert len(node.log.batches()[-1].commands) == 3
    assert not await node.is_holding()


@pytest.mark.parametrize("seed", range(30))
@on_virtual_time
async def test_no_command_is_stranded(seed):
    """Whatever the log does, each command is proposed within the bound once the log accepts it, or it is failed."""
    node, rng = await in_a_loop(), random.Random(seed)
    unsettled: set[object] = set()
    held = 0

    def submit(command) -> None:
        token = object()
        with suppress(LogFull, NotLeader):
            node.processor.submit(command, lambda: unsettled.remove(token), lambda: unsettled.remove(token))
            unsettled.add(token)

    async def recover() -> None:
        if node.log.refuse is not None:
            node.log.refuse = None
            await asyncio.sleep(RETRY_SECONDS)
        if not node.log.writable:
            node.log.writable = True
            node.processor.on_writable()
        if not node.log.is_leader:
            node.log.run()

    for number in range(300):
        action = rng.choices(("send", "end", "pause", "wait", "busy", "full", "depose"), (40, 30, 5, 2, 2, 1, 1))[0]
        if action == "send":
            with suppress(LogFull, NotLeader):
                await node.send()
        elif action == "end":
            job = invocation_id(rng.randrange(number + 1))
            for frames in rng.choice(([ending()], [(RUN, RESULT)], [(RUN, RESULT), ending()])):
                submit(Effects(job, 1, frames))
            held += bool(node.sends.held)
        elif action == "pause":
            await recover()
            await asyncio.sleep(HOLD_SECONDS_MAX + MOMENT)
            node.log.commit()
            assert not unsettled
        elif action == "wait" and node.processor.is_leading:
            node.processor.wait_for(invocation_id(number), FakeWaiter())
        elif action == "busy":
            node.log.writable = False
        elif action == "full":
            node.log.refuse = LogFull("the disk is full")
        elif action == "depose":
            node.log.depose()

    assert held
