"""The arguments of a graph's tool call are validated once, whatever runs the tool and however often."""

import asyncio
import threading
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import BaseTool, InjectedToolCallId, tool
from langgraph.func import task
from langgraph.graph import MessagesState
from langgraph.prebuilt import InjectedState, ToolNode, ToolRuntime
from langgraph.types import interrupt
from pydantic import BaseModel, Field, SecretStr, field_validator

from holdfast import TerminalError
from holdfast.adapters import current_context
from holdfast.agents.langgraph import durable
from tests.agents.differential.graphs import SPLIT, WHOLE, line
from tests.agents.runs import complete, started


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    cents: int = 1


def with_middleware(tools):
    async def double(request, execute):
        return await execute(request.override(tool_call=request.tool_call | {"args": {"order": {"cents": 2}}}))

    return ToolNode(tools, awrap_tool_call=double)


def blocking_the_loop(tools):
    @task
    async def call(state):
        return ToolNode(tools).invoke(state)

    return lambda state: call(state).result()


NODES = SPLIT | WHOLE | {"plain": ToolNode, "middleware": with_middleware, "blocking": blocking_the_loop}


def shop(node, *arguments, **options):
    """Return the body of a handler whose graph calls ``charge`` once with each of the arguments."""

    def plan(state):
        calls = [{"name": "charge", "args": each, "id": f"call-{n}"} for n, each in enumerate(arguments)]
        return {"messages": [AIMessage("", tool_calls=calls)]}

    agent = durable(line(MessagesState, plan, ("tools", node)).compile(), **options)

    async def body():
        return [each.content for each in (await agent.ainvoke({"messages": []}))["messages"][1:]]

    return body


@pytest.mark.parametrize("kind", [kind for kind in NODES if "fallback" not in kind])
async def test_a_generated_id_is_the_same_after_a_failure_and_an_interrupt(kind):
    seen = []

    @tool
    def charge(order: Order) -> str:
        """Charge."""
        seen.append((order.id, order.cents))
        order.cents += 10
        if len(seen) == 1:
            raise ConnectionError
        return str(interrupt(str(order.id)))

    await complete(shop(NODES[kind]([charge]), {"order": {}}), [True])
    assert seen == [(seen[0][0], 2 if kind == "middleware" else 1)] * 3


@pytest.mark.parametrize("kind", ["plain", "middleware", "function", "async function"])
async def test_a_generated_id_is_recorded_before_the_tool_starts(kind):
    ids, reached, released = [], threading.Event(), threading.Event()

    @tool
    def charge(order: Order) -> str:
        """Charge."""
        ids.append(order.id)
        if not reached.is_set():
            reached.set()
            released.wait(30)
        return "paid"

    async with started(shop(NODES[kind]([charge]), {"order": {}})) as (engine, handle, _):
        await asyncio.to_thread(reached.wait, 30)
        await engine.crash()
        released.set()
        await handle.result()
    assert ids == ids[:1] * 2


@pytest.mark.parametrize("kind", ["plain", "function"])
async def test_equal_calls_get_different_ids_and_their_injected_arguments(kind):
    @tool
    def charge(
        order: Order,
        runtime: ToolRuntime,
        state: Annotated[dict, InjectedState],
        call: Annotated[str, InjectedToolCallId],
    ) -> str:
        """Charge."""
        assert (runtime.tool_call_id, len(state["messages"])) == (call, 1)
        return str(order.id)

    assert len(set(map(UUID, (await complete(shop(NODES[kind]([charge]), {"order": {}}, {"order": {}}))).result))) == 2


async def test_a_schema_without_code_needs_no_further_step():
    @tool
    def charge(cents: int, runtime: ToolRuntime) -> str:
        """Charge."""
        return "paid"

    assert (await complete(shop(ToolNode([charge]), {"cents": 1}))).steps == ["plan", "charge"]


async def test_a_validator_of_the_arguments_runs_once_and_its_rejection_reaches_the_model():
    validated = []

    class Arguments(BaseModel):
        cents: int

        @field_validator("cents")
        @classmethod
        def add_fee(cls, cents):
            if cents < 0:
                raise ValueError("no refunds")
            validated.append(cents)
            return cents + 5

    class Charge(BaseTool):
        attempts: int = 0

        def _run(self, cents):
            self.attempts += 1
            if self.attempts == 1:
                raise ConnectionError
            return str(cents)

    charge = Charge(name="charge", description="Charge.", args_schema=Arguments)
    paid, rejected = (await complete(shop(ToolNode([charge]), {"cents": 1}, {"cents": -1}))).result
    assert (paid, validated, charge.attempts) == ("6", [1], 2)
    assert "no refunds" in rejected


async def test_a_tool_that_is_handler_code_gets_the_same_id_in_each_replay():
    @tool
    async def charge(order: Order) -> str:
        """Charge."""
        await current_context().sleep(1)
        return str(order.id)

    done = await complete(shop(ToolNode([charge]), {"order": {}}, tools={"charge": {"durable": False}}))
    assert done.steps == ["plan", "validation"]


async def test_arguments_that_cannot_be_recorded_are_refused_if_validating_them_again_would_change_them():
    class Card(Order):
        number: SecretStr

    @tool
    def charge(card: Card) -> str:
        """Charge."""
        return card.number.get_secret_value()

    node, card = ToolNode([charge]), {"number": "42"}
    assert (await complete(shop(node, {"card": card | {"id": str(uuid4())}}))).result == ["42"]
    assert (await complete(shop(node, {"card": card}, tools={"validation": {"durable": False}}))).result == ["42"]
    with pytest.raises(TerminalError, match=r"SecretStr.*number.*\"validation\""):
        await complete(shop(node, {"card": card}))
