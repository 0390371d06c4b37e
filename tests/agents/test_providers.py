"""Half an answer is no answer: runs agents through the providers' own clients, and cuts their streams."""

import json
import random
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import agents
import pydantic
import pydantic_ai
import pytest
from agents.models.chatcmpl_helpers import ChatCmplHelpers
from langchain.agents import create_agent
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import GenericFakeChatModel
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.models.function import FunctionModel

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.agents import AgentItem, ApprovalPending
from holdfast.agents import langgraph as langgraph_adapter
from holdfast.agents import openai_agents as openai_adapter
from holdfast.agents import pydantic_ai as pydantic_adapter
from holdfast.testing import Engine
from tests.agents.differential.programs import EVERYTHING, Books, World, comparable, decide, draw, script_of
from tests.agents.differential.runs import FRAMEWORKS, agent_of
from tests.agents.providers.clients import PAIRS, model_of
from tests.agents.providers.formats import INPUT_TOKENS, OUTPUT_TOKENS, Message
from tests.agents.providers.server import Refusal, providing
from tests.agents.runs import complete, started

pytestmark = pytest.mark.slow
each_pair = pytest.mark.parametrize(("framework", "api"), PAIRS)
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)
ONCE = RetryPolicy(max_attempts=1)
ANSWER = "It is all paid."
TOKENS = INPUT_TOKENS + OUTPUT_TOKENS


class Cashier:
    """An agent with one tool. `plain` and `durable` return its answer and the tokens that it has used."""

    def __init__(self, framework, model, retry=ONCE, **options):
        self.framework, self.paid = framework, []

        async def pay(cents: int = 1) -> str:
            """Pay an amount."""
            self.paid.append(cents)
            return "paid"

        if framework == "langgraph":
            adapter, self.agent = langgraph_adapter, create_agent(model, [pay])
        elif framework == "pydantic_ai":
            adapter, self.agent = pydantic_adapter, pydantic_ai.Agent(model, name="a", tools=[pay])
        else:
            adapter, self.agent = openai_adapter, agents.Agent("a", model=model, tools=[agents.function_tool(pay)])
        self.adapted = adapter.durable(self.agent, model_retry=retry, **options)

    async def plain(self):
        return await self._ask(self.agent)

    async def durable(self):
        return await self._ask(self.adapted)

    async def run(self):
        self.paid.clear()
        return await complete(self.durable, replay="never")

    async def _ask(self, agent):
        if self.framework == "langgraph":
            messages = [each for each in (await agent.ainvoke({"messages": ["go"]}))["messages"] if each.type == "ai"]
            return str(messages[-1].text), sum((each.usage_metadata or {}).get("total_tokens", 0) for each in messages)
        if self.framework == "pydantic_ai":
            result = await agent.run("go")
            return result.output, result.usage.total_tokens
        result = await (agents.Runner.run(agent, "go") if agent is self.agent else agent.run("go"))
        return result.final_output, result.context_wrapper.usage.total_tokens


def paying(request):
    calls = (("pay", '{"cents": 12500}'), ("pay", '{"cents": 700}'))
    return Message(ANSWER) if request.step else Message(calls=calls)


def changing(request):
    return Message("A wrong start of it." if request.body["stream"] else ANSWER)


