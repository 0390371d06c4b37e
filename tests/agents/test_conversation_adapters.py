"""A conversation with the travel agent of each framework, on the scripted model."""

import json
import runpy
from base64 import b64encode

import pytest
from agents import Agent, ToolGuardrailFunctionOutput, ToolOutputGuardrail
from langchain.agents import create_agent
from langchain.agents.middleware import before_model
from langchain_openai import ChatOpenAI
from openai import DefaultAsyncHttpxClient
from pydantic_ai import Agent as PydanticAgent
from pydantic_ai import ApprovalRequired, ToolOutput

from holdfast import TerminalError
from holdfast.agents import (
    AgentItem,
    ApprovalPending,
    Conversation,
    File,
    Text,
    ToolEnded,
    langgraph,
    openai_agents,
    pydantic_ai,
)
from holdfast.agents._turns.unanswered import MAY_HAVE_RUN, NO_RESULT
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from holdfast.testing import Engine
from tests.agents.test_kills import FRAMEWORKS

pytestmark = pytest.mark.slow


@pytest.fixture
def model():
    def script(request):
        if request.prompt == "unauthorized":
            return Reply("wrong key", status=401)
        if request.prompt == "delegate":
            return Reply(calls=[("travel", {"input": "book Rome"})])
        if request.prompt == "plan":  # The fare never arrives.
            return Reply(calls=[("fare", {"city": "Rome"}), ("weather", {"city": "Rome"})])
        if request.prompt == "look and fail":
            return Reply("wrong key", status=401) if request.step else Reply(calls=[("weather", {"city": "Rome"})])
        if request.prompt.startswith("book") and request.step == 0:
            return Reply(calls=[("book", {"city": request.prompt.split()[1]})])
        return Reply(f"re {request.prompt}", hold=Hold(after_words=1) if request.prompt == "slow" else None)

    with ScriptedModel(script) as running:
        yield running


@pytest.fixture(params=FRAMEWORKS)
async def assistant(request, model, monkeypatch, tmp_path):
    monkeypatch.setenv("MODEL_URL", model.url)
    monkeypatch.setenv("TRAVEL_DIRECTORY", str(tmp_path))
    module = runpy.run_module(f"tests.agents.travel.{request.param}_agent")
    async with module["client"]:  # The garbage collector would close it on the event loop of a later test.
        yield module["assistant"]


def last_request(model):
    """Return the role and text of each message that the model received last."""
    return [(message["role"], message.get("content") or "") for message in model.requests[-1].body["messages"]]


async def read_until(turn, kind):
    async for item in turn.stream(AgentItem):
        if isinstance(item, kind):
            return item
    raise AssertionError(f"the turn ended without a {kind.__name__}")


async def test_the_model_receives_no_stopped_or_failed_turn_that_has_run_no_tool(assistant, model, tmp_path):
    chat = Conversation("chat", assistant)
    async with Engine([chat]) as engine:
        turn = await engine.send(chat.say["ada"], "book Rome")
        asked = await read_until(turn, ApprovalPending)
        assert (asked.tool, asked.arguments) == ("book", {"city": "Rome"})
        assert await engine.call(chat.approvals["ada"]) == [asked]
        await engine.call(chat.decide["ada"], asked.id, True)
        assert await turn.result() == "re book Rome"

        for message, kind in (("book Oslo", ApprovalPending), ("slow", Text)):
            turn = await engine.send(chat.say["ada"], message)
            await read_until(turn, kind)
            await engine.call(chat.stop["ada"])
            with pytest.raises(TerminalError, match="cancelled"):
                await turn.result()
        with pytest.raises(TerminalError) as failed:
            await engine.call(chat.say["ada"], "unauthorized")
        assert failed.value.code == 401

        assert await engine.call(chat.say["ada"], "thanks") == "re thanks"
        page = await engine.call(chat.messages["ada"])
    assert [turn.status for turn in page.turns] == ["answered", "stopped", "stopped", "failed", "answered"]
    assert last_request(model) == [
        ("user", "book Rome"), ("assistant", ""), ("tool", "booked"), ("assistant", "re book Rome"), ("user", "thanks")
    ]  # fmt: skip
    assert (tmp_path / "ledger").read_text() == "book Rome\n"
    assert len(model.requests) == 6


async def test_a_window_passes_whole_turns_and_a_refusal_reaches_the_model(assistant, model):
    chat = Conversation("chat", assistant, window=1)
    async with Engine([chat]) as engine:
        await engine.call(chat.say["ada"], "hello")
        turn = await engine.send(chat.say["ada"], "book Rome")
        asked = await read_until(turn, ApprovalPending)
        await engine.call(chat.decide["ada"], asked.id, False, reason="too far")
        await turn.result()
        await engine.call(chat.say["ada"], "thanks")
    messages = last_request(model)
    assert [role for role, _ in messages] == ["user", "assistant", "tool", "assistant", "user"]
    assert (messages[0][1], "too far" in messages[2][1]) == ("book Rome", True)


async def test_pictures_and_files_reach_the_model_in_their_turn_and_in_later_ones(assistant, model):
    picture, pdf = b"\xff\xd8\xff" + bytes(range(256)), b"%PDF-" + bytes(range(256))
    chat = Conversation("chat", assistant)
    async with Engine([chat]) as engine:
        await engine.call(chat.say["ada"], ["Look.", File(picture, name="dent.jpg"), File(pdf), File(b"tea,3")])
        await engine.crash()
        await engine.call(chat.say["ada"], "thanks")
        turn = (await engine.call(chat.messages["ada"])).turns[0]
    assert turn.message == "Look.\n[dent.jpg]\n[file]\n[file]"
    first, second = (request.body["messages"][0]["content"] for request in model.requests)
    assert first == second
    assert [first[at]["text"] for at in (0, 1, 3)] == ["Look.", '<file name="dent.jpg">', "</file>"]
    assert first[2]["image_url"]["url"] == f"data:image/jpeg;base64,{b64encode(picture).decode()}"
    assert first[4]["file"]["file_data"] == f"data:application/pdf;base64,{b64encode(pdf).decode()}"
    assert first[4]["file"]["filename"].endswith(".pdf")
    assert "tea,3" in first[5]["text"]


