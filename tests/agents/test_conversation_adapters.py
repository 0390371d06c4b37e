"""A conversation with the travel agent of each framework, on the scripted model."""

import runpy

import pytest

from holdfast import TerminalError
from holdfast.agents import AgentItem, ApprovalPending, Conversation, Text
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from holdfast.testing import Engine
from tests.agents.test_kills import FRAMEWORKS

pytestmark = pytest.mark.slow


@pytest.fixture
def model():
    def script(request):
        if request.prompt == "unauthorized":
            return Reply("wrong key", status=401)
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


async def test_the_model_receives_the_answered_turns_but_not_the_stopped_and_failed_ones(assistant, model, tmp_path):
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
