"""Finishes the graph runs of earlier releases, and lets 0.6.0 finish those of this one during an upgrade."""

import asyncio

import pytest

from holdfast import Client
from holdfast.agents import AgentItem, ApprovalPending
from holdfast.agents.langgraph._leftovers import SENT_FOR_APPROVAL
from tests.agents.differential.graph_app import GRAPHS, WRAPPERS
from tests.cluster.real_node import run_cli
from tests.system.harness import site as sites
from tests.system.harness.releases import FOURTH, SEVENTH, SIXTH, environment_of


async def request_of(handle):
    async for item in handle.stream(AgentItem):
        if isinstance(item, ApprovalPending):
            return item.id
    raise AssertionError("the run has ended without asking")


@pytest.mark.slow(30)
@pytest.mark.needs("git history")
async def test_open_runs_finish_without_repeating_an_effect(tmp_path):
    ledger, earlier = tmp_path / "ledger", environment_of(FOURTH, tmp_path)
    with sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.start_node()
        app = site.start_endpoint("tests.agents.differential.graph_app", LEDGER=str(ledger), **earlier)
        async with Client(f"127.0.0.1:{site.port + 1}", timeout=120) as client, asyncio.timeout(120):
            handles = {name: await client.send_by_name("graphs", "run", name) for name in GRAPHS}
            requests = {name: await request_of(handle) for name, handle in handles.items()}
            app.kill()
            del app.environment["PYTHONPATH"]
            await asyncio.to_thread(app.start)
            for name, request in requests.items():
                await client.resolve_awakeable(request, name != "values")
            for handle in handles.values():
                await handle.result()
    expected = [f"{name}: {effect}" for name in WRAPPERS for effect in ("mail", "refund")]
    assert sorted(ledger.read_text().splitlines()) == sorted([*expected, "values: group", "values: z a released"])


@pytest.mark.slow(60)
@pytest.mark.long
@pytest.mark.needs("git history")
async def test_threads_and_conversations_change_only_when_the_upgrade_is_finished(tmp_path):
    """Each answer is the number of messages with which its run began."""

    async def restart_app(environment):
        app.kill()
        app.environment.pop("PYTHONPATH", None)
        app.environment.update(environment)
        await asyncio.to_thread(app.start)

    async def begin():
        handles = [await client.send_by_name("graphs", "run"), await client.send_by_name("chat", "say", "ask", key="k")]
        return [(handle, await request_of(handle)) for handle in handles]

    async def finish(waiting):
        for _, request in waiting:
            await client.resolve_awakeable(request, True)
        return [await handle.result() for handle, _ in waiting]

    earlier = environment_of(SIXTH, tmp_path)
    with sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.node.environment = {**site.node.environment, **earlier}
        site.start_node()
        address = f"127.0.0.1:{site.port + 1}"
        app = site.start_endpoint("tests.agents.differential.history_app", **earlier)
        async with Client(address, timeout=240) as client:
            waiting = await begin()
            site.node.kill()
            del site.node.environment["PYTHONPATH"]
            await asyncio.to_thread(site.start_node)
            await restart_app({})
            assert await finish(waiting) == ["1", "1"]
            assert await finish(await begin()) == ["1", "3"]

            waiting = await begin()
            await restart_app(earlier)
            assert await finish(waiting) == ["1", "5"]

            await restart_app({})
            done = await asyncio.to_thread(run_cli, "cluster", "finish-upgrade", "--address", address)
            assert done.code == 0, done
            assert await finish(await begin()) == ["2", "7"]
            assert await finish(await begin()) == ["2", "3"]

            await restart_app(earlier)  # A worker that was left behind reads all turns, without their revisions.
            assert await client.call_by_name("chat", "say", "hello", key="k") == "11"


@pytest.mark.slow(30)
@pytest.mark.long
@pytest.mark.needs("git history")
async def test_a_waiting_run_crosses_to_and_from_the_release_that_saved_it_only_at_its_end(tmp_path):
    async def restart_app(environment):
        app.kill()
        app.environment.pop("PYTHONPATH", None)
        app.environment.update(environment)
        await asyncio.to_thread(app.start)

    async def say(thread, text):
        return await client.send_by_name("desk", "say", {"thread": thread, "text": text})

    async def finish(thread, handle, request):
        """Return what a turn sees before the approval, and what one sees after it."""
        before = await (await say(thread, "hi")).result()
        await client.resolve_awakeable(request, True)
        await handle.result()
        return before[:-1], (await (await say(thread, "hi")).result())[:-1]

    done = ["leave", "refunded", "closed"]
    with sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.start_node()
        app = site.start_endpoint("tests.agents.differential.waiting_app", THREADS=str(tmp_path / "threads.db"))
        async with Client(f"127.0.0.1:{site.port + 1}", timeout=120) as client, asyncio.timeout(240):
            request = await request_of(handle := await say("back", "leave"))
            await restart_app(environment_of(SEVENTH, tmp_path))
            assert await finish("back", handle, request) == (["leave", "refunded", SENT_FOR_APPROVAL], [*done, "hi"])
            request = await request_of(handle := await say("forth", "leave"))
            await restart_app({})
            assert await finish("forth", handle, request) == ([], ["hi", *done])
