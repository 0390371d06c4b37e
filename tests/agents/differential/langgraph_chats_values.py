"""LangChain's tools return artifacts."""

from langchain.agents import create_agent
from langchain.agents.middleware import after_model, before_model
from langchain.tools import tool

from tests.agents.differential.chats import Program, chat
from tests.agents.differential.sales import SCRIPT, query


@chat(SCRIPT)
async def artifacts(stage):
    @tool(response_format="content_and_artifact", description="Query the sales.")
    def sales(day: str):
        return "two rows", query(stage, day)

    @after_model
    def use_the_prompt(state, runtime):
        answer = state["messages"][-1]
        calls = [call | {"args": {"day": state["messages"][0].text}} for call in answer.tool_calls]
        return {"messages": [answer.model_copy(update={"tool_calls": calls})]}

    @before_model
    def shorten(state, runtime):
        if (result := state["messages"][-1]).type == "tool":
            result.artifact = result.artifact | {"table": result.artifact["table"].head(1)}

    agent, artifacts = stage.durable(create_agent(stage.model(), [sales], middleware=[use_the_prompt, shorten])), {}

    async def say(prompt):
        messages = (await agent.ainvoke({"messages": [("user", prompt)]}))["messages"]
        artifacts[prompt] = messages[2].artifact
        return messages[-1].content

    async def history():
        return repr(artifacts)

    yield Program(say, history)
