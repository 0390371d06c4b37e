"""The advice on Django tasks, whose functions all share one handler. A service stands in for Django's backend."""

import asyncio
import re
import shlex
import threading
from collections import Counter
from contextlib import suppress

import pytest

from holdfast import Client, Context, Service, TerminalError
from holdfast_proto.features.django_tasks import task_path
from holdfast_proto.features.workers import JOURNAL_SHAPE_METADATA
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker


def test_only_a_dotted_name_is_taken_into_a_command():
    assert [task_path("run", "1", {"task": each, "task_id": "1"}) for each in ("a.b", "a`b")] == ["a.b", ""]


@pytest.mark.slow
async def test_a_restart_warns_and_the_advised_reset_spares_copies_and_other_functions(request, tmp_path):
    node = start_node(tmp_path, "--set", "node.partitions=1")
    request.addfinalizer(node.process.kill)
    service, broken, done = Service("tasks", metadata={JOURNAL_SHAPE_METADATA: "1"}), {"mail", "charge"}, Counter()

    @service.handler
    async def run(ctx: Context, function: str) -> None:
        if function in broken:
            raise TerminalError(f"{function} is down")
        done[function] += 1

    def troubles(**fields):
        return [each for each in node.cli("status", "--json").json["troubles"] if fields.items() <= each.items()]

    async with Client(node.address) as client, worker(node, "v1", service):
        for number, function in enumerate(["mail"] * 16 + ["charge"] * 15):
            headers = {"x-holdfast-attributes": f"task=shop.{function}&task_id=id-{number}"}
            last = await client.options(idempotency_key=f"id-{number}", headers=headers).send(run, function)
            with pytest.raises(TerminalError):
                await last.result()
        for selection, advice in ([last.id], f"reset {last.id}"), (["--attribute", "task_id=id-0"], "restarted_from"):
            said = await asyncio.to_thread(node.cli, "invocations", "restart", *selection, "--yes")
            assert (said.code, advice in said.err) == (0, True), said
        [trouble] = await soon(lambda: troubles(invocations=33), "the copies have failed too")
        assert (trouble["invocations_with_cause"], trouble["reason"]) == (16, "mail is down")

        broken.clear()
        reset = re.search(r"`holdfast (invocations reset .*?)`", trouble["remedy"])[1]
        await command(node, *shlex.split(reset), "--yes")
        [trouble] = await soon(lambda: troubles(invocations=17, ended_invocations=33), "the mails are sent")
        assert (done, trouble["failed_task"]) == ({"mail": 16}, "shop.charge")


@pytest.mark.slow
async def test_a_reset_by_a_filter_spares_the_task_whose_thread_ran_on(request, tmp_path):
    node = start_node(tmp_path, "--set", "node.partitions=1")
    request.addfinalizer(node.process.kill)
    service, calls = Service("tasks", metadata={JOURNAL_SHAPE_METADATA: "1"}), {}
    may_end = threading.Event()

    def execute(hangs: bool) -> None:
        may_end.wait(60 if hangs else 0)

    @service.handler
    async def run(ctx: Context, hangs: bool) -> None:
        with suppress(TimeoutError):
            await ctx.step(timeout=0.5 if hangs else None, raises=TimeoutError)(execute, hangs)
        if not may_end.is_set():
            raise TerminalError("the task has failed")

    async with Client(node.address) as client, worker(node, "v1", service):
        for hangs in (False, True):
            headers = {"x-holdfast-attributes": f"task=shop.mail&task_id={hangs}"}
            calls[hangs] = await client.options(idempotency_key=str(hangs), headers=headers).send(run, hangs)
            with pytest.raises(TerminalError):
                await calls[hangs].result()
        may_end.set()
        reset = "invocations", "reset", "--attribute", "task=shop.mail", "--status", "failed_by_error", "--yes"
        said = await asyncio.to_thread(node.cli, *reset)
        assert "may have acted" in said.out + said.err, said
        await client.attach(calls[False].id)
        with pytest.raises(TerminalError):
            await client.attach(calls[True].id)
        await command(node, *reset, "--force")
        await client.attach(calls[True].id)
