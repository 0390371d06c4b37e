"""Workers of a real node: their versions, draining, and invocations that are left without a worker."""

import asyncio
import json
import logging
import os
import re
import shlex
from dataclasses import make_dataclass

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Context, Endpoint, Event, IngressError, RetryPolicy, Service, VirtualObject
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import call, command, labelled, listed, refusal, soon, worker
from tests.shared_nodes import shared
from tests.waiting import until

pytestmark = pytest.mark.discards_work

ONE_ATTEMPT = {
    "retry": RetryPolicy(max_attempts=1, initial_interval="1h", max_interval="1h"),
    "on_max_attempts": "kill",
}
"""With these options, a counted failure kills the invocation, and only an event ends a back-off in time."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    started = start_node(tmp_path_factory.mktemp("workers"), "--set", "workers.grace=1h")  # No version takes over.
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


async def start_waiting(node, service):
    """Start the service's `wait` handler, and return the invocation's id once its first step is stored."""
    sent = await asyncio.to_thread(node.json, "send", f"{service}/wait")
    await soon(lambda: "Run of" in node.done("invocations", "describe", sent["invocation_id"]), "the first step")
    return sent["invocation_id"]


async def finish(node, invocation_id):
    async with Client(node.address) as client:
        await client.signal(invocation_id, "go", "")
        return await client.attach(invocation_id)


def troubles_of(node, version):
    return [each for each in node.cli("status", "--json").json["troubles"] if each["address"] == f"worker://{version}"]


async def test_workers_of_one_version_share_the_work(node):
    async with worker(node, "share", labelled("share", "a")), worker(node, "share", labelled("share", "b")):
        assert {await call(node, "share/who") for _ in range(4)} == {"a", "b"}
        assert re.search(r"share +dp_\w+ .* 2 +share 1", await command(node, "workers", "list"))


async def test_a_new_version_takes_new_invocations_while_the_old_one_finishes_its_own(node):
    async with worker(node, "roll-1", labelled("roll", "old")):
        waiting = await start_waiting(node, "roll")
        async with worker(node, "roll-2", labelled("roll", "new")):
            assert await call(node, "roll/who") == "new"
            assert await finish(node, waiting) == ["old", "old"]


async def test_a_restarted_old_worker_becomes_the_latest_only_by_a_rollback(node, caplog):
    async with worker(node, "back-1", labelled("back", "old")):
        pass
    async with worker(node, "back-2", labelled("back", "new")), worker(node, "back-1", labelled("back", "old")):
        assert "holdfast workers rollback back-1" in caplog.text
        for action in (("rollback", "back-1"), ("promote", "back-1"), ("ramp", "back-1", "100")):
            await command(node, "workers", *action, "--dry-run")
            assert await call(node, "back/who") == "new"
        await command(node, "workers", "rollback", "back-1")
        async with worker(node, "back-2", labelled("back", "new")):
            assert await call(node, "back/who") == "old"
        assert (await command(node, "workers", "rollback", "back-1")).startswith("unchanged")
    assert node.cli("workers", "rollback", "back-0").code == 3


async def test_a_removed_version_is_refused_until_it_is_admitted_again(node):
    old = labelled("removed", "old")
    async with worker(node, "removed-1", old) as first, worker(node, "removed-2", labelled("removed", "new")):
        versions = (await asyncio.to_thread(node.json, "workers", "list"))["versions"]
        deployment = next(each["deployment"]["id"] for each in versions if each["version"] == "removed-1")
        assert node.cli("deployments", "move", deployment, "127.0.0.1:1").code == 1
        await command(node, "deployments", "remove", deployment)
        async with asyncio.timeout(60):
            assert "was removed" in str(await first.wait_refused())
        assert "holdfast workers rollback removed-1" in await refusal(node, "removed-1", old)
        assert await call(node, "removed/who") == "new"
        await command(node, "workers", "rollback", "removed-1")
        async with worker(node, "removed-1", old):
            assert await call(node, "removed/who") == "old"


async def test_a_worker_that_claims_a_version_with_other_services_is_refused(node):
    scheduled = labelled("claim", "b", every="1h")
    retyped = VirtualObject("claim")

    @retyped.handler
    async def who(ctx) -> None: ...

    async with worker(node, "claim", labelled("claim", "a")):
        assert "lacks claim; this worker adds other" in await refusal(node, "claim", labelled("other", "b"))
        assert "other limits" in await refusal(node, "claim", labelled("claim", "b", limit=3))
        assert "other schedules" in await refusal(node, "claim", scheduled)
        assert "state unreachable" in await refusal(node, "claim-2", retyped)
        assert await call(node, "claim/who") == "a"


async def test_defaults_that_differ_between_processes_do_not_change_the_version(node):
    def typed(kind, default):
        service, order = Service("typed"), make_dataclass("Order", [("default", kind, default)])

        async def place(ctx, order): ...

        place.__annotations__ = {"order": order, "return": None}
        service.handler(place)
        return service

    services = typed(float, 1.5), typed(float, 2.5), typed(str, "")
    first, same, other = (Endpoint([each], connect=node.address).version for each in services)
    assert first == same != other
    async with worker(node, first, services[0]), worker(node, first, services[1]):
        assert "other types" in await refusal(node, first, services[2])


async def test_a_version_that_renames_a_service_logs_the_command_that_retires_it(node, caplog):
    caplog.set_level(logging.INFO, "holdfast")
    async with worker(node, "drop-1", labelled("stays", "old"), labelled("dropped", "old")):
        pass
    async with worker(node, "drop-2", labelled("stays", "new"), labelled("renamed", "new")):
        (remove,) = re.findall(r"lacks dropped,.*`holdfast (.*)`", caplog.text)
        await command(node, *shlex.split(remove), "--yes")
        assert await call(node, "stays/who") == "new"
        assert "drop-1" not in await command(node, "workers", "list")


class Salted:
    """A codec that encodes the same data differently each time."""

    def encode(self, data):
        return os.urandom(8) + data

    def decode(self, data):
        return data[8:]


async def test_a_version_needs_a_codec_while_its_latest_worker_has_one(node):
    service = Service("coded")

    @service.handler
    async def echo(ctx: Context, text: str) -> str:
        return text

    async with Client(node.address) as client:
        async with worker(node, "coded", service):
            assert await client.call(echo, "it") == "it"
        async with worker(node, "coded", service, codec=Salted()):
            with pytest.raises(IngressError, match="has a codec"):
                await client.call(echo, "it")
            assert await call(node, "coded/echo", '"it"') == "it"
        async with worker(node, "coded", service):
            assert await client.call(echo, "it") == "it"


async def test_beside_a_plain_app_an_event_needs_a_codec_only_if_a_service_with_one_gets_it(node):
    service, paid = Service("coded-subscriber"), Event("coded-paid", str)

    @service.handler(on=paid)
    async def ship(ctx: Context, card: str) -> None: ...

    plain, noted, awaited = Service("plain-app"), Event("plain-noted", str), Event("awaited", str)
    is_waiting = {"coded": asyncio.Event(), "plain": asyncio.Event()}

    async def listen(ctx: Context, key: str) -> str:
        first, second = ctx.wait_for(awaited[key]), ctx.wait_for(awaited[key])
        await ctx.publish(awaited[key], "own")  # It reaches the topic after both waits.
        await first
        is_waiting[key].set()
        return await second

    service.handler(listen)
    plain.handler(listen)

    @plain.handler(on=noted)
    async def note(ctx: Context, text: str) -> None: ...

    async with (
        worker(node, "plain-app", plain),
        worker(node, "coded-subscriber", service, codec=Salted()),
        Client(node.address) as client,
    ):
        await client.publish(noted["a"], "4111")
        await client.publish(awaited["early"], "4111")
        coded_run = await asyncio.to_thread(node.json, "send", "coded-subscriber/listen", '"coded"')
        plain_run = await client.send_by_name("plain-app", "listen", "plain")
        await asyncio.gather(*(each.wait() for each in is_waiting.values()))
        for event in (paid["a"], awaited["coded"]):
            with pytest.raises(IngressError, match="has a codec"):
                await client.publish(event, "4111")
        await client.publish(awaited["plain"], "4111")
        assert await plain_run.result() == "4111"
        async with Client(node.address, codec=Salted()) as coded:
            await coded.publish(awaited["coded"], "4242")
            assert await coded.attach(coded_run["invocation_id"]) == "4242"


async def test_a_schedule_in_code_runs_and_its_encoded_input_is_compared(node):
    inputs = []

    def ticking(input):
        service = Service("ticking")

        @service.handler
        async def tick(ctx: Context, shares: dict[str, int]) -> None:
            inputs.append(list(shares))

        service.schedule(tick, every="1s", input=input)
        return service

    async with (
        worker(node, "ticking", ticking({"us": 1, "eu": 2}), codec=Salted()),
        worker(node, "ticking", ticking({"eu": 2, "us": 1}), codec=Salted()),
    ):
        await until(lambda: inputs)
        assert inputs[0] == ["us", "eu"]
        assert "another input" in await refusal(node, "ticking", ticking({"us": 2}), codec=Salted())
        await command(node, "schedules", "pause", "ticking/tick")


async def test_a_limit_in_code_applies_to_all_workers_together(node):
    running, most = [], []

    def limited():
        service = Service("limited")

        async def step() -> None:
            running.append(None)
            most.append(len(running))
            await asyncio.sleep(0.01)
            running.pop()

        @service.handler(limit=1)
        async def work(ctx: Context) -> None:
            await ctx.run(step)

        return service

    async with worker(node, "limited", limited()), worker(node, "limited", limited()), Client(node.address) as client:
        await asyncio.gather(*(client.call_by_name("limited", "work") for _ in range(6)))
    assert most == [1] * 6


@pytest.mark.slow(35)
async def test_status_shows_pinned_invocations_without_a_worker_and_advises_no_move(node):
    async with worker(node, "left-1", labelled("left", "old", pinned=True, **ONE_ATTEMPT)):
        suspended, woken = await start_waiting(node, "left"), await start_waiting(node, "left")
    async with worker(node, "left-2", labelled("left", "new", **ONE_ATTEMPT)):
        finishing = asyncio.create_task(finish(node, woken))
        await soon(lambda: [each for each in troubles_of(node, "left-1") if each["nodes"]], "a failed attempt")
        shown = r"version left-1 has no worker.*; 2 invocations wait.*\n(.*)"
        remedy = (await soon(lambda: re.search(shown, node.cli("status").out), "both invocations are shown"))[1]
        assert "`holdfast" not in remedy
        await command(node, "invocations", "resume", suspended, woken, "--on", "latest")
        assert await finishing == await finish(node, suspended) == ["old", "new"]
        await soon(lambda: not troubles_of(node, "left-1"), "the trouble ends")


async def test_invocations_without_a_worker_move_to_a_version_with_the_same_journal_shape(node):
    def shaped(label, shape):
        return labelled("shape", label, metadata={"holdfast.journal_shape": shape}, **ONE_ATTEMPT)

    async with worker(node, "shape-1", shaped("old", "a")):
        waiting = await start_waiting(node, "shape")
    async with worker(node, "shape-2", shaped("other", "b")):
        finishing = asyncio.create_task(finish(node, waiting))
        await soon(lambda: waiting in node.done("invocations", "list", "--status", "backing_off"), "a failed attempt")
        async with worker(node, "shape-3", shaped("new", "a")), asyncio.timeout(60):
            assert await finishing == ["old", "new"]


async def test_a_call_waits_for_a_worker_without_using_up_retries_and_goes_to_the_next_version(node):
    async with worker(node, "gap-1", labelled("gap", "old", **ONE_ATTEMPT)):
        pass
    async with Client(node.address) as client:
        sent = await client.send_by_name("gap", "who")
        await soon(lambda: [each for each in troubles_of(node, "gap-1") if each["invocations"]], "the call waits")
        async with worker(node, "gap-2", labelled("gap", "new", **ONE_ATTEMPT)), asyncio.timeout(60):
            assert await sent.result() == "new"


async def test_a_draining_worker_finishes_its_step_and_gets_no_new_attempts(node):
    started, release = asyncio.Event(), asyncio.Event()

    def draining(label):
        service = labelled("drain", label, **ONE_ATTEMPT)

        async def step() -> str:
            started.set()
            await release.wait()
            return label

        @service.handler
        async def slow(ctx: Context) -> str:
            return await ctx.run(step)

        return service

    async with worker(node, "drain", draining("a"), shutdown_deadline=120) as first, Client(node.address) as client:
        sent = await client.send_by_name("drain", "slow")
        await started.wait()
        async with worker(node, "drain", draining("b")):
            calls = asyncio.gather(*(client.call_by_name("drain", "who") for _ in range(200)))
            stopping = asyncio.create_task(first.stop())
            await calls  # A refused attempt would kill its invocation.
            await soon(lambda: any(each["draining"] for each in listed(node, "drain")), "the worker is draining")
            assert {await client.call_by_name("drain", "who") for _ in range(4)} == {"b"}
            assert not stopping.done()
            release.set()
            await stopping
            assert await sent.result() == "a"


@pytest.mark.slow
@pytest.mark.long
async def test_a_worker_outlives_a_restart_of_its_node_which_remembers_the_latest_version(tmp_path):
    ports = ("--port-base", str(free_ports(PORTS_PER_NODE)))
    node = await asyncio.to_thread(start_node, tmp_path, *ports)
    try:
        async with worker(node, "1", labelled("restart", "old", **ONE_ATTEMPT)):
            waiting = await start_waiting(node, "restart")
            async with worker(node, "2", labelled("restart", "new")):
                await asyncio.to_thread(node.process.stop)
                node = await asyncio.to_thread(start_node, tmp_path, *ports)
                async with Endpoint(
                    [labelled("restart", "old", **ONE_ATTEMPT)], connect=node.address, version="1"
                ).running():
                    await soon(lambda: len(listed(node, "1")) == 2, "both old workers are connected")
                    await soon(lambda: listed(node, "2"), "the new worker is back, so that no call falls back")
                    assert await call(node, "restart/who") == "new"
                    assert await finish(node, waiting) == ["old", "old"]
    finally:
        node.process.kill()
    assert "Traceback" not in node.process.log.read_text()


async def test_the_settings_show_one_attempt_until_somebody_asks_for_retries(node):
    jobs = Service("shown-jobs")

    @jobs.task
    def plain() -> None: ...

    @jobs.task(retry=RetryPolicy(initial_interval="1s"))
    def retried() -> None: ...

    async def attempts(*settings: str) -> dict[str, str]:
        shown = json.loads(await command(node, "services", "configure", "--json", jobs.name, *settings))
        return {each["handler"]: each["value"] for each in shown["effective"] if each["name"] == "retry_max_attempts"}

    async with worker(node, "shown", jobs):
        assert await attempts() == {"plain": "1", "retried": "70"}
        assert await attempts("retry_max_attempts=70") == {"plain": "70", "retried": "70"}
        assert await attempts("retry_max_attempts=") == {"plain": "1", "retried": "70"}
