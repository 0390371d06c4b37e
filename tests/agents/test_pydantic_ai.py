"""The adapter for Pydantic AI, against the scripted model. The engine replays each handler at every await."""

import asyncio
import json
import threading
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta

import pytest
from fastmcp import FastMCP
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    Choice,
    Choices,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    TextOutput,
    Tool,
    UsageLimits,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    ModelFallback,
    Toolset,
    durable_operation,
)
from pydantic_ai.durable_exec import BaseDurabilityCapability
from pydantic_ai.exceptions import ModelAuthenticationError, ModelHTTPError, ModelRateLimitError, UsageLimitExceeded
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import PartStartEvent
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, FunctionToolset

from holdfast import (
    Context,
    DefinitionError,
    Limit,
    OutcomeUnknown,
    RetryableError,
    RetryPolicy,
    Rewind,
    Service,
    TerminalError,
)
from holdfast._handler.checks.abandoned_generators import _report_once
from holdfast.adapters import current_context
from holdfast.agents import AgentItem, ApprovalPending, Decision, Text, ToolEnded, ToolStarted
from holdfast.agents._steps import AgentSteps
from holdfast.agents.pydantic_ai import durable
from holdfast.agents.pydantic_ai._capability import Durability
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from holdfast.testing import Engine, HandlerFailed
from tests.agents.journals import journal, step_names
from tests.agents.providers.clients import access_to, openai_client
from tests.waiting import until

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")


class Provider:
    """A scripted model server, and Pydantic AI's models for it."""

    def __init__(self, server):
        self.requests = server.requests
        self.client = openai_client(access_to(server))

    def model(self, name="scripted"):
        return OpenAIChatModel(name, provider=OpenAIProvider(openai_client=self.client))

    def calling(self, *rounds):
        """Return a model that makes these rounds of tool calls, and then answers with all their results."""
        self.script = lambda request: (
            Reply(calls=rounds[request.step]) if request.step < len(rounds) else Reply(" | ".join(request.results))
        )
        return self.model()


@pytest.fixture
async def provider():
    with ScriptedModel(lambda request: provider.script(request)) as server:
        provider = Provider(server)
        async with provider.client:
            yield provider


@asynccontextmanager
async def started(body, **options):
    """Run ``body`` as a handler, and yield the engine and the invocation's handle."""
    service = Service("agent")

    @service.handler
    async def run(ctx: Context) -> object:
        return await body(ctx)

    async with Engine([service], **options) as engine:
        yield engine, await engine.send(run)


async def result_of(body):
    async with started(body) as (_, handle):
        return await handle.result()


def asking(agent, **arguments):
    async def body(ctx):
        return (await agent.run("Go.", **arguments)).output

    return body


async def test_each_call_is_a_named_step_and_plain_tools_run_in_parallel(provider):
    both, calls = threading.Barrier(2, timeout=60), []

    def weather(city: str) -> dict:
        calls.append(city)
        both.wait()
        return {"sky": "clear", "city": city}

    model = provider.calling([("weather", {"city": "Oslo"}), ("weather", {"city": "Rome"})])
    agent = Agent(model, tools=[weather], instructions=lambda: "Be brief.")
    async with started(asking(durable(agent))) as (engine, handle):
        items = [item async for item in handle.stream(AgentItem)]
        answer = await handle.result()
        assert step_names(engine, handle.id) == ["model", "weather", "weather", "model"]
    assert answer == '{"sky":"clear","city":"Oslo"} | {"sky":"clear","city":"Rome"}'
    assert (sorted(calls), len(provider.requests)) == (["Oslo", "Rome"], 2)
    assert provider.requests[0].body["messages"][0]["content"] == "Be brief."
    assert [type(item) for item in items[:4]] == [ToolStarted, ToolStarted, ToolEnded, ToolEnded]
    assert "".join(item.text for item in items[4:]) == answer


async def test_the_journal_shows_the_model_its_tokens_and_the_tools(provider):
    agent = Agent(provider.calling([("one", {})]), tools=[Tool(lambda: "two words", name="one")])
    async with started(asking(durable(agent, token_limit=Limit(name="tokens", rate="90000/m")))) as (engine, handle):
        await handle.result()
        _, tool, answer = [dict(entry.details) for entry in journal(engine, handle.id) if entry.details]
    assert int(answer.pop("input_tokens")) > 0
    assert (tool, answer) == ({"tool": "one"}, {"model": "scripted", "output_tokens": "2"})


