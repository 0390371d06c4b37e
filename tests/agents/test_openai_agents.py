"""The adapter for the OpenAI Agents SDK, on the scripted model. Every await is followed by a replay."""

import asyncio
import sys
from collections import Counter
from contextlib import closing, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, RunContextWrapper, Runner, function_tool, handoff
from agents.mcp import MCPServerStdio
from agents.run import get_default_agent_runner, set_default_agent_runner
from agents.tool_context import ToolContext
from openai.types import responses
from pydantic import BaseModel

from holdfast import DefinitionError, Limit, RetryableError, RetryPolicy, TerminalError
from holdfast.adapters import current_context
from holdfast.agents import Decision, Text, ToolEnded, ToolStarted
from holdfast.agents.openai_agents import durable
from holdfast.agents.scripted import Hold, Reply
from holdfast.testing import HandlerFailed
from tests.agents.journals import journal
from tests.agents.providers.clients import access_to, openai_client
from tests.agents.runs import CANCEL, calling, complete, started, turn_model

both_apis = pytest.mark.parametrize("server", ["responses", "chat"], indirect=True)


@pytest.fixture
async def server(request):
    runner = get_default_agent_runner()
    with turn_model() as model:
        async with openai_client(access_to(model)) as model.client:
            is_chat = getattr(request, "param", "") == "chat"
            kind = agents.OpenAIChatCompletionsModel if is_chat else agents.OpenAIResponsesModel
            model.agent = lambda name="travel", **options: Agent(name, model=kind("scripted", model.client), **options)
            yield model
    set_default_agent_runner(runner)


def ask(agent, answers=(), on_item=None, arguments=None, **options):
    assistant = durable(agent, **options)

    async def body():
        return (await assistant.run("go", **(arguments or {}))).final_output

    return complete(body, answers, on_item)


def booking(booked, **options):
    @function_tool(**options)
    def book(city: str) -> str:
        """Buy a ticket."""
        booked.append(city)
        return f"booked {city}"

    return book


@both_apis
@pytest.mark.parametrize("stream", [True, False])
async def test_each_call_is_a_step_and_tools_run_in_parallel(stream, server):
    barrier, ran = asyncio.Barrier(2), Counter()

    @function_tool
    async def weather(city: str) -> dict:
        """Return the weather."""
        await barrier.wait()
        ran[city] += 1
        return {"z": city, "a": 1}

    server.replies["go"] = [calling(("weather", "Oslo"), ("weather", "Rome"))]
    agent = server.agent(tools=[weather])
    done = await ask(agent, stream=stream)
    assert (done.steps, ran) == (["model", "weather", "weather", "model"], {"Oslo": 1, "Rome": 1})
    assert [bool(request.body.get("stream")) for request in server.requests] == [stream] * 2
    assert (done.text, len(done.of(ToolEnded))) == ((done.result, 2) if stream else ("", 0))
    assert done.result == (await durable(agent).run("go")).final_output


@both_apis
async def test_the_usage_reaches_the_result_and_the_timeline(server):
    assistant = durable(server.agent())

    async def body():
        usage = (await assistant.run("go")).context_wrapper.usage
        return usage.requests, usage.output_tokens

    async with started(body) as (engine, handle, results):
        await handle.result()
        details = next(entry.details for entry in journal(engine, handle.id) if entry.details)
    assert (results[-1], details["model"], details["output_tokens"]) == ((1, 1), "scripted", "1")


@both_apis
async def test_a_cut_answer_is_requested_again_and_rewound(server):
    hold = Hold(after_words=2)
    server.replies["go"] = [iter([Reply("a wrong start", hold=hold, is_cut=True), Reply("the right answer")])]

    async def release(engine, handle, item):
        if isinstance(item, Text):
            hold.released.set()

    done = await ask(server.agent(), on_item=release)
    assert (done.result, done.text, done.rewinds) == ("the right answer", "the right answer", 1)


async def test_overload_is_retried_and_a_refused_request_is_terminal(server):
    server.replies["go"] = [iter([Reply("busy", status=429), Reply("down", status=503), Reply("no key", status=401)])]
    with pytest.raises(TerminalError, match="no key") as raised:
        await ask(server.agent())
    assert (raised.value.code, len(server.requests)) == (401, 3)


