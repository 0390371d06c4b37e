"""``python -m examples.agent``: asks a question, follows the agent's stream, and approves its booking."""

from __future__ import annotations

import asyncio

from examples.agent import tools
from examples.agent.app import ask, services
from holdfast.agents import AgentItem, ApprovalPending, ToolStarted
from holdfast.testing import Engine


async def story() -> None:
    tools.asked.clear()
    question = "Book a trip to the warmest of these: Oslo, Rome, Cairo."
    async with Engine(services) as engine:
        print(question)
        handle = await engine.send(ask, question)
        async for item in handle.stream(AgentItem):
            if isinstance(item, ToolStarted):
                print(f"  calls {item.tool} with {item.arguments}")
            elif isinstance(item, ApprovalPending):
                print(f"  asks to {item.tool} with {item.arguments}; approved two days later")
                await engine.advance("2d")
                await engine.resolve_awakeable(item.id, True)
        print(await handle.result())
    print("asked for the weather:", ", ".join(f"{city} {times}x" for city, times in sorted(tools.asked.items())))


if __name__ == "__main__":
    asyncio.run(story())
