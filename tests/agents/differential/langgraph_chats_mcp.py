"""LangChain with MCP servers whose sessions have a state."""

from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

from tests.agents.differential.chats import Program, calling, chat
from tests.agents.shops import ADD, ORDER, HttpShop, StdioShop

THREAD = {"configurable": {"thread_id": "one"}}


class Buyer:
    def __init__(self, stage):
        self.stage, self.model, self.saver = stage, stage.model(), InMemorySaver()

    async def say(self, tools, prompt):
        agent = self.stage.durable(create_agent(self.model, tools, checkpointer=self.saver))
        return (await agent.ainvoke({"messages": [("user", prompt)]}, THREAD))["messages"][-1].text

    async def history(self):
        state = await create_agent(self.model, checkpointer=self.saver).aget_state(THREAD)
        return [[message.type, message.content] for message in state.values["messages"]]


@chat(calling(ADD, ORDER))
async def mcp_entered_in_the_turn(stage):
    async def say(prompt):
        async with shop.adapter() as adapter:
            return await buyer.say(await adapter.list_tools(), prompt)

    buyer = Buyer(stage)
    with HttpShop(stage.folder) as shop:
        yield Program(say, buyer.history)


@chat(calling(ADD, ORDER))
async def mcp_connected_by_the_application(stage):
    buyer = Buyer(stage)
    with StdioShop(stage.folder) as shop:
        async with shop.adapter() as adapter:
            tools = await adapter.list_tools()
            yield Program(lambda prompt: buyer.say(tools, prompt), buyer.history)