async def test_an_error_in_the_stream_is_retried_only_if_it_is_transient(server):
    codes = ["server_error", "invalid_prompt", "unreached"]

    class Failing(agents.OpenAIResponsesModel):
        async def stream_response(self, **request):
            yield responses.ResponseErrorEvent(type="error", code=codes.pop(0), message="no", sequence_number=0)

    with pytest.raises(TerminalError, match="invalid_prompt"):
        await ask(Agent("travel", model=Failing("scripted", server.client)))
    assert codes == ["unreached"]


async def test_a_model_that_is_given_by_name_gets_the_request_that_it_would_get_without_the_adapter(server):
    config = RunConfig(model_provider=agents.OpenAIProvider(openai_client=server.client))
    tools = [agents.WebSearchTool(), agents.CodeInterpreterTool({"type": "code_interpreter", "container": "c"})]
    agent = Agent("travel", instructions=lambda context, agent: "Be brief.", model="gpt-5", tools=tools)
    done = await ask(agent, arguments={"run_config": config}, stream=False)
    await Runner.run(agent, "go", run_config=config)
    assert done.steps == ["model"]
    assert server.requests[0].body == server.requests[1].body
    assert server.requests[0].body["tools"][0]["type"] == "web_search"


async def test_the_default_provider_serves_a_model_that_is_given_by_name(server, monkeypatch):
    monkeypatch.setattr("agents.models._openai_shared._default_openai_client", server.client)
    assert (await ask(Agent("travel", model="scripted"))).steps == ["model"]


@both_apis
async def test_approvals_are_pending_together_and_a_refusal_reaches_the_model(server):
    booked = []

    async def is_abroad(context, arguments, call):
        return arguments["city"] != "Home"

    server.replies["go"] = [
        calling(*(("book", city) for city in ("Rome", "Oslo", "Home", "Bern"))),
        calling(("book", "Pisa")),
    ]
    answers = {"Rome": True, "Oslo": Decision(False, "too cold"), "Bern": Decision(True, value="Basel"), "Pisa": True}
    agent = server.agent(tools=[booking(booked, needs_approval=is_abroad)])
    done = await ask(agent, lambda asked: answers.pop(asked.arguments["city"]))
    assert (booked, len(server.requests), answers) == (["Home", "Rome", "Pisa"], 3, {})
    assert "too cold" in done.result
    assert "answered: Basel" in done.result


async def test_arguments_that_validation_changes_need_an_approval_as_without_the_adapter(server):
    async def is_large(context, arguments, call):
        return arguments["cents"] == 1000

    @function_tool(needs_approval=is_large)
    def pay(cents: int) -> str:
        return "paid"

    server.replies["go"] = [Reply(calls=[("pay", {"cents": "1000"})])]
    assert (await ask(server.agent(tools=[pay]), [False])).steps == ["model", "model"]


@dataclass
class Traveller:
    seat: str = ""
    cities: list = field(default_factory=list)


class Reason(BaseModel):
    city: str


@both_apis
async def test_handoffs_and_tools_change_the_context_once(server):
    ran = Counter()

    @function_tool(needs_approval=True)
    def visit(context: RunContextWrapper[Traveller], city: str) -> str:
        context.context.cities.append(city)
        return context.context.seat

    def assign_seat(context, reason):
        ran["assign"] += 1
        context.context.seat = f"3A to {reason.city}"

    triage, sales = server.agent("triage"), server.agent("sales", tools=[visit])
    triage.handoffs.append(handoff(sales, on_handoff=assign_seat, input_type=Reason))
    sales.handoffs.append(triage)
    server.replies["go"] = [
        calling(("transfer_to_sales", "Rome")),
        calling(("visit", "Rome"), ("visit", "Oslo")),
        Reply(calls=[("transfer_to_triage", {})]),
    ]
    assistant = durable(triage)

    async def body():
        traveller = Traveller()
        result = await assistant.run("go", context=traveller)
        return traveller.seat, sorted(traveller.cities), result.last_agent.name, result.final_output.count("3A")

    done = await complete(body, [True, True])
    assert (done.result, ran) == (("3A to Rome", ["Oslo", "Rome"], "triage", 2), {"assign": 1})
    assert done.steps == ["model", "transfer_to_sales", "model", "visit", "visit", "model", "model"]


