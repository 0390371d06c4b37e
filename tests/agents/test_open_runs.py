"""Finishes the runs that an earlier SDK has left open in each framework, at an approval and within an answer."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from holdfast import Client
from holdfast.agents import AgentItem, ApprovalPending, Text
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from tests.agents.runs import calling
from tests.agents.test_kills import Reader
from tests.agents.travel.app import FRAMEWORKS
from tests.system.harness import site as sites
from tests.system.harness.releases import FIFTH, SIXTH, environment_of

TOOLS = ("weather", "book")


@pytest.mark.slow(40)
@pytest.mark.needs("git history")
@pytest.mark.parametrize("release", [pytest.param(FIFTH, marks=pytest.mark.long), SIXTH])
async def test_open_runs_finish_without_repeating_what_has_finished(release, tmp_path):
    def script(request):
        if request.step < len(TOOLS):
            return calling((TOOLS[request.step], request.prompt))
        return Reply("It is booked.") if hold.released.is_set() else Reply("A lost answer.", hold=hold)

    async def approve(reader):
        await client.resolve_awakeable(reader.of(ApprovalPending)[0].id, True)

    hold, earlier, readers = Hold(after_words=2), environment_of(release, tmp_path), {}
    waiting, answering = ([f"{name} {place}" for name in FRAMEWORKS] for place in ("waits", "answers"))
    with ScriptedModel(script) as model, sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.start_node()
        app = site.start_endpoint(
            "tests.agents.travel.all_frameworks", TRAVEL_DIRECTORY=str(tmp_path), MODEL_URL=model.url, **earlier
        )
        async with Client(f"127.0.0.1:{site.port + 1}", timeout=240) as client:
            handles = {prompt: await client.send_by_name("travel", "ask", prompt) for prompt in waiting + answering}
            for prompt, handle in handles.items():
                reader = readers[prompt] = Reader(handle.stream(AgentItem))
                await reader.read(until=partial(reader.of, ApprovalPending))
            for prompt in answering:
                await approve(readers[prompt])
                await readers[prompt].read(until=partial(readers[prompt].of, Text))
            app.kill()
            hold.released.set()
            del app.environment["PYTHONPATH"]
            await asyncio.to_thread(app.start)
            for prompt in waiting:
                await approve(readers[prompt])
            for prompt, reader in readers.items():
                await reader.read()
                assert (
                    await handles[prompt].result() == "".join(item.text for item in reader.of(Text)) == "It is booked."
                )
    effects = (tmp_path / "ledger").read_text().splitlines()
    assert sorted(effects) == sorted(f"{tool} {prompt}" for tool in TOOLS for prompt in handles)
    assert Counter(request.prompt for request in model.requests) == dict.fromkeys(waiting, 3) | dict.fromkeys(
        answering, 4
    )