async def test_outside_of_a_handler_and_in_a_step_the_agent_runs_as_before(provider):
    agent = durable(Agent(provider.calling([("double", {"n": 2})]), tools=[Tool(lambda n: n * 2, name="double")]))
    assert (await agent.run("Go.")).output == "4"
    async with started(lambda ctx: ctx.step(name="whole", type=str)(asking(agent), None)) as (engine, handle):
        assert await handle.result() == "4"
        assert step_names(engine, handle.id) == ["whole"]


async def test_without_streaming_nothing_is_emitted(provider):
    agent = Agent(provider.calling([("one", {})]), tools=[Tool(lambda: 1, name="one")])
    async with started(asking(durable(agent, stream=False))) as (_, handle):
        assert [item async for item in handle.stream()] == []
    assert [request.body["stream"] for request in provider.requests] == [False, False]


async def test_an_answer_that_is_cut_off_is_requested_again_and_rewound(provider):
    hold = Hold(after_words=2)
    replies = iter([Reply("The first try", hold=hold, is_cut=True), Reply("The second try")])
    provider.script = lambda _: next(replies)
    async with started(asking(durable(Agent(provider.model())))) as (_, handle):
        stream = handle.stream(AgentItem)
        assert (await anext(stream)).text == "The "
        hold.released.set()
        items = [item async for item in stream]
    assert "".join(item.text for item in items[items.index(Rewind(0)) + 1 :]) == "The second try"


class Trip(BaseModel):
    city: str
    days: int


async def test_structured_output_is_validated_and_corrected(provider):
    model = provider.calling(
        [("final_result", {"city": "Rome", "days": "some"})], [("final_result", {"city": "Rome", "days": 3})]
    )
    agent = durable(Agent(model, output_type=Trip))

    async def body(ctx):
        return (await agent.run("Go.")).output == Trip(city="Rome", days=3)

    assert await result_of(body)
    assert len(provider.requests) == 2


async def test_a_tool_that_fails_is_retried_and_one_that_asks_for_a_retry_reaches_the_model(provider):
    errors = [ConnectionError(), ModelRetry("Try Rome.")]

    async def weather(city: str) -> str:
        if errors:
            raise errors.pop(0)
        return "sunny"

    model = provider.calling([("weather", {"city": "Roma"})], [("weather", {"city": "Rome"})])
    answer = await result_of(asking(durable(Agent(model, tools=[weather]))))
    assert "Try Rome." in answer
    assert answer.endswith("| sunny")


@pytest.mark.parametrize(
    ("error", "options", "answer"),
    [
        (LookupError(), {}, "handled"),
        (LookupError(), {"tools": {"pay": {"at_most_once": True}}}, "handled"),
        (LookupError(), {"tool_retry": RetryPolicy(max_attempts=2)}, "paid"),
        (RetryableError("busy"), {}, "paid"),
        (ConnectionError(), {}, "paid"),
        (PermissionError(), {}, "paid"),
    ],
)
async def test_a_tool_is_retried_unless_an_error_hook_answers_for_it(provider, error, options, answer):
    errors = [error]

    def pay() -> str:
        if errors:
            raise errors.pop()
        return "paid"

    async def body(context):
        class Tolerant(AbstractCapability):
            async def on_tool_execute_error(self, ctx, *, error, **_):
                if isinstance(error, ConnectionError):
                    raise error
                if isinstance(error, PermissionError):
                    await context.sleep(1)  # A step can't do that.
                return "handled"

        agent = Agent(provider.calling([("pay", {})]), tools=[pay], capabilities=[Tolerant()])
        return (await durable(agent, **options).run("Go.")).output

    assert await result_of(body) == answer


async def test_a_hook_cannot_repeat_a_failed_call_of_an_at_most_once_tool(provider):
    ran = []

    class Retry(AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, args, handler, **_):
            with suppress(OutcomeUnknown):
                return await handler(args)
            return await handler(args)

    def pay() -> str:
        ran.append("pay")
        raise ConnectionError

    agent = Agent(provider.calling([("pay", {})]), tools=[pay], capabilities=[Retry()])
    with pytest.raises(TerminalError, match="tried to repeat a call of pay"):
        await result_of(asking(durable(agent, tools={"pay": {"at_most_once": True}})))
    assert ran == ["pay"]


# ---------------------------------------------------------------- streaming entry points


