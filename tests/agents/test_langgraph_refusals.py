"""A graph's tool does not run against a refusal or an at-most-once option, whatever its code or middleware does."""

from contextlib import suppress

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import BaseTool
from langchain_openai import ChatOpenAI
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

from holdfast import TerminalError
from holdfast.agents.langgraph import durable
from holdfast.agents.scripted import Reply
from tests.agents.providers.clients import access_to, openai_client
from tests.agents.runs import complete, turn_model


@pytest.fixture
async def server():
    with turn_model() as model:
        async with openai_client(access_to(model)) as client:
            clients = {"root_async_client": client, "async_client": client.chat.completions}
            model.chat, model.paid = ChatOpenAI(model="scripted", api_key="none", **clients), []
            yield model


def paying(server, mode, needs_approval):
    """Return an agent that asks in its tool, or in the middleware with this ``interrupt_mode``."""

    def pay(cents: int) -> str:
        """Pay."""
        if mode == "tool" and needs_approval(cents) and not interrupt(cents):
            return "declined"
        server.paid.append(cents)
        return "paid"

    rule = {
        "allowed_decisions": ["approve", "reject"],
        "when": lambda call: needs_approval(call.tool_call["args"]["cents"]),
    }
    options = {"interrupt_mode": mode} if mode == "per_call" else {}
    middleware = [] if mode == "tool" else [HumanInTheLoopMiddleware({"pay": rule}, **options)]
    return durable(create_agent(server.chat, [pay], middleware=middleware))


def run_across_change(server, before, after, amounts, answer):
    """Run ``before`` until it asks, and ``after`` from then on."""
    agents = [before]
    server.replies["go"] = [Reply(calls=[("pay", {"cents": cents}) for cents in amounts])]

    async def body():
        return (await agents[-1].ainvoke({"messages": [("user", "go")]}))["messages"][-1].text

    return complete(body, lambda asked: agents.append(after) or answer(asked))


async def test_a_tool_whose_rule_has_changed_does_not_pay_after_a_refusal(server):
    before, same, after = (
        paying(server, "tool", rule) for rule in [lambda c: c > 100, lambda c: c > 100, lambda c: c > 999]
    )
    assert "declined" in (await run_across_change(server, before, same, [500], lambda _: False)).result
    assert "was not run" in (await run_across_change(server, before, after, [500], lambda _: False)).result
    assert not server.paid
    await run_across_change(server, before, after, [500], lambda _: True)
    assert server.paid == [500]


def with_threshold(limits, paid, is_async):
    def pay(cents: int) -> str:
        """Pay."""
        if cents > limits[-1] and not interrupt(cents):
            return "declined"
        paid.append(cents)
        return "paid"

    async def pay_async(cents: int) -> str:
        """Pay."""
        return pay(cents)

    pay_async.__name__ = "pay"
    return pay_async if is_async else pay


@pytest.mark.parametrize("kind", ["def", "async def", "class"])
async def test_a_tool_that_skips_its_refused_interrupt_does_not_pay(server, kind):
    limits = [100]
    pay = with_threshold(limits, server.paid, is_async=kind == "async def")

    class Pay(BaseTool):
        def _run(self, cents: int) -> str:
            return pay(cents)

    agent = durable(create_agent(server.chat, [Pay(name="pay", description="Pay.") if kind == "class" else pay]))
    assert "declined" in (await run_across_change(server, agent, agent, [500], lambda _: False)).result
    done = await run_across_change(server, agent, agent, [500], lambda _: limits.append(999) or False)
    assert ("was not run" in done.result, server.paid) == (True, [])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", ["node", "runnable", "task"])
async def test_a_node_that_skips_its_refused_interrupt_does_not_pay(kind, is_async):
    limits, paid = [100], []
    pay = with_threshold(limits, paid, is_async)

    @entrypoint()
    async def flow(cents):
        return await task(pay)(cents)

    graph = StateGraph(object).add_node("pay", RunnableLambda(pay) if kind == "runnable" else pay)
    agent = durable(flow if kind == "task" else graph.add_edge(START, "pay").compile())
    assert (await complete(lambda: agent.ainvoke(500), [False])).result == "declined"
    with pytest.raises(TerminalError, match="no longer asks"):
        await complete(lambda: agent.ainvoke(500), lambda _: limits.append(999) or False)
    assert not paid


