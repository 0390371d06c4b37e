"""An agent's plain functions run in step threads, which don't keep a process from exiting."""

import asyncio
import subprocess
import sys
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
    """Return whether this is a step thread, and the exit would wait for a thread that it starts."""
    return "step" in threading.current_thread().name and not threading.Thread().daemon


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


HUNG_NODE = """
import asyncio, threading
from langgraph.graph import START, MessagesState, StateGraph
from holdfast import Context, Service
from holdfast.agents.langgraph import durable
from holdfast.testing import Engine

service, started = Service("desk"), threading.Event()

def audit():
    threading.main_thread().join()
    print("daemon" if threading.current_thread().daemon else "audited")

def node(state):
    threading.Thread(target=audit).start()
    started.set()
    threading.Event().wait()

graph = durable(StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile())

@service.handler
async def ask(ctx: Context) -> None:
    await graph.ainvoke({"messages": []})

async def main():
    async with Engine([service]) as engine:
        call = asyncio.create_task(engine.call(ask))
        await asyncio.to_thread(started.wait)
        call.cancel()

asyncio.run(main())
"""


@pytest.mark.slow
def test_the_exit_waits_for_a_thread_that_a_node_has_started_but_not_for_the_hung_node():
    done = subprocess.run([sys.executable, "-c", HUNG_NODE], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stdout) == (0, "audited\n"), done.stderr
