"""What a conversation keeps of an agent's changes to its history."""

import random
from itertools import count
from operator import add, itemgetter
from typing import Annotated, TypedDict

import msgspec
import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.graph import MessagesState
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from pydantic_ai import Agent
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.messages import ModelResponse

from holdfast import TerminalError
from holdfast._handler.journal import journal as sdk_journal
from holdfast._handler.journal.rules import rules_field
from holdfast.agents import Conversation, _conversation, langgraph, pydantic_ai
from holdfast.agents._recording.errors import as_terminal
from holdfast.agents._turns.revisions import History, RevisingResult, Revision
from holdfast.testing import Engine
from tests.agents.graphs import chain


def history_of(turns):
    history = History()
    for items, revision in turns:
        history.add_turn(items, msgspec.json.decode(revision, type=Revision | None))
    return history


def play(turns, items, change, window=0):
    """Add a turn whose items are pairs of an id and a text, and return the history that ``change`` has left."""
    history = history_of(turns[-window:])
    history.add_turn(items)
    result = RevisingResult(None, items, history=change(history.items), identity=itemgetter(0))
    turns.append((items, msgspec.json.encode(history.revision_to(result))))
    return result.history


def test_any_changes_are_restored():
    rng, ids = random.Random(0), count()

    def change(items):
        items = [[key, rng.choice([text, text, "edited"])] for key, text in items if rng.random() < 0.9]
        for _ in range(rng.randrange(3) if items else 0):
            moved = items.pop(rng.randrange(len(items))) if rng.random() < 0.3 else None
            items.insert(rng.randint(0, len(items)), moved or rng.choice([[next(ids), "new"], [None, "same"]]))
        return items

    for _ in range(100):
        turns = []
        for _ in range(8):
            assert play(turns, [[next(ids), "asked"], [None, "same"]], change) == history_of(turns).items


def test_trimming_in_each_turn_does_not_store_the_history_again():
    turns = []
    for number in range(80):
        play(turns, [[number, "x" * 1_000]], lambda items: items[-50:])
    assert max(len(revision) for _, revision in turns) < 30


def test_a_replacement_leaves_the_window_with_its_original_and_a_summary_with_its_writer():
    turns = []
    play(turns, [[1, "call"], [2, "result"], [3, "answer"], [4, "end"]], list)
    changed = [[6, "summary"], [1, "call"], [7, "inserted"], [2, "cleared"], [3, "answer"], [8, "rebuilt"], [5, "next"]]
    play(turns, [[5, "next"]], lambda _: changed)
    assert history_of(turns).items == changed
    assert history_of(turns[1:]).items == [[6, "summary"], [5, "next"]]


def summarise(state):
    *earlier, question = state["messages"]
    summary = HumanMessage(f"({len(earlier)})")
    return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), summary, question]} if "sum" in question.text else None


def echo(state):
    if "fail" in state["messages"][-1].text:
        raise TerminalError("no")
    return {"messages": [AIMessage(" ".join(each.text for each in state["messages"] if each.type == "human"))]}


async def test_a_summary_lasts_for_its_window_and_all_turns_are_listed():
    chat = Conversation("chat", langgraph.durable(chain(summarise, echo, state=MessagesState)), window=3)
    async with Engine([chat]) as engine:

        async def say(*texts):
            return [await engine.call(chat.say["ada"], text) for text in texts]

        assert await say("a", "sum") == ["a", "(2) sum"]
        with pytest.raises(TerminalError):
            await say("sum and fail")
        assert await say("b", "c", "d", "sum") == ["(2) sum b", "(2) sum b c", "b c d", "(6) sum"]
        page = await engine.call(chat.messages["ada"])
        assert [len(turn.items) for turn in page.turns] == [2, 2, 0, 2, 2, 2, 2]
        await engine.call(chat.clear["ada"])
        assert await say("e") == ["e"]


async def test_a_turn_is_stored_without_changes_that_are_too_large(monkeypatch, caplog):
    monkeypatch.setattr(_conversation, "PAGE_BYTES_MAX", 100)
    chat = Conversation("chat", langgraph.durable(chain(summarise, echo, state=MessagesState)))
    async with Engine([chat]) as engine:
        assert [await engine.call(chat.say["ada"], text) for text in ("a", "sum", "b")] == ["a", "(2) sum", "a sum b"]
    assert "too large to store" in caplog.text


async def test_a_graph_without_a_reducer_that_returns_only_its_answer_keeps_its_history():
    class State(TypedDict):
        messages: list

    chat = Conversation("chat", langgraph.durable(chain(echo, state=State)))
    async with Engine([chat]) as engine:
        assert [await engine.call(chat.say["ada"], text) for text in "abc"] == ["a", "a b", "a b c"]


@pytest.mark.parametrize("rebuilds", [False, True])
async def test_what_pydantic_ai_merges_or_adds_in_each_run_is_not_stored(rebuilds, monkeypatch):
    def rebuild(messages):
        return [ModelResponse(each.parts) if rebuilds and each.kind == "response" else each for each in messages]

    revisions = []
    monkeypatch.setattr(
        _conversation, "_with_revision", lambda _, turn, revision, **__: revisions.append(revision) or turn
    )
    agent = Agent("test", system_prompt="Count.", output_type=int, capabilities=[ProcessHistory(rebuild)])
    chat = Conversation("chat", pydantic_ai.durable(agent), window=2)
    async with Engine([chat], replay="never") as engine:
        for text in "abcde":
            await engine.call(chat.say["ada"], text)
    assert revisions == [None] * 5


def refusing(failures):
    """Return a node that fails as a provider does, once for each of these texts."""

    def ask(state):
        if (text := state["messages"][-1].text) in failures:
            failures.remove(text)
            raise as_terminal(ValueError("refused"), 400)

    return ask


def report(state):
    return {"messages": [AIMessage(f"{echo(state)['messages'][0].text} {state['turns']}")]}


class Counted(MessagesState):
    turns: Annotated[int, add]


@pytest.mark.parametrize(("rules", "answer"), [(4, "a b 2"), (5, "(2) b 3")])
async def test_a_failed_turn_keeps_its_state_and_its_summary_after_the_upgrade(rules, answer, monkeypatch):
    monkeypatch.setattr(sdk_journal, "CURRENT_RULES", rules)
    monkeypatch.setattr(sdk_journal, "RULES_FIELD", rules_field(rules))
    graph = chain(("count", lambda _: {"turns": 1}), summarise, refusing(["sum"]), report, state=Counted)
    chat = Conversation("chat", langgraph.durable(graph))
    async with Engine([chat]) as engine:
        await engine.call(chat.say["ada"], "a")
        with pytest.raises(TerminalError, match="refused"):
            await engine.call(chat.say["ada"], "sum")
        assert await engine.call(chat.say["ada"], "b") == answer


async def test_a_turn_that_is_reset_changes_the_state_and_the_history_once():
    graph = chain(("count", lambda _: {"turns": 1}), summarise, refusing(["sum"]), report, state=Counted)
    chat = Conversation("chat", langgraph.durable(graph))
    async with Engine([chat]) as engine:
        await engine.call(chat.say["ada"], "a")
        turn = await engine.send(chat.say["ada"], "sum")
        with pytest.raises(TerminalError, match="refused"):
            await turn.result()
        await turn.reset(force=True)
        assert await turn.result() == "(2) sum 2"
        assert await engine.call(chat.say["ada"], "c") == "(2) sum c 3"
