"""The retry of a tool gets its files unread, although no working copy restores them."""

from dataclasses import dataclass, field
from io import BytesIO
from typing import Any

import pytest

from holdfast import Context, RetryPolicy, Service, step_attempt
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine

pytestmark = pytest.mark.slow
RETRY = RetryPolicy(initial_interval=0.01)
UPLOADS: list[bytes] = []


@dataclass
class Deps:
    files: list[Any] = field(default_factory=list)


async def pydantic_ai(client, upload, deps, **options):
    from pydantic_ai import Agent, RunContext
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    def publish(run: RunContext[Deps]) -> str:
        return upload(run.deps)

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    await durable(Agent(model, name="clerk", tools=[publish]), tool_retry=RETRY, **options).run("Go", deps=deps)


async def openai_agents(client, upload, deps, **options):
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, RunContextWrapper, function_tool

    from holdfast.agents.openai_agents import durable

    def publish(run: RunContextWrapper[Deps]) -> str:
        return upload(run.context)

    agent = Agent("clerk", model=OpenAIChatCompletionsModel("scripted", client), tools=[function_tool(publish)])
    await durable(agent, tool_retry=RETRY, **options).run(
        "Go", context=deps, run_config=RunConfig(tracing_disabled=True)
    )


async def langchain(client, upload, deps, **options):
    from langchain.agents import create_agent
    from langchain.tools import ToolRuntime
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    def publish(runtime: ToolRuntime[Deps]) -> str:
        """Publish the report."""
        return upload(runtime.context)

    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    agent = durable(create_agent(model, [publish], context_schema=Deps), tool_retry=RETRY, **options)
    await agent.ainvoke({"messages": ["Go"]}, context=deps)


@pytest.mark.parametrize(("holder", "starts"), [("closure", 2), ("deps", 2), ("unchanged closure", 1), ("client", 1)])
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_tool_uploads_the_whole_file_again(run, holder, starts):
    from openai import AsyncOpenAI

    service, started = Service("reports"), []
    UPLOADS.clear()

    @service.handler
    async def report(ctx: Context) -> None:
        started.append(1)
        file, session = BytesIO(b"1900"), {"token": "expired"}

        def upload(deps: Deps) -> str:
            source = deps.files[0][0] if deps.files else file
            UPLOADS.append(source.read() if holder in ("closure", "deps") else source.getvalue())
            if holder == "client":
                session["token"] = "fresh"
            if step_attempt() == 1:
                raise ConnectionError
            return "done"

        await run(client, upload, Deps([(BytesIO(b"1900"),)] if holder == "deps" else []))

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine:
            await engine.call(report)
    assert (UPLOADS, len(started)) == ([b"1900"] * 2, starts)
