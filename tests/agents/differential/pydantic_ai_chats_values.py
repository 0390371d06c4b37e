"""Pydantic AI's tools keep tables in ``deps``, and in the metadata of their results."""

from pydantic_ai import Agent, RunContext, ToolReturn

from tests.agents.differential.chats import Program, chat
from tests.agents.differential.sales import SCRIPT, query


@chat(SCRIPT)
async def tables(stage):
    def sales(ctx: RunContext[dict], day: str) -> ToolReturn:
        ctx.deps[day] = query(stage, day)
        return ToolReturn("two rows", metadata=ctx.deps[day])

    agent, kept = stage.durable(Agent(stage.model(), tools=[sales])), {}

    async def say(prompt):
        result = await agent.run(prompt, deps=(deps := {}))
        kept[prompt] = deps, result.all_messages()[2].parts[0].metadata
        return result.output

    async def history():
        return repr(kept)

    yield Program(say, history)
