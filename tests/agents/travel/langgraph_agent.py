"""The travel agent in LangChain and LangGraph; see app.py."""

import os

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from openai import DefaultAsyncHttpxClient

from holdfast.agents.langgraph import durable
from tests.agents.travel.tools import book, fare, read, weather

model = ChatOpenAI(
    model="scripted",
    base_url=os.environ["MODEL_URL"],
    api_key="none",
    max_retries=0,
    streaming=True,
    http_async_client=DefaultAsyncHttpxClient(),  # The default one is cached for the whole process.
)
client = model.root_async_client
approvals = HumanInTheLoopMiddleware({"book": True}, interrupt_mode="per_call")
agent = create_agent(model, [weather, fare, read, book], middleware=[approvals])
assistant = durable(agent)


async def answer(prompt: str) -> str:
    return str((await assistant.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].text)
