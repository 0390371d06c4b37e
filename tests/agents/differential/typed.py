"""Agents whose answers, arguments, results and ``deps`` have classes of their own, in two frameworks.

Each builder takes a client and a function that wraps the agent, and returns a function that runs it with a `Shop`.
"""

import itertools
import json
import logging
import sqlite3
import threading
from dataclasses import dataclass, field
from decimal import Decimal

import agents
import pydantic_ai
from pydantic import BaseModel, Field, field_validator
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast.agents.scripted import Reply

EFFECTS = []
"""What the tools and validators have done. An id is the position of its own entry, so each draw gives another."""


def draw_id():
    EFFECTS.append("draw")
    return EFFECTS.count("draw")


class Order(BaseModel):
    id: int = Field(default_factory=draw_id)
    cents: int

    @field_validator("cents")
    @classmethod
    def from_dollars(cls, dollars):
        EFFECTS.append(f"validate {dollars}")
        if dollars < 0:
            raise ValueError("an order has a price")
        return dollars * 100


class Customer(BaseModel):
    card: str
    balance: Decimal


class Cart:
    def __init__(self):
        self.orders, self.lock, self.log = [], threading.Lock(), logging.getLogger("cart")


@dataclass
class Shop:
    cart: Cart = field(default_factory=Cart)
    database: sqlite3.Connection | None = None


def add(shop, order):
    with shop.cart.lock:
        shop.cart.orders.append(order)
    EFFECTS.append(f"add {order.id} {order.cents}")
    return Customer(card="4242", balance=Decimal("1.10"))


def script(request):
    """Call the tool with invalid and with valid arguments, and then answer in the mode that the request asks for."""
    if request.step < 2:
        return Reply(calls=[("buy", {"order": {"cents": (-1, 2)[request.step]}, "note": ""})])
    names = [tool["function"]["name"] for tool in request.body["tools"]]
    answer = {"cents": 3}
    if finals := [name for name in names if name.startswith("final_result")]:
        return Reply(calls=[(finals[0], answer)])
    is_union = "Customer" in json.dumps(request.body.get("response_format"))
    return Reply(json.dumps({"result": {"kind": "Order", "data": answer}} if is_union else answer))


def ship(order: Order) -> list[Order]:
    EFFECTS.append(f"ship {order.id}")
    return [order]


def with_pydantic_ai(output_type, streams=False):
    def build(client, durable):
        def buy(ctx: pydantic_ai.RunContext[Shop], order: Order, note: str):
            return add(ctx.deps, order)

        async def hide_card(ctx, *, result, **_):
            return result.model_copy(update={"card": "hidden"}) if isinstance(result, Customer) else result

        model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
        hooks = Hooks(after_tool_execute=hide_card)
        agent = durable(pydantic_ai.Agent(model, tools=[buy], output_type=output_type, capabilities=[hooks]))

        async def run(shop):
            if streams:
                async with agent.run_stream("go", deps=shop) as result:
                    output = await result.get_output()
            else:
                output = (result := await agent.run("go", deps=shop)).output
            parts = itertools.chain.from_iterable(message.parts for message in result.all_messages())
            return output, [part.content for part in parts if part.part_kind == "tool-return"]

        return run

    return build


def with_openai_agents(output_type, streams=False):
    def build(client, durable):
        @agents.tool_output_guardrail
        def check(data):
            EFFECTS.append(f"check {type(data.output).__name__}")
            return agents.ToolGuardrailFunctionOutput.allow()

        @agents.function_tool(tool_output_guardrails=[check])
        def buy(ctx: agents.RunContextWrapper[Shop], order: Order, note: str):
            return add(ctx.context, order)

        model = agents.OpenAIChatCompletionsModel("scripted", client)
        agent = durable(plain := agents.Agent("shop", model=model, tools=[buy], output_type=output_type))
        runner, given = (agents.Runner, [plain, "go"]) if agent is plain else (agent, ["go"])

        async def run(shop):
            if streams:
                result = runner.run_streamed(*given, context=shop)
                async for _ in result.stream_events():
                    pass
            else:
                result = await runner.run(*given, context=shop)
            return result.final_output, [each.output for each in result.new_items if hasattr(each, "output")]

        return run

    return build


PROGRAMS = {
    "pydantic_ai tool": with_pydantic_ai(Order),
    "pydantic_ai native": with_pydantic_ai(pydantic_ai.NativeOutput(Order)),
    "pydantic_ai prompted": with_pydantic_ai(pydantic_ai.PromptedOutput(Order)),
    "pydantic_ai union": with_pydantic_ai(pydantic_ai.NativeOutput([Order, Customer])),
    "pydantic_ai function": with_pydantic_ai(ship),
    "pydantic_ai streamed-tool": with_pydantic_ai(Order, streams=True),
    "pydantic_ai streamed-text": with_pydantic_ai(pydantic_ai.NativeOutput(Order), streams=True),
    "openai_agents class": with_openai_agents(Order),
    "openai_agents schema": with_openai_agents(agents.AgentOutputSchema(Order, strict_json_schema=False)),
    "openai_agents streamed": with_openai_agents(Order, streams=True),
}
