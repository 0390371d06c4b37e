"""Wherever an agent is cancelled, it begins nothing more, and its memory lets the next turn go on.

The agent calls a ``def`` tool and an ``async def`` tool at once, books after an approval, and streams its answer.
"""

from contextlib import asynccontextmanager, suppress
from functools import partial

import agents as openai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from openai import AsyncOpenAI, DefaultAsyncHttpxClient
from pydantic_ai import Agent, Tool
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast import Context, Service, TerminalError
from holdfast.agents import AgentItem, ApprovalPending, Conversation, langgraph, openai_agents, pydantic_ai
from holdfast_proto.journal.journal_commands import SAVE_STEP_NAME
from tests.agents.runs import calling, turn_model
from tests.cancellations import cancel_everywhere

pytestmark = pytest.mark.slow

THREAD = {"configurable": {"thread_id": "ada"}}
STRIDE = 11


class Stubborn:
    """A runner around an adapter that tries to go on after a cancellation."""

    def __init__(self, agent):
        self.agent, self.unanswered_items = agent, agent.unanswered_items

    async def run_turn(self, ctx, *arguments):
        while True:
            with suppress(TerminalError):
                return await self.agent.run_turn(ctx, *arguments)
            await ctx.sleep(1)


class Trip:
    """The model and the tools of one trial."""

    def __init__(self, trial, model, http):
        self.trial, self.model, self.http = trial, model, http
        self.client = AsyncOpenAI(base_url=model.url, api_key="none", max_retries=0, http_client=http)
        self.effects = effects = []

        def weather(city: str) -> str:
            """Return the weather in a city."""
            effects.append("weather")
            trial.pause_thread("weather has acted")
            return "sunny"

        async def fare(city: str) -> str:
            """Return the price of a ticket."""
            effects.append("fare")
            await trial.pause("fare has acted")
            return "90 euros"

        def book(city: str) -> str:
            """Buy a ticket."""
            effects.append("book")
            trial.pause_thread("book has acted")
            return "booked"

        self.tools, self.book = [weather, fare], book

    def pydantic_ai(self):
        model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=self.client))
        return pydantic_ai.durable(Agent(model, tools=[*self.tools, Tool(self.book, requires_approval=True)]))

    def openai_agents(self):
        tools = [*map(openai.function_tool, self.tools), openai.function_tool(self.book, needs_approval=True)]
        model = openai.OpenAIChatCompletionsModel("scripted", self.client)
        return openai_agents.durable(openai.Agent("travel", model=model, tools=tools))

    def langgraph(self, checkpointer=None):
        access = {"base_url": self.model.url, "api_key": "none", "max_retries": 0, "http_async_client": self.http}
        model = ChatOpenAI(model="scripted", streaming=True, **access)
        approvals = HumanInTheLoopMiddleware({"book": True}, interrupt_mode="per_call")
        tools = [*self.tools, self.book]
        return langgraph.durable(create_agent(model, tools, middleware=[approvals], checkpointer=checkpointer))

    def stubborn(self):
        return Stubborn(self.pydantic_ai())

    def last_results(self):
        """Return the result of each call that the model was last shown, by tool. No call may lack one."""
        messages = self.model.requests[-1].body["messages"]
        calls = {call["id"]: call["function"]["name"] for each in messages for call in each.get("tool_calls") or ()}
        results = [(each["tool_call_id"], each["content"]) for each in messages if each["role"] == "tool"]
        assert sorted(call for call, _ in results) == sorted(calls)
        return {calls[call]: result for call, result in results}


async def approve(engine, handle):
    async for item in handle.stream(AgentItem):
        if isinstance(item, ApprovalPending):
            await engine.settle()
            await engine.resolve_awakeable(item.id, True)


@asynccontextmanager
async def planned(trip, answer, cleanup=()):
    """Let a handler ask ``answer`` to plan the trip. Provide a function that runs ``answer`` again."""
    service = Service("travel")

    @service.handler
    async def ask(ctx: Context, prompt: str | None) -> str:
        return await answer(prompt)

    async def ask_again(prompt):
        handle = await engine.send(ask, prompt)
        await approve(engine, handle)
        return await handle.result()

    async with trip.trial.engine([service], cleanup=cleanup) as engine:
        result = await trip.trial.finish(engine.send(ask, "plan"), partial(approve, engine))
        assert trip.trial.is_cancelled or result == "Done: sunny 90 euros booked"
        yield ask_again