def first_half(events):
    return events[: len(events) // 2]


def graph_of(node, retry=ONCE):
    graph = StateGraph(MessagesState).add_node("answer", node).add_edge(START, "answer").compile()

    async def run():
        state = await langgraph_adapter.durable(graph, model_retry=retry).ainvoke({"messages": ["go"]})
        return str(state["messages"][-1].text)

    return run


@each_pair
@pytest.mark.parametrize("characters", [0, pytest.param(60, marks=pytest.mark.long)])  # of the next event
@pytest.mark.sampled(3)
async def test_a_stream_that_ends_after_any_event_changes_nothing(framework, api, characters):
    with providing(api, paying) as provider:
        cashier, lengths = Cashier(framework, model_of(framework, provider)), []
        assert await cashier.plain() == (ANSWER, 2 * TOKENS)
        expected = set(map(comparable, provider.requests))
        provider.gateway = lambda events: lengths.append(len(events)) or events
        run = await cashier.run()
        assert (run.result, provider.forms[2:]) == ((ANSWER, 2 * TOKENS), ["stream", "stream"])
        assert [item.text for item in run.items[-4:]] == ["It ", "is ", "all ", "paid."]
        for count in range(max(lengths)):
            provider.requests.clear()
            provider.gateway = lambda events, n=count: [*events[:n], "".join(events[n:])[:characters]]
            run = await cashier.run()
            assert (run.result[0], run.text, sorted(cashier.paid)) == (ANSWER, ANSWER, [700, 12500]), count
            requests = Counter(map(comparable, provider.requests))
            assert (set(requests), max(requests.values()) <= 2) == (expected, True), count


@pytest.mark.long
@each_pair
@pytest.mark.parametrize("seed", [None, 0, 1])
async def test_the_effects_and_the_requests_are_those_of_the_plain_agent(framework, api, seed):
    program, rng = EVERYTHING if seed is None else draw(seed), random.Random(seed or 0)

    def script(request):
        reply = script_of(program)(request)
        return Message(reply.text, tuple((name, json.dumps(arguments)) for name, arguments in reply.calls))

    async def observe(is_durable):
        async def body():
            return await agent(books := Books()), books.summary()

        with providing(api, script) as provider:
            agent = agent_of(framework, world := World(), None, is_durable, model=model_of(framework, provider))
            if is_durable:
                provider.gateway = lambda events: (
                    events[: rng.randrange(2 * len(events))] if provider.requests[1:] else events
                )
                result = await approving(body)
            else:
                result = await body()
        return result, Counter(world.effects), set(map(comparable, provider.requests))

    assert await observe(is_durable=True) == await observe(is_durable=False)


async def approving(body):
    async with started(body, replay="never", timeout=600) as (engine, handle, results):
        answered = set()
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending) and item.id not in answered:
                answered.add(item.id)
                await engine.resolve_awakeable(item.id, decide(item.arguments))
    return results[-1]


@each_pair
async def test_readers_lose_the_text_of_an_answer_that_was_replaced(framework, api):
    with providing(api, changing) as provider:
        provider.gateway = first_half
        run = await Cashier(framework, model_of(framework, provider)).run()
    assert (run.result, run.text, provider.forms) == ((ANSWER, TOKENS), ANSWER, ["stream", "whole"])


@each_pair
@pytest.mark.parametrize("arguments", ['{"cents": 125', ""])
async def test_a_call_that_the_token_limit_has_ended_does_not_run(framework, api, arguments):
    cut = Message("Paying.", (("pay", '{"cents": 700}'), ("pay", arguments)), is_at_limit=True)
    with providing(api, lambda request: Message(ANSWER) if request.step else cut) as provider:
        cashier = Cashier(framework, model_of(framework, provider), retry=None)
        with suppress(TerminalError):
            await cashier.run()
    assert (
        cashier.paid == [700] if framework == "langgraph" else cashier.paid in ([], [700])
    )  # Others may fail the run.
    assert [request.step for request in provider.requests].count(0) == 1


@each_pair
@pytest.mark.parametrize("stream", [False, True])
async def test_the_last_call_of_a_whole_answer_at_the_token_limit_does_not_run(framework, api, stream):
    with providing(api, lambda request: Message(ANSWER) if request.step else cut) as provider:
        provider.gateway = lambda events: events[:1]
        cashier = Cashier(framework, model_of(framework, provider), retry=None, stream=stream)
        for arguments in ("", '{"cents": 125', '{"cents": 125}'):  # The server has closed the last of these.
            cut = Message("Paying.", (("pay", '{"cents": 700}'), ("pay", arguments)), is_at_limit=True)
            provider.requests.clear()
            with suppress(TerminalError):
                await cashier.run()
            assert cashier.paid in ([[700]] if framework == "langgraph" and api != "gemini" else [[], [700]])
            assert [request.step for request in provider.requests].count(0) == 1 + stream


