"""A partition processor batches commands, changes leadership safely, and notifies its waiters."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from holdfast_log.types import Entry, EntryKind, LogFull, NotLeader, Overloaded, PayloadTooLarge
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.processor import ProcessorOptions
from holdfast_partition_processor.leader.proposing.proposals import BATCH_COMMANDS_MAX, ProposalLimits
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome, Reply
from holdfast_partition_processor.model.command import (
    PEER_FORMAT_MIN,
    Command,
    Deployment,
    Effects,
    Ingest,
    Kill,
    LeaveLimit,
    OutboxShipped,
    RegisterDeployment,
    StoredFrame,
    TakeLimit,
    TimerFired,
)
from holdfast_partition_processor.model.limits.flow import Use
from holdfast_partition_processor.model.log_encoding import encode_batch, encode_command, join_batch
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.leader.fakes import FakeWaiter, invocation_id, invoke, loop_iterations, output
from tests.partition_processor.leader.fixture import Fixture, leading
from tests.waiting import until


def test_joined_commands_are_the_bytes_of_their_batch() -> None:
    commands: list[Command] = [
        invoke(1, request=7),
        TimerFired(5, b"t"),
        Kill(b"x" * 24),
        RegisterDeployment(DEPLOYMENT),
    ]
    assert join_batch(17, [encode_command(c)[0] for c in commands]) == encode_batch(17, commands)
    assert [encode_command(c)[1] for c in commands] == commands


DEPLOYMENT = Deployment("dp_1", "127.0.0.1:9080", 1, "sdk", 6, 6, ())


# ---------------------------------------------------------------- proposing


async def test_commands_of_one_loop_iteration_become_one_entry_in_order() -> None:
    f = leading()
    commands = [invoke(number) for number in range(5)]
    for command in commands:
        f.processor.submit(command)
    assert not f.log.proposed
    await f.commit()
    assert [list(batch.commands) for batch in f.log.batches()] == [commands]
    assert f.processor.applied_index == 2


async def test_commands_submitted_while_the_log_is_busy_become_one_entry() -> None:
    f = leading()
    f.log.writable = False
    for number in range(3):
        f.processor.submit(invoke(number))
        await loop_iterations()
    assert not f.log.proposed
    f.log.writable = True
    f.processor.on_writable()
    await f.commit()
    assert [len(batch.commands) for batch in f.log.batches()] == [3]


async def test_a_pair_of_commands_shares_one_entry_or_is_not_submitted() -> None:
    """A leader may be lost between two entries, which would drop a waiter from its limit's queue."""
    f = leading()
    leave, again = (
        LeaveLimit(invocation_id(1), invocation_id(2)),
        TakeLimit(invocation_id(1), invocation_id(2), Use("x"), 0),
    )
    for number in range(BATCH_COMMANDS_MAX - 1):
        f.processor.submit(invoke(number))
    assert not f.processor.submit_pair(leave, again)
    await f.commit()
    assert f.processor.submit_pair(leave, again)
    await f.commit()
    assert [batch.commands[-2:] for batch in f.log.batches()][1:] == [(leave, again)]


async def test_the_command_limit_refuses_new_work_but_not_work_in_progress() -> None:
    f = leading(options=ProcessorOptions(proposals=ProposalLimits(commands_max=2)))
    f.log.writable = False
    f.processor.submit(invoke(1))
    f.processor.submit(invoke(2))
    with pytest.raises(Overloaded, match=r"2 commands wait.*commands_max"):
        f.processor.submit(invoke(3))
    f.processor.submit(OutboxShipped(1, 1))
    f.log.writable = True
    f.processor.on_writable()
    await f.commit()
    assert len(f.log.commands()) == 3


