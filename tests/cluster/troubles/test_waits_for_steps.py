"""A wait that lasts as long as a step runs is explained by `why`, and a long one becomes a trouble."""

import asyncio
import operator
import re
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest

from benchmarks.harness.processes import Process
from holdfast import Context, Service, TerminalError, saga
from holdfast_cluster.admin.access.redaction import redact
from holdfast_cluster.admin.waits.explanation import explain
from holdfast_cluster.core.troubles.listing import listed
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import ingress_pb2
from holdfast_proto.names.identifiers import decode_invocation_id
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.protocol_pb2 import StepWait
from tests.cluster.real_node import start_node
from tests.cluster.troubles.watched_rig import WatchedRig, play
from tests.waiting import eventually

pytestmark = pytest.mark.slow


async def step_causes(rig: WatchedRig, invocation_id: str) -> list[pb.Cause]:
    with mock.patch.object(asyncio, "to_thread", mock.AsyncMock(side_effect=operator.call)):
        explanation = await explain(rig._blockages._graph(), decode_invocation_id(invocation_id))
    causes = [cause for each in explanation.invocations for cause in each.causes]
    return [each for each in causes if each.kind in (pb.Cause.STEP, pb.Cause.STEP_RETRY)]


class Rides:
    """A saga charges a rider and looks for a driver. After a minute, its deadline passes or it fails."""

    def __init__(self, shape: str) -> None:
        self.service, self.has_driver, self.is_refunded = Service("rides"), asyncio.Event(), False

        async def find_driver() -> None:
            await self.has_driver.wait()

        async def refund() -> None:
            self.is_refunded = True

        @self.service.handler
        async def dispatch(ctx: Context) -> None:
            await ctx.run(find_driver)

        @self.service.handler(deadline="1h" if shape == "failure" else "1m")
        async def ride(ctx: Context) -> None:
            try:
                async with saga(ctx) as steps:
                    steps.undo(refund)
                    if shape == "callee":
                        await ctx.call(dispatch)
                    elif shape == "commit":
                        await steps.commit(find_driver)
                    else:
                        await asyncio.wait_for(ctx.run(find_driver), 60 if shape == "failure" else None)
            except (TerminalError, TimeoutError):
                await ctx.sleep("1h")  # The attempt stays open, without any step.

        self._ride = ride

    async def start(self, rig: WatchedRig) -> str:
        await rig.deploy([self.service], take_over=False)
        return (await rig.client.send(self._ride)).id


