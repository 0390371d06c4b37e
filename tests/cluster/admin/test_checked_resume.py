"""What resuming on `auto` does when a check is slow, gets no answer, or is overtaken. The worker is simulated."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin.invocations.checked_portions import divide
from holdfast_cluster.admin.invocations.resuming import resume
from holdfast_cluster.admin.invocations.steering import run_in_portions
from holdfast_cluster.admin.jobs import code_checks
from holdfast_cluster.cli.invocations.code_checks import IDS_SHOWN_MAX, report_checks
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.versions.journal_check import CheckFailed
from holdfast_partition_processor.leader.maintenance import move_checks
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import NEWER_FIELD
from tests.partition_processor.leader.fakes import invocation_id
from tests.partition_processor.leader.test_mover import NEW, Moving, process, version
from tests.programs.pairs.virtual_loop import on_virtual_time

ID = invocation_id(1)


class Resuming(Moving):
    """Both versions have workers, and an invocation of the old one backs off."""

    @property
    def row(self):
        return self.processor.invocation(ID)

    async def resume(self):
        """Return the result of the check, and the deployment of the new attempt."""
        request = pb.ResumeInvocationRequest(deployment="auto")
        task = asyncio.create_task(resume(self.processor, self.catalog, self.row, request, self.mover.checks))
        while not (await asyncio.wait([task], timeout=0.1))[0]:
            self.log.commit()
        assert self.row.status is Status.INVOKED
        return pb.CodeCheck.Result.Name(task.result().check.result), self.row.deployment

    def another_attempt(self, code=500, retry_ms=10**9):
        return c.ResumeInvocation(ID), c.AttemptFailed(
            ID, self.row.attempt + 1, c.Failure(code, "no"), c.Retry(retry_ms)
        )

    async def step(self, *numbers):
        job, rows = (
            SimpleNamespace(id="job", cutoffs_ms={self.processor.partition: 0}),
            map(self.processor.invocation, map(invocation_id, numbers)),
        )
        return await self.jobs.verdicts(self.processor, job, rows, self.catalog, self.mover.checks)

    async def job(self, *numbers):
        """Repeat a job's step until all its checks have ended, and return their results."""
        while None in (verdicts := (await self.step(*numbers)).values()):
            self.log.commit()
        return [each.fit.name for each in verdicts]

    def answer_after(self, seconds):
        self.answer = lambda: asyncio.sleep(seconds, ep.JournalChecked(fits=True))


@asynccontextmanager
async def resuming():
    f = Resuming()
    f.mover.close()
    f.jobs = code_checks.JobChecks()
    f.catalog = Catalog.of([version("old", 1), version("new", 2)])
    await f.lose_attempt(1)
    with patch.object(move_checks, "check_journal", f.check):
        yield f
    await asyncio.sleep(code_checks.UNCLAIMED_SECONDS_MAX + 1)  # Jobs release their retries.


@pytest.mark.parametrize(("failures", "outcome"), [(2, ("FITS", "dp_new")), (3, ("UNANSWERED", "dp_old"))])
@on_virtual_time
async def test_a_check_without_an_answer_is_repeated(failures, outcome):
    async def answer():
        if f.checks <= failures:
            raise CheckFailed("the session was lost")
        return await f.fits()

    async with resuming() as f:
        f.answer = answer
        assert await f.resume() == outcome


@pytest.mark.parametrize("fault", ["hangs", "absent", "drains"])
@on_virtual_time
async def test_work_stays_if_no_worker_of_the_latest_version_answers(fault):
    async with resuming() as f, asyncio.timeout(30):
        if fault == "hangs":
            f.answer = asyncio.Event().wait
        elif fault == "absent":
            f.processes[NEW] = []
        else:
            f.processes[NEW][0].peer_is_draining = True
        assert await f.resume() == ("UNANSWERED", "dp_old")


