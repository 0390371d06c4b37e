"""Agents that use `mcp_shop`, whose files are in the folder ``shop``."""

import os
from pathlib import Path
from types import SimpleNamespace

import agents
import pydantic_ai

from holdfast import Context, Service
from holdfast.agents.openai_agents import durable as durable_openai
from holdfast.agents.pydantic_ai import durable as durable_pydantic
from tests.agents.providers.clients import model_of
from tests.agents.shops import StdioShop

service = Service("shop")


async def confirm() -> str:
    return "confirmed"


@service.handler(inactivity_timeout=1)
async def buy(ctx: Context, framework: str) -> None:
    await buyers[framework].run(framework)


def build_buyers(shop, provider):
    tools = [agents.function_tool(confirm, needs_approval=True)]
    server = shop.server(name="shop")  # The default name holds the interpreter's path, and journals store it.
    first = agents.Agent("buyer", model=model_of("openai_agents", provider), tools=tools, mcp_servers=[server])
    tools = [pydantic_ai.Tool(confirm, requires_approval=True)]
    second = pydantic_ai.Agent(model_of("pydantic_ai", provider), tools=tools, toolsets=[shop.toolset()])
    return {"openai_agents": durable_openai(first), "pydantic_ai": durable_pydantic(second)}


buyers = build_buyers(StdioShop(Path("shop")), SimpleNamespace(api="chat", url=os.environ["PROVIDER"]))
SERVICES = [service]
