"""With a codec, nodes store only encoded values, and handlers see only plaintext."""

from __future__ import annotations

import re

import pytest

from holdfast import (
    Client,
    Codec,
    Context,
    ObjectContext,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.codec import PLAINTEXT
from holdfast.testing import Engine
from holdfast.testing._driver import EngineConnection
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled

orders = Service("orders")
book = VirtualObject("book")
plan = Workflow("plan")


@book.handler
async def note(ctx: ObjectContext, text: str) -> list[str]:
    notes = [*await ctx.get("notes", list[str], []), text]
    ctx.set("notes", notes)
    return notes


@plan.main
async def decide(ctx: WorkflowContext) -> str:
    return await ctx.promise("what", str)


@plan.handler
async def tell(ctx: WorkflowSharedContext, what: str) -> None:
    await ctx.promise("what", str).resolve(what)


@orders.handler
async def give(ctx: Context, text: str) -> str:
    """Pass the text through a step, a call, state, a promise and an awakeable."""
    assert dict(ctx.headers).keys() <= {"content-type"}
    same = await ctx.run(str, text)
    notes = await ctx.call(note["today"], same)
    ctx.send(tell["tomorrow"], notes[-1])
    reply = ctx.awakeable(str)
    ctx.resolve_awakeable(reply.id, await ctx.call(decide["tomorrow"]))
    with pytest.raises(TerminalError, match="no"):
        await ctx.run(refuse)
    return await reply


def refuse() -> None:
    raise TerminalError("no")


async def test_stored_values_are_encoded_and_handlers_see_plaintext() -> None:
    async with Engine([orders, book, plan], codec=Scrambled()) as engine:
        assert await engine.call(give, SECRET) == SECRET
        assert await (await engine.send(note["today"], "x")).result() == [SECRET, "x"]
        disk = engine._driver.disk
        stored = b"".join(disk.content(path) for path in disk.paths())
        assert b"tomorrow" in stored
        assert SECRET.encode() not in stored


async def test_callers_that_choose_plain_text_are_answered_in_plain_text() -> None:
    async with Engine([orders, book, plan], codec=Scrambled()) as engine:
        plain = Client(connection=EngineConnection(engine._driver), codec=PLAINTEXT)
        assert await plain.call(note["today"], "hello") == ["hello"]
        assert await engine.call(note["today"], "there") == ["hello", "there"]


async def test_decoding_failure_is_retried() -> None:
    """A missing encryption key may become available later."""

    class Keyless(Scrambled):
        tries = 0

        def decode(self, data: bytes) -> bytes:
            self.tries += 1
            if self.tries < 3:
                raise LookupError("no key")
            return super().decode(data)

    codec: Codec = Keyless()
    async with Engine([book], codec=codec) as engine:
        assert await engine.call(note["today"], "hello") == ["hello"]


audited = VirtualObject("audited")


def secret(kind: str) -> str:
    return f"marker-{kind}"


@audited.handler
async def echo(ctx: ObjectContext, text: str) -> str:
    return secret("callee-result")


@audited.shared
async def shared_echo(ctx: SharedContext, text: str) -> str:
    await ctx.emit(secret("scheduled-item"))
    return secret("scheduled-result")


@audited.handler
async def everything(ctx: ObjectContext, text: str) -> str:
    if text == secret("checkpoint"):
        assert await ctx.get("kept", str) == secret("state")
        assert await ctx.signal("in", str) == secret("client-signal")
        await ctx.emit(secret("item"))
        return secret("result")
    ctx.log.warning(secret("log-line"))
    ctx.set("kept", secret("state"))
    ctx.set("expiring", secret("expiring-state"), ttl="1h")
    await ctx.run(secret, "step-result")
    await ctx.call(echo["other"], secret("call-argument"))
    ctx.options(delay=1).send(echo["other"], secret("send-argument"))
    ctx.send(tell["audit"], secret("promise"))
    await ctx.call(decide["audit"])
    ctx.send_signal(ctx.id, "own", secret("handler-signal"))
    own, outside = ctx.awakeable(str), ctx.awakeable(str)
    ctx.resolve_awakeable(own.id, secret("handler-awakeable"))
    await ctx.emit(outside.id)
    assert [await own, await outside] == [secret("handler-awakeable"), secret("client-awakeable")]
    return await ctx.checkpoint(secret("checkpoint"))


audited.schedule(shared_echo["declared"], every="1m", input=secret("declared-schedule"))


async def test_no_kind_of_user_value_is_stored_in_plain_text() -> None:
    async with Engine([audited, plan], codec=Scrambled()) as engine:
        await engine.schedule("created", shared_echo["created"], every="1m", input=secret("created-schedule"))
        handle = await engine.send(everything["audit"], secret("input"))
        await engine.signal(handle.id, "in", secret("client-signal"))
        async for awakeable_id in handle.stream(str):
            await engine.resolve_awakeable(awakeable_id, secret("client-awakeable"))
            break
        assert await handle.result() == secret("result")
        await engine.advance("2m")
        disk = engine._driver.disk
        stored = b"".join(disk.content(path) for path in disk.paths())
        storage = engine._driver.node.storage
        rows = [list(storage.scan(table, group)) for table in t.ALL_TABLES for group in storage.scan_groups(table, b"")]
    stored += repr(rows).encode()
    assert stored.count(b"holdfast-due") >= 2, "both schedules ran"
    assert set(re.findall(rb"marker-[a-z-]+", stored)) == set()
