"""What the retry of a tool, a hook or a node finds in data that no working copy restores."""

import asyncio
from dataclasses import dataclass, field
from io import BytesIO
from queue import SimpleQueue
from threading import Barrier
from typing import Any, TypedDict
from unittest.mock import patch

import pytest

from holdfast import Context, RetryPolicy, Service, step_attempt
from holdfast._handler.steps.attempt.retries import Retries
from holdfast.agents._recording.values import warn_once
from holdfast.agents._shared_data import shared
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from tests.sdk.testing.retries.warehouse import Warehouse

pytestmark = pytest.mark.slow
RETRY = RetryPolicy(initial_interval=0.01)
UPLOADS: list[bytes] = []


@dataclass
class Deps:
    files: list[Any] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


async def with_tools(client, tools, deps, /, **options):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    await durable(Agent(model, name="clerk", tools=tools), tool_retry=RETRY, **options).run("Go", deps=deps)


async def pydantic_ai(client, upload, deps, **options):
    from pydantic_ai import RunContext

    def publish(run: RunContext[Deps]) -> str:
        return upload(run.deps)

    await with_tools(client, [publish], deps, **options)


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


@pytest.mark.parametrize("holder", ["closure", "deps"])
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_tool_uploads_the_whole_file_again(run, holder):
    from openai import AsyncOpenAI

    service, started = Service("reports"), []
    UPLOADS.clear()

    @service.handler
    async def report(ctx: Context) -> None:
        started.append(1)
        file = BytesIO(b"1900")

        def upload(deps: Deps) -> str:
            source = deps.files[0][0] if deps.files else file
            UPLOADS.append(source.read())
            if step_attempt() == 1:
                raise ConnectionError
            return "done"

        await run(client, upload, Deps([(BytesIO(b"1900"),)] if holder == "deps" else []))

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine:
            await engine.call(report)
    assert (UPLOADS, len(started)) == ([b"1900"] * 2, 2)


async def play(run, build, calls=("publish",)):
    """Run an agent whose tool ``build`` makes in the handler, and return the data that it gives with that tool.

    ``calls`` has the names of the tools that are called in each of the model's answers."""
    from openai import AsyncOpenAI

    service = Service("reports")

    @service.handler
    async def report(ctx: Context) -> Any:
        tool, data = build()
        await run(client, tool, Deps())
        return data

    def answer(request):
        if request.step < len(calls):
            return Reply(calls=[(name, {}) for name in calls[request.step].split()])
        return Reply("done")

    with ScriptedModel(answer) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([service], replay="never") as engine:
            return await engine.call(report)


@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retried_tool_gets_its_closure_unchanged(run):
    def build():
        items, taken = ["a", "b", "c", "d"], []

        def take(deps: Deps) -> str:
            taken.append(items.pop())
            if step_attempt() < 3:
                raise ConnectionError
            return "done"

        return take, taken

    assert await play(run, build) == ["d"]


@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retry_keeps_what_an_earlier_tool_has_collected_in_deps(run):
    def collect(deps: Deps) -> str:
        deps.notes.append(f"attempt {step_attempt()}")
        if deps.notes == ["attempt 1"] * 2:
            raise ConnectionError
        return "done"

    async def with_notes(client, notes, _):
        await run(client, collect, Deps(notes=notes))

    assert await play(with_notes, lambda: [[]] * 2, calls=["publish", "publish"]) == ["attempt 1", "attempt 2"]