@pytest.mark.parametrize("shape", ["own step", "callee", "failure", "commit"])
def test_a_saga_is_reported_from_30_seconds_of_waiting_until_its_step_ends(shape: str, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        rides, is_commit = Rides(shape), shape == "commit"
        ride = await rides.start(rig)
        await asyncio.sleep(88)
        assert await rig.troubles() == []
        [cause] = await step_causes(rig, ride)
        assert (cause.name, cause.step_wait) == ("find_driver", StepWait.CANCELLATION if is_commit else StepWait.UNDOS)
        await asyncio.sleep(25)
        [trouble] = await rig.troubles()
        assert (trouble.step, trouble.handler) == ("find_driver", "dispatch" if shape == "callee" else "ride")
        assert trouble.remedy == cause.remedy
        assert [(each.word, each.kind, "find_driver" in each.text) for each in rig.lines] == [
            ("WARNING", "saga_waiting", True)
        ]
        assert not rides.is_refunded
        rides.has_driver.set()
        await asyncio.sleep(20)
        assert (await rig.troubles(), rides.is_refunded) == ([], not is_commit)

    play(scenario, 0, tmp_path)


@pytest.mark.parametrize(("shape", "cancellations"), [("own step", 1), ("callee", 1), ("failure", 2)])
def test_the_advised_cancellation_leads_to_the_refund(shape: str, cancellations: int, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        rides = Rides(shape)
        await rides.start(rig)
        await asyncio.sleep(125)  # Until then, a cancellation would count as one with the deadline.
        [trouble] = await rig.troubles()
        [advised] = re.findall(r"`holdfast invocations cancel (\w+)`", trouble.remedy)
        for _ in range(cancellations):
            await rig.ask("Cancel", ingress_pb2.AttachRequest(invocation_id=advised))
            await asyncio.sleep(1)
        await asyncio.sleep(320)
        assert (await rig.troubles(), rides.is_refunded) == ([], True)

    play(scenario, 0, tmp_path)


@pytest.mark.parametrize("wait", [StepWait.RETRY, StepWait.LEFTOVER], ids=["changed", "held by a task"])
def test_why_names_the_argument_for_which_a_retry_waits(tmp_path: Path, wait: StepWait.Kind.ValueType) -> None:
    reports = Service("reports")

    async def connect() -> None:
        raise ConnectionError

    async def load(day: int, sales: list[int]) -> None:
        if wait == StepWait.RETRY:
            sales.pop()
        await asyncio.gather(asyncio.sleep(1_000, sales), connect())

    @reports.handler
    async def nightly(ctx: Context) -> None:
        await asyncio.gather(ctx.run(load, 1, [2500]), ctx.run(asyncio.sleep, 1_000))

    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([reports], take_over=False)
        run = await rig.client.send(nightly)
        await asyncio.sleep(50)
        [cause] = [each for each in await step_causes(rig, run.id) if each.step_wait]
        assert (cause.name, cause.step_wait, cause.argument) == ("load", wait, "sales")
        assert "'sales'" in cause.text
        assert pb.Trouble.SAGA_WAITING not in [each.kind for each in await rig.troubles()]

    play(scenario, 0, tmp_path)


def test_why_says_that_a_retry_waits_for_a_thread(tmp_path: Path) -> None:
    mails = Service("mails")

    async def scenario(rig: WatchedRig) -> None:
        @mails.handler
        async def greet(ctx: Context) -> None:
            await ctx.step(name="send", timeout=10)(lambda: rig.threads.sleep(60))

        await rig.deploy([mails], take_over=False)
        run = await rig.client.send(greet)
        await asyncio.sleep(5)
        assert [each.step_wait for each in await step_causes(rig, run.id)] == [StepWait.KIND_UNSPECIFIED]
        await asyncio.sleep(45)
        [cause] = await step_causes(rig, run.id)
        assert (cause.name, cause.step_wait, "timed out" in cause.text) == ("send", StepWait.TIMED_OUT, True)
        await run.result()

    play(scenario, 0, tmp_path)


class Prices:
    """An upload changes its argument and fails once, while a parallel step waits for the import."""

    def __init__(self) -> None:
        self.service, self.is_imported, self.uploads = Service("prices"), asyncio.Event(), list[int]()

        async def upload(rows: list[int]) -> None:
            self.uploads.append(rows.pop())
            if len(self.uploads) == 1:
                raise ConnectionError
            self.is_imported.set()

        async def await_import() -> None:
            await self.is_imported.wait()

        @self.service.handler
        async def publish(ctx: Context) -> None:
            await asyncio.gather(ctx.run(upload, [2500]), ctx.run(await_import))

        self._publish = publish

    async def start(self, rig: WatchedRig) -> str:
        await rig.deploy([self.service], take_over=False)
        return (await rig.client.send(self._publish)).id


@pytest.mark.parametrize("end", ["the other step ends", "restart", "cancel"])
def test_a_retry_is_a_warning_from_a_minute_of_waiting_until_the_wait_ends(end: str, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        prices = Prices()
        run = await prices.start(rig)
        await asyncio.sleep(58)
        assert await rig.troubles() == []
        for seconds in (12, 300):
            await asyncio.sleep(seconds)
            [trouble] = await rig.troubles()
            assert (trouble.kind, trouble.severity) == (pb.Trouble.RETRY_WAITING, pb.Finding.WARNING)
        assert (trouble.invocation_id, trouble.step, trouble.argument) == (run, "upload", "rows")
        assert [each.remedy for each in await step_causes(rig, run) if each.step_wait] == [trouble.remedy]
        [line] = rig.lines
        assert re.search("WARNING retry_waiting.*'upload'.*'rows'", line.text)
        if end == "cancel":
            [advised] = re.findall(r"`holdfast invocations cancel (\w+)`", trouble.remedy)
            await rig.ask("Cancel", ingress_pb2.AttachRequest(invocation_id=advised))
        elif end == "restart":
            rig.app.crash()
        else:
            prices.is_imported.set()
        await asyncio.sleep(200)
        assert (await rig.troubles(), [each.word for each in rig.lines]) == ([], ["WARNING", "RESOLVED"])
        assert prices.uploads == ([2500] if end == "cancel" else [2500, 2500])

    play(scenario, 0, tmp_path)


def test_a_token_without_payloads_sees_the_argument_of_the_longest_wait_of_all_nodes() -> None:
    reports = [
        pb.Trouble(
            kind=pb.Trouble.RETRY_WAITING, service=qualify("eu", "prices"), step=step, argument=name, since_ms=at
        )
        for step, name, at in (("load", "sales", 2), ("upload", "rows", 1))
    ]
    response = pb.ListTroublesResponse(troubles=listed(reports, mock.Mock(deployments={})))
    redact(response)
    [trouble] = response.troubles
    assert (trouble.namespace, trouble.step, trouble.argument) == ("eu", "upload", "rows")
    assert "'rows'" in trouble.summary


HANGING_WORKER = """
import time
from holdfast import Context, RetryPolicy, Service, saga, serve
rides = Service("rides")
@rides.handler
async def ride(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(print)
        await ctx.step(name="find_driver", timeout=2, retry=RetryPolicy(max_attempts=1))(time.sleep, 600)
serve([rides])
"""


def test_the_wait_for_the_thread_of_a_step_that_has_timed_out_names_that_step(tmp_path: Path) -> None:
    with ExitStack() as stack:
        node = start_node(tmp_path)
        stack.callback(node.process.kill)
        variables = {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "1"}
        worker = Process("worker", [sys.executable, "-c", HANGING_WORKER], tmp_path / "worker.log", variables)
        stack.callback(worker.kill)
        worker.start()
        eventually(lambda: "rides" in node.done("services", "list"), "the worker is registered", process=worker)
        ride = node.client().request("POST", "/rides/ride/send").json()["invocationId"]

        def waits() -> list[tuple[str, str]]:
            [explained] = node.json("invocations", "why", ride)["invocations"]
            return [(each["name"], each["step_wait"]) for each in explained["causes"]]

        eventually(lambda: waits() == [("find_driver", "undos")], "why names the step")
