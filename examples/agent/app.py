"""A Pydantic AI agent that calls tools until it knows the answer, and asks before it spends money.

Each model call and each tool call is a durable step. An agent that is killed after an hour resumes with its next call,
so no finished answer is paid for twice.

``holdfast dev examples.agent.app:services`` serves it; ``python -m examples.agent`` shows what it does.
"""

from __future__ import annotations

import os

from pydantic_ai import Agent, Tool

from examples.agent.model import chat_model
from examples.agent.tools import book, temperature
from holdfast import Context, RetryPolicy, Service
from holdfast.agents.pydantic_ai import durable

os.environ.setdefault("PYDANTIC_AI_NO_BANNER", "1")
os.environ.setdefault("PYDANTIC_AI_NO_VERSION_CHECK", "1")

travel_agent = Agent(
    chat_model(),
    instructions="You help to plan trips. Answer in one or two sentences.",
    tools=[temperature, Tool(book, requires_approval=True)],
)

assistant = durable(
    travel_agent, tool_retry=RetryPolicy(max_attempts=5), tools={"book": {"at_most_once": True}}, approval_timeout="3d"
)

agent = Service("agent")


@agent.handler
async def ask(ctx: Context, question: str) -> str:
    return (await assistant.run(question)).output


services = [agent]
