"""What the retry of a tool finds in its files and its closure, which no working copy restores."""

import asyncio
from dataclasses import dataclass, field
from functools import cached_property
from io import BytesIO
from queue import SimpleQueue
from threading import Barrier
from typing import Any

import pytest

from holdfast import Context, RetryPolicy, Service, step_attempt
from holdfast.agents._recording.values import warn_once
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine

pytestmark = pytest.mark.slow
RETRY = RetryPolicy(initial_interval=0.01)
UPLOADS: list[bytes] = []


@dataclass
class Deps:
    files: list[Any] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


async def with_tools(client, tools, deps, **options):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    await durable(Agent(model, name="clerk", tools=tools), tool_retry=RETRY, **options).run("Go", deps=deps)


async def pydantic_ai(client, upload, deps, **options):
    from pydantic_ai import RunContext

    def publish(run: RunContext[Deps]) -> str:
        return upload(run.deps)

    await with_tools(client, [publish], deps, **options)


async def openai_agents(client, upload, deps, **options):
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, RunContextWrapper, function_tool

    from holdfast.agents.openai_agents import durable

    def publish(run: RunContextWrapper[Deps]) -> str:
        return upload(run.context)

    agent = Agent("clerk", model=OpenAIChatCompletionsModel("scripted", client), tools=[function_tool(publish)])
    await durable(agent, tool_retry=RETRY, **options).run(
        "Go", context=deps, run_config=RunConfig(tracing_disabled=True)
    )


async def langchain(client, upload, deps, **options):
    from langchain.agents import create_agent
    from langchain.tools import ToolRuntime
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    def publish(runtime: ToolRuntime[Deps]) -> str:
        """Publish the report."""
        return upload(runtime.context)

    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    agent = durable(create_agent(model, [publish], context_schema=Deps), tool_retry=RETRY, **options)
    await agent.ainvoke({"messages": ["Go"]}, context=deps)


@pytest.mark.parametrize(("holder", "starts"), [("closure", 2), ("deps", 2), ("unchanged closure", 1)])
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_tool_uploads_the_whole_file_again(run, holder, starts):
    from openai import AsyncOpenAI

    service, started = Service("reports"), []
    UPLOADS.clear()

    @service.handler
    async def report(ctx: Context) -> None:
        started.append(1)
        file = BytesIO(b"1900")

        def upload(deps: Deps) -> str:
            source = deps.files[0][0] if deps.files else file
            UPLOADS.append(source.read() if holder in ("closure", "deps") else source.getvalue())
            if step_attempt() == 1:
                raise ConnectionError
            return "done"

        await run(client, upload, Deps([(BytesIO(b"1900"),)] if holder == "deps" else []))

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine:
            await engine.call(report)
    assert (UPLOADS, len(started)) == ([b"1900"] * 2, starts)


async def play(run, build, calls=("publish",)):
    """Run an agent whose tool ``build`` makes in the handler, and return the data that it gives with that tool.

    ``calls`` has the names of the tools that are called in each of the model's answers."""
    from openai import AsyncOpenAI

    service = Service("reports")

    @service.handler
    async def report(ctx: Context) -> Any:
        tool, data = build()
        await run(client, tool, Deps())
        return data

    def answer(request):
        if request.step < len(calls):
            return Reply(calls=[(name, {}) for name in calls[request.step].split()])
        return Reply("done")

    with ScriptedModel(answer) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine:
            return await engine.call(report)


@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retried_tool_gets_its_closure_unchanged(run, caplog):
    def build():
        items, taken = ["a", "b", "c", "d"], []

        def take(deps: Deps) -> str:
            taken.append(items.pop())
            if step_attempt() < 3:
                raise ConnectionError
            return "done"

        return take, taken

    assert await play(run, build) == ["d"]
    assert "may have changed" not in caplog.text


