"""The conversation object, with an agent that needs no framework. The engine replays it after every await."""

from __future__ import annotations

import asyncio
import time

import msgspec
import pytest

from benchmarks.apps.conversation import PlainAgent
from benchmarks.features.conversation import table_bytes
from holdfast import DefinitionError, Interceptor, InvalidValue, Limit, TerminalError
from holdfast.agents import (
    AgentItem,
    ApprovalPending,
    ApprovalRequest,
    Conversation,
    File,
    RunningTurn,
    TurnResult,
    _conversation,
)
from holdfast.agents._files import for_model
from holdfast.agents._turns.unanswered import CALLS_MAX, CALLS_UNKNOWN, note_call
from holdfast.testing import Engine
from holdfast_partition_processor.machine.journal import list_reads
from holdfast_partition_processor.model.command import Kill
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.scrambled_codec import Scrambled


class Parrot:
    """Answers with the messages of its history. Some messages make it fail, or ask for approvals first."""

    async def run_turn(self, ctx, history, message, approve):
        assert all(list(item) == ["said", "at"] for item in history), "the order of keys is preserved"
        output = [item["said"] for item in history]
        if message == "fail":
            raise TerminalError("no such model", code=404)
        if message == "unserialisable":
            output = object()
        if message.startswith("use "):
            asked = (approve(ApprovalRequest(tool, {"n": 1})) for tool in message.split()[1:])
            output = [[each.approved, each.reason, each.value] for each in await asyncio.gather(*asked)]
        if message == "impatient":
            await asyncio.wait([task := asyncio.ensure_future(approve(ApprovalRequest("pay")))], timeout=60)
            task.cancel()
            await ctx.sleep("1d")
        if message == "wait for an event":
            await asyncio.gather(asyncio.Event().wait(), ctx.sleep("1d"), return_exceptions=True)
        return TurnResult(output, [{"said": message, "at": time.perf_counter_ns()}])


chat = Conversation("chat", Parrot())


async def statuses(engine, key="ada"):
    return [(turn.message, turn.status) for turn in (await engine.call(chat.messages[key])).turns]


async def start(engine, message, key="ada"):
    turn = await engine.send(chat.say[key], message)
    await engine.settle()
    return turn


@pytest.mark.parametrize("codec", [None, Scrambled()])
async def test_each_key_has_its_own_history_until_it_is_cleared(codec):
    async with Engine([chat], codec=codec) as engine:
        answers = await asyncio.gather(*(engine.call(chat.say["ada"], message) for message in "abc"))
        assert answers == [[], ["a"], ["a", "b"]]
        assert await engine.call(chat.say["bob"], "x") == []
        await engine.call(chat.clear["ada"])
        assert await engine.call(chat.say["ada"], "d") == []
        assert await engine.call(chat.say["bob"], "y") == ["x"]


@pytest.mark.parametrize(("window", "seen"), [(0, []), (2, ["b", "c"])])
async def test_a_window_limits_what_the_agent_sees_but_not_what_is_stored(window, seen):
    short = Conversation("short", Parrot(), window=window)
    async with Engine([short]) as engine:
        assert [await engine.call(short.say["k"], message) for message in "abcd"][-1] == seen
        assert (await engine.call(short.messages["k"])).total == 4


async def test_messages_are_paged_from_the_latest_backwards():
    async with Engine([chat]) as engine:
        assert (await engine.call(chat.messages["ada"])).turns == []
        for message in "abcde":
            await engine.call(chat.say["ada"], message)
        pages, before = [], None
        while before != 0:
            page = await engine.call(chat.messages["ada"], before=before, limit=2)
            pages.append(("".join(turn.message for turn in page.turns), page.total))
            before = page.start
        assert pages == [("de", 5), ("bc", 5), ("a", 5)]
        assert (await engine.call(chat.messages["ada"], before=99, limit=1)).turns[0].output == list("abcd")
        for arguments in ({"limit": 0}, {"limit": 201}, {"before": -1}):
            with pytest.raises(TerminalError, match=next(iter(arguments))) as refused:
                await engine.call(chat.messages["ada"], **arguments)
            assert refused.value.code == 400


