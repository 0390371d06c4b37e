"""A cancelled turn waits for the handler that its tool calls, and the tool gets that handler's success."""

import pytest

from holdfast import Cancelled, Context, Service, TerminalError
from holdfast.adapters import current_context
from holdfast.agents import Conversation
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from tests.waiting import until

OPTIONS = {"tools": {"book": {"durable": False}}}


def pydantic_ai(client, tool):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    return durable(Agent(model, name="guide", tools=[tool]), **OPTIONS)


def openai_agents(client, tool):
    from agents import Agent, OpenAIChatCompletionsModel, function_tool

    from holdfast.agents.openai_agents import durable

    model = OpenAIChatCompletionsModel("scripted", client)
    return durable(Agent("guide", model=model, tools=[function_tool(tool)]), **OPTIONS)


def langchain(client, tool):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    return durable(create_agent(model, [tool]), **OPTIONS)


@pytest.mark.parametrize("replay", ["never", "always"])
@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.parametrize("build", [pydantic_ai, openai_agents, langchain])
async def test_a_stopped_turn_ends_after_the_call_and_asks_the_model_nothing_more(build, succeeds, replay):
    from openai import AsyncOpenAI

    hotels, ledger, received = Service("hotels"), [], set()

    @hotels.handler
    async def reserve(ctx: Context) -> str:
        try:
            await ctx.run(ledger.append, "asked")
            await ctx.signal("never", bool)
        except Cancelled:
            await ctx.sleep(60)
            await ctx.run(ledger.append, "answered")
        if not succeeds:
            raise TerminalError("sold out")
        return "room 7"

    async def book() -> str:
        """Book a room."""
        received.add(room := await current_context().call(reserve))
        return room

    def script(request):
        return Reply(calls=[("book", {})]) if request.prompt == "book" and not request.step else Reply("done")

    with ScriptedModel(script) as server:
        async with AsyncOpenAI(base_url=server.url, api_key="none") as client:
            chat = Conversation("chat", build(client, book))
            async with Engine([chat, hotels], replay=replay) as engine:
                turn = await engine.send(chat.say["ada"], "book")
                await until(lambda: ledger)
                await engine.settle()
                await turn.cancel()
                with pytest.raises(TerminalError, match="cancelled"):
                    await turn.result()
                assert (ledger, len(server.requests)) == (["asked", "answered"], 1)
                assert received == ({"room 7"} if succeeds else set())
                assert await engine.call(chat.say["ada"], "thanks") == "done"
                assert ("room 7" in str(server.requests[-1].body)) == succeeds