async def through_run_stream(agent):
    async with agent.run_stream("Go.") as result:
        return "".join([text async for text in result.stream_text(delta=True)])


async def through_run_stream_events(agent):
    async with agent.run_stream_events("Go.") as events:
        return [event async for event in events][-1].result.output


async def through_iter(agent):
    async with agent.iter("Go.") as run:
        async for node in run:
            if agent.is_model_request_node(node):
                async with node.stream(run.ctx) as stream:
                    assert [event async for event in stream]
    return run.result.output


async def through_an_event_handler(agent):
    parts = []

    async def collect(ctx, events):
        parts.extend([event.part async for event in events if isinstance(event, PartStartEvent)])

    await agent.run("Go.", event_stream_handler=collect)
    return parts[-1].content


@pytest.mark.parametrize(
    "entry_point", [through_run_stream, through_run_stream_events, through_iter, through_an_event_handler]
)
async def test_a_streaming_entry_point_is_durable(provider, entry_point):
    agent = durable(Agent(provider.calling([("greet", {})]), tools=[Tool(lambda: "good day", name="greet")]))
    async with started(lambda ctx: entry_point(agent)) as (engine, handle):
        assert [item.text async for item in handle.stream(AgentItem) if isinstance(item, Text)] == ["good ", "day"]
        assert await handle.result() == "good day"
        assert step_names(engine, handle.id) == ["model", "greet", "model"]
    assert len(provider.requests) == 2


# ---------------------------------------------------------------- approvals and cancellation


async def test_two_approvals_are_open_at_once_and_a_refusal_reaches_the_model(provider):
    booked = []

    def book(city: str) -> str:
        booked.append(city)
        return "booked"

    model = provider.calling([("book", {"city": "Oslo"}), ("book", {"city": "Rome"})])
    agent = durable(Agent(model, tools=[Tool(book, requires_approval=True)]))
    async with started(asking(agent)) as (engine, handle):
        stream = handle.stream(AgentItem)
        oslo, rome = await anext(stream), await anext(stream)
        assert rome == ApprovalPending(rome.id, "book", {"city": "Rome"})
        await engine.advance("9d")
        await engine.resolve_awakeable(rome.id, True)
        await engine.resolve_awakeable(oslo.id, Decision(False, "too cold"))
        assert sorted((await handle.result()).split(" | ")) == ["booked", "too cold"]
    assert booked == ["Rome"]


@pytest.mark.parametrize(
    ("value", "paid"), [({"cents": 5}, [(5, "CHF")]), ({"cent": 5}, []), ({"cents": "few"}, []), (5, []), (False, [])]
)
async def test_a_call_runs_with_the_approved_edit_or_not_at_all(provider, value, paid):
    ran = []

    def pay(cents: int, currency: str = "EUR") -> str:
        ran.append((cents, currency))
        return "paid"

    async def approve(request):
        return Decision(True, value=value)

    model = provider.calling([("pay", {"cents": 500, "currency": "CHF"})])
    await result_of(asking(durable(Agent(model, tools=[Tool(pay, requires_approval=True)]), approve=approve)))
    assert ran == paid


@pytest.mark.parametrize("is_answered", [True, False])
async def test_the_token_of_the_agents_own_approval_handler_is_an_awakeable(provider, is_answered):
    tokens = []
    own = HandleDeferredToolCalls(
        lambda ctx, requests, token: tokens.append((token, requests.approvals[0].tool_call_id)),
        timeout=timedelta(days=2),
    )
    tool = Tool(lambda: "booked", name="book", requires_approval=True)
    agent = durable(Agent(provider.calling([("book", {})]), tools=[tool], capabilities=[own]))
    async with started(asking(agent)) as (engine, handle):
        await until(lambda: tokens)
        if is_answered:
            await engine.resolve_awakeable(tokens[0][0], {"approvals": {tokens[0][1]: True}})
        assert ("booked" if is_answered else "was not answered") in await handle.result()
    assert len(tokens) == 1


async def test_the_agents_own_approval_handler_decides_first(provider):
    def approve_all(ctx, requests):
        return DeferredToolResults(approvals={call.tool_call_id: True for call in requests.approvals})

    tool = Tool(lambda: "booked", name="book", requires_approval=True)
    agent = Agent(provider.calling([("book", {})]), tools=[tool], capabilities=[HandleDeferredToolCalls(approve_all)])
    assert await result_of(asking(durable(agent))) == "booked"


