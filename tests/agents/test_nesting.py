"""A durable agent that is started in a step either loses nothing, or is refused before it runs."""

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_openai import ChatOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast import DefinitionError, TerminalError
from holdfast.adapters import current_context
from holdfast.agents import langgraph, openai_agents
from holdfast.agents.pydantic_ai import durable
from holdfast.agents.scripted import Reply
from tests.agents.providers.clients import access_to, openai_client
from tests.agents.runs import complete, turn_model

ONCE = {"tools": {"charge": {"at_most_once": True}}}


@pytest.fixture(params=["pydantic_ai", "openai_agents", "langgraph"])
async def server(request):
    """A model, whose ``agent(tools, **options)`` returns a function that runs a durable agent on a prompt."""

    def agent(tools, /, **options):
        if request.param == "pydantic_ai":
            chat = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
            return durable(pydantic_ai.Agent(chat, tools=tools), **options).run
        if request.param == "openai_agents":
            chat = agents.OpenAIChatCompletionsModel("scripted", client)
            made = agents.Agent("agent", model=chat, tools=[agents.function_tool(each) for each in tools])
            return openai_agents.durable(made, **options).run
        chat = ChatOpenAI(model="m", api_key="none", root_async_client=client, async_client=client.chat.completions)
        graph = langgraph.durable(create_agent(chat, [tool(each, description="A tool.") for each in tools]), **options)
        return lambda prompt: graph.ainvoke({"messages": [("user", prompt)]})

    with turn_model() as model:
        async with openai_client(access_to(model)) as client:
            model.agent, model.framework, model.charges = agent, request.param, []
            model.replies = {
                "go": [Reply(calls=[("ask_billing", {})])],
                "bill": [Reply(calls=[("charge", {})]), iter([Reply(status=429), Reply("billed")])],
            }
            yield model


def billing(server, **options):
    async def charge() -> str:
        server.charges.append(500)
        return "charged"

    inner = server.agent([charge], **options)

    async def ask_billing() -> str:
        await inner("bill")
        return "billed"

    return ask_billing


def run(agent):
    async def body():
        await agent("go")

    return complete(body)


async def test_an_agent_in_a_tool_that_is_handler_code_keeps_its_options(server):
    done = await run(server.agent([billing(server, **ONCE)], tools={"ask_billing": {"durable": False}}))
    assert (done.steps, server.charges) == (["model", "model", "charge", "model", "model"], [500])


async def test_an_agent_that_would_lose_its_options_in_a_tool_is_refused(server):
    with pytest.raises(TerminalError, match=r'tool charge could run twice: pass tools=\{"ask_billing"'):
        await run(server.agent([billing(server, **ONCE)]))
    assert (server.charges, len(server.requests)) == ([], 1)


async def test_an_agent_without_options_does_not_repeat_its_tools_in_a_tool(server):
    outer = server.agent([billing(server)])
    if server.framework == "langgraph":  # Its finished nodes are the progress of the tool's step.
        await run(outer)
    else:
        with pytest.raises(TerminalError, match="its tools would run again"):
            await run(outer)
    assert server.charges == ([500] if server.framework == "langgraph" else [])


async def test_an_at_most_once_tool_is_refused_in_a_plain_step(server):
    ask_billing = billing(server, **ONCE)
    with pytest.raises(TerminalError, match="run it in the handler"):
        await complete(lambda: current_context().run(ask_billing))
    assert not server.requests


def test_a_tool_that_is_no_step_takes_no_options_of_a_step():
    with pytest.raises(DefinitionError, match="remove its other options"):
        durable(pydantic_ai.Agent(), tools={"ask": {"durable": False, "at_most_once": True}})