@each_framework
async def test_a_call_whose_end_was_streamed_runs_at_the_token_limit(framework):
    full = Message(calls=(("pay", '{"cents": 700}'),), is_at_limit=True)
    with providing("chat", lambda request: Message(ANSWER) if request.step else full) as provider:
        await (cashier := Cashier(framework, model_of(framework, provider))).run()
    assert cashier.paid == [700]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("calls", [(), (("pay", ""),)])
async def test_a_graph_that_the_token_limit_leaves_without_an_answer_warns(stream, calls, caplog):
    with providing("chat", lambda _: Message(calls=calls, is_at_limit=True)) as provider:
        run = await Cashier("langgraph", model_of("langgraph", provider), stream=stream).run()
    assert (run.result[0], caplog.text.count("limit of output tokens")) == ("", 1)


@each_framework
async def test_a_trusted_stream_that_ends_at_the_name_of_a_tool_is_requested_again(framework):
    with providing("chat", lambda request: replace(paying(request), has_reason=False)) as provider:
        cashier = Cashier(framework, model_of(framework, provider))
        for _ in range(2):
            await cashier.run()
        provider.requests.clear()
        provider.gateway = lambda events: events if provider.requests[-1].step else events[:3]
        await cashier.run()
    assert (sorted(cashier.paid), provider.forms) == ([700, 12500], ["stream", "whole", "stream"])


@each_framework
async def test_a_finished_call_without_arguments_runs(framework):
    with providing("chat", lambda r: Message(ANSWER) if r.step else Message(calls=(("pay", ""),))) as provider:
        await (cashier := Cashier(framework, model_of(framework, provider))).run()
    assert cashier.paid == [1]


@each_framework
async def test_a_server_without_finish_reasons_is_asked_twice_only_three_times(framework):
    with providing("chat", lambda _: Message(ANSWER, has_reason=False)) as provider:
        for _ in range(4):
            run = await Cashier(framework, model_of(framework, provider)).run()
            assert (run.result, run.text, len(run.items), run.rewinds) == ((ANSWER, TOKENS), ANSWER, 4, 0)
    assert provider.forms == [*["stream", "whole"] * 3, "stream"]


@pytest.mark.parametrize(
    ("framework", "message"),
    [*((each, "Unknown field: stream_options") for each in FRAMEWORKS), ("langgraph", "Bad request.")],
)
async def test_a_server_that_refuses_stream_options_gets_them_once(framework, message):
    refusal = Refusal(400, {"message": message, "type": "invalid_request_error"})
    with providing("chat", lambda r: refusal if "stream_options" in r.body else paying(r)) as provider:
        run = await Cashier(framework, model_of(framework, provider)).run()
    assert (run.result[0], run.text) == (ANSWER, ANSWER)
    assert ["stream_options" in request.body for request in provider.requests] == [True, False, False]