@on_virtual_time
async def test_an_idle_endpoint_is_dialled_for_the_check():
    def dial(address, call, seconds, skip):
        f.processes[address] = [session]
        call(session)

    async with resuming() as f:
        session, f.broadcast = f.processes[NEW].pop(), dial
        assert await f.resume() == ("FITS", "dp_new")


@on_virtual_time
async def test_work_moves_to_an_app_that_cannot_check():
    async with resuming() as f:
        f.catalog = Catalog.of([version("old", 1), replace(version("new", 2), http=c.HttpEndpoint())])
        assert (await f.resume(), f.checks) == (("UNSUPPORTED", "dp_new"), 0)


@on_virtual_time
async def test_an_attempt_during_the_check_calls_for_another_check():
    async def answer():
        if f.checks == 1:
            await f.apply(*f.another_attempt())
        return ep.JournalChecked(fits=f.checks == 1)

    async with resuming() as f:
        f.answer = answer
        assert await f.resume() == ("DIFFERS", "dp_old")


@on_virtual_time
async def test_an_attempt_that_is_ahead_in_the_log_voids_the_move():
    async with resuming() as f:
        for command in f.another_attempt():
            f.processor.submit(command)
        assert await f.resume() == ("UNANSWERED", "dp_old")


@on_virtual_time
async def test_work_that_a_move_would_wake_is_reported_as_resumed():
    async with resuming() as f:
        await f.apply(*f.another_attempt(NEWER_FIELD))
        assert await f.resume() == ("FITS", "dp_new")


@on_virtual_time
async def test_running_work_is_refused_and_keeps_its_hold():
    async with resuming() as f:
        await f.apply(c.ResumeInvocation(ID), c.PauseInvocation(ID))
        with pytest.raises(Refused, match="is running"):
            await f.resume()
        assert (f.row.pause_requested, f.checks) == (True, 0)


@on_virtual_time
async def test_the_checks_of_a_job_wait_for_their_turn_and_let_a_request_pass():
    async with resuming() as f:
        f.answer_after(4)
        for number in (numbers := range(2, 50)):
            await f.lose_attempt(number)
        job = asyncio.create_task(f.job(*numbers))
        await asyncio.sleep(1)
        assert await f.resume() == ("FITS", "dp_new")
        assert (await job, f.checks) == (["FITS"] * 48, 49)


@on_virtual_time
async def test_the_checks_of_one_deployment_do_not_delay_those_of_another():
    async with resuming() as f, asyncio.timeout(3):
        targets = [version("new", 2), version("other", 3)]
        f.catalog, f.processes[targets[1].address] = Catalog.of([version("old", 1), *targets]), [process()]
        f.answer_after(2)
        await asyncio.gather(*(f.mover.checks.verdict(f.row, each) for each in targets * 4))
        assert f.checks == 8


@on_virtual_time
async def test_partitions_share_the_limit_of_a_session():
    async with resuming() as other, resuming() as f:
        other.processes, target = f.processes, f.catalog.deployments["dp_new"]
        f.answer_after(2)
        verdicts = asyncio.gather(*(each.mover.checks.verdict(each.row, target) for each in [f, other] * 4))
        await asyncio.sleep(1)
        assert f.checks == move_checks.CHECKS_AT_ONCE_MAX
        await verdicts


@on_virtual_time
async def test_a_job_keeps_a_target_that_loses_its_workers_and_waits_for_it_once():
    async with resuming() as f:
        for number in (2, 3, 4):
            await f.lose_attempt(number)
        await f.job(1)
        healthy, lost = f.catalog, Catalog.of([version("old", 1), version("new", 2, is_lost=True)])
        f.catalog = lost
        asyncio.get_running_loop().call_later(15, setattr, f, "catalog", healthy)
        assert await f.job(2) == ["FITS"]
        f.catalog = lost
        assert await f.job(3) == ["UNANSWERED"]
        assert await asyncio.wait_for(f.job(4), 1) == ["UNANSWERED"]


