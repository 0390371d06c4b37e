"""A codec: nodes store nothing that it did not make, and handlers see nothing of it."""

from __future__ import annotations

import os

import pytest

from holdfast import (
    Client,
    Codec,
    Context,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.testing import Engine
from holdfast.testing._driver import EngineConnection

SECRET = "attack at dawn"
orders = Service("orders")
book = VirtualObject("book")
plan = Workflow("plan")


class Scrambled:
    """Gives something else each time, as good ciphers do."""

    def encode(self, data: bytes) -> bytes:
        mask = os.urandom(1)[0] | 1  # with 0 it would change nothing
        return bytes([mask, *(byte ^ mask for byte in data)])

    def decode(self, data: bytes) -> bytes:
        return bytes(byte ^ data[0] for byte in data[1:])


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
    """Has the text in every place where a node keeps something."""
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


async def test_nodes_see_nothing_and_handlers_everything() -> None:
    async with Engine([orders, book, plan], codec=Scrambled()) as engine:
        assert await engine.call(give, SECRET) == SECRET
        assert await (await engine.send(note["today"], "x")).result() == [SECRET, "x"]
        disk = engine._driver.disk
        stored = b"".join(disk.content(path) for path in disk.paths())
        assert b"tomorrow" in stored
        assert SECRET.encode() not in stored


async def test_callers_without_a_codec_are_answered_in_plain_text() -> None:
    async with Engine([orders, book, plan], codec=Scrambled()) as engine:
        plain = Client(connection=EngineConnection(engine._driver))
        assert await plain.call(note["today"], "hello") == ["hello"]
        assert await engine.call(note["today"], "there") == ["hello", "there"]


async def test_what_a_codec_can_not_read_is_tried_again() -> None:
    """A key that is missing today may be there tomorrow."""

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