async def test_approvals_are_listed_and_decided_while_the_turn_waits_and_the_next_one_queues():
    async with Engine([chat]) as engine:
        turn, queued = await start(engine, "use pay mail"), await start(engine, "next")
        await engine.advance("3d")
        await engine.crash("app")
        assert await engine.call(chat.running["ada"]) == RunningTurn(turn.id, "use pay mail")
        pay, mail = await engine.call(chat.approvals["ada"])
        assert (pay.tool, pay.arguments, mail.tool) == ("pay", {"n": 1}, "mail")
        with pytest.raises(TerminalError, match="no approval"):
            await engine.call(chat.decide["bob"], pay.id, True)
        await engine.call(chat.decide["ada"], mail.id, False, reason="not today")
        await engine.settle()
        assert await engine.call(chat.approvals["ada"]) == [pay]
        with pytest.raises(TerminalError, match="no approval") as refused:
            await engine.call(chat.decide["ada"], mail.id, True)
        assert refused.value.code == 404
        await engine.call(chat.decide["ada"], pay.id, True, value=7)
        assert await turn.result() == [[True, "", 7], [False, "not today", None]]
        assert await queued.result() == ["use pay mail"]
        assert [await engine.call(each["ada"]) for each in (chat.running, chat.approvals)] == [None, []]


async def test_a_client_follows_the_running_turn_and_decides_as_soon_as_it_is_asked():
    async with Engine([chat], replay="never") as engine:
        await start(engine, "use pay")
        turn = engine.invocation((await engine.call(chat.running["ada"])).id)
        async for item in turn.stream(AgentItem):
            if isinstance(item, ApprovalPending):
                await engine.call(chat.decide["ada"], item.id, True)
        assert await turn.result() == [[True, "", None]]


async def test_a_request_that_the_agent_abandons_is_not_pending():
    async with Engine([chat]) as engine:
        await start(engine, "impatient")
        assert len(await engine.call(chat.approvals["ada"])) == 1
        await engine.advance("2m")
        assert await engine.call(chat.approvals["ada"]) == []


@pytest.mark.parametrize("message", ["use pay", "wait for an event"])
async def test_a_stopped_turn_is_recorded_but_hidden_from_the_agent(message):
    async with Engine([chat]) as engine:
        assert await engine.call(chat.stop["ada"]) is None
        await engine.call(chat.say["ada"], "a")
        turn, queued = await start(engine, message), await start(engine, "b")
        assert (await engine.call(chat.stop["ada"])).id == turn.id
        with pytest.raises(TerminalError, match="cancelled"):
            await turn.result()
        assert await queued.result() == ["a"]
        assert await statuses(engine) == [("a", "answered"), (message, "stopped"), ("b", "answered")]
        assert await engine.call(chat.approvals["ada"]) == []


@pytest.mark.parametrize(("message", "error"), [("fail", "no such model"), ("unserialisable", "can't be serialised")])
async def test_a_failed_turn_is_recorded_with_its_error(message, error):
    async with Engine([chat]) as engine:
        with pytest.raises(TerminalError, match=error):
            await engine.call(chat.say["ada"], message)
        [turn] = (await engine.call(chat.messages["ada"])).turns
        assert (turn.status, error in turn.error) == ("failed", True)
        assert await engine.call(chat.say["ada"], "a") == []


async def test_a_killed_turn_is_recorded_without_a_further_message():
    async with Engine([chat]) as engine:
        turn, node = await start(engine, "use pay"), engine._driver.node
        node.process.run(lambda: node._processor.submit(Kill(decode_invocation_id(turn.id))))
        await engine.settle()
        assert await statuses(engine) == [("use pay", "stopped")]
        assert [await engine.call(each["ada"]) for each in (chat.running, chat.approvals)] == [None, []]


class Looper:
    """Makes more and larger tool calls than a model could read, and then waits."""

    async def run_turn(self, ctx, history, message, approve):
        for number in range(3 * CALLS_MAX):
            note_call("read", "same id", {"page": number, "filter": "x" * 5000}).finish("y" * 5000)
        await ctx.sleep("1d")

    def unanswered_items(self, turn):
        return [turn.message, *(vars(call) for call in turn.calls), turn.closing]