@pytest.mark.parametrize(("writer", "notes"), [("send", ["noted"] * 2), ("mail", ["noted"])])
async def test_a_change_to_deps_that_either_of_two_threads_may_have_made_stays_with_a_warning(
    caplog, monkeypatch, writer, notes
):
    """Both runs look alike if the threads run between the same two comparisons. Undoing the change of `send` would
    lose that of `mail`, which has succeeded."""
    from pydantic_ai import RunContext

    together = Barrier(2, timeout=30)
    warn_once.cache_clear()
    monkeypatch.setattr(shared, "HEAD_STARTS_MAX", 0)
    monkeypatch.setattr(shared, "POLL_SECONDS", 600)

    def work(name: str, deps: Deps) -> None:
        meet = together.wait if step_attempt() == 1 else int
        meet()
        meet()  # Each thread has now run since the other one began.
        deps.notes += ["noted"] * (name == writer)
        meet()

    def mail(run: RunContext[Deps]) -> None:
        work("mail", run.deps)

    def send(run: RunContext[Deps]) -> None:
        work("send", run.deps)
        if step_attempt() == 1:
            raise ConnectionError

    async def run(client, collected, _):
        await with_tools(client, [mail, send], Deps(notes=collected))

    assert await play(run, lambda: [[]] * 2, calls=["mail send"]) == notes
    assert "its change to `deps` may stay" in caplog.text


async def test_a_closure_that_outlives_the_handler_is_left_alone():
    def build():
        failures = []

        def publish() -> str:
            if len(failures) < 5:
                failures.append(step_attempt())
                raise ConnectionError
            return "done"

        return [publish], failures

    kept = SimpleQueue()  # No search finds what is in it.
    kept.put(build())

    def fetch():
        kept.put(found := kept.get())
        return found

    assert await play(with_tools, fetch) == [1, 2, 3, 4, 5]


def agent_with(client, **options):
    from agents import Agent, OpenAIChatCompletionsModel

    return Agent("clerk", model=OpenAIChatCompletionsModel("scripted", client), **options)


async def run_openai(agent):
    from agents import RunConfig

    from holdfast.agents.openai_agents import durable

    await durable(agent, tool_retry=RETRY, model_retry=RETRY).run("Go", run_config=RunConfig(tracing_disabled=True))


async def guardrail(client, take, deps):
    from agents import GuardrailFunctionOutput, input_guardrail

    @input_guardrail
    def check(run, agent, text):
        return GuardrailFunctionOutput(take(deps), tripwire_triggered=False)

    await run_openai(agent_with(client, input_guardrails=[check]))


async def on_handoff(client, take, deps):
    from agents import handoff

    onward = handoff(agent_with(client), tool_name_override="publish", on_handoff=lambda run: take(deps))
    await run_openai(agent_with(client, handoffs=[onward]))


async def output_validator(client, take, deps):
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    from holdfast.agents.pydantic_ai import durable

    agent = Agent(TestModel(), name="clerk")
    agent.output_validator(lambda output: take(deps))
    await durable(agent, tool_retry=RETRY).run("Go")


async def graph_node(client, take, deps):
    from langgraph.graph import START, MessagesState, StateGraph

    from holdfast.agents.langgraph import durable

    graph = StateGraph(MessagesState).add_node("take", lambda state: {"messages": [take(deps)]})
    await durable(graph.add_edge(START, "take").compile(), model_retry=RETRY).ainvoke({"messages": []})


async def graph_task(client, take, deps):
    from langgraph.func import entrypoint, task

    from holdfast.agents.langgraph import durable

    @task
    async def fetch() -> str:
        return take(deps)

    @entrypoint()
    async def flow(_: int) -> str:
        return await fetch()

    await durable(flow, model_retry=RETRY).ainvoke(1)


async def tool_middleware(client, take, deps):
    from langchain.agents import create_agent
    from langchain.agents.middleware import wrap_tool_call
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    @wrap_tool_call
    async def count(request, handler):
        take(deps)
        return await handler(request)

    def publish() -> None:
        """Publish the report."""

    model = ChatOpenAI(model="scripted", api_key="none", base_url=str(client.base_url))
    await durable(create_agent(model, [publish], middleware=[count]), tool_retry=RETRY).ainvoke({"messages": ["Go"]})


async def error_hook(client, take, deps):
    from pydantic_ai import Agent
    from pydantic_ai.capabilities import AbstractCapability
    from pydantic_ai.models.test import TestModel

    from holdfast.agents.pydantic_ai import durable

    class Fallback(AbstractCapability[Any]):
        async def on_tool_execute_error(self, ctx, **_):
            return take(deps)

    def publish() -> None:
        raise ConnectionError

    await durable(Agent(TestModel(), name="clerk", tools=[publish], capabilities=[Fallback()])).run("Go")


