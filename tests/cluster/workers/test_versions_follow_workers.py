"""On a real node, versions take over, are ramped, are removed and return without an operator."""

import asyncio
from collections import Counter
from datetime import UTC, datetime
from zlib import crc32

import pytest

from holdfast import Client, Context, Endpoint, ObjectContext, RetryPolicy, Service, VirtualObject
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, labelled, listed, soon, worker
from tests.shared_nodes import shared
from tests.waiting import until

pytestmark = pytest.mark.discards_work


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = "--set", "workers.grace=1s", "--set", "workers.remove_after=2s", "--set", "node.partitions=1"
    started = start_node(tmp_path_factory.mktemp("following"), *settings)
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


def versions(node):
    return {each["version"]: each for each in node.json("workers", "list")["versions"]}


async def reaches(node, version, state):
    await soon(lambda: versions(node).get(version, {}).get("state") == state, f"{version} is {state or 'removed'}")


async def who(node, service):
    async with Client(node.address) as client, asyncio.timeout(60):
        return await client.call_by_name(service, "who")


async def test_a_call_for_a_dead_canary_goes_to_the_old_version_and_so_do_the_schedules(node):
    async with worker(node, "canary-1", labelled("canary", "old", every="1h")):
        async with worker(node, "canary-2", labelled("canary", "new", every="2h")):
            await reaches(node, "canary-2", "in use")
            assert await who(node, "canary") == "new"
        assert await who(node, "canary") == "old"
        await soon(lambda: "every 1h" in node.done("schedules", "describe", "canary/who"), "the old schedule is back")
        await reaches(node, "canary-2", None)
        async with worker(node, "canary-2", labelled("canary", "new", every="2h")):
            await reaches(node, "canary-2", "in use")
            assert await who(node, "canary") == "new"


async def test_a_removed_version_returns_behind_the_newer_one_and_takes_over_when_that_stops(node):
    async with worker(node, "revert-1", labelled("revert", "old")):
        pass
    async with worker(node, "revert-2", labelled("revert", "new")) as newer:
        await reaches(node, "revert-1", None)
        async with worker(node, "revert-1", labelled("revert", "old")):
            await reaches(node, "revert-1", "standby")
            assert await who(node, "revert") == "new"
            await newer.stop()
            assert await who(node, "revert") == "old"


async def test_a_version_stays_while_an_invocation_needs_it(node):
    async with (
        worker(node, "need-1", labelled("need", "old"), labelled("needed", "old")),
        Client(node.address) as client,
    ):
        delayed = await client.options(delay="1h").send_by_name("needed", "who")
    async with worker(node, "need-2", labelled("need", "later")):
        pass
    async with worker(node, "need-3", labelled("need", "new")):
        await reaches(node, "need-2", None)
        assert versions(node)["need-1"]["state"] == "vacant"
        await command(node, "invocations", "kill", delayed.id)
        await reaches(node, "need-1", None)


async def test_a_rollback_to_a_version_that_loses_its_workers_does_not_stop_the_work(node):
    async with worker(node, "hold-1", labelled("hold", "old")) as old, worker(node, "hold-2", labelled("hold", "new")):
        await command(node, "workers", "rollback", "hold-1")
        assert "in use (rollback)" in await command(node, "workers", "list")
        assert await who(node, "hold") == "old"
        await old.stop()
        assert await who(node, "hold") == "new"
        async with worker(node, "hold-1", labelled("hold", "old")):
            assert await who(node, "hold") == "old"


