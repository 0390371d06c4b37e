"""The model's interface, and a stand-in that needs no API key or network and handles one kind of question."""

from __future__ import annotations

import re
from typing import Literal, Protocol

import msgspec


class Message(msgspec.Struct, frozen=True):
    who: Literal["user", "tool"]
    text: str


class ToolCall(msgspec.Struct, frozen=True):
    tool: str
    arguments: list[str]


class ToolCalls(msgspec.Struct, frozen=True, tag="calls"):
    """A decision to run these tools concurrently."""

    calls: list[ToolCall]


class Answer(msgspec.Struct, frozen=True, tag="answer"):
    text: str


class Model(Protocol):
    async def decide(self, messages: list[Message]) -> Answer | ToolCalls: ...


class Planner:
    """A scripted model that finds the warmest of several cities."""

    async def decide(self, messages: list[Message]) -> Answer | ToolCalls:
        cities = re.findall(r"[A-Z]\w+", messages[0].text.partition(":")[2])
        known = dict(re.findall(r"temperature\((\w+)\) = (\S+)", "\n".join(message.text for message in messages)))
        if not known:
            return ToolCalls([ToolCall("temperature", [city]) for city in cities])
        warmest = max(known, key=lambda city: float(known[city]))
        converted = re.search(r"to_fahrenheit\(\S+\) = (\S+)", messages[-1].text)
        if converted is None:
            return ToolCalls([ToolCall("to_fahrenheit", [known[warmest]])])
        return Answer(f"{warmest}, with {converted[1]} °F")


def planner() -> Model:
    return Planner()