async def test_a_stopped_turn_adds_a_bounded_history_and_a_killed_one_a_warning():
    looping = Conversation("looping", Looper())
    async with Engine([looping], replay="never") as engine:
        turns, node = [await engine.send(looping.say["k"], message) for message in "ab"], engine._driver.node
        await engine.settle()
        await engine.call(looping.stop["k"])
        await engine.settle()
        node.process.run(lambda: node._processor.submit(Kill(decode_invocation_id(turns[1].id))))
        await engine.settle()
        stopped, killed = (await engine.call(looping.messages["k"])).turns
    _, *calls, closing = stopped.items
    assert len({call["id"] for call in calls}) == CALLS_MAX
    assert calls[-1]["arguments"]["page"] == 3 * CALLS_MAX - 1
    assert str(2 * CALLS_MAX) in closing
    assert len(str(calls)) < 60_000
    assert killed.items[0] == "b"
    assert CALLS_UNKNOWN in killed.items[1]


async def test_a_limit_holds_only_for_turns_and_an_interceptor_for_every_client_call():
    seen = []

    class Recorder(Interceptor):
        async def handler(self, ctx, call, proceed):
            seen.append(call.handler)
            return await proceed()

    limited = Conversation("limited", Parrot(), limit=Limit(1), interceptors=[Recorder()])
    async with Engine([limited]) as engine:
        await engine.send(limited.say["k"], "use pay")
        await engine.settle()
        assert await engine.call(limited.stop["k"]) is not None
        await engine.settle()
    assert set(seen) == {"say", "stop"}


@pytest.mark.parametrize(
    ("agent", "options", "problem"),
    [(object(), {}, "durable"), (Parrot(), {"window": -1}, "window"), (Parrot(), {"widow": 1}, "unknown option")],
)
def test_a_wrong_definition_is_refused(agent, options, problem):
    with pytest.raises(DefinitionError, match=problem):
        Conversation("chat", agent, **options)


async def test_200_turns_that_read_the_whole_history_retain_under_3_mb_and_each_adds_the_same(monkeypatch):
    monkeypatch.setattr("benchmarks.apps.conversation.WORDS", ["lorem " * 167])
    verbose = Conversation("verbose", PlainAgent())
    async with Engine([verbose], replay="never") as engine:
        storage = engine._driver.node.storage

        async def retained():
            await engine.advance("1h")  # The streams of tokens expire, but not the journals.
            return sum(table_bytes(storage).values())

        sizes = {}
        for number in range(1, 201):
            answer = await engine.call(verbose.say["k"], f"question {number:03}")
            assert int(answer.split()[0]) == 2 * (number - 1)
            if number in (9, 10, 199, 200):
                sizes[number] = await retained()
    assert 475_000 < sizes[200] < 3_000_000
    assert sizes[200] - sizes[199] < sizes[10] - sizes[9] + 100


class Photographer:
    """Adds as many bytes to the history as the message says, and answers with the sizes in its history."""

    async def run_turn(self, ctx, history, message, approve):
        return TurnResult(list(map(len, history)), ["x" * int(message)])


@pytest.mark.parametrize("window", [None, 4])
@pytest.mark.parametrize("nodes", ["current", "earlier"])
async def test_pages_are_bounded_by_bytes_and_the_agent_still_gets_its_whole_window(monkeypatch, window, nodes):
    monkeypatch.setattr(_conversation, "PAGE_BYTES_MAX", 10_000)
    monkeypatch.setattr(_conversation, "HISTORY_PAGE_BYTES_MAX", 10_000)
    if nodes == "earlier":
        monkeypatch.setattr(list_reads, "SIZES_FORMAT", 99)
    album, sizes = Conversation("album", Photographer(), window=window), [1, 4000, 4001, 20_000, 4002, 4003, 4004]
    async with Engine([album]) as engine:
        for number, size in enumerate(sizes):
            assert await engine.call(album.say["k"], str(size)) == sizes[:number][-(window or 0) :]
        before = None
        for expected in ([4003, 4004], [4002], [20_000], [1, 4000, 4001]):
            page = await engine.call(album.messages["k"], before=before)
            assert [len(turn.items[0]) for turn in page.turns] == expected
            before = page.start
        assert before == 0