async def test_an_attempts_effects_are_accepted_whole_or_not_at_all() -> None:
    f = leading(options=ProcessorOptions(proposals=ProposalLimits(attempts_bytes_max=1000)))
    f.processor.submit(invoke(1))
    await f.commit()
    host, attempt = f.invokers[-1].host, f.invokers[-1].started[0].invocation
    f.log.writable = False
    frames = tuple(StoredFrame(MessageType.SET_STATE, bytes((n,)) * 9_000_000) for n in range(4))
    host.submit(Effects(attempt.id, attempt.attempt, frames, "dp_1", 7))
    with pytest.raises(Overloaded, match=r"1000 bytes wait.*attempts_bytes_max"):
        host.submit(Effects(bytes(24), 1, frames))
    f.log.writable = True
    f.processor.on_writable()
    for _ in frames:
        await f.commit()
    stored = f.log.commands()[1:]
    assert [len(c.frames) for c in stored if isinstance(c, Effects)] == [1, 1, 1, 1]
    assert [c.frames[0] for c in stored if isinstance(c, Effects)] == list(frames)
    assert all((c.deployment, c.incarnation) == ("dp_1", 7) for c in stored if isinstance(c, Effects))


async def test_the_byte_limit_refuses_new_work() -> None:
    f = leading(options=ProcessorOptions(proposals=ProposalLimits(bytes_max=1000)))
    f.log.writable = False
    f.processor.submit(invoke(1))
    f.processor.submit(Ingest(1, 1, Kill(bytes(800))))
    with pytest.raises(Overloaded, match=r"1000 bytes wait.*bytes_max"):
        f.processor.submit(Ingest(1, 2, Kill(bytes(200))))


async def test_a_command_that_cannot_be_encoded_affects_no_other() -> None:
    f = leading()
    f.processor.submit(invoke(1))
    with pytest.raises(OverflowError):
        f.processor.submit(TimerFired(1 << 70, b""))
    with pytest.raises(PayloadTooLarge, match="PAYLOAD_BYTES_MAX"):
        f.processor.submit(TimerFired(1, bytes(41 * 1024 * 1024)))
    f.processor.submit(invoke(2))
    await f.commit()
    assert f.started() == [invocation_id(1), invocation_id(2)]


async def test_big_commands_are_spread_over_several_entries() -> None:
    f = leading()
    for number in range(3):
        f.processor.submit(Ingest(1, number, Kill(number.to_bytes(3_000_000, "big"))))
    await f.commit()
    assert [len(batch.commands) for batch in f.log.batches()] == [1, 1, 1]


async def test_the_leaders_clock_never_goes_back() -> None:
    f = leading()
    for now_ms in (5_000, 3_000, 6_000):
        f.now_ms = now_ms
        f.processor.submit(invoke(now_ms))
        await f.commit()
    assert [batch.now_ms for batch in f.log.batches()] == [5_000, 5_000, 6_000]


async def test_a_full_log_refuses_new_work_retains_the_rest_and_recovers() -> None:
    f = leading()
    waiter = FakeWaiter()
    f.log.refuse = LogFull("the disk of the journal is full")
    f.processor.submit(invoke(1, request=f.processor.next_request(waiter)))
    f.processor.wait_for(invocation_id(1), waiter)
    f.processor.submit(TimerFired(5, b"t"))
    await loop_iterations()
    assert [type(error) for error in waiter.errors] == [LogFull]
    with pytest.raises(LogFull, match="disk of the journal is full"):
        f.processor.submit(invoke(2))
    f.log.refuse = None
    await until(lambda: bool(f.log.proposed))
    f.processor.submit(invoke(3))
    await f.commit()
    assert f.log.commands() == [TimerFired(5, b"t"), invoke(3)]


# ---------------------------------------------------------------- leading


async def test_a_leader_does_nothing_before_the_first_entry_of_its_term_is_applied() -> None:
    f = Fixture()
    with pytest.raises(NotLeader):
        f.processor.submit(invoke(1))
    f.log.append_foreign(1, encode_batch(1, [invoke(1)]))
    f.log.elect()
    with pytest.raises(NotLeader):
        f.processor.submit(invoke(2))
    with pytest.raises(NotLeader):
        f.processor.wait_for(invocation_id(1), FakeWaiter())
    assert not f.invokers
    f.log.commit()
    assert f.processor.is_leading
    assert f.started() == [invocation_id(1)]


