"""Pydantic AI with MCP servers whose sessions have a state."""

from pydantic_ai import Agent
from pydantic_ai.capabilities import MCP

from tests.agents.differential.chats import End, Program, calling, chat
from tests.agents.shops import ADD, ORDER, HttpShop, StdioShop


def program(run):
    """Store the messages of each turn, and continue those of the earlier turns."""
    turns = {}

    async def say(prompt):
        result = await run(prompt, message_history=[each for key in turns if key < prompt for each in turns[key]])
        turns[prompt] = result.new_messages()
        return result.output

    async def history():
        parts = [part for messages in turns.values() for message in messages for part in message.parts]
        return [[part.part_kind, getattr(part, "content", None)] for part in parts]

    return Program(say, history)


@chat(calling(ADD, ORDER))
async def mcp_capability(stage):
    with HttpShop(stage.folder) as shop:
        capability = MCP(shop.url, id="shop", native=False, local=shop.toolset(include_instructions=True))
        yield program(stage.durable(Agent(stage.model(), capabilities=[capability])).run)


@chat(
    calling([("shop_add", {"item": "PROMPT"})], [("check", {})], [("shop_order", {})]),
    ends=(End.TOOL_FAILS, End.CANCELLED_IN_TOOL, End.SUCCESS),
)
async def mcp_in_a_dynamic_toolset(stage):
    async def check() -> str:
        await stage.interruption()
        return "in stock"

    agent = Agent(stage.model(), tools=[check])

    @agent.toolset(per_run_step=False, id="shops")
    def shops(ctx):
        return shop.toolset().prefixed("shop")

    with StdioShop(stage.folder, keep_alive=stage.is_durable) as shop:  # A plain run would leak its process.
        yield program(stage.durable(agent).run)


@chat(calling(ADD, ORDER))
async def mcp_process_that_is_kept_alive(stage):
    with StdioShop(stage.folder, keep_alive=None) as shop:
        yield program(stage.durable(Agent(stage.model(), toolsets=[toolset := shop.toolset()])).run)
        await toolset.client.transport.close()


@chat(calling(ADD), ends=(End.MODEL_FAILS, End.CANCELLED_IN_MODEL, End.SUCCESS))
async def mcp_for_two_runs_of_an_entered_agent(stage):
    async def run(prompt, **options):
        async with agent as entered:
            await entered.run("a bag")
            return await entered.run(prompt, **options)

    with HttpShop(stage.folder) as shop:
        agent = stage.durable(Agent(stage.model(), toolsets=[shop.toolset()]))
        yield program(run)