async def test_a_history_that_no_turn_can_read_is_not_shortened_and_can_still_be_shown(monkeypatch):
    monkeypatch.setattr(_conversation, "PAGE_BYTES_MAX", 5_000)
    monkeypatch.setattr(_conversation, "HISTORY_PAGE_BYTES_MAX", 5_000)
    monkeypatch.setattr(list_reads, "READ_BYTES_MAX", 10_000)
    album = Conversation("album", Photographer())
    async with Engine([album]) as engine:
        for _ in range(3):
            await engine.call(album.say["k"], "4000")
        with pytest.raises(
            TerminalError, match=r"2 of its 3 turns.*window.*docs/handlers/types.md#large-payloads-and-files"
        ) as refused:
            await engine.call(album.say["k"], "1")
        assert refused.value.code == 413
        assert [turn.status for turn in (await engine.call(album.messages["k"])).turns] == ["answered", "failed"]


PNG = b"\x89PNG\r\n\x1a\n\xff\xfe"


@pytest.mark.parametrize(
    ("file", "media_type"),
    [
        (File(PNG), "image/png"),
        (File(PNG, "image/jpeg"), "image/png"),
        (File(b"\xff\xd8\xff\xe0", "image/jpg"), "image/jpeg"),
        (File(b"RIFF\n\0\0\0WEBP"), "image/webp"),
        (File(b"\0\0", " Image/HEIC; x=1"), "image/heic"),
        (File(b"%PDF-1.7", "application/octet-stream"), "application/pdf"),
    ],
)
def test_the_content_of_a_file_decides_its_type(file, media_type):
    assert [(part.data, part.media_type) for part in for_model([" ", file])] == [(file.data, media_type)]


@pytest.mark.parametrize(
    ("encoding", "media_type"),
    [
        ("utf-8", ""),
        ("utf-8-sig", "application/vnd.ms-excel"),
        ("utf-16", "text/csv; charset=utf-16"),
        ("cp1252", 'text/csv; Charset="windows-1252"'),
    ],
)
def test_a_text_file_becomes_text(encoding, media_type):
    file = File("thé\r\n3 €".encode(encoding), media_type, "a.csv")
    assert for_model(["Add up:", file]) == 'Add up:\n<file name="a.csv">\nthé\n3 €\n</file>'


def test_a_turn_that_began_under_earlier_rules_reads_its_file_as_before(monkeypatch):
    monkeypatch.setattr("holdfast.agents._files.began_on_earlier_sdk", lambda rules: rules > 5)
    assert for_model([File("a\r\nb".encode("utf-16"), name="a")]) == '<file name="a">\na\r\nb\n</file>'


async def test_a_message_that_the_agent_cannot_take_is_refused_before_its_turn():
    problems = [
        ([], "no text and no file"),
        ([File(b"", name="a.png")], "'a.png' is empty"),
        ([File(b"PK\3\4\0\0", "application/zip")], "not a picture"),
        ([File(b"th\xe9", "text/plain")], "charset"),
        ([File("tea".encode("utf-16"), "text/plain")], "save it as UTF-8"),
        ([File(b"tea", "text/plain; charset=unknown")], "charset"),
        ([File(b"tea-", "text/plain; charset=punycode")], "charset"),
        ([File(PNG)], "takes_files"),
        ([{"data": "dGVh", "mime_type": "text/plain"}], "mime_type"),
    ]
    async with Engine([chat]) as engine:
        for message, problem in problems:
            with pytest.raises(TerminalError, match=problem) as refused:
                await engine.call_by_name("chat", "say", msgspec.to_builtins(message), key="ada")
            assert refused.value.code == 400
        with pytest.raises(InvalidValue, match="File, got bytes"):
            await engine.call(chat.say["ada"], ["Look.", PNG])
        await engine.call(chat.say["ada"], ("Read.", File(b"tea", name="a.txt")))
        assert await statuses(engine) == [("Read.\n[a.txt]", "answered")]