@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retry_keeps_what_an_earlier_tool_has_collected(run, caplog):
    def build():
        results = []

        def collect(deps: Deps) -> str:
            results.append(len(results))
            if len(results) == 2:
                raise ConnectionError
            return "done"

        return collect, results

    assert await play(run, build, calls=["publish", "publish"]) == [0, 1, 2]
    assert "'closure' may have changed" in caplog.text


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_retry_keeps_what_a_parallel_tool_collects(is_late):
    def build():
        items, results, has_failed = [1, 2], [], asyncio.Event()

        async def take() -> int:
            item = items.pop()
            if step_attempt() == 1:
                has_failed.set()
                raise ConnectionError
            return item

        async def collect() -> None:
            if is_late:
                await has_failed.wait()
                await asyncio.sleep(0.2)  # The retry is due meanwhile.
            results.append("found")

        return [collect, take], results

    assert await play(with_tools, build, calls=["collect take"]) == ["found"]


async def test_a_tool_that_needs_its_own_change_is_not_replayed_for_ever():
    def build():
        session = {"token": "expired"}

        def call(deps: Deps) -> str:
            if session["token"] == "expired":
                session["token"] = f"renewed in attempt {step_attempt()}"
                raise ConnectionError
            return "done"

        return call, session

    assert await play(pydantic_ai, build) == {"token": "renewed in attempt 4"}


async def test_a_change_to_deps_that_may_be_a_failed_tools_stays_with_a_warning(caplog):
    together = Barrier(2, timeout=30)
    warn_once.cache_clear()

    def note(deps: Deps) -> str:
        if step_attempt() == 1:
            is_failing = together.wait() == 0
            deps.notes.append("noted")
            together.wait()
            if is_failing:
                raise ConnectionError
        return "done"

    await play(pydantic_ai, lambda: (note, None), calls=["publish publish"])
    assert "a change to `deps` stays" in caplog.text


async def test_a_closure_that_outlives_the_handler_is_left_alone(caplog):
    def build():
        failures = []

        def publish() -> str:
            if len(failures) < 5:
                failures.append(step_attempt())
                raise ConnectionError
            return "done"

        return [publish], failures

    kept = SimpleQueue()  # No search finds what is in it.
    kept.put(build())

    def fetch():
        kept.put(found := kept.get())
        return found

    assert await play(with_tools, fetch) == [1, 2, 3, 4, 5]
    assert "may have changed" not in caplog.text


def agent_with(client, **options):
    from agents import Agent, OpenAIChatCompletionsModel

    return Agent("clerk", model=OpenAIChatCompletionsModel("scripted", client), **options)


async def run_openai(agent):
    from agents import RunConfig

    from holdfast.agents.openai_agents import durable

    await durable(agent, tool_retry=RETRY, model_retry=RETRY).run("Go", run_config=RunConfig(tracing_disabled=True))


async def guardrail(client, take, deps):
    from agents import GuardrailFunctionOutput, input_guardrail

    @input_guardrail
    def check(run, agent, text):
        return GuardrailFunctionOutput(take(deps), tripwire_triggered=False)

    await run_openai(agent_with(client, input_guardrails=[check]))


async def on_handoff(client, take, deps):
    from agents import handoff

    onward = handoff(agent_with(client), tool_name_override="publish", on_handoff=lambda run: take(deps))
    await run_openai(agent_with(client, handoffs=[onward]))


async def output_validator(client, take, deps):
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    from holdfast.agents.pydantic_ai import durable

    agent = Agent(TestModel(), name="clerk")
    agent.output_validator(lambda output: take(deps))
    await durable(agent, tool_retry=RETRY).run("Go")


async def graph_node(client, take, deps):
    from langgraph.graph import START, MessagesState, StateGraph

    from holdfast.agents.langgraph import durable

    graph = StateGraph(MessagesState).add_node("take", lambda state: {"messages": [take(deps)]})
    await durable(graph.add_edge(START, "take").compile(), model_retry=RETRY).ainvoke({"messages": []})