@pytest.mark.parametrize(("framework", "api"), [pair for pair in PAIRS if pair[1] in ("gemini", "chat")])
async def test_geminis_retry_delay_is_honoured(framework, api):
    details, times = [{"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "37s"}], []
    busy = Refusal(429, {"code": 429, "message": "Slow down.", "status": "RESOURCE_EXHAUSTED", "details": details})

    def script(_):
        times.append(engine.now)
        return busy if len(times) == 1 else Message(ANSWER)

    with providing(api, script) as provider:
        cashier = Cashier(framework, model_of(framework, provider), retry=None)
        service = Service("agent")

        @service.handler
        async def ask(ctx: Context) -> None:
            await cashier.durable()

        async with Engine([service]) as engine:
            await engine.call(ask)
    assert (times[1] - times[0]).total_seconds() >= 37


async def test_fake_models_need_no_finish_reason():
    async def stream(messages, info):
        yield next(answers)

    answers, fake = iter([ANSWER, "another"]), GenericFakeChatModel(messages=iter([ANSWER, "another"]))
    assert (await Cashier("pydantic_ai", FunctionModel(stream_function=stream)).run()).result[0] == ANSWER
    assert (await complete(graph_of(lambda _: {"messages": [fake.invoke("go")]}))).result == ANSWER


@pytest.mark.parametrize("buffers", [False, True])
async def test_the_agents_sdk_does_not_fail_a_run_whose_stream_it_finds_cut_off(monkeypatch, buffers):
    monkeypatch.setattr(ChatCmplHelpers, "is_openai", lambda _: True)
    with providing("chat", paying) as provider:
        provider.gateway = lambda events: first_half(events) if provider.requests[-1].step else events
        run = await Cashier(
            "openai_agents", model_of("openai_agents", provider, buffer_streamed_tool_calls=buffers)
        ).run()
    assert (run.result[0], provider.forms) == (ANSWER, ["stream", "stream", "whole"])


@pytest.mark.parametrize("stream", [True, False])
async def test_a_whole_answer_that_the_client_streams_anyway_is_checked_too(stream):
    with providing("anthropic", lambda _: Message(ANSWER)) as provider:
        provider.gateway = lambda events: first_half(events) if len(provider.requests) < 9 else events
        model = model_of("pydantic_ai", provider, settings={"max_tokens": 64_000})
        run = await Cashier("pydantic_ai", model, RetryPolicy(max_attempts=9), stream=stream).run()
    assert (run.result[0], provider.forms) == (ANSWER, ["stream"] * 9)


async def test_run_stream_of_pydantic_ai_gets_the_complete_answer():
    async def body():
        async with cashier.adapted.run_stream("go") as result:
            return await result.get_output()

    with providing("chat", changing) as provider:
        provider.gateway, cashier = first_half, Cashier("pydantic_ai", model_of("pydantic_ai", provider))
        assert (await complete(body)).result == ANSWER


@pytest.mark.parametrize("options", [{}, {"streaming": True}, {"output_version": "v1"}])
async def test_a_plain_node_keeps_its_other_text_and_caches_only_the_complete_answer(options):
    def answer(state):
        return {"messages": [model.invoke("first"), model.invoke("second")]}

    with providing("chat", lambda r: Message("Hello. ") if r.prompt == "first" else changing(r)) as provider:
        provider.gateway = lambda events: events if len(provider.requests) == 1 else first_half(events)
        model = model_of("langgraph", provider, cache=InMemoryCache(), **options)
        for _ in range(2):
            run = await complete(graph_of(answer))
            assert (run.result, run.text) == (ANSWER, f"Hello. {ANSWER}")
    assert provider.forms == ["stream", "stream", "whole"]


class Receipt(pydantic.BaseModel):
    text: str


@pytest.mark.parametrize("api", ["chat", "responses", "anthropic", "gemini"])
async def test_structured_output_that_is_cut_in_transit_is_requested_again(api):
    async def answer(state):
        return {"messages": [(await model.ainvoke("go")).text]}

    with providing(api, lambda _: Message(json.dumps({"text": ANSWER}))) as provider:
        provider.gateway = first_half
        model = model_of("langgraph", provider).with_structured_output(Receipt, method="json_schema")
        assert (await complete(graph_of(answer))).result == ANSWER


async def test_a_node_that_reads_a_stream_itself_starts_again():
    async def answer(state):
        return {"messages": ["".join([chunk.text async for chunk in model.astream("go")])]}

    with providing("chat", lambda _: Message(ANSWER)) as provider:
        provider.gateway = lambda events: first_half(events) if len(provider.requests) == 2 else events
        model = model_of("langgraph", provider)
        assert [(await complete(graph_of(answer, retry=None))).result for _ in range(2)] == [ANSWER, ANSWER]
    assert provider.forms == ["stream"] * 3


async def test_what_a_chat_model_declares_is_respected():
    with providing("chat", lambda _: Message(ANSWER, has_reason=False)) as provider:
        await Cashier(
            "langgraph", model_of("langgraph", provider, stream_usage=False, require_finish_signal=False)
        ).run()
    assert ["stream_options" in request.body for request in provider.requests] == [False]