HOOKS = [guardrail, on_handoff, output_validator, graph_node, graph_task, tool_middleware, error_hook]


@pytest.mark.parametrize("run", HOOKS)
async def test_a_retried_hook_or_node_gets_its_closure_unchanged(run):
    def build():
        items, taken = ["a", "b", "c", "d"], []

        def take(deps: Deps) -> str:
            taken.append(items.pop())
            if step_attempt() == 1:
                raise ConnectionError
            return "done"

        return take, taken

    assert await play(run, build, calls=["publish"] * (run in (on_handoff, tool_middleware))) == ["d"]


@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain, *HOOKS])
async def test_a_tool_hook_or_node_with_unchanged_data_is_retried_without_a_replay(run):
    executions = []

    def build():
        executions.append("handler")
        items, file = ["a", "b"], BytesIO(b"1900")

        def look(deps: Deps) -> str:
            deps.notes += ["undone"] * (run not in HOOKS)
            if step_attempt() == 1:
                executions.append("failure")
                raise ConnectionError
            return f"{items[0]} {file.tell()}"

        return look, None

    await play(run, build, calls=["publish"] * (run not in HOOKS or run in (on_handoff, tool_middleware)))
    assert (executions.count("handler"), "failure" in executions) == (1, True)


async def look_up(city: str) -> str:
    if step_attempt() == 1:
        raise ConnectionError
    return "sunny"


def counting_tool():
    calls = []

    async def count(city: str) -> str:
        calls.append(city)
        return await look_up(city)

    return count


@pytest.mark.parametrize("kind", ["agent", "agent whose tool changes its lasting closure", "graph"])
def test_a_retry_does_not_wait_for_a_keep_alive_step(tmp_path, kind):
    from langgraph.graph import START, MessagesState, StateGraph
    from pydantic_ai import Agent

    from holdfast.agents.langgraph import durable as durable_graph
    from holdfast.agents.pydantic_ai import durable

    async def ask(state: MessagesState) -> None:
        await look_up("Oslo")

    house = Warehouse(tmp_path)
    agent = durable(Agent("test", name="clerk", tools=[look_up if kind == "agent" else counting_tool()]))
    graph = durable_graph(StateGraph(MessagesState).add_node(ask).add_edge(START, "ask").compile())

    async def body(ctx: Context) -> None:
        keep_alive = ctx.run(asyncio.Event().wait)
        try:
            await (graph.ainvoke({"messages": ["Go"]}) if kind == "graph" else agent.run("Go", deps=Deps()))
        finally:
            keep_alive.cancel()

    house.run(body)
    assert house.starts == 1


@pytest.mark.parametrize(("changes", "starts"), [(False, 1), (True, 2)])
async def test_an_agent_in_the_closure_of_a_tool_needs_a_replay_only_if_its_own_tools_change_data(changes, starts):
    from pydantic_ai import Agent

    started = []

    def build():
        started.append(1)
        seen = []

        async def note() -> None:
            seen.extend(["noted"] * changes)

        helper = Agent("test", tools=[note])

        async def publish() -> str:
            return await look_up((await helper.run("Go")).output)

        return [publish], None

    await play(with_tools, build)
    assert len(started) == starts


async def test_a_retried_tool_gets_its_arguments_unchanged():
    from pydantic_ai import Agent

    from holdfast.agents.pydantic_ai import durable

    lengths = SimpleQueue()

    async def publish(pages: list[int]) -> None:
        pages.append(0)
        lengths.put(len(pages))
        await look_up("Oslo")

    async def run(*_):
        await durable(Agent("test", name="clerk", tools=[publish]), tool_retry=RETRY).run("Go")

    await play(run, lambda: (None, None))
    assert lengths.get_nowait() == lengths.get_nowait()