def last_calls(model):
    """Return the tool, arguments and result of each call in the last request. Each must be followed by its result."""
    messages, calls = model.requests[-1].body["messages"], []
    for position, message in enumerate(messages):
        for call in message.get("tool_calls") or ():
            result = messages[position + 1]
            assert result["tool_call_id"] == call["id"]
            calls.append((call["function"]["name"], json.loads(call["function"]["arguments"]), result["content"]))
    return calls


async def fail_and_try_again(assistant):
    chat = Conversation("chat", assistant)
    async with Engine([chat]) as engine:
        with pytest.raises(TerminalError):
            await engine.call(chat.say["ada"], "look and fail")
        assert await engine.call(chat.say["ada"], "try again") == "re try again"


async def test_the_model_learns_what_a_failed_turn_has_done(assistant, model):
    await fail_and_try_again(assistant.turns(lambda ctx: {}))
    assert last_calls(model) == [("weather", {"city": "Rome"}, "sunny")]
    assert [role for role, _ in last_request(model)] == ["user", "assistant", "tool", "assistant", "user"]
    assert last_request(model)[0] == ("user", "look and fail")


async def test_the_model_learns_which_calls_of_a_stopped_turn_have_finished_and_which_may_have_run(assistant, model):
    chat = Conversation("chat", assistant)
    async with Engine([chat]) as engine:
        turn = await engine.send(chat.say["ada"], "plan")
        await read_until(turn, ToolEnded)
        await engine.call(chat.stop["ada"])
        assert await engine.call(chat.say["ada"], "try again") == "re try again"
    assert sorted(last_calls(model)) == [
        ("fare", {"city": "Rome"}, MAY_HAVE_RUN),
        ("weather", {"city": "Rome"}, "sunny"),
    ]


@pytest.mark.parametrize("assistant", ["openai_agents"], indirect=True)
async def test_a_result_that_a_guardrail_has_blocked_does_not_reach_the_next_turn(assistant, model):
    block = ToolOutputGuardrail(lambda _: ToolGuardrailFunctionOutput.raise_exception(), name="block")
    assistant.agent.tools[0].tool_output_guardrails = [block]
    await fail_and_try_again(assistant)
    assert last_calls(model) == [("weather", {"city": "Rome"}, NO_RESULT)]


@pytest.mark.parametrize("assistant", ["openai_agents"], indirect=True)
async def test_an_inner_agent_that_waits_for_approval_is_not_shown_as_finished(assistant, model):
    outer = Agent("outer", model=assistant.agent.model, tools=[assistant.agent.as_tool("travel", "Books trips.")])
    chat = Conversation("chat", openai_agents.durable(outer))
    async with Engine([chat]) as engine:
        await read_until(await engine.send(chat.say["ada"], "delegate"), ApprovalPending)
        await engine.call(chat.stop["ada"])
        await engine.call(chat.say["ada"], "try again")
    assert last_calls(model) == [("travel", {"input": "book Rome"}, MAY_HAVE_RUN)]


@pytest.mark.parametrize("assistant", ["pydantic_ai"], indirect=True)
async def test_an_output_function_counts_as_a_tool(assistant, model):
    def weather(city: str) -> str:
        raise TerminalError("no response")

    agent = PydanticAgent(assistant.model, output_type=[ToolOutput(weather, name="weather"), str])
    await fail_and_try_again(pydantic_ai.durable(agent))
    assert last_calls(model) == [("weather", {"city": "Rome"}, MAY_HAVE_RUN)]


@pytest.mark.parametrize(("strategy", "seen"), [("redact", "redacted"), ("block", NO_RESULT)])
async def test_a_result_reaches_the_next_turn_only_as_middleware_has_passed_it_on(model, strategy, seen):
    def weather(city: str) -> str:
        """Return the weather in a city."""
        return "sunny"

    @before_model
    def hide(state, runtime):
        if (last := state["messages"][-1]).content != "sunny":
            return None
        if strategy == "block":
            raise TerminalError("blocked")
        return {"messages": [last.model_copy(update={"content": "redacted"})]}

    async with DefaultAsyncHttpxClient() as client:
        llm = ChatOpenAI(model="scripted", base_url=model.url, api_key="none", http_async_client=client)
        await fail_and_try_again(langgraph.durable(create_agent(llm, [weather], middleware=[hide])))
    assert last_calls(model) == [("weather", {"city": "Rome"}, seen)]


@pytest.mark.parametrize("assistant", ["pydantic_ai"], indirect=True)
async def test_a_tool_that_has_only_asked_for_approval_is_not_shown(assistant, model):
    def book(city: str) -> str:
        raise ApprovalRequired

    chat = Conversation("chat", pydantic_ai.durable(PydanticAgent(assistant.model, tools=[book])))
    async with Engine([chat]) as engine:
        await read_until(await engine.send(chat.say["ada"], "book Rome"), ApprovalPending)
        await engine.call(chat.stop["ada"])
        await engine.call(chat.say["ada"], "try again")
    assert last_request(model) == [("user", "try again")]
