"""An agent's plain functions run in step threads, which don't keep a process from exiting."""

import asyncio
import threading

import pytest

from holdfast import Context, Service, step_attempt
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine, _app


def pydantic_ai(client, tool):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    return durable(Agent(model, name="guide", tools=[tool])).run


def openai_agents(client, tool):
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, function_tool

    from holdfast.agents.openai_agents import durable

    tools = [function_tool(tool, failure_error_function=None)]
    agent = durable(Agent("guide", model=OpenAIChatCompletionsModel("scripted", client), tools=tools))
    return lambda prompt: agent.run(prompt, run_config=RunConfig(tracing_disabled=True))


def langgraph_node(client, tool):
    from langgraph.graph import START, MessagesState, StateGraph

    from holdfast.agents.langgraph import durable

    graph = StateGraph(MessagesState).add_node("node", lambda _: {"messages": [tool()]}).add_edge(START, "node")
    agent = durable(graph.compile())
    return lambda prompt: agent.ainvoke({"messages": [prompt]})


def langchain_tool_in_hooks(client, tool):
    from langchain.agents import create_agent
    from langchain.agents.middleware import wrap_tool_call
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    def hook(request, handler):
        assert is_in_step_thread()
        return handler(request)

    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    hooks = [wrap_tool_call(name=name)(hook) for name in ("outer", "inner")]
    agent = durable(create_agent(model, [tool], middleware=hooks))
    return lambda prompt: agent.ainvoke({"messages": [prompt]})


def is_in_step_thread() -> bool:
    return threading.current_thread().daemon and "step" in threading.current_thread().name


@pytest.mark.slow
@pytest.mark.parametrize("build", [pydantic_ai, openai_agents, langgraph_node, langchain_tool_in_hooks])
async def test_plain_functions_run_in_parallel_step_threads_and_know_their_attempt(build, monkeypatch):
    from openai import AsyncOpenAI

    monkeypatch.setattr(_app, "THREADS_MAX", 1)
    service, both, seen = Service("travel"), threading.Barrier(2), []

    def weather() -> str:
        """Return the weather."""
        seen.append((step_attempt(), is_in_step_thread()))
        if step_attempt() == 1:
            both.wait()
            raise ConnectionError("the server is down")
        return "sunny"

    @service.handler
    async def ask(ctx: Context) -> None:
        await run("Rome?")

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("weather", {})])) as server:
        async with AsyncOpenAI(base_url=server.url, api_key="none") as client, Engine([service]) as engine:
            run = build(client, weather)
            await asyncio.gather(engine.call(ask), engine.call(ask))
    assert sorted(seen) == [(1, True), (1, True), (2, True), (2, True)]