@pytest.mark.parametrize("during", ["answer", "tool", "approval"])
async def test_a_cancellation_ends_the_run(provider, during):
    async def wait() -> None:
        await asyncio.Event().wait()

    reply = Reply("one two", hold=Hold(after_words=1)) if during == "answer" else Reply(calls=[("wait", {})] * 2)
    provider.script = lambda _: reply
    tool = Tool(wait, requires_approval=during == "approval")
    agent = durable(Agent(provider.model(), tools=[tool], capabilities=[ModelFallback(provider.model("other"))]))
    async with started(asking(agent)) as (engine, handle):
        await anext(handle.stream())
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
    assert (raised.value.code, len(provider.requests)) == (409, 1)


# ---------------------------------------------------------------- errors and fallbacks


async def test_a_refused_key_ends_the_invocation_with_the_providers_status(provider):
    provider.script = lambda _: Reply("wrong key", status=401)
    caught = []

    async def body(ctx):
        try:
            await durable(Agent(provider.model())).run("Go.")
        except ModelAuthenticationError as error:
            caught.append((isinstance(error, ModelHTTPError), error.status_code, error.body["message"]))
            raise

    with pytest.raises(TerminalError, match="wrong key") as raised:
        await result_of(body)
    assert (raised.value.code, set(caught), len(provider.requests)) == (401, {(True, 401, "wrong key")}, 1)


async def test_a_rate_limit_is_retried_after_its_delay(provider):
    replies = iter([Reply(status=429, headers={"retry-after": "600"}), Reply(status=503), Reply("done")])
    provider.script = lambda _: next(replies)
    async with started(asking(durable(Agent(provider.model())))) as (engine, handle):
        before = engine.now
        assert await handle.result() == "done"
        assert 600 <= (engine.now - before).total_seconds() < 700


@pytest.mark.parametrize(("status", "requests"), [(429, 3), (401, 1)])
async def test_a_fallback_matches_the_class_of_the_error_in_every_replay(provider, status, requests):
    provider.script = lambda request: Reply("spare") if request.body["model"] == "small" else Reply(status=status)
    fallback = ModelFallback(provider.model("small"), fallback_on=(ModelRateLimitError, ModelAuthenticationError))
    assert await result_of(asking(durable(Agent(provider.model("large"), capabilities=[fallback])))) == "spare"
    assert Counter(request.body["model"] for request in provider.requests) == {"large": requests, "small": 1}


async def test_a_run_does_not_close_the_client_that_a_fallback_shares_with_other_runs(provider):
    own = OpenAIProvider(base_url=str(provider.client.base_url), api_key="none")
    provider.script = lambda request: Reply("spare") if request.body["model"] == "small" else Reply(status=400)
    agent = durable(Agent(provider.model(), capabilities=[ModelFallback(OpenAIChatModel("small", provider=own))]))
    async with own.client:
        assert await result_of(asking(agent)) == "spare"
        assert not own.client.is_closed()


async def test_a_fallback_follows_the_timeout_of_a_model(provider):
    provider.script = lambda _: Reply(hold=Hold())
    agent = Agent(provider.model(), capabilities=[ModelFallback(TestModel(custom_output_text="spare"))])
    assert await result_of(asking(durable(agent, model_timeout=1, model_retry=RetryPolicy(max_attempts=1)))) == "spare"


async def test_a_fallback_model_falls_back_within_its_step_and_fails_when_all_models_refuse(provider):
    agent = durable(Agent(FallbackModel(provider.model("large"), provider.model("small"))))
    provider.script = lambda request: Reply("spare") if request.body["model"] == "small" else Reply(status=503)
    assert await result_of(asking(agent)) == "spare"
    provider.script = lambda _: Reply(status=401)
    with pytest.raises(TerminalError) as raised:
        await result_of(asking(agent))
    assert (raised.value.code, len(provider.requests)) == (401, 4)


async def test_an_error_of_the_framework_is_terminal_and_can_be_caught_by_its_class(provider):
    agent = durable(Agent(provider.calling([("one", {})]), tools=[Tool(lambda: 1, name="one")]))
    body = asking(agent, usage_limits=UsageLimits(request_limit=1))
    with pytest.raises(TerminalError, match="request_limit") as raised:
        await result_of(body)
    assert (raised.value.code, raised.value.metadata) == (422, {"error": "UsageLimitExceeded"})

    async def catching(ctx):
        with pytest.raises(UsageLimitExceeded):
            await body(ctx)

    await result_of(catching)


