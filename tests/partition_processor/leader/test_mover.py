"""When a leader moves an invocation, and when it must not. tests/cluster/workers/test_moves.py has real workers."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.versions.journal_check import CheckFailed
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.maintenance import mover
from holdfast_partition_processor.leader.maintenance.pace import Pace
from holdfast_partition_processor.model import command as c
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.leader.fakes import FakeInvoker, invocation_id, invoke
from tests.partition_processor.leader.fixture import Fixture
from tests.waiting import until

RUN = c.StoredFrame(MessageType.RUN, pb.RunCommandMessage(result_completion_id=1).SerializeToString())
OLD, NEW = "worker://old", "worker://new"


def version(name, revision, *, is_lost=False):
    handler = c.Handler("greet", c.HandlerType.SERVICE, c.PayloadRule(), c.PayloadRule())
    services = (c.Service("greeter", c.ServiceType.SERVICE, (handler,)),)
    deployment = c.Deployment(f"dp_{name}", f"worker://{name}", 0, "", 6, 6, services, (revision,))
    return replace(deployment, use=c.VersionUse(vacant_since_ms=int(is_lost)))


def process(*, is_draining=False):
    return SimpleNamespace(peer_is_draining=is_draining, is_delayed=False, streams={}, name=object())


class Moving(Fixture):
    """A partition whose old version has lost its workers. It also plays the sessions, and the worker that checks."""

    def __init__(self):
        self.catalog = Catalog.of([version("old", 1, is_lost=True), version("new", 2)])
        self.processes = {OLD: [], NEW: [process()]}
        self.told_to_stop, self.checks = [], 0
        self.answer = self.fits
        super().__init__()
        self.log.run()

    def duties(self, processor):
        def create(host):
            self.mover = mover.Mover(processor, host, self, lambda: self.catalog, Pace(lambda: True), LeaderTerm())
            return self.mover

        return LeaderDuties(processor, invoker=FakeInvoker, courier=lambda *_: None, mover=create)

    def connected(self, address):
        return self.processes[address], False

    def broadcast(self, address, call, seconds, skip):
        self.told_to_stop.append(address)

    async def check(self, session, frames, entries):
        self.checks += 1
        return await self.answer()

    async def fits(self):
        return ep.JournalChecked(fits=True)

    async def apply(self, *commands):
        for command in commands:
            self.processor.submit(command)
        await self.commit()

    async def lose_attempt(self, number, *, steps_may_run=False):
        """Create an invocation that has begun a step on the old version, and backs off."""
        id = invocation_id(number)
        lost = c.AttemptFailed(id, 1, c.Failure(503, "lost"), c.Retry(10**9), steps_may_run=steps_may_run)
        await self.apply(invoke(number), c.Effects(id, 1, (RUN,), "dp_old"), lost)

    def pin(self, number):
        self.log.commit()
        return self.processor.invocation(invocation_id(number)).deployment

    async def reviews(self):
        """Wait until the mover has looked at the invocations that stay a few more times."""
        for _ in range(3):
            await asyncio.sleep(mover.REVIEW_SECONDS)
            await self.commit()


@pytest.fixture
async def f(monkeypatch):
    monkeypatch.setattr(mover, "REVIEW_SECONDS", 0.01)
    moving = Moving()
    monkeypatch.setattr(mover, "check_journal", moving.check)
    yield moving
    moving.mover.close()


def with_canary(f):
    canary = replace(version("new", 2), created_at_ms=1, use=c.VersionUse(share=50))
    f.catalog, f.processes[OLD] = Catalog.of([version("old", 1), canary]), [process()]
    f.mover.catalog_changed()


async def meet_other_version(f):
    row = f.processor.invocation(invocation_id(1))
    failure = c.Failure(mover.NEWER_FIELD, "it does not fit")
    await f.apply(c.AttemptFailed(row.id, row.attempt, failure, c.Retry(10**9)))
    await f.reviews()


async def test_a_run_that_fits_neither_the_canary_nor_the_version_in_use_moves_only_once(f):
    with_canary(f)
    await f.apply(invoke(1), c.Effects(invocation_id(1), 1, (RUN,), "dp_new"))
    await meet_other_version(f)
    await until(lambda: f.pin(1) == "dp_old")
    await meet_other_version(f)
    assert f.pin(1) == "dp_old"
    await until(lambda: f.mover.stay_of(invocation_id(1)))


async def test_an_input_that_waits_beside_a_canary_is_left_to_its_retries(f):
    with_canary(f)
    await f.apply(invoke(1))
    await meet_other_version(f)
    assert f.processor.invocation(invocation_id(1)).retry_count == 1


async def test_nothing_moves_while_the_cluster_is_paused(f):
    f.processes[NEW] = []
    await f.lose_attempt(1)
    await f.apply(c.SetPartitionPaused(True))
    f.processes[NEW] = [process()]
    await f.reviews()
    assert f.pin(1) == "dp_old"
    await f.apply(c.SetPartitionPaused(False))
    await until(lambda: f.pin(1) == "dp_new")


async def test_a_pause_that_begins_during_the_check_holds_the_move_back(f):
    async def cluster_is_paused():
        f.answer = f.fits
        await f.apply(c.SetPartitionPaused(True))
        return await f.fits()

    f.answer = cluster_is_paused
    await f.lose_attempt(1)
    await until(lambda: f.checks)
    await f.reviews()
    assert f.pin(1) == "dp_old"
    await f.apply(c.SetPartitionPaused(False))
    await until(lambda: f.pin(1) == "dp_new")


async def test_a_draining_worker_keeps_only_the_invocations_whose_steps_it_has(f, monkeypatch):
    async def may_have_steps(session, row, deployment_id, term):
        return row.id == invocation_id(1)

    monkeypatch.setattr(mover, "may_have_steps", may_have_steps)
    f.processes[OLD] = [process(is_draining=True)]
    await f.lose_attempt(1, steps_may_run=True)
    await f.lose_attempt(2)
    await f.lose_attempt(3, steps_may_run=True)
    await until(lambda: f.pin(2) == f.pin(3) == "dp_new")
    await f.reviews()
    assert (f.pin(1), f.told_to_stop) == ("dp_old", [OLD])
    f.processes[OLD] = []
    await until(lambda: f.pin(1) == "dp_new" and f.told_to_stop == [OLD, OLD])


async def test_a_draining_worker_that_connects_while_the_others_are_asked_is_asked_too(f, monkeypatch):
    first, late = process(is_draining=True), process(is_draining=True)

    async def may_have_steps(session, row, deployment_id, term):
        f.processes[OLD] = [first, late]
        return session is late

    monkeypatch.setattr(mover, "may_have_steps", may_have_steps)
    f.processes[OLD] = [first]
    await f.lose_attempt(1, steps_may_run=True)
    await until(lambda: f.checks > 1 or f.pin(1) == "dp_new")
    assert f.pin(1) == "dp_old"


async def test_a_worker_that_returns_during_the_check_keeps_its_invocation(f):
    async def worker_returns():
        f.processes[OLD] = [process()]
        return await f.fits()

    f.answer = worker_returns
    await f.lose_attempt(1)
    await until(lambda: f.checks)
    await f.reviews()
    assert (f.pin(1), f.checks) == ("dp_old", 1)


async def test_a_journal_that_has_grown_during_the_check_is_checked_again(f):
    async def old_worker_goes_on():
        f.answer, id = differs, invocation_id(1)
        step = c.StoredFrame(MessageType.RUN, pb.RunCommandMessage(result_completion_id=2).SerializeToString())
        lost = c.AttemptFailed(id, 2, c.Failure(503, "lost"), c.Retry(10**9))
        await f.apply(c.ResumeInvocation(id), c.Effects(id, 2, (step,)), lost)
        return await f.fits()

    async def differs():
        return ep.JournalChecked(difference="its second step")

    f.answer = old_worker_goes_on
    await f.lose_attempt(1)
    await until(lambda: f.pin(1) and f.mover.stranded)
    await f.reviews()
    assert (f.pin(1), f.checks, f.processor.counts.moved) == ("dp_old", 2, 0)


async def test_a_check_that_ends_its_worker_is_repeated_ever_later_but_a_new_version_is_asked_at_once(f, monkeypatch):
    async def crashes():
        f.processes[NEW] = [process()]
        raise CheckFailed("the session has ended")

    monkeypatch.setattr(mover, "UNANSWERED_MAX", 1)
    monkeypatch.setattr(mover, "RETRY_SECONDS", 600)
    f.answer = crashes
    await f.lose_attempt(1)
    await until(lambda: f.mover.stranded)
    await f.reviews()
    assert f.checks == 1
    f.answer, f.processes["worker://fix"] = f.fits, [process()]
    f.catalog = Catalog.of([*f.catalog.deployments.values(), version("fix", 3)])
    await until(lambda: f.pin(1) == "dp_fix" and not f.mover.stranded)


async def test_a_scan_finds_all_idle_invocations_and_those_that_want_to_run_go_first(f, monkeypatch):
    monkeypatch.setattr(mover, "ROWS_PER_STEP", 7)
    monkeypatch.setattr(mover, "MOVES_PER_STEP", 2)
    lost, f.catalog = f.catalog, Catalog.of([version("old", 1), version("new", 2)])
    f.processor.catalog_changed()
    for number in range(1, 31):
        await f.lose_attempt(number)
    f.catalog = lost
    f.processor.catalog_changed()
    await f.lose_attempt(31)
    await until(lambda: {f.pin(number) for number in range(1, 32)} == {"dp_new"})
    moved = [command.id for command in f.log.commands() if isinstance(command, c.MoveInvocation)]
    assert len(moved) == 31
    assert invocation_id(31) in moved[:4]


@pytest.mark.parametrize(
    ("checked", "command"),
    [
        (ep.JournalChecked(difference="in any words", mismatched_command=3), 3),
        (ep.JournalChecked(difference="ValueError: The journal has recorded command 2", mismatched_command=0), 0),
    ],
    ids=["the field", "no mismatch"],
)
async def test_a_stranded_invocation_has_the_command_that_its_check_named(f, checked, command):
    async def differs():
        return checked

    f.answer = differs
    await f.lose_attempt(1)
    await until(lambda: f.mover.stranded)
    assert f.mover.stay_of(invocation_id(1)).mismatched_command == command
