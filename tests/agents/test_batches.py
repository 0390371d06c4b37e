"""The ids that adapters draw are not references, so an agent can run in a handler with the option ``batch``."""

import pydantic_ai
import pytest
from langchain_core.messages import HumanMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.models.test import TestModel

from holdfast import Context, Service
from holdfast.agents import langgraph as langgraph_adapter
from holdfast.agents import pydantic_ai as pydantic_adapter
from holdfast.testing import Engine


async def with_langgraph(question):
    graph = StateGraph(MessagesState).add_node("answer", lambda _: {"messages": [("ai", "yes")]})
    agent = langgraph_adapter.durable(graph.add_edge(START, "answer").compile())
    return (await agent.ainvoke({"messages": [HumanMessage(question)]}))["messages"][-1].content


async def with_pydantic_ai(question):
    agent = pydantic_adapter.durable(pydantic_ai.Agent(TestModel(custom_output_text="yes"), name="a"))
    return (await agent.run(question, conversation_id="new")).output


@pytest.mark.parametrize("answer", [with_langgraph, with_pydantic_ai])
async def test_an_agent_runs_in_a_batch(answer):
    service = Service("agent")

    @service.handler(batch=2, max_wait=1)
    async def ask(ctx: Context, questions: list[str]) -> list[str]:
        return [await answer(each) for each in questions]

    async with Engine([service]) as engine:
        runs = [await engine.send(ask, question, idempotency_key=question) for question in "ab"]
        assert [await run.result() for run in runs] == ["yes", "yes"]
