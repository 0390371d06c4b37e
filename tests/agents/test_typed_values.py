"""Answers, arguments, results and ``deps`` keep their classes and their values, with and without the adapter."""

import asyncio
import itertools
import json
from dataclasses import dataclass
from typing import Generic, TypeVar

import agents
import attrs
import msgspec
import pydantic_ai
import pytest
from pydantic import BaseModel, Field, SecretStr
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast import TerminalError
from holdfast._handler.journal import journal as sdk_journal
from holdfast.adapters import current_context
from holdfast.agents import openai_agents as openai_adapter
from holdfast.agents import pydantic_ai as pydantic_adapter
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.replaying import replay
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.agents.differential.typed import PROGRAMS, Order
from tests.agents.differential.typed_runs import run_durably, service_of, serving
from tests.agents.providers.clients import access_to, openai_client
from tests.agents.runs import complete
from tests.stored_data.journals import journals_of

T = TypeVar("T")
each_framework = pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.sampled(3)
async def test_values_effects_and_requests_are_those_of_the_agent_without_the_adapter(name):
    async with serving(name, is_durable=False) as (run, observed):
        await run()
        expected = observed()
    assert "add 2 200" in expected[1]
    assert (await run_durably(name, replay="always"))[0] == expected


@pytest.mark.parametrize("version", ["0.4.0", "0.5.0", "0.10.0"])
async def test_the_runs_that_an_earlier_release_began_replay(version):
    journals = journals_of(f"typed-{version}")
    steps = {entry.name for recording in journals.values() for entry in recording.journal}
    assert ("model" in steps, "validation" in steps) == (True, version != "0.4.0")
    for name, recording in journals.items():
        async with serving(name, is_durable=True) as (run, _):
            replayed = await asyncio.to_thread(replay, [service_of(run)], recording)
        assert replayed.end == "ended", (name, replayed.message)


@pytest.fixture
async def ask():
    """Return a function that runs an agent, whose model calls ``tool`` with ``given``, or answers with that."""

    async def ask(framework, given, tool=None, output_type=str, hooks=(), **options):
        def script(request):
            if tool is None:
                return Reply(json.dumps(given))
            return Reply(" ".join(request.results)) if request.step else Reply(calls=[(tool.__name__, given)])

        with ScriptedModel(script) as server:
            async with openai_client(access_to(server)) as client:
                tools = [tool] if tool else []
                if framework == "pydantic_ai":
                    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
                    output = str if tool else pydantic_ai.NativeOutput(output_type)
                    agent = pydantic_ai.Agent(model, tools=tools, output_type=output, capabilities=hooks)
                    durable = pydantic_adapter.durable(agent, **options)
                else:
                    model = agents.OpenAIChatCompletionsModel("scripted", client)
                    tools = [agents.function_tool(each, failure_error_function=None) for each in tools]
                    agent = agents.Agent("shop", model=model, tools=tools, output_type=output_type)
                    durable = openai_adapter.durable(agent, **options)

                async def body():
                    await current_context().sleep(1)  # The next attempt takes its rules from the journal.
                    result = await durable.run("go")
                    return result.output if framework == "pydantic_ai" else result.final_output

                return await complete(body)

    return ask


@each_framework
async def test_a_tool_that_is_retried_gets_the_same_generated_id(ask, framework):
    ids = []

    def buy(order: Order, note: str) -> str:
        ids.append(order.id)
        if len(ids) < 3:
            raise ConnectionError
        return "bought"

    done = await ask(framework, {"order": {"cents": 1}, "note": ""}, buy)
    assert (ids, done.steps) == (ids[:1] * 3, ["model", "validation", "buy", "model"])