@pytest.mark.parametrize("mode", ["per_call", "batched"])
async def test_a_refusal_holds_although_the_middleware_no_longer_asks(server, mode):
    limits = [100]
    agent = paying(server, mode, lambda cents: cents > limits[-1])
    with pytest.raises(TerminalError, match="no longer asks"):
        await run_across_change(server, agent, agent, [500], lambda _: limits.append(999) or False)
    assert not server.paid


@pytest.mark.parametrize("mode", ["tool", "per_call", "batched"])
async def test_a_refusal_reaches_the_model_if_a_changed_rule_still_asks(server, mode):
    before, after = (paying(server, mode, rule) for rule in [lambda c: c > 100, lambda c: c > 200])
    done = await run_across_change(server, before, after, [500], lambda _: False)
    assert ("declined" if mode == "tool" else "reject") in done.result
    assert (len(done.questions), server.paid) == (1, [])


def reviewing(version, effects, host="one"):
    """Return a graph that handles a refusal. Each version of its node has the same name and other bytecode."""

    def review(cents):
        effects.append(host)
        return "paid" if interrupt(cents) else "released"

    versions = [review]

    def review(cents):
        approved = interrupt(cents)
        effects.append(approved)
        return "paid" if approved else "released"

    versions.append(review)

    def review(cents):
        return "paid"

    graph = StateGraph(object).add_node([*versions, review][version])
    return durable(graph.add_edge(START, "review").compile())


@pytest.mark.parametrize(("version", "host"), [(0, "another"), (1, "one")])
async def test_a_node_gets_its_refusal_after_a_change_of_its_settings_or_code(version, host, caplog):
    agents = [reviewing(0, [])]
    done = await complete(
        lambda: agents[-1].ainvoke(500), lambda _: agents.append(reviewing(version, [], host)) or False
    )
    assert (done.result, "has changed" in caplog.text) == ("released", version == 1)


async def test_the_run_fails_if_changed_code_has_not_asked_for_its_refusal():
    agents = [reviewing(0, [])]
    with pytest.raises(TerminalError, match="no longer asks"):
        await complete(lambda: agents[-1].ainvoke(500), lambda _: agents.append(reviewing(2, [])) or False)


@pytest.mark.parametrize("kind", ["twice", "loop", "map", "cleanup"])
async def test_a_node_that_asks_several_times_handles_its_refusal(kind):
    def ask(cents):
        approved = interrupt(cents)
        return str(approved)

    def review(amounts):
        if kind == "twice":
            return [ask(amounts[0]), ask(amounts[1])]
        if kind == "loop":
            return [ask(each) for each in amounts]
        if kind == "map":
            return list(map(ask, amounts))
        with suppress(KeyError):
            first = ask(amounts[0])
        try:
            return [first, ask(amounts[1])]
        finally:
            first.lower()

    agent = durable(StateGraph(object).add_node(review).add_edge(START, "review").compile())
    assert (await complete(lambda: agent.ainvoke([1, 2]), [True, False])).result == ["True", "False"]


async def test_an_approval_is_not_given_to_another_call(server):
    before, after = (paying(server, "batched", rule) for rule in [lambda c: c == 5, lambda c: c == 500])
    done = await run_across_change(server, before, after, [5, 500], lambda asked: asked.arguments["cents"] == 5)
    assert (len(done.questions), server.paid) == (2, [5])


async def test_middleware_cannot_repeat_an_at_most_once_tool(server):
    def pay(cents: int) -> str:
        """Pay."""
        server.paid.append(cents)
        raise ConnectionError

    graph = create_agent(server.chat, [pay], middleware=[ToolRetryMiddleware(initial_delay=0)])
    agent = durable(graph, tools={"pay": {"at_most_once": True}})
    with pytest.raises(TerminalError, match="tried to repeat a call of pay"):
        await run_across_change(server, agent, agent, [500], None)
    assert server.paid == [500]