@on_virtual_time
async def test_a_request_waits_for_a_worker_that_restarts():
    async with resuming() as f:
        asyncio.get_running_loop().call_later(18, f.processes[NEW].append, f.processes[NEW].pop())
        assert await f.resume() == ("FITS", "dp_new")


@on_virtual_time
async def test_a_retry_waits_for_the_check():
    async def answer():
        if f.checks == 1:
            await f.apply(*f.another_attempt(retry_ms=0))
        return await f.fits()

    async with resuming() as f:
        f.answer = answer
        assert await f.resume() == ("FITS", "dp_new")


@on_virtual_time
async def test_an_abandoned_job_releases_the_retry():
    async with resuming() as f:
        await f.step(1)
        await f.apply(*f.another_attempt(retry_ms=0))
        for seconds, status in (1, Status.BACKING_OFF), (code_checks.UNCLAIMED_SECONDS_MAX, Status.INVOKED):
            await asyncio.sleep(seconds)
            await f.commit()
            assert f.row.status is status


@on_virtual_time
async def test_a_job_checks_after_a_retry_that_began_before_the_step():
    async with resuming() as f:
        await f.apply(*f.another_attempt(retry_ms=0))
        await asyncio.sleep(1)
        await f.commit()
        assert await f.step(1) == {ID: None}
        await f.apply(c.AttemptFailed(ID, f.row.attempt, c.Failure(500, "no"), c.Retry(0)))
        assert await f.job(1) == ["FITS"]


@on_virtual_time
async def test_work_that_wakes_during_its_check_is_not_refused():
    async with resuming() as f:
        f.answer_after(1)
        f.processor.submit(c.ResumeInvocation(ID))
        assert await f.resume() == ("UNANSWERED", "dp_old")


@pytest.mark.parametrize(
    ("check_seconds", "fit", "seconds_max"), [(0.01, "FITS", 1), (2, "FITS", 151), (3_600, "UNANSWERED", 35)]
)
@on_virtual_time
async def test_a_batch_gives_each_check_its_time_and_shares_the_wait_for_a_silent_app(check_seconds, fit, seconds_max):
    async with resuming() as f, asyncio.timeout(seconds_max):
        f.answer_after(check_seconds)
        target = f.catalog.deployments["dp_new"]
        ids = [f"inv_{number}" for number in range(300)]
        verdicts = await run_in_portions(ids, lambda _: f.mover.checks.verdict(f.row, target))
        assert [each.fit.name for each in verdicts] == [fit] * 300


def test_portions_grow_to_a_limit_and_shrink_after_slow_checks():
    ids, durations, portions = [f"inv_{number}" for number in range(200)], [0, 0, 0, 0, 2, 13, 0, 0], []
    for portion in divide(ids, lambda: sum(durations[: len(portions)]), rest_max=100):
        portions.append(portion)
    assert [len(each) for each in portions] == [4, 8, 16, 32, 32, 4, 100, 4]
    assert [each for portion in portions for each in portion] == ids


def test_the_advice_for_many_invocations_can_be_run(capsys):
    ids = [f"inv_{number}" for number in range(IDS_SHOWN_MAX + 1)]
    report_checks(dict.fromkeys(ids, pb.CodeCheck(result=pb.CodeCheck.DIFFERS)))
    said = capsys.readouterr().err
    assert said.index("ctx.patched") < said.index(f"resume {' '.join(ids[:-1])} --on latest") < said.index("the others")


def test_a_node_remembers_only_the_latest_results(monkeypatch):
    monkeypatch.setattr(code_checks, "RESULTS_MAX", 2)
    checks, ids = code_checks.JobChecks(), [b"1", b"2", b"3"]
    for each in ids:
        checks.record("job", each, pb.CodeCheck())
    assert (list(checks.results("job", ids)), checks.results("other job", ids)) == (ids[1:], {})