async def test_an_empty_entry_of_an_earlier_term_does_not_start_leadership() -> None:
    f = Fixture()
    f.log.append_foreign(1, b"", EntryKind.EMPTY)
    assert not f.processor.is_leading
    f.log.elect()
    late = Entry(1, 2, EntryKind.EMPTY, b"")
    own = f.log.proposed[0]
    f.log.proposed = [late, Entry(own.term, 3, EntryKind.EMPTY, b"")]
    f.processor.on_committed([late])
    assert not f.processor.is_leading
    f.processor.on_committed(f.log.proposed[1:])
    assert f.processor.is_leading


async def test_a_newer_attempt_supersedes_one_that_the_new_leader_has_not_restarted_yet() -> None:
    f = Fixture()
    f.log.append_foreign(1, encode_batch(1, [invoke(number) for number in range(600)]))
    f.log.elect()
    run = pb.RunCommandMessage(result_completion_id=1).SerializeToString()
    done = pb.ProposeRunCompletionMessage(result_completion_id=1, value=b"1").SerializeToString()
    frames = (
        StoredFrame(MessageType.RUN, run),
        StoredFrame(MessageType.PROPOSE_RUN_COMPLETION, done),
        StoredFrame(MessageType.SUSPENSION, pb.SuspensionMessage(waiting_completions=[1]).SerializeToString()),
    )
    f.log.propose(encode_batch(1, [Effects(invocation_id(599), 1, frames)]))
    f.log.commit()
    await loop_iterations(5)
    last = [
        action.invocation.attempt for action in f.invokers[-1].started if action.invocation.id == invocation_id(599)
    ]
    assert last == [2]
    assert len(f.started()) == 600


async def test_entries_before_and_after_the_election_start_each_attempt_once() -> None:
    """All entries arrive together. The earlier invocations are read from the tables, and the later one is an action."""
    f = Fixture()
    f.log.entries.append(Entry(1, 1, EntryKind.NORMAL, encode_batch(1, [invoke(1), invoke(2), Kill(invocation_id(2))])))
    f.log.term = 1
    f.log.elect()
    f.log.propose(encode_batch(1, [invoke(3)]))
    f.log.commit()
    assert f.started() == [invocation_id(1), invocation_id(3)]


async def test_a_new_leader_does_not_restart_an_invocation_that_has_ended_meanwhile() -> None:
    f = Fixture()
    f.log.append_foreign(1, encode_batch(1, [invoke(number) for number in range(600)]))
    f.log.elect()
    f.log.propose(encode_batch(1, [Kill(invocation_id(599))]))
    f.log.commit()
    await loop_iterations(5)
    assert sorted(f.started()) == [invocation_id(number) for number in range(599)]
    assert f.invokers[-1].aborted == [invocation_id(599)]


async def test_a_new_leader_restarts_attempts_in_linear_time() -> None:
    """With a million running invocations, a pass over all of them for each batch would take minutes."""

    class CountingDict(dict[bytes, None]):
        visited = 0

        def __iter__(self) -> Iterator[bytes]:
            for each in super().__iter__():
                self.visited += 1
                yield each

    f = Fixture()
    f.log.append_foreign(1, encode_batch(1, [invoke(number) for number in range(2_000)]))
    f.log.elect()
    f.log.commit()
    duties = f.processor._duties
    assert isinstance(duties, LeaderDuties)
    duties._to_start = line = CountingDict(duties._to_start)
    await until(lambda: not line)
    assert len(f.started()) == 2_000
    assert 0 < line.visited < 2_000


async def test_an_invoker_of_an_earlier_term_can_submit_nothing() -> None:
    f = leading()
    f.processor.submit(invoke(1))
    await f.commit()
    old = f.invokers[-1]
    f.log.depose("other")
    f.log.run()
    with pytest.raises(NotLeader):
        old.host.submit(output(old.started[0]))
    await loop_iterations()
    assert old.closed
    new = f.invokers[-1]
    assert new is not old
    new.host.submit(output(new.started[0]))
    await f.commit()
    assert f.processor.result(invocation_id(1)) == InvocationCompleted(invocation_id(1), b"Hello Ada", None)


