"""``python -m examples.agent``: asks a question, and prints the answer and the tool calls behind it."""

from __future__ import annotations

import asyncio

from examples.agent import tools
from examples.agent.app import ask, services
from holdfast.testing import Engine


async def story() -> None:
    tools.asked.clear()
    question = "Where is it the warmest, in Fahrenheit: Oslo, Rome or Cairo?"
    async with Engine(services) as engine:
        print(question)
        print(await engine.call(ask, question))
    print("asked for the weather:", ", ".join(f"{city} {times}x" for city, times in sorted(tools.asked.items())))


if __name__ == "__main__":
    asyncio.run(story())
