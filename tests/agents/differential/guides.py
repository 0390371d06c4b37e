"""What the chats of Pydantic AI and of the OpenAI Agents SDK share."""

import asyncio
from dataclasses import dataclass, field, replace
from datetime import date
from itertools import groupby

import pytest
from pydantic import BaseModel, field_validator

from holdfast import TerminalError
from holdfast.adapters import current_context
from tests.agents.differential.chats import End, calling
from tests.agents.differential.differences import Difference

ALL_ENDS = (*End, End.SUCCESS)
IN_TOOL = (End.SUCCESS, End.TOOL_FAILS, End.CANCELLED_IN_TOOL, End.SUCCESS)
ORDER = {"order": "PROMPT"}
REFUND, SHIP = ("refund", ORDER), ("ship", ORDER)
PAYMENTS = [("pay", {"cents": cents}) for cents in (300, 301, 5)]  # Approved, refused, and too small to ask.
PICTURE = b"\x89PNG\r\n\x1a\n\xff"


@dataclass
class Customer:
    name: str
    basket: list[str] = field(default_factory=list)


class Receipt(BaseModel):
    order: str
    day: date

    @field_validator("order")
    @classmethod
    def with_prefix(cls, order):
        return f"no. {order}"


def shop_tools(stage):
    """Return a tool that always finishes, and one in which a turn can end."""

    def refund(order: str) -> str:
        """Refund an order."""
        return stage.effect(f"refund {order}")

    async def ship(order: str) -> str:
        """Ship a replacement."""
        await stage.interruption()
        return stage.effect(f"ship {order}")

    return refund, ship


class Race:
    """Two parallel tools. One fails while the other waits, which it does until the program has caught that failure."""

    SCRIPT = calling([("decline", {}), ("credit", {})])

    def __init__(self, stage):
        self._stage = stage
        self._has_begun, self._is_caught, self._has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def decline(self) -> str:
        await self._has_begun.wait()
        raise TerminalError("declined")

    async def credit(self) -> str:
        self._has_begun.set()
        try:
            await self._is_caught.wait()
            return self._stage.effect("credit")
        finally:
            self._has_ended.set()

    def catching(self, program):
        async def go_on():
            self._is_caught.set()
            await self._has_ended.wait()

        async def say(prompt):
            with pytest.raises(Exception, match="declined"):
                await program.say(prompt)
            await (go_on() if (ctx := current_context()) is None else ctx.run(go_on))

        return replace(program, say=say)


async def once(function, *arguments):
    """Call a function that does IO, in a step if this is handler code."""
    ctx = current_context()
    return function(*arguments) if ctx is None else await ctx.run(function, *arguments)


def delegating(request):
    """The script of an agent that passes the order to another one."""
    if request.prompt.startswith("task"):
        return calling([REFUND], [SHIP])(request)
    return calling([("delegate", {"input": "task of PROMPT"})])(request)


def join_deltas(turn):
    if turn.result:
        runs = groupby(turn.result["deltas"], key=lambda delta: delta[0])
        turn.result["deltas"] = [[kind, "".join(text for _, text in run)] for kind, run in runs]


def remove_notes(turn):
    """Remove the ids, the closing notes, and the calls that were interrupted. The finished calls must be the same."""

    def call_id(item):
        return item.get("call_id") or item.get("tool_call_id") or item.get("tool_calls", [{}])[0].get("id")

    def text(item):
        return str(item.get("output") or item.get("content"))

    for request in turn.requests:
        items = request.get("input") or request["messages"]
        interrupted = {call_id(item) for item in items if "interrupted" in text(item)}
        items[:] = [item for item in items if call_id(item) not in interrupted and "[This turn" not in text(item)]
        for item in [*items, *(call for each in items for call in each.get("tool_calls", ()))]:
            for name in ("id", "call_id", "tool_call_id", "status"):
                item.pop(name, None)


WHOLE_ANSWERS = Difference("The handler gets whole answers", join_deltas)
CLOSED_TURNS = Difference("A conversation closes an unanswered turn", remove_notes)