async def test_the_partial_answers_of_a_stream_are_the_same_in_a_replay():
    with ScriptedModel(lambda _: Reply('{"cents": 1 }')) as server:
        async with openai_client(access_to(server)) as client:
            model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
            agent = pydantic_adapter.durable(pydantic_ai.Agent(model, output_type=pydantic_ai.NativeOutput(Order)))

            async def body():
                async with agent.run_stream("go") as result:
                    return [order.id async for order in result.stream_output(debounce_by=None)]

            assert len((await complete(body)).result) > 1


class Plain(BaseModel):
    cents: int
    notes: list[str] = Field(default_factory=list)


@each_framework
async def test_a_schema_without_code_needs_no_step(ask, framework):
    def buy(order: Plain) -> str:
        return "bought"

    given = {"cents": 1} if framework == "pydantic_ai" else {"order": {"cents": 1}}
    assert (await ask(framework, given, buy)).steps == ["model", "buy", "model"]
    assert (await ask(framework, {"cents": 1}, output_type=Plain)).steps == ["model"]


class Page(BaseModel, Generic[T]):
    items: list[T]


@each_framework
async def test_an_answer_may_have_a_local_or_generic_class(ask, framework):
    class Local(Order):
        pass

    page = (await ask(framework, {"items": [{"cents": 1}]}, output_type=Page[Local])).result
    assert (type(page), type(page.items[0]), page.items[0].cents) == (Page[Local], Local, 100)


@each_framework
async def test_an_answer_that_cannot_be_recorded_is_refused_if_validating_it_again_would_change_it(ask, framework):
    class Login(BaseModel):
        password: SecretStr

    class Session(Login):
        id: int = Field(default_factory=itertools.count().__next__)

    assert (await ask(framework, {"password": "a"}, output_type=Login)).result == Login(password="a")
    with pytest.raises(TerminalError, match=r"SecretStr.*password.*\"validation\""):
        await ask(framework, {"password": "a"}, output_type=Session)


@attrs.define
class Parcel:
    grams: int


class Label(msgspec.Struct):
    text: str


async def test_a_hook_gets_each_kind_of_result_with_its_class(ask):
    @dataclass
    class Local:
        count: int

    expected, seen = (Local(1), Parcel(2), Label("a"), {2: b"\xff", 1: {3}}), []

    def weigh() -> pydantic_ai.ToolReturn[tuple[Local, object, object, object]]:
        return pydantic_ai.ToolReturn(expected, metadata=Parcel(3))

    async def note(ctx, *, result, **_):
        seen.append((result.return_value, result.metadata))
        return "weighed"

    await ask("pydantic_ai", {}, weigh, hooks=[Hooks(after_tool_execute=note)])
    assert len(seen) > 1
    assert seen == [(expected, Parcel(3))] * len(seen)


@each_framework
async def test_a_secret_in_the_result_of_a_tool_is_masked(ask, framework):
    def charge():
        return {"receipt": SecretStr("hunter2")}

    done = await ask(framework, {}, charge)
    assert ("**********" in done.result, "hunter2" in done.result) == (True, False)


@each_framework
async def test_a_tool_whose_result_cannot_be_recorded_fails_and_does_not_run_again(ask, framework, caplog):
    ran = []

    def charge():
        ran.append(1)
        return {"receipt": object()}

    with pytest.raises(TerminalError, match=r"charge.*object.*receipt"):
        await ask(framework, {}, charge)
    assert ran == [1]
    assert any(each.levelname == "ERROR" and "receipt" in each.getMessage() for each in caplog.records)


@each_framework
async def test_an_invocation_that_earlier_rules_began_keeps_its_steps_and_results(ask, framework, monkeypatch):
    def charge(order: Order, note: str):
        return {"receipt": SecretStr("a") if framework == "pydantic_ai" else "**********"}

    monkeypatch.setattr(sdk_journal, "RULES_FIELD", IssuedAt(rules=2).SerializeToString())
    done = await ask(framework, {"order": {"cents": 1}, "note": ""}, charge)
    assert ("**********" in done.result, done.steps) == (True, ["model", "charge", "model"])