async def test_the_timeout_of_a_run_is_durable(provider):
    agent = Agent(provider.calling([("book", {})]), tools=[Tool(lambda: 1, name="book", requires_approval=True)])
    with pytest.raises(TerminalError) as raised:
        await result_of(asking(durable(agent), timeout=3600))
    assert raised.value.metadata == {"error": "RunTimedOut"}


# ---------------------------------------------------------------- what a replay would lose


@dataclass
class Basket:
    lock: object
    items: list = field(default_factory=list)
    total: int = 0


async def test_changes_to_deps_survive_replays_and_a_failed_execution_leaves_none(provider):
    lock, failures = threading.Lock(), [ConnectionError()]

    def add(ctx: RunContext[Basket], city: str) -> int:
        assert ctx.deps.lock is lock
        ctx.deps.items.append(Trip(city=city, days=1))
        if failures:
            raise failures.pop()
        return len(ctx.deps.items)

    model = provider.calling([("add", {"city": "Oslo"})], [("add", {"city": "Rome"}), ("add", {"city": "Bern"})])
    agent = durable(Agent(model, deps_type=Basket, tools=[add]))

    async def body(ctx):
        basket = Basket(lock)
        await agent.run("Go.", deps=basket)
        await ctx.sleep(1)
        return sorted(trip.city for trip in basket.items)

    assert await result_of(body) == ["Bern", "Oslo", "Rome"]


async def test_a_change_to_deps_that_cannot_be_preserved_is_reported(provider):
    async def add(ctx: RunContext[Basket]) -> None:
        ctx.deps.items.append(object())

    agent = durable(Agent(provider.calling([("add", {})]), deps_type=Basket, tools=[add]))
    with pytest.raises(
        TerminalError, match=r"add changed deps, but a value of type builtins\.object can't be recorded"
    ):
        await result_of(lambda ctx: asking(agent, deps=Basket(None))(ctx))


@pytest.mark.parametrize("entry_point", ["run", "run_stream"])
async def test_the_messages_of_a_run_are_the_same_in_every_replay(provider, entry_point):
    rounds = [[("one", {}), ("missing", {})], [("final_result", {"city": "Rome", "days": 3})]]
    provider.script = lambda r: Reply(calls=rounds[r.step]) if r.body["model"] == "small" else Reply(status=400)
    tools, fallback = [Tool(lambda: 1, name="one")], ModelFallback(provider.model("small"))
    agent = durable(
        Agent(provider.model(), system_prompt="Plan.", output_type=Trip, tools=tools, capabilities=[fallback])
    )
    seen = []

    async def body(ctx):
        if entry_point == "run":
            seen.append((await agent.run("Go.", conversation_id="new")).all_messages_json())
        else:
            async with agent.run_stream("Go.") as result:
                await result.get_output()
                seen.append(result.all_messages_json())
        await ctx.sleep(1)

    await result_of(body)
    assert len(seen) > 1
    assert json.loads(seen[0]) == json.loads(seen[-1])


@pytest.mark.parametrize("is_step", [True, False])
async def test_the_usage_of_a_delegate_survives_replays(provider, is_step):
    expert = durable(Agent(provider.model("expert")))

    async def consult(ctx: RunContext[None]) -> str:
        return (await expert.run("Advise.", usage=ctx.usage)).output

    model = provider.calling([("consult", {})] * 2)
    script = provider.script
    provider.script = lambda request: Reply("Rome") if request.body["model"] == "expert" else script(request)
    agent = durable(Agent(model, tools=[Tool(consult, durable=None if is_step else False)]))

    async def body(ctx):
        result = await agent.run("Go.")
        await ctx.sleep(1)
        return [result.output, result.usage.requests, result.usage.tool_calls]

    async with started(body) as (engine, handle):
        assert await handle.result() == ["Rome | Rome", 4, 2]
        inner = "consult" if is_step else "model"
        assert step_names(engine, handle.id) == ["model", inner, inner, "model"]
    assert len(provider.requests) == 4


# ---------------------------------------------------------------- output functions and validators


