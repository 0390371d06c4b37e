"""The OpenAI Agents SDK with MCP servers whose sessions have a state."""

from contextlib import closing

from agents import Agent, Runner, SQLiteSession

from tests.agents.differential.chats import Program, calling, chat
from tests.agents.shops import ADD, ORDER, HttpShop, StdioShop


async def run(stage, agent, prompt, session):
    if stage.is_durable:
        return (await stage.durable(agent).run(prompt, session=session)).final_output
    return (await Runner.run(agent, prompt, session=session)).final_output


@chat(calling(ADD, [("transfer_to_cashier", {})], ORDER), api="responses")
async def mcp_across_a_handoff(stage):
    async def say(prompt):
        if stage.is_durable:
            return await run(stage, agent, prompt, session)
        async with server:  # The plain SDK does not connect a server.
            return await run(stage, agent, prompt, session)

    with StdioShop(stage.folder) as shop, closing(SQLiteSession("one")) as session:
        server = shop.server()
        cashier = Agent("cashier", model=stage.model(), mcp_servers=[server])
        agent = Agent("buyer", model=stage.model(), mcp_servers=[server], handoffs=[cashier])
        yield Program(say, session.get_items)


@chat(calling(ADD, ORDER), api="responses")
async def mcp_entered_in_the_turn(stage):
    async def say(prompt):
        async with shop.server(cache_tools_list=True) as server:
            instructions = (await server.get_prompt("style")).messages[0].content.text
            await server.call_tool("add", {"item": "a bag"})
            agent = Agent("buyer", instructions=instructions, model=model, mcp_servers=[server])
            return await run(stage, agent, prompt, session)

    model = stage.model()
    with HttpShop(stage.folder) as shop, closing(SQLiteSession("one")) as session:
        yield Program(say, session.get_items)
