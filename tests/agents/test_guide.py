"""Agents do what docs/integrations/agents.md says."""

import asyncio
import runpy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt
from pydantic_ai import Agent, RunContext, UsageLimits
from pydantic_ai.models.test import TestModel

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject
from holdfast.agents import AgentItem, ApprovalPending, Conversation, File
from holdfast.agents.langgraph import durable as durable_graph
from holdfast.agents.pydantic_ai import durable
from holdfast.testing import Engine, SyncEngine
from tests.repository.documents import blocks
from tests.repository.sources import ROOT


def run_example(name: str, folder: Path) -> dict[str, Any]:
    (shown,) = (block for block in blocks(ROOT / "docs/integrations/agents.md") if block.argument == name)
    (folder / name).write_text(shown.text)
    return runpy.run_path(str(folder / name))


def test_a_guard_refuses_a_message_and_keeps_it_from_the_next_turn(tmp_path: Path) -> None:
    page = run_example("guard.py", tmp_path)
    with SyncEngine([page["desk"]]) as engine:
        with pytest.raises(TerminalError) as refusal:
            engine.call(page["say"]["grace"], "My password is tea.")
        assert refusal.value.code == 400
        assert engine.call(page["say"]["grace"], "Hello.") == "You began with: Hello."


async def test_an_interrupt_requests_an_approval(tmp_path: Path) -> None:
    page = run_example("review.py", tmp_path)
    async with Engine([page["blog"]]) as client:
        handle = await client.send(page["post"], "Hello, world.")
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending):
                assert (item.tool, item.arguments) == ("review", "Hello, world.")
                await client.resolve_awakeable(item.id, True)
        assert await handle.result() == "Published."


def test_a_run_chooses_its_model_and_reports_its_usage() -> None:
    assistant = durable(Agent())
    answers = Service("answers")

    @answers.handler
    async def ask(ctx: Context, question: str, model: str) -> tuple[str, int]:
        result = await assistant.run(question, model=model, usage_limits=UsageLimits(request_limit=10))
        return result.output, result.usage.total_tokens

    with SyncEngine([answers]) as engine:
        _, tokens = engine.call(ask, "How old is Rome?", "test")
        assert tokens > 0


@dataclass
class Basket:
    items: list[str]


async def test_a_change_to_deps_survives_crashes() -> None:
    async def add_tea(run: RunContext[Basket]) -> str:
        run.deps.items.append("tea")
        return "added"

    assistant = durable(Agent("test", deps_type=Basket, tools=[add_tea]))
    shop = Service("shop")

    @shop.handler
    async def fill(ctx: Context, wish: str) -> list[str]:
        basket = Basket([])
        await assistant.run(wish, deps=basket)
        return basket.items

    async with Engine([shop], crash_rate=0.3) as engine:
        assert await engine.call(fill, "Tea, please.") == ["tea"]


async def test_a_tool_runs_a_durable_sub_agent() -> None:
    researcher = durable(Agent(TestModel(custom_output_text="Rome is old.")))

    async def research(topic: str) -> str:
        return (await researcher.run(topic)).output

    writer = durable(Agent("test", tools=[research]), tools={"research": {"durable": False}})
    chat = Conversation("chat", writer)
    async with Engine([chat]) as client:
        assert "Rome is old." in await client.call(chat.say["ada"], "Write about Rome.")


def test_a_new_message_withdraws_an_approval() -> None:
    def close() -> str:
        """Close the account."""
        return "closed" if interrupt("Close it?") else "refused"

    def model(state: MessagesState) -> dict[str, object]:
        calls = [{"name": "close", "args": {}, "id": "1"}] if "Close" in state["messages"][-1].text else []
        return {"messages": [AIMessage("OK.", tool_calls=calls)]}

    graph = StateGraph(MessagesState).add_sequence([model, ("tools", ToolNode([close]))]).add_edge(START, "model")
    agent = durable_graph(graph.compile(InMemorySaver()))
    desk = VirtualObject("desk")

    @desk.handler(cancel_running=True)
    async def say(ctx: ObjectContext, text: str) -> list[str]:
        state = await agent.ainvoke({"messages": [("user", text)]}, {"configurable": {"thread_id": ctx.key}})
        return [str(message.text) for message in state["messages"]]

    with SyncEngine([desk]) as engine:
        engine.send(say["ada"], "Close my account.")
        engine.advance("5m")
        assert "This call was stopped while it waited for an approval." in engine.call(say["ada"], "No, keep it.")


async def test_a_message_has_a_picture() -> None:
    chat = Conversation("chat", durable(Agent("test")))
    async with Engine([chat]) as client:
        await client.call(chat.say["ada"], ["Is this a dent?", File(b"\xff\xd8\xff\xe0", name="door.jpg")])
        (turn,) = (await client.call(chat.messages["ada"], limit=1)).turns
    assert turn.status == "answered"
    assert "[door.jpg]" in turn.message


async def test_the_streamed_text_is_the_answer(tmp_path: Path) -> None:
    page = run_example("travel.py", tmp_path)
    read_text = run_example("tokens.py", tmp_path)["read_text"]
    async with Engine([page["travel"]]) as client:
        handle = await client.send(page["ask"], "Book Rome.")
        text = asyncio.create_task(read_text(handle))
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending):
                await client.resolve_awakeable(item.id, True)
        assert await text == await handle.result()
