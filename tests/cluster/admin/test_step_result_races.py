"""What happens to a step's result when something else reaches the invocation first. The worker is simulated."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from holdfast_cluster.admin.invocations.step_result import VALUE_BYTES_MAX, set_step_result
from holdfast_cluster.core.routing.admin_error import InvalidRequest, Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.versions.journal_check import CheckFailed
from holdfast_partition_processor.leader.maintenance import move_checks
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.reset.recorded_run import RecordedRun
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.leader.fakes import invocation_id
from tests.partition_processor.leader.test_mover import OLD, Moving, process, version
from tests.programs.pairs.virtual_loop import on_virtual_time

ID = invocation_id(1)
VALUE, OTHER = b'"mine"', b'"other"'


class Repairing(Moving):
    """An invocation is paused in its only step, and its version has a worker."""

    @property
    def row(self):
        return self.processor.invocation(ID)

    @property
    def results(self):
        entries = RecordedRun(self.processor.storage, self.row).entries
        return [each.message.value.content for each in entries if each.code == MessageType.RUN_COMPLETION]

    async def fits(self):
        return ep.JournalChecked(fits=True, given_result=ep.JournalChecked.GivenResult())

    async def give(self, value=VALUE, **options):
        request = pb.SetStepResultRequest(step="1", value=value, **options)
        task = asyncio.create_task(set_step_result(self.processor, self.mover.checks, self.row, request))
        while not (await asyncio.wait([task], timeout=0.1))[0]:
            self.log.commit()
        await self.commit()
        return task.result()

    def response(self, value):
        sink = c.ResponseSink(ID, 1, MessageType.RUN_COMPLETION, self.row.incarnation)
        return c.InvocationResponse(sink, completion(1, value, None))

    def rival(self, name):
        return {
            "resume": [c.ResumeInvocation(ID)],
            "cancel": [c.Cancel(ID)],
            "kill": [c.Kill(ID)],
            "reset": [
                c.ResetInvocation(
                    id=ID, incarnation=self.row.incarnation, from_step="1", deployment="dp_old", force=True
                )
            ],
            "repair": [self.response(OTHER), c.ResumeInvocation(ID)],
        }[name]

    def during_the_check(self, commands, *, are_applied):
        async def answer():
            for command in commands:
                self.processor.submit(command)
            if are_applied:
                await self.commit()
            return await self.fits()

        self.answer = answer


@asynccontextmanager
async def repairing():
    f = Repairing()
    f.mover.close()
    f.catalog, f.processes[OLD] = Catalog.of([version("old", 1)]), [process()]
    await f.lose_attempt(1)
    await f.apply(c.PauseInvocation(ID))
    with patch.object(move_checks, "check_journal", f.check):
        yield f


@pytest.mark.parametrize("are_applied", [True, False], ids=["applied", "ahead in the log"])
@pytest.mark.parametrize("rival", ["resume", "cancel", "kill", "reset", "repair"])
@on_virtual_time
async def test_another_request_during_the_check_leaves_the_step_without_the_value(rival, are_applied):
    async with repairing() as f:
        f.during_the_check(f.rival(rival), are_applied=are_applied)
        with pytest.raises(Refused, match="changed during the check"):
            await f.give(force=True)
        assert f.row.status is not Status.PAUSED
        assert f.results == ([OTHER] if rival == "repair" else [])


@pytest.mark.parametrize("rival", ["kill", "reset", "repair"])
@on_virtual_time
async def test_a_result_that_an_unnoticed_command_has_voided_is_no_success(rival):
    async with repairing() as f:
        f.during_the_check(f.rival(rival), are_applied=False)
        with patch.object(f.processor, "has_unapplied_command", lambda _: False), pytest.raises(Refused, match="first"):
            await f.give()
        assert VALUE not in f.results


@on_virtual_time
async def test_an_unnoticed_cancellation_that_has_started_an_attempt_is_reported():
    async with repairing() as f:
        f.during_the_check(f.rival("cancel"), are_applied=False)
        with patch.object(f.processor, "has_unapplied_command", lambda _: False):
            assert "may have run once more" in (await f.give()).warnings[0]
        assert f.results == [VALUE]


@on_virtual_time
async def test_a_repeated_request_resumes_if_only_the_result_was_committed():
    async with repairing() as f:
        await f.apply(f.response(VALUE))
        assert ((await f.give(dry_run=True)).was_recorded, f.row.status) == (True, Status.PAUSED)
        assert ((await f.give()).was_recorded, f.row.status, f.results) == (True, Status.INVOKED, [VALUE])


@pytest.mark.parametrize("fault", ["lost", "hangs", "not read", "removed"])
@on_virtual_time
async def test_an_incomplete_check_needs_force(fault):
    async def answer():
        if fault == "lost":
            raise CheckFailed("the session was lost")
        if fault == "hangs":
            await asyncio.Event().wait()
        return ep.JournalChecked(fits=True)

    async with repairing() as f:
        f.answer = answer
        if fault == "removed":
            f.catalog = Catalog.of([])
        with pytest.raises(Refused, match="no worker has checked"):
            await f.give()
        assert (f.results, f.row.status) == ([], Status.PAUSED)
        assert ((await f.give(force=True)).is_checked, f.results) == (False, [VALUE])


@pytest.mark.parametrize(
    "value", [b"", b"ch_81", b'classes:["x"]', b"1" + b" " * VALUE_BYTES_MAX], ids=["empty", "text", "classes", "large"]
)
@on_virtual_time
async def test_only_json_of_a_limited_size_reaches_a_worker(value):
    async with repairing() as f:
        with pytest.raises(InvalidRequest):
            await f.give(value, force=True)
        assert (f.checks, f.results) == (0, [])
