"""The travel agent in Pydantic AI; see app.py."""

import os

from openai import AsyncOpenAI
from pydantic_ai import Agent, Tool, UsageLimits
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast.agents.pydantic_ai import durable
from tests.agents.travel.tools import book, fare, read, weather

LIMITS = UsageLimits(request_limit=1000)

client = AsyncOpenAI(base_url=os.environ["MODEL_URL"], api_key="none", max_retries=0)
agent = Agent(
    OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client)),
    tools=[weather, fare, read, Tool(book, requires_approval=True)],
)
assistant = durable(agent)


async def answer(prompt: str) -> str:
    return (await assistant.run(prompt, usage_limits=LIMITS)).output
