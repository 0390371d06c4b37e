"""One chat for each subject of the OpenAI Agents SDK's guide."""

from contextlib import closing

from agents import Agent, Runner, SQLiteSession, function_tool

from tests.agents.differential.chats import Program, calling, chat


@chat(calling([("refund", {"order": "PROMPT"})]), api="responses")
async def sessions(stage):
    @function_tool
    async def refund(order: str) -> str:
        return stage.effect(f"refund {order}")

    agent = stage.durable(Agent("support", model=stage.model(), tools=[refund]))

    async def say(prompt):
        running = agent.run(prompt, session=session) if stage.is_durable else Runner.run(agent, prompt, session=session)
        return (await running).final_output

    with closing(SQLiteSession("one", stage.folder / "session.db")) as session:
        yield Program(say, session.get_items)
