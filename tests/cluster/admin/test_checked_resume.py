"""What resuming on `auto` does when a check is slow, gets no answer, or is overtaken. The worker is simulated."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin.invocations.resuming import resume
from holdfast_cluster.admin.jobs import code_checks
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.journal_check import CheckFailed
from holdfast_partition_processor.leader import move_checks
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.session import Limits
from holdfast_proto.workers import NEWER_FIELD
from tests.partition_processor.leader.fakes import invocation_id
from tests.partition_processor.leader.test_mover import NEW, Moving, version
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

    def another_attempt(self, code=500):
        return c.ResumeInvocation(ID), c.AttemptFailed(ID, self.row.attempt + 1, c.Failure(code, "no"), c.Retry(10**9))


@asynccontextmanager
async def resuming():
    f = Resuming()
    f.mover.close()
    f.catalog = Catalog.of([version("old", 1), version("new", 2)])
    await f.lose_attempt(1)
    with patch.object(move_checks, "check_journal", f.check):
        yield f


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


@pytest.mark.parametrize("app", ["old SDK", "HTTP"])
@on_virtual_time
async def test_work_moves_to_an_app_that_cannot_check(app):
    async with resuming() as f:
        if app == "HTTP":
            f.catalog = Catalog.of([version("old", 1), replace(version("new", 2), http=c.HttpEndpoint())])
        else:
            f.processes[NEW][0].peer = Limits()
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
async def test_a_check_outlasts_the_steps_of_a_job():
    async with resuming() as f:
        f.answer = lambda: asyncio.sleep(2.5 * code_checks.WAIT_SECONDS_MAX, ep.JournalChecked(fits=True))
        checks = code_checks.JobChecks()
        *early, last = [await checks.verdicts("job", [f.row], f.catalog, f.mover.checks) for _ in range(3)]
        assert (early, last[ID].fit, f.checks) == ([None, None], move_checks.Fit.FITS, 1)


def test_a_node_remembers_only_the_latest_results(monkeypatch):
    monkeypatch.setattr(code_checks, "RESULTS_MAX", 2)
    checks, ids = code_checks.JobChecks(), [b"1", b"2", b"3"]
    for each in ids:
        checks.record("job", each, pb.CodeCheck())
    assert (list(checks.results("job", ids)), checks.results("other job", ids)) == (ids[1:], {})