async def test_a_waiter_receives_the_reply_and_the_result() -> None:
    f = leading()
    waiter = FakeWaiter()
    request = f.processor.next_request(waiter)
    f.processor.wait_for(invocation_id(1), waiter)
    f.processor.submit(invoke(1, request=request))
    await f.commit()
    assert waiter.replies == [Reply(request, Outcome.ACCEPTED)]
    assert f.processor.result(invocation_id(1)) is None
    f.invokers[-1].host.submit(output(f.invokers[-1].started[0], b"42"))
    await f.commit()
    assert waiter.results == [InvocationCompleted(invocation_id(1), b"42", None)]
    assert not waiter.errors


async def test_a_waiter_is_notified_once_when_leadership_is_lost() -> None:
    f = leading()
    waiter, gone = FakeWaiter(), FakeWaiter()
    f.processor.wait_for(invocation_id(1), gone)
    f.processor.wait_for(invocation_id(1), waiter)
    f.processor.forget(invocation_id(1), gone)
    failed: list[bool] = []
    f.processor.submit(
        invoke(1, request=f.processor.next_request(waiter)), durable=None, failed=lambda: failed.append(True)
    )
    await loop_iterations()
    f.log.depose("node-2")
    assert [str(error) for error in waiter.errors] == ["this node does not lead partition 0; its leader is node-2"]
    f.log.depose("node-2")
    assert len(waiter.errors) == 1
    assert failed == [True]
    assert not gone.errors
    with pytest.raises(NotLeader, match="node-2"):
        f.processor.submit(invoke(2))


async def test_a_failing_waiter_is_reported_and_the_others_are_still_notified() -> None:
    f = leading()
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    bad, good = FakeWaiter(fails=True), FakeWaiter()
    for waiter in (bad, good):
        f.processor.submit(invoke(1, request=f.processor.next_request(waiter)))
        f.processor.wait_for(invocation_id(1), waiter)
    f.processor.submit(Kill(invocation_id(1)))
    await f.commit()
    assert [reply.outcome for reply in good.replies] == [Outcome.ACCEPTED]
    assert len(good.results) == 1
    assert [type(error) for error in reported] == [RuntimeError, RuntimeError]


async def test_followers_publish_deployments_at_the_start_and_at_each_change() -> None:
    f = Fixture()
    assert f.deployments == [[]]
    f.log.append_foreign(1, encode_batch(1, [RegisterDeployment(DEPLOYMENT)]))
    assert f.deployments == [[], [DEPLOYMENT]]


async def test_receipts_come_after_the_command_is_applied() -> None:
    f = leading()
    seen: list[int] = []
    f.processor.submit(invoke(1), durable=lambda: seen.append(f.processor.applied_index), failed=None)
    await loop_iterations()
    assert not seen
    await f.commit()
    assert seen == [2]


async def test_a_command_that_waits_for_an_entry_joins_only_the_next_one() -> None:
    f = leading()
    await f.commit()
    entries, commands = f.log.last_index, f.processor.counts.applied
    f.processor.before_next_entry(lambda: f.processor.submit(OutboxShipped(1, 1)))
    f.processor.on_writable()
    assert f.log.last_index == entries
    for _ in range(2):
        f.processor.submit(OutboxShipped(2, 1))
        await f.commit()
    assert (f.log.last_index - entries, f.processor.counts.applied - commands) == (2, 3)


@pytest.mark.parametrize("partition", [0, 1])
async def test_a_follower_batches_once_it_knows_the_leaders_clock_unless_it_has_the_catalog(partition: int) -> None:
    f, batching = Fixture(partition=partition), []
    for index in range(1, 7):
        f.now_ms += 1_000
        f.processor.on_committed([Entry(1, index, EntryKind.NORMAL, join_batch(f.now_ms, [], PEER_FORMAT_MIN))])
        batching.append(f.log.is_batching)
    assert batching == [False] * 5 + [partition == 1]