async def test_a_hand_built_handoff_leads_to_a_durable_agent(server):
    booked = []

    async def choose(context, arguments):
        return server.agent("sales", tools=[booking(booked)])

    server.replies["go"] = [Reply(calls=[("route", {})]), calling(("book", "Rome"))]
    done = await ask(server.agent(handoffs=[agents.Handoff("route", "Route.", {}, choose, "sales")]))
    assert (done.steps, booked) == (["model", "model", "book", "model"], ["Rome"])


@pytest.mark.parametrize("on_stream", [None, lambda event: None])
async def test_an_agent_that_is_a_tool_has_its_own_steps_and_approvals(on_stream, server, caplog):
    booked = []
    inner = server.agent("booker", tools=[booking(booked, needs_approval=True)])
    server.replies = {"go": [Reply(calls=[("delegate", {"input": "Rome"})])], "Rome": [calling(("book", "Rome"))]}
    done = await ask(server.agent(tools=[inner.as_tool("delegate", "Book.", on_stream=on_stream)]), [True])
    assert done.result == done.text == "Done: Done: booked Rome"
    assert (done.steps, booked) == (["model", "model", "book", "model", "model"], ["Rome"])
    assert [item.tool for item in done.of(ToolStarted | ToolEnded)] == ["delegate", "book", "book", "delegate"]
    assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


async def test_a_tool_may_run_an_agent_with_the_runs_configuration_in_its_own_step(server):
    @function_tool
    async def delegate(context: ToolContext, city: str) -> str:
        return (await Runner.run(context.agent, city, run_config=context.run_config)).final_output

    server.replies["go"] = [calling(("delegate", "Rome"))]
    config = RunConfig(model="scripted", model_provider=agents.OpenAIProvider(openai_client=server.client))
    done = await ask(Agent("travel", tools=[delegate]), arguments={"run_config": config})
    assert (done.result, done.steps) == ("Done: Done:", ["model", "delegate", "model"])


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_cancellation_during_an_approval_ends_the_run(is_nested, server):
    agent = server.agent(tools=[booking([], needs_approval=True)])
    server.replies = {"go": [calling(("book", "Rome"))], "Rome": [calling(("book", "Rome"))]}
    if is_nested:
        agent = server.agent(tools=[agent.as_tool("delegate", "Book.")])
        server.replies["go"] = [Reply(calls=[("delegate", {"input": "Rome"})])]
    with pytest.raises(TerminalError) as raised:
        await ask(agent, [CANCEL])
    assert (raised.value.code, len(server.requests)) == (409, 1 + is_nested)


@pytest.mark.parametrize("is_streamed", [False, True])
async def test_a_cancellation_during_parallel_tools_does_not_reach_the_model(is_streamed, server):
    barrier = asyncio.Barrier(3)

    @function_tool
    async def hang(city: str) -> str:
        await barrier.wait()
        await asyncio.Event().wait()

    server.replies["go"] = [calling(("hang", "Rome"), ("hang", "Oslo"))]
    assistant = durable(server.agent(tools=[hang]))

    async def body():
        if is_streamed:
            return [event async for event in assistant.run_streamed("go").stream_events()]
        return await assistant.run("go")

    async with started(body) as (engine, handle, _):
        await barrier.wait()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
    assert (raised.value.code, len(server.requests)) == (409, 1)


@pytest.mark.parametrize(
    ("error", "options", "result"),
    [
        (ConnectionError(), {}, "Done: An error occurred while running the tool."),
        (ConnectionError(), {"tool_retry": RetryPolicy(max_attempts=2)}, "Done: paid"),
        (RetryableError("busy"), {}, "Done: paid"),
        (TerminalError("no money", code=402), {}, 402),
    ],
)
async def test_a_tools_error_goes_to_the_model_unless_holdfast_is_asked_to_handle_it(error, options, result, server):
    errors = [error]

    @function_tool
    def pay(city: str) -> str:
        if errors:
            raise errors.pop()
        return "paid"

    server.replies["go"] = [calling(("pay", "Rome"))]
    try:
        outcome = (await ask(server.agent(tools=[pay]), **options)).result
    except TerminalError as failure:
        outcome = failure.code
    assert outcome == result


async def test_an_at_most_once_tool_ends_the_run_after_a_crash(server):
    booked = []
    server.replies["go"] = [calling(("book", "Rome"))]
    limit = Limit(name="tokens", rate="90000/m")
    assistant = durable(
        server.agent(tools=[booking(booked)]), tools={"book": {"at_most_once": True}}, token_limit=limit
    )
    with pytest.raises(TerminalError, match="unknown"):
        await complete(lambda: assistant.run("go"), crash_rate=1.0)
    assert booked == ["Rome"]


