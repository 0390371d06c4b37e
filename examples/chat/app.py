"""A chat bot that remembers each of its users: a virtual object whose key is the user and whose state is the memory.

Messages of one user are handled one at a time, and those of different users concurrently. It needs no database, lock or
session.

``holdfast dev examples.chat.app:services`` serves it; ``python -m examples.chat`` shows what it does.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from examples.chat.model import Model, parrot
from holdfast import ObjectContext, SharedContext, VirtualObject, needs

TURNS_MAX = 20
"""The number of turns that the bot remembers."""

chat = VirtualObject("chat")


@dataclass(frozen=True)
class Turn:
    who: Literal["user", "bot"]
    text: str


@chat.handler
async def say(ctx: ObjectContext, text: str) -> str:
    """Answer a message. The model's answer is recorded, so it survives a crash of this process."""
    turns = [*await ctx.get("turns", list[Turn], []), Turn("user", text)]
    answer = await ctx.run(ask_model, turns)
    ctx.set("turns", [*turns, Turn("bot", answer)][-TURNS_MAX:])
    return answer


async def ask_model(turns: list[Turn], model: Model = needs(parrot)) -> str:
    return await model.answer([(turn.who, turn.text) for turn in turns])


@chat.shared
async def history(ctx: SharedContext) -> list[Turn]:
    return await ctx.get("turns", list[Turn], [])


@chat.handler
async def forget(ctx: ObjectContext) -> None:
    ctx.clear()


services = [chat]
