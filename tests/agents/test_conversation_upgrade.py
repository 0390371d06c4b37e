"""Finishes the turns and the runs that the node and the SDK of an earlier release have left open, in each framework."""

import asyncio

import pytest

from holdfast import Client
from holdfast.agents import ApprovalPending
from holdfast.agents.scripted import Reply, ScriptedModel
from tests.agents.test_conversation_adapters import last_request, read_until
from tests.agents.travel.app import FRAMEWORKS
from tests.system.harness import site as sites
from tests.system.harness.releases import FIFTH, SIXTH, environment_of


def script(request):
    if request.prompt == "book" and request.step < 2:
        return Reply(calls=[(("weather", "book")[request.step], {"city": "Rome"})])
    return Reply(f"re {request.prompt}")


@pytest.mark.slow(40)
@pytest.mark.needs("git history")
@pytest.mark.parametrize("release", [pytest.param(FIFTH, marks=pytest.mark.long), SIXTH])
async def test_open_turns_and_runs_finish_and_the_chat_goes_on_with_a_picture(release, tmp_path):
    earlier = environment_of(release, tmp_path)
    with ScriptedModel(script) as model, sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.node.environment = {**site.node.environment, **earlier}
        site.start_node()
        address = f"127.0.0.1:{site.port + 1}"
        app = site.start_endpoint(
            "tests.agents.travel.chats", TRAVEL_DIRECTORY=str(tmp_path), MODEL_URL=model.url, **earlier
        )
        async with Client(address, timeout=240) as client, asyncio.timeout(480):
            waiting, queued = [], []
            for name in FRAMEWORKS:
                await client.call_by_name(name, "say", "hello", key="ada")
                waiting.append(await client.send_by_name(name, "say", "book", key="ada"))
                waiting.append(await client.send_by_name("runs", "ask", {"framework": name, "prompt": "book"}))
                queued.append(await client.send_by_name(name, "say", "thanks", key="ada"))
            approvals = [await read_until(handle, ApprovalPending) for handle in waiting]

            for process in (app, site.node):
                process.kill()
                del process.environment["PYTHONPATH"]
            app.start()
            await asyncio.to_thread(site.start_node)

            for approval in approvals:
                await client.resolve_awakeable(approval.id, True)
            assert [await handle.result() for handle in waiting + queued] == ["re book"] * 6 + ["re thanks"] * 3
            for name in FRAMEWORKS:
                await client.call_by_name(name, "say", ["look", {"data": "/9j/", "name": "a.jpg"}], key="ada")
                *said, parts = [content for role, content in last_request(model) if role == "user"]
                assert (said, parts[2]["type"]) == (["hello", "book", "thanks"], "image_url")
                page = await client.call_by_name(name, "messages", {}, key="ada")
                assert [turn["message"] for turn in page["turns"]] == [*said, "look\n[a.jpg]"]
    assert sorted((tmp_path / "ledger").read_text().splitlines()) == ["book Rome"] * 6 + ["weather Rome"] * 6
    assert len(model.requests) == 9 * len(FRAMEWORKS)