async def test_invalid_arguments_and_a_tools_own_timeout_go_to_the_model(server):
    @function_tool(timeout=0.01)
    async def hang(city: str) -> str:
        await asyncio.Event().wait()

    server.replies["go"] = [Reply(calls=[("hang", {"town": "Rome"}), ("hang", {"city": "Rome"})])]
    done = await ask(server.agent(tools=[hang]), tool_retry=RetryPolicy(max_attempts=5))
    assert "An error occurred" in done.result
    assert "timed out" in done.result


async def test_errors_that_each_replay_would_repeat_are_terminal_and_keep_their_class(server):
    server.replies["go"] = [calling(("book", "Rome")), calling(("unknown", "Rome"))]
    assistant = durable(server.agent(tools=[booking([])]))

    async def body():
        try:
            await assistant.run("go", max_turns=1)
        except agents.MaxTurnsExceeded as error:
            return error.code

    assert (await complete(body)).result == 422
    with pytest.raises(TerminalError, match="unknown"):
        await ask(assistant.agent)


async def test_guardrails_are_steps_that_may_run_agents(server):
    checker, ran = server.agent("checker", output_type=Reason), Counter()

    @agents.input_guardrail(run_in_parallel=False)
    async def on_topic(context, agent, text):
        return GuardrailFunctionOutput((await Runner.run(checker, "check")).final_output, False)

    @agents.output_guardrail
    def no_secrets(context, agent, output):
        ran["output"] += 1
        return GuardrailFunctionOutput(Reason(city="Oslo"), "blocked" in output)

    @agents.tool_input_guardrail
    def no_oslo(data):
        ran["tool"] += 1
        return agents.ToolGuardrailFunctionOutput.reject_content("blocked")

    server.replies = {"check": [Reply('{"city": "Rome"}')], "go": [calling(("book", "Oslo"))]}
    tools = [booking([], tool_input_guardrails=[no_oslo])]
    assistant = durable(server.agent(tools=tools, input_guardrails=[on_topic]))

    async def body():
        try:
            await assistant.run("go", run_config={"output_guardrails": [no_secrets]})
        except agents.OutputGuardrailTripwireTriggered as error:
            return error.code, error.run_data.input_guardrail_results[0].output.output_info

    done = await complete(body)
    assert (done.result, ran, len(server.requests)) == ((422, Reason(city="Rome")), {"output": 1, "tool": 1}, 3)
    assert done.steps == ["on_topic", "model", "no_oslo", "model", "no_secrets"]


async def test_a_function_that_turns_results_into_the_output_is_a_step(server):
    ran = []

    def finish(context, results):
        ran.append(results[0].output)
        return agents.ToolsToFinalOutputResult(True, Reason(city="Rome"))

    server.replies["go"] = [calling(("book", "Rome"))]
    done = await ask(server.agent(tools=[booking([])], tool_use_behavior=finish, output_type=Reason))
    assert (done.result, done.steps, ran) == (Reason(city="Rome"), ["model", "book", "finish"], ["booked Rome"])


@pytest.mark.parametrize("is_tripped", [False, True])
async def test_tools_wait_for_an_input_guardrail_that_is_retried(is_tripped, server):
    events = []

    @agents.input_guardrail
    async def check(context, agent, text):
        events.append("check")
        if len(events) == 1:
            raise RetryableError("down", retry_after="1h")
        return GuardrailFunctionOutput(None, is_tripped)

    server.replies["go"] = [calling(("book", "Rome"))]
    with pytest.raises(TerminalError, match="tripwire") if is_tripped else nullcontext():
        await ask(server.agent(tools=[booking(events)], input_guardrails=[check]))
    assert events == ["check", "check"] + ["Rome"] * (not is_tripped)


async def test_a_parallel_guardrail_stops_the_run(server):
    @agents.input_guardrail
    async def refuse(context, agent, text):
        return GuardrailFunctionOutput(None, True)

    server.replies["go"] = [Reply("never", hold=Hold())]
    with pytest.raises(TerminalError, match="tripwire"):
        await ask(server.agent(input_guardrails=[refuse]))


