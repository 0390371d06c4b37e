"""The travel agent in the OpenAI Agents SDK; see app.py."""

import os

from agents import Agent, OpenAIChatCompletionsModel, function_tool
from openai import AsyncOpenAI

from holdfast.agents.openai_agents import durable
from tests.agents.travel.tools import book, fare, read, weather

client = AsyncOpenAI(base_url=os.environ["MODEL_URL"], api_key="none", max_retries=0)
tools = [*map(function_tool, (weather, fare, read)), function_tool(book, needs_approval=True)]
agent = Agent("travel", model=OpenAIChatCompletionsModel("scripted", client), tools=tools)
assistant = durable(agent)


async def answer(prompt: str) -> str:
    return (await assistant.run(prompt, max_turns=1000)).final_output