async def test_the_previous_version_takes_what_the_newest_has_no_room_for_unless_the_key_has_state(node):
    def stock(label):
        shelf = VirtualObject("overflow")

        @shelf.handler
        async def note(ctx: ObjectContext) -> None:
            if ctx.key == "list":
                ctx.state_list("notes", str).append(label)
            else:
                ctx.set("note", label)

        @shelf.handler
        async def who(ctx: ObjectContext) -> str:
            if label == "new":
                begun.set()
                await ctx.run(release.wait)
            return label

        return shelf

    begun, release = asyncio.Event(), asyncio.Event()
    async with (
        worker(node, "overflow-1", stock("old")),
        worker(node, "overflow-2", stock("new"), concurrency=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        for key in ("value", "list"):
            await client.call_by_name("overflow", "note", key=key)
        running = await client.send_by_name("overflow", "who", key="first")
        await begun.wait()
        written = [await client.send_by_name("overflow", "who", key=key) for key in ("value", "list")]
        answers = await asyncio.gather(*(client.call_by_name("overflow", "who", key=key) for key in "abc"))
        release.set()
        assert (answers, [await each.result() for each in (running, *written)]) == (["old"] * 3, ["new"] * 3)


async def test_the_previous_version_works_while_the_steps_of_the_newest_fail(node):
    def paying(label):
        service = Service("failing", retry=RetryPolicy(initial_interval="1m"))

        async def charge(number: int) -> str:
            if label == "new":
                raise ConnectionError("no secret")
            return label

        @service.handler
        async def pay(ctx: Context, number: int) -> str:
            return await ctx.run(charge, number)

        return service

    def backing_off():
        return node.json("invocations", "list", "--service", "failing", "--status", "backing_off")["invocations"]

    async with (
        worker(node, "failing-1", paying("old")),
        worker(node, "failing-2", paying("new")),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        for number in range(3):
            await client.send_by_name("failing", "pay", number)
        await soon(lambda: len(backing_off()) == 3, "three fail")
        await client.send_by_name("failing", "pay", 3)  # On a slow machine, this one is the next trial.
        assert await client.call_by_name("failing", "pay", 4) == "old"


def keyed(label):
    cart = VirtualObject("ramp")

    @cart.handler
    async def who(ctx: ObjectContext) -> str:
        return label

    return cart


async def test_a_ramp_is_set_by_workers_and_by_an_operator_whose_choice_wins(node, monkeypatch):
    async def answers():
        async with Client(node.address) as client:
            return await asyncio.gather(*(client.call_by_name("ramp", "who", key=str(key)) for key in range(100)))

    async with worker(node, "ramp-1", keyed("old")), worker(node, "ramp-2", keyed("new"), ramp=10):
        await reaches(node, "ramp-2", "ramp")
        first = await answers()
        assert 3 <= Counter(first)["new"] <= 20
        assert await answers() == first
        assert "worker://ramp-2" not in await command(node, "deployments", "list", "--drained")
        monkeypatch.setenv("HOLDFAST_RAMP", " 50% ")
        async with worker(node, "ramp-2", keyed("new"), ramp=5):
            assert 35 <= Counter(await answers())["new"] <= 65
        monkeypatch.delenv("HOLDFAST_RAMP")
        await command(node, "workers", "ramp", "ramp-2", "10%")
        async with worker(node, "ramp-2", keyed("new")):
            assert await answers() == first
        query = "select version, state, share from versions where version like 'ramp-%' order by 1"
        assert (await command(node, "sql", query)).split()[-7:] == ["ramp-1", "in", "use", "90", "ramp-2", "ramp", "10"]
        await command(node, "workers", "promote", "ramp-2")
        assert set(await answers()) == {"new"}


async def test_a_full_canary_holds_up_only_its_share_and_gets_no_call_that_has_left_it(node):
    def keys(low, high):
        return [key for key in map(str, range(100)) if low <= crc32(key.encode()) % 100 < high]

    def busy(label):
        cart = VirtualObject("full")

        async def work() -> str:
            if label == "new":
                begun.set()
                await release.wait()
            return label

        @cart.handler
        async def who(ctx: ObjectContext) -> str:
            return await ctx.run(work)

        return cart

    def queued():
        return sum(each["length"] for each in node.json("workers", "list")["queues"] if each["service"] == "full")

    begun, release = asyncio.Event(), asyncio.Event()
    async with (
        worker(node, "full-1", busy("old")),
        worker(node, "full-2", busy("new"), ramp=50, concurrency=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        await reaches(node, "full-2", "ramp")
        running = await client.send_by_name("full", "who", key=keys(0, 25)[0])
        await begun.wait()
        killed = await client.send_by_name("full", "who", key=keys(0, 25)[1])
        leaving = await client.send_by_name("full", "who", key=keys(25, 50)[0])
        await soon(lambda: queued() == 2, "two calls wait for the canary")
        assert await client.call_by_name("full", "who", key=keys(50, 100)[0]) == "old"
        await command(node, "invocations", "kill", killed.id)  # It stays first in its lane until that advances.
        await command(node, "workers", "ramp", "full-2", "25")
        release.set()
        assert (await running.result(), await leaving.result()) == ("new", "old")


async def test_replicas_that_compute_the_time_at_their_start_are_one_version_and_other_differences_are_named(
    node, caplog
):
    def replica(**options):
        service, now = Service("replica", **options), datetime.now(UTC)

        @service.handler
        async def tick(ctx: Context, since: datetime) -> None: ...

        service.schedule(tick, every="1h", start=now, input=now)
        return Endpoint([service], connect=node.address)

    first = replica()
    async with first.running():
        await soon(lambda: listed(node, first.version), "the first replica")
        await soon(lambda: not versions(node)[first.version]["vacant_since_ms"], "its version counts as served")
        async with replica().running():
            await soon(lambda: len(listed(node, first.version)) == 2, "both replicas")
        assert "same source files" not in caplog.text
        async with replica(limit=3).running():
            await until(lambda: f"version {first.version} has the same source files, but replica has" in caplog.text)


async def test_status_does_not_count_calls_that_wait_for_a_full_worker_as_running(node):
    service, release = Service("counted"), asyncio.Event()

    @service.handler
    async def job(ctx: Context) -> None:
        await ctx.run(release.wait)

    def running():
        return sum(each["running_invocations"] for each in node.cli("status", "--json").json["partitions"])

    async with worker(node, "counted-1", service, concurrency=2), Client(node.address) as client:
        jobs = [await client.send(job) for _ in range(8)]
        try:
            await soon(lambda: running() == 2, "two run")
        finally:
            release.set()
        await asyncio.gather(*(each.result() for each in jobs))
