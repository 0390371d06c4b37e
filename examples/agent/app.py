"""An agent: a model that decides which tools to call, until it knows the answer.

Each decision and each tool's result is a durable step. An agent that is killed after an hour resumes with its next
decision, so no model call is paid for twice. Tools that the model requests together run concurrently.

``holdfast dev examples.agent.app:services`` serves it; ``python -m examples.agent`` shows what it does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from examples.agent.model import Answer, Message, Model, ToolCalls, planner
from examples.agent.tools import temperature, to_fahrenheit
from holdfast import Context, RetryPolicy, Service, TerminalError, needs

DECISIONS_MAX = 10
"""Stops a model that never reaches an answer."""
TOOLS: dict[str, Callable[..., Any]] = {tool.__name__: tool for tool in (temperature, to_fahrenheit)}

agent = Service("agent")


@agent.handler
async def ask(ctx: Context, question: str) -> str:
    messages = [Message("user", question)]
    for _ in range(DECISIONS_MAX):
        decision = await ctx.run(decide, messages)
        if isinstance(decision, Answer):
            return decision.text
        results = await asyncio.gather(*(use(ctx, call.tool, call.arguments) for call in decision.calls))
        messages += [Message("tool", result) for result in results]
    raise TerminalError(f"no answer after {DECISIONS_MAX} decisions", code=422)


async def use(ctx: Context, name: str, arguments: list[str]) -> str:
    """Run a tool, and return its result or its error as text, so that the model can react to either."""
    if name not in TOOLS:
        return f"there is no tool {name}; there are {', '.join(TOOLS)}"
    try:
        result = await ctx.step(name=name, retry=RetryPolicy(max_attempts=3))(TOOLS[name], *arguments)
    except TerminalError as error:
        return f"{name} failed: {error}"
    return f"{name}({', '.join(arguments)}) = {result}"


async def decide(messages: list[Message], model: Model = needs(planner)) -> Answer | ToolCalls:
    return await model.decide(messages)


services = [agent]