@both_apis
async def test_run_streamed_continues_after_an_approval(server):
    server.replies["go"] = [calling(("book", "Rome"))]
    assistant = durable(server.agent(tools=[booking([], needs_approval=True)]))

    async def body():
        result, seen = assistant.run_streamed("go"), []
        async for event in result.stream_events():
            if event.type == "run_item_stream_event":
                seen.append(event.name)
                await current_context().sleep("1h")
            elif event.type == "raw_response_event" and isinstance(event.data, responses.ResponseTextDeltaEvent):
                seen.append(event.data.delta)
        return seen, result.final_output, result.context_wrapper.usage.requests

    done = await complete(body, [True])
    assert done.result == (["tool_called", "tool_output", done.text, "message_output_created"], "Done: booked Rome", 2)


async def test_a_session_gets_each_item_once_although_every_step_runs_twice(server, tmp_path):
    server.replies["go"] = [calling(("book", "Rome"))]
    session = agents.SQLiteSession("ada", tmp_path / "sessions.db")
    assistant = durable(server.agent(tools=[booking([], needs_approval=True)]))

    async def body():
        return [(await assistant.run(prompt, session=session)).final_output for prompt in ("go", "thanks")]

    assert (await complete(body, [True], crash_rate=1.0)).result == ["Done: booked Rome", "Done:"]
    kinds = [item.get("role") or item["type"] for item in await session.get_items()]
    session.close()
    assert kinds == ["user", "function_call", "function_call_output", "assistant", "user", "assistant"]
    assert len(server.requests[-1].body["input"]) == 5


async def test_the_ids_of_responses_are_chained_across_an_approval(server):
    replies = iter([calling(("book", "Rome")), Reply("done")])
    server.replies = {"go": [replies], "booked Rome": [replies]}
    agent = server.agent(tools=[booking([], needs_approval=True)])
    assert (await ask(agent, [True], arguments={"previous_response_id": "resp_0"})).result == "done"
    first, second = (request.body["previous_response_id"] for request in server.requests)
    assert (first, second != first, len(server.requests[1].body["input"])) == ("resp_0", True, 1)


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [True, False])
async def test_an_mcp_server_is_used_only_in_steps(is_connected, server, tmp_path):
    command = {
        "command": sys.executable,
        "args": [str(Path(__file__).with_name("mcp_forecasts.py")), str(tmp_path / "l")],
    }
    mcp = MCPServerStdio(
        command, cache_tools_list=not is_connected, client_session_timeout_seconds=60, require_approval=is_connected
    )
    server.replies["go"] = [calling(("weather", "Rome"), ("weather", "Oslo"))]
    if is_connected:
        async with mcp:
            done = await ask(server.agent(mcp_servers=[mcp]), [True, True])
    else:
        done = await ask(server.agent(mcp_servers=[mcp]))
        assert done.steps == ["list MCP tools", "model", "weather", "weather", "model"]
    assert (done.result, mcp.session) == ("Done: sunny in Rome sunny in Oslo", None)
    assert sorted((tmp_path / "l").read_text().split()) == ["Oslo", "Rome"]


class Scripted(agents.Model):
    """A model that returns output items which the scripted server does not know."""

    def __init__(self, *outputs):
        self.outputs, self.inputs = list(outputs), []

    async def get_response(self, input, **request):
        self.inputs.append(input)
        output = responses.Response.model_construct(output=[self.outputs.pop(0)]).output
        return agents.ModelResponse(output, agents.Usage(), None)

    def stream_response(self, **request):
        raise AssertionError("the test passes stream=False")


async def test_a_hosted_mcp_tool_gets_its_approval_and_a_custom_tool_is_a_step(server):
    text = {"type": "output_text", "text": "done", "annotations": []}
    model = Scripted(
        {"type": "mcp_approval_request", "id": "r1", "server_label": "shop", "name": "buy", "arguments": '{"n": 1}'},
        {"type": "custom_tool_call", "call_id": "c1", "name": "shout", "input": "hi"},
        {"type": "message", "id": "m1", "role": "assistant", "status": "completed", "content": [text]},
    )
    hosted = agents.HostedMCPTool({"type": "mcp", "server_label": "shop", "require_approval": "always"})
    custom = agents.CustomTool("shout", "Shout.", lambda context, text: text.upper())
    done = await ask(Agent("travel", model=model, tools=[hosted, custom]), [True], stream=False)
    assert (done.questions, done.steps) == ([("buy", {"n": 1})], ["model", "model", "shout", "model"])
    assert (model.inputs[1][-1]["approve"], model.inputs[2][-1]["output"]) == (True, "HI")