async def pydantic_run(trip, streams):
    assistant = trip.pydantic_ai()

    async def answer(prompt):
        if not streams:
            return (await assistant.run(prompt)).output
        async with assistant.run_stream(prompt) as run:
            return [text async for text in run.stream_text(debounce_by=None)][-1]

    async with planned(trip, answer):
        assert len(set(trip.effects)) == len(trip.effects)


async def openai_session(trip, streams):
    assistant, session = trip.openai_agents(), openai.SQLiteSession("ada")

    async def answer(prompt):
        if not streams:
            return (await assistant.run(prompt, session=session)).final_output
        run = assistant.run_streamed(prompt, session=session)
        async for _ in run.stream_events():
            pass
        return run.final_output

    async with planned(trip, answer, cleanup=[SAVE_STEP_NAME, "read session", "add to session"]) as ask:
        assert await ask("thanks") == "Done:"
    session.close()
    assert ("book" in trip.effects) == (trip.last_results().get("book") == "booked")


async def graph_thread(trip, streams):
    assistant = trip.langgraph(InMemorySaver())

    async def answer(prompt):
        given = prompt and {"messages": [("user", prompt)]}
        if not streams:
            return str((await assistant.ainvoke(given, THREAD))["messages"][-1].text)
        states = [state async for state in assistant.astream(given, THREAD, stream_mode="values")]
        return str(states[-1]["messages"][-1].text)

    async with planned(trip, answer, cleanup=[SAVE_STEP_NAME]) as ask:
        if trip.trial.is_cancelled:
            has_begun = bool(assistant.graph.get_state(THREAD).values)
            assert has_begun or not trip.effects
            assert await ask(None if has_begun else "plan") == "Done: sunny 90 euros booked"
        assert await ask("thanks") == "Done:"
    assert trip.last_results() == {"weather": "sunny", "fare": "90 euros", "book": "booked"}
    assert (trip.effects.count("weather"), trip.effects.count("book")) == (1, 1)


async def conversation(trip, framework):
    trial, chat = trip.trial, Conversation("chat", getattr(trip, framework)())
    async with trial.engine([chat], is_refused=framework == "stubborn") as engine:
        await trial.finish(engine.send(chat.say["ada"], "plan"), partial(approve, engine))
        assert (await engine.call(chat.running["ada"]), await engine.call(chat.approvals["ada"])) == (None, [])
        assert await engine.call(chat.say["ada"], "thanks") == "Done:"
        *earlier, _ = [turn.status for turn in (await engine.call(chat.messages["ada"])).turns]
    assert earlier == (["stopped"] if trial.is_cancelled else ["answered"])
    results = trip.last_results()
    assert set(trip.effects) <= results.keys()
    assert ("book" in trip.effects) == (results.get("book") == "booked")


SCENARIOS = {
    f"{scenario.__name__}{'_streamed' * streams}": partial(scenario, streams=streams)
    for scenario in (pydantic_run, openai_session, graph_thread)
    for streams in (False, True)
} | {
    f"{name}_chat": partial(conversation, framework=name)
    for name in ("pydantic_ai", "openai_agents", "langgraph", "stubborn")
}


@pytest.mark.parametrize(
    ("replay", "stride"),
    [("never", STRIDE), *(pytest.param(replay, 1, marks=pytest.mark.long) for replay in ("never", "always"))],
)
@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.timeout(600)
@pytest.mark.sampled(4)
async def test_a_cancellation_leaves_no_work_half_done(name, replay, stride):
    with turn_model() as model:
        model.replies["plan"] = [calling(("weather", "Rome"), ("fare", "Rome")), calling(("book", "Rome"))]
        async with DefaultAsyncHttpxClient() as http:
            await cancel_everywhere(lambda trial: SCENARIOS[name](Trip(trial, model, http)), replay, stride)