async def graph_task(client, take, deps):
    from langgraph.func import entrypoint, task

    from holdfast.agents.langgraph import durable

    @task
    async def fetch() -> str:
        return take(deps)

    @entrypoint()
    async def flow(_: int) -> str:
        return await fetch()

    await durable(flow, model_retry=RETRY).ainvoke(1)


@pytest.mark.parametrize("run", [guardrail, on_handoff, output_validator, graph_node, graph_task])
async def test_a_retried_hook_or_node_gets_its_closure_unchanged(run, caplog):
    def build():
        items, taken = ["a", "b", "c", "d"], []

        def take(deps: Deps) -> str:
            taken.append(items.pop())
            if step_attempt() == 1:
                raise ConnectionError
            return "done"

        return take, taken

    assert await play(run, build, calls=["publish"] * (run is on_handoff)) == ["d"]
    assert "may have changed" not in caplog.text


@pytest.mark.parametrize("rows", [1, 100_000], ids=["compared", "too large"])
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retried_tool_gets_a_table_in_deps_unchanged(run, rows, caplog):
    import pandas as pd

    def scale(deps: Deps) -> str:
        deps.files[0]["cents"] //= 10
        UPLOADS.append(b"%d" % deps.files[0]["cents"][0])
        if step_attempt() == 1:
            raise ConnectionError
        return "done"

    async def with_table(client, tool, _):
        await run(client, tool, Deps([pd.DataFrame({"cents": [2500] * rows})]))

    UPLOADS.clear()
    await play(with_table, lambda: (scale, None))
    assert UPLOADS == [b"250"] * 2
    assert "may have changed" not in caplog.text


async def test_a_parallel_tool_does_not_hide_a_change_of_an_array_in_deps():
    import numpy as np
    from pydantic_ai import RunContext

    async def run(client, *_):
        has_failed, notes = asyncio.Event(), []

        async def scale(run: RunContext[Deps]) -> None:
            run.deps.files[0][0] //= 10
            UPLOADS.append(b"%d" % run.deps.files[0][0])
            if step_attempt() == 1:
                has_failed.set()
                raise ConnectionError

        async def mail() -> None:
            notes.append("mailing")
            await has_failed.wait()

        await with_tools(client, [mail, scale], Deps([np.array([2500])]))

    UPLOADS.clear()
    await play(run, lambda: (None, None), calls=["mail scale"])
    assert UPLOADS == [b"250"] * 2


async def test_a_node_that_only_uses_the_model_in_its_closure_is_retried_without_a_warning(caplog):
    from langchain_openai import ChatOpenAI
    from langgraph.graph import START, MessagesState, StateGraph

    from holdfast.agents.langgraph import durable

    async def run(client, *_):
        model = ChatOpenAI(model="scripted", api_key="none", base_url=str(client.base_url))

        async def ask(state):
            answer = await model.ainvoke("Go")
            if step_attempt() == 1:
                raise ConnectionError
            return {"messages": [answer]}

        graph = StateGraph(MessagesState).add_sequence([("first", ask), ("second", ask)]).add_edge(START, "first")
        await durable(graph.compile(), model_retry=RETRY).ainvoke({"messages": []})

    await play(run, lambda: (None, None), calls=[])
    assert "may have changed" not in caplog.text


@pytest.mark.parametrize("cache", ["cached property", "private dict"])
async def test_a_cache_that_an_earlier_tool_has_filled_does_not_prevent_a_replay(cache):
    class Rates:
        def __init__(self) -> None:
            self._known = {}

        @cached_property
        def euro(self) -> int:
            return 1

        def dollar(self) -> int:
            return self._known.setdefault("USD", 2)

    def build():
        rates, items, taken = Rates(), ["a", "b"], []

        def quote() -> int:
            return rates.euro if cache == "cached property" else rates.dollar()

        def take() -> None:
            taken.append(items.pop())
            if step_attempt() == 1:
                raise ConnectionError

        return [quote, take], taken

    assert await play(with_tools, build, calls=["quote", "take"]) == ["b"]