@both_apis
async def test_a_turn_continues_its_history(server):
    server.replies["go"] = [calling(("book", "Rome"))]
    agent = server.agent(tools=[booking([], needs_approval=True)], instructions=lambda run, _: run.context.seat)
    assistant = durable(agent).turns(lambda ctx: {"context": Traveller("seat 3A")})

    async def approve(request):
        return Decision(request.tool == "book")

    async def body():
        first = await assistant.run_turn(current_context(), [], "go", approve)
        second = await assistant.run_turn(current_context(), first.items, "thanks", approve)
        return first.output, len(first.items), len(second.items)

    assert (await complete(body)).result == ("Done: booked Rome", 4, 2)
    before, after = (request.body.get("input") or request.body["messages"] for request in server.requests[1:])
    assert (after[:-2], "seat 3A" in str(server.requests[-1].body)) == (before, True)


SHELL = agents.ShellTool(executor=lambda request: "")


@pytest.mark.parametrize(
    ("agent", "options", "message"),
    [
        ("travel", {}, "takes an Agent"),
        (Agent("a", tools=[SHELL]), {}, "has a ShellTool"),
        (Agent("a", handoffs=[handoff(Agent("b", tools=[SHELL]))]), {}, "agent b has a ShellTool"),
        (Agent("a", model_settings=agents.ModelSettings(timeout=5)), {}, "pass model_timeout"),
        (Agent("a", tools=[booking([])]), {"tools": {"bok": {}}}, "'bok'"),
    ],
)
def test_unsupported_agents_and_invalid_options_are_refused(agent, options, message):
    with pytest.raises(DefinitionError, match=message):
        durable(agent, **options)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"max_turn": 3}, "no option 'max_turn'"),
        ({"run_config": {"model_settings": {"retry": {"max_retries": 1}}}}, "pass model_retry"),
        ({"session": agents.OpenAIConversationsSession(openai_client=object())}, "conversation_id"),
    ],
)
async def test_unsupported_arguments_are_refused(arguments, message, server):
    with pytest.raises(HandlerFailed, match=message):
        await ask(server.agent(), arguments=arguments)
    assert not server.requests


async def test_a_cancellation_lets_the_session_store_a_finished_call(server):
    writing, cancelled = asyncio.Event(), asyncio.Event()

    class Slow(agents.SQLiteSession):
        async def add_items(self, items):
            if "output" in items[-1]:
                writing.set()
                await cancelled.wait()
            await super().add_items(items)

    async def release():
        cancelled.set()

    async def body():
        try:
            await durable(server.agent(tools=[booking([])])).run("go", session=session)
        except TerminalError:
            await current_context().run(release)
            raise

    server.replies["go"] = [calling(("book", "Rome"))]
    with closing(Slow("one")) as session:
        async with started(body, replay="never") as (engine, handle, _):
            await writing.wait()
            await engine.cancel(handle.id)
            with pytest.raises(TerminalError, match="cancelled"):
                await handle.result()
        assert (await session.get_items())[-1].get("output") == "booked Rome"


async def test_a_run_whose_session_has_kept_a_parallel_call_is_reset_without_force(server):
    booked, errors = [], [TerminalError("declined")]

    @function_tool
    async def pay(city: str) -> str:
        if errors:
            raise errors.pop()
        return "paid"

    @function_tool
    async def book(city: str) -> str:
        booked.append(city)
        return "booked"

    server.replies["go"] = [calling(("pay", "Rome"), ("book", "Rome"))]
    assistant = durable(server.agent(tools=[pay, book]))
    with closing(agents.SQLiteSession("one")) as session:
        async with started(lambda: assistant.run("go", session=session)) as (_, handle, _):
            with pytest.raises(TerminalError, match="declined"):
                await handle.result()
            assert (await session.get_items())[-1]["output"] == "booked"
            await handle.reset()
            await handle.result()
        await assistant.run("thanks", session=session)
    calls = [item for item in server.requests[-1].body["input"] if "call_id" in item]
    assert [item["type"] for item in calls] == ["function_call"] * 2 + ["function_call_output"] * 2
    assert booked == ["Rome"]