@pytest.mark.parametrize("kind", ["tool", "text"])
async def test_an_output_function_and_a_validator_run_once_and_may_ask_for_a_retry(provider, kind):
    ran = []

    def order(ctx: RunContext[Basket], city: str) -> Trip:
        ran.append(city)
        ctx.deps.items.append(city)
        if city == "Roma":
            raise ModelRetry("Say Rome.")
        return Trip.model_validate({"city": city, "days": "many" if city == "Oslo" else 1})

    cities = iter(["Roma", "Oslo", "Rome"] * 2)
    provider.script = lambda _: (
        Reply(next(cities)) if kind == "text" else Reply(calls=[("final_result", {"city": next(cities)})])
    )
    agent = Agent(provider.model(), output_type=TextOutput(order) if kind == "text" else order, retries=3)

    @agent.output_validator
    def check(ctx: RunContext[Basket], trip: Trip) -> Trip:
        ran.append("check")
        ctx.deps.total += 1
        return trip

    async def body(ctx, assistant=durable(agent, tools={"order": {"at_most_once": True}})):  # noqa: B008
        basket = Basket(None)
        trip = (await assistant.run("Go.", deps=basket)).output
        await (asyncio.sleep(0) if ctx is None else ctx.sleep(1))
        return [trip == Trip(city="Rome", days=1), basket.items, basket.total]

    assert await result_of(body) == [True, ["Roma", "Oslo", "Rome"], 1]
    assert ran == ["Roma", "Oslo", "Rome", "check"]
    await body(None)
    durably, plainly = ([each["content"] for each in provider.requests[n].body["messages"]] for n in (2, 5))
    assert durably == plainly


async def test_a_validator_alone_is_a_step_and_an_output_that_it_returns_need_not_be_recordable(provider):
    class Local(BaseModel):
        city: str

    agent, ran = Agent(provider.calling([("final_result", {"city": "Rome"})]), output_type=Local), []
    agent.output_validator(lambda output: ran.append(output.city) or output)

    async def body(ctx):
        output = (await durable(agent).run("Go.")).output
        await ctx.sleep(1)
        return output.city

    assert (await result_of(body), ran) == ("Rome", ["Rome"])


async def test_the_action_of_a_choice_runs_once(provider):
    ran = []
    choices = Choices({"refund": Choice("Pay it back.", value=lambda: ran.append("refund") or "refunded")})
    agent = durable(Agent(provider.calling([("final_result", {"response": "refund"})])))

    async def body(ctx):
        output = await asking(agent, output_type=choices)(ctx)
        await ctx.sleep(1)
        return output

    assert (await result_of(body), ran) == ("refunded", ["refund"])


@pytest.mark.parametrize("uses", ["context", "agent"])
async def test_an_output_function_that_was_written_as_handler_code_stays_handler_code(provider, uses):
    ran = []
    expert = durable(Agent(TestModel(), tools=[Tool(lambda: ran.append("once"), name="work")]))

    async def hand_off(text: str) -> str:
        await (expert.run(text) if uses == "agent" else current_context().run(lambda: ran.append("once")))
        return text

    provider.script = lambda _: Reply("Rome")
    agent = durable(Agent(provider.model(), output_type=TextOutput(hand_off)))
    assert (await result_of(asking(agent)), ran) == ("Rome", ["once"])


async def test_an_output_that_cannot_be_recorded_is_reported_with_the_way_out(provider):
    def parse(text: str):
        return [threading.Lock()] * int(text)

    async def length(agent):
        return len((await agent.run("Go.")).output)

    provider.script = lambda _: Reply("3")
    agent = Agent(provider.model(), output_type=TextOutput(parse))
    with pytest.raises(TerminalError, match='"durable": False'):
        await result_of(lambda ctx: length(durable(agent)))
    assert await result_of(lambda ctx: length(durable(agent, tools={"parse": {"durable": False}}))) == 3


# ---------------------------------------------------------------- toolsets and models of a run


@pytest.mark.parametrize("kind", ["agent", "run", "dynamic", "dynamic per run"])
async def test_the_tools_of_an_mcp_server_are_steps(provider, kind):
    server, calls = FastMCP("atlas"), []

    @server.tool
    def capital(country: str) -> str:
        calls.append(country)
        return "Rome"

    toolset = MCPToolset(server, id="atlas").prefixed("atlas")
    if "dynamic" in kind:
        toolset = DynamicToolset(lambda ctx: MCPToolset(server), id="atlas", per_run_step=kind == "dynamic")
        toolset = toolset.prefixed("atlas")
    model = provider.calling([("atlas_capital", {"country": "Italy"})])
    agent = durable(Agent(model, toolsets=[] if kind == "run" else [toolset]))
    async with started(asking(agent, toolsets=[toolset] if kind == "run" else None)) as (engine, handle):
        assert await handle.result() == "Rome"
        assert "atlas_capital" in step_names(engine, handle.id)
    assert calls == ["Italy"]


