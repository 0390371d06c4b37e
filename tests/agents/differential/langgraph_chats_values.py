"""LangChain's tools return artifacts."""

from langchain.agents import create_agent
from langchain.tools import tool

from tests.agents.differential.chats import Program, chat
from tests.agents.differential.sales import SCRIPT, query


@chat(SCRIPT)
async def artifacts(stage):
    @tool(response_format="content_and_artifact", description="Query the sales.")
    def sales(day: str):
        return "two rows", query(stage, day)

    agent, artifacts = stage.durable(create_agent(stage.model(), [sales])), {}

    async def say(prompt):
        messages = (await agent.ainvoke({"messages": [("user", prompt)]}))["messages"]
        artifacts[prompt] = messages[2].artifact
        return messages[-1].content

    async def history():
        return repr(artifacts)

    yield Program(say, history)