@pytest.mark.parametrize("rows", [1, 100_000], ids=["compared", "too large"])
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retried_tool_gets_a_table_in_deps_unchanged(run, rows):
    import pandas as pd

    def scale(deps: Deps) -> str:
        deps.files[0]["cents"] //= 10
        UPLOADS.append(b"%d" % deps.files[0]["cents"][0])
        if step_attempt() == 1:
            raise ConnectionError
        return "done"

    async def with_table(client, tool, _):
        await run(client, tool, Deps([pd.DataFrame({"cents": [2500] * rows})]))

    UPLOADS.clear()
    await play(with_table, lambda: (scale, None))
    assert UPLOADS == [b"250"] * 2


async def test_a_parallel_tool_does_not_hide_a_change_of_an_array_in_deps():
    import numpy as np
    from pydantic_ai import RunContext

    async def run(client, *_):
        has_failed, notes = asyncio.Event(), []

        async def scale(run: RunContext[Deps]) -> None:
            run.deps.files[0][0] //= 10
            UPLOADS.append(b"%d" % run.deps.files[0][0])
            if step_attempt() == 1:
                has_failed.set()
                raise ConnectionError

        async def mail() -> None:
            notes.append("mailing")
            await has_failed.wait()

        await with_tools(client, [mail, scale], Deps([np.array([2500])]))

    UPLOADS.clear()
    await play(run, lambda: (None, None), calls=["mail scale"])
    assert UPLOADS == [b"250"] * 2


async def test_a_retried_node_gets_a_table_in_its_state_unchanged():
    import numpy as np
    from langgraph.graph import START, StateGraph

    from holdfast.agents.langgraph import durable

    class Sales(TypedDict):
        cents: Any

    def scale(state: Sales) -> None:
        state["cents"][0] //= 10
        UPLOADS.append(b"%d" % state["cents"][0])
        if step_attempt() == 1:
            raise ConnectionError

    async def run(*_):
        graph = StateGraph(Sales).add_node(scale).add_edge(START, "scale")
        await durable(graph.compile(), model_retry=RETRY).ainvoke({"cents": np.array([2500])})

    UPLOADS.clear()
    await play(run, lambda: (None, None), calls=[])
    assert UPLOADS == [b"250"] * 2


@pytest.mark.parametrize("calls", ["send", "mail send"])
async def test_a_task_that_a_failed_tool_has_left_does_not_change_the_deps_of_its_retry(calls):
    from pydantic_ai import RunContext

    may_note, has_noted, tasks = asyncio.Event(), asyncio.Event(), []

    async def note(deps: Deps) -> None:
        await may_note.wait()
        deps.notes.append("late")
        has_noted.set()

    async def let_it_note() -> None:
        may_note.set()
        await has_noted.wait()

    async def send(run: RunContext[Deps]) -> None:
        if step_attempt() == 1:
            tasks.append(asyncio.create_task(note(run.deps)))
            raise ConnectionError
        await let_it_note()
        run.deps.notes.append("sent")

    async def mail(run: RunContext[Deps]) -> None:
        await has_failed.wait()
        await let_it_note()
        run.deps.notes.append("mailed")

    async def run(client, notes, _):
        await with_tools(client, [mail, send], Deps(notes=notes))

    def schedule_and_tell(*given: Any) -> None:
        schedule(*given)
        has_failed.set()

    has_failed, schedule = asyncio.Event(), Retries.schedule
    with patch.object(Retries, "schedule", schedule_and_tell):
        assert await play(run, lambda: [[]] * 2, calls=[calls]) == ["mailed"] * ("mail" in calls) + ["sent"]


async def test_a_request_to_a_model_is_retried_without_a_replay():
    from pydantic_ai import Agent
    from pydantic_ai.messages import ModelResponse, TextPart
    from pydantic_ai.models.function import FunctionModel

    from holdfast.agents.pydantic_ai import durable

    service = Service("reports")

    async def answer(messages, info):
        if step_attempt() == 1:
            raise ConnectionError
        return ModelResponse([TextPart("done")])

    @service.handler
    async def report(ctx: Context) -> int:
        agent = durable(Agent(FunctionModel(answer), name="clerk"), model_retry=RETRY, stream=False)
        await agent.run("Go")
        return ctx.attempt

    async with Engine([service], replay="never") as engine:
        assert await engine.call(report) == 1