async def test_a_model_can_be_chosen_for_a_run_or_overridden(provider):
    provider.script = lambda request: Reply(request.body["model"])
    assert await result_of(asking(durable(Agent()), model=provider.model("chosen"))) == "chosen"
    agent = durable(Agent(provider.model()))
    assert await result_of(asking(agent, model=provider.model("chosen"))) == "chosen"

    async def overriding(ctx):
        with agent.override(model=TestModel(custom_output_text="test")):
            return await asking(agent)(ctx)

    assert await result_of(overriding) == "test"


class CustomToolset(AbstractToolset):
    id = "custom"

    async def get_tools(self, ctx):
        return {}

    async def call_tool(self, name, tool_args, ctx, tool):
        raise AssertionError


@pytest.mark.parametrize(
    ("toolsets", "options", "arguments", "message"),
    [
        ([CustomToolset()], {}, {}, "DynamicToolset"),
        ([FunctionToolset()], {}, {}, "unique `id`"),
        ([], {}, {"capabilities": [Toolset(FunctionToolset(id="late"))]}, "adds it to a single run"),
        ([], {"tools": {"bok": {"timeout": 1}}}, {}, "options for 'bok'"),
    ],
)
async def test_what_cannot_be_durable_is_refused_before_the_first_request(
    provider, toolsets, options, arguments, message
):
    with pytest.raises(TerminalError, match=message):
        await result_of(asking(durable(Agent(provider.model(), toolsets=toolsets), **options), **arguments))
    assert not provider.requests


async def test_a_blocking_entry_point_is_refused_in_a_handler():
    async def body(ctx):
        durable(Agent(TestModel())).run_sync("Go.")

    with pytest.raises(HandlerFailed, match="run_sync can't be durable"):
        await result_of(body)


def test_only_an_agent_that_is_not_durable_yet_is_accepted():
    for given in (durable(Agent()), "openai:gpt-5"):
        with pytest.raises(DefinitionError):
            durable(given)


async def test_a_turn_continues_a_history_that_lacks_its_start(provider):
    async def name(ctx: RunContext[str]) -> str:
        return ctx.deps

    async def approve(request):
        return Decision(request.tool == "name")

    tool = Tool(name, requires_approval=True)
    agent = Agent(provider.calling([("name", {})]), system_prompt="Plan.", deps_type=str, tools=[tool])
    runner = durable(agent).turns(lambda ctx: {"deps": "Ada"})

    async def body(ctx):
        first = await runner.run_turn(ctx, [], "one", approve)
        second = await runner.run_turn(ctx, first.items, "two", approve)
        third = await runner.run_turn(ctx, second.items, "three", approve)
        return [third.output, len(third.items)]

    assert await result_of(body) == ["Ada", 4]
    sent = [message["content"] for message in provider.requests[-1].body["messages"] if message["role"] != "assistant"]
    assert sent == ["Plan.", "two", "Ada", "three", "Ada"]


async def test_a_failed_tool_causes_no_warning_about_the_frameworks_own_generators(provider, caplog):
    def book() -> str:
        raise TerminalError("sold out")

    _report_once.cache_clear()
    with pytest.raises(TerminalError, match="sold out"):
        await result_of(asking(durable(Agent(provider.calling([("book", {})]), tools=[book]))))
    assert "async generator" not in caplog.text


async def test_a_prompt_that_can_not_be_encoded_is_not_retried(provider):
    def find() -> str:
        return b"caf\xe9".decode(errors="surrogateescape")  # As `os.listdir` returns such a file name.

    with pytest.raises(TerminalError, match="lone surrogate") as raised:
        await result_of(asking(durable(Agent(provider.calling([("find", {})]), tools=[find]))))
    assert raised.value.code == 422


def test_only_the_adapters_own_capability_is_spared_the_search_for_operations():
    class Audit(AbstractCapability):
        id = "audit"

        @durable_operation(name="record")
        async def record(self) -> None: ...

    own = Durability(AgentSteps(None, {}), (), None)
    assert not BaseDurabilityCapability._has_unbound_operations(own, own)
    assert own._has_unbound_operations(Audit())
