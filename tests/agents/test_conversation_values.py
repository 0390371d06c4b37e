"""Conversations whose tools return values that have no JSON."""

from dataclasses import dataclass
from typing import Any

import agents
import pytest
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState
from langgraph.types import interrupt
from pydantic_ai import Agent, ToolReturn
from pydantic_ai.capabilities import AbstractCapability

from holdfast import Limit, TerminalError
from holdfast.agents import ApprovalPending, Conversation, langgraph, openai_agents, pydantic_ai
from holdfast.testing import Engine
from tests.agents.differential.chats import calling
from tests.agents.graphs import chain
from tests.agents.providers.clients import model_of
from tests.agents.providers.server import providing
from tests.agents.test_conversation_adapters import read_until

pytestmark = pytest.mark.slow
TOKENS = Limit(name="tokens", rate="900000/m")


@dataclass
class Report:
    table: Any

    def __repr__(self):
        raise LookupError("it is detached")


def table():
    import pandas as pd

    return pd.DataFrame({"cents": [300, 400], "at": pd.to_datetime(["2026-01-01", None])})


def mixture():
    cents = table().cents
    return {"records": table().to_dict("records"), cents.sum(): cents.to_numpy(), "raw": b"\xff"}


def report():
    return Report(table())


def refund() -> str:
    return "refunded"


def script(request):
    rounds = {"query": [[("sales", {})]], "both": [[("refund", {}), ("sales", {})]]}
    return calling(*rounds.get(request.prompt, ()))(request)


def analyst(framework, model, query):
    if framework == "langgraph":
        sales = tool("sales", description="Query.", response_format="content_and_artifact")(lambda: ("rows", query()))
        return langgraph.durable(create_agent(model, [sales]), token_limit=TOKENS)
    if framework == "openai_agents":
        tools = [agents.function_tool(query, name_override="sales")]
        return openai_agents.durable(agents.Agent("analyst", model=model, tools=tools), token_limit=TOKENS)
    agent = Agent(model)
    agent.tool_plain(name="sales")(lambda: ToolReturn("rows", metadata=query()))
    return pydantic_ai.durable(agent, token_limit=TOKENS)


@pytest.mark.parametrize("framework", ["pydantic_ai", "langgraph", "openai_agents"])
@pytest.mark.parametrize("query", [table, mixture])
async def test_a_turn_is_stored_with_the_text_of_such_a_value(framework, query):
    with providing("chat", script) as provider:
        chat = Conversation("chat", analyst(framework, model_of(framework, provider), query))
        async with Engine([chat], replay="never") as engine:
            for text in ("query", "thanks"):
                await engine.call(chat.say["ada"], text)
            assert "cents" in str((await engine.call(chat.messages["ada"])).turns[0].items)
    assert [len(body["messages"]) for body in provider.bodies] == [1, 3, 5]


@pytest.mark.parametrize(("api", "query"), [("chat", table), ("gemini", mixture), ("anthropic", report)])
async def test_a_result_that_pydantic_ai_cannot_send_fails_the_turn_and_its_calls_are_kept(api, query):
    with providing(api, script) as provider:
        agent = Agent(model_of("pydantic_ai", provider), tools=[refund])
        agent.tool_plain(name="sales")(query)
        chat = Conversation("chat", pydantic_ai.durable(agent, token_limit=TOKENS))
        async with Engine([chat]) as engine:
            with pytest.raises(TerminalError, match="result of sales") as failed:
                await engine.call(chat.say["ada"], "both")
            await engine.call(chat.say["ada"], "thanks")
    assert (failed.value.code, len(provider.bodies)) == (500, 2)
    assert "refunded" in str(provider.bodies[-1])


async def test_a_hook_may_convert_such_a_result():
    class Total(AbstractCapability):
        async def after_tool_execute(self, ctx, *, result, **_):
            return int(result.cents.sum())

    chat = Conversation("chat", pydantic_ai.durable(Agent("test", tools=[table], capabilities=[Total()])))
    async with Engine([chat]) as engine:
        assert "700" in await engine.call(chat.say["ada"], "query")


class Sales(MessagesState):
    table: Any
    structured_response: Any


async def test_a_table_stays_in_the_state_is_shown_in_a_question_and_is_refused_as_an_answer():
    def work(state):
        if "table" in state:
            return {"messages": [AIMessage(str(state["table"].cents.sum()))]}
        interrupt(mixture())
        return {"table": table(), "structured_response": table()}

    chat = Conversation("chat", langgraph.durable(chain(work, state=Sales), token_limit=TOKENS))
    async with Engine([chat]) as engine:
        turn = await engine.send(chat.say["ada"], "query")
        asked = await read_until(turn, ApprovalPending)
        assert asked.arguments["records"][1] == {"cents": 400, "at": "NaT"}
        await engine.call(chat.decide["ada"], asked.id, True)
        with pytest.raises(TerminalError, match=r"answer is not JSON.*DataFrame"):
            await turn.result()
        assert await engine.call(chat.say["ada"], "sum") == "700"
