"""Compares what a chat did with and without an adapter, and permits only the differences that the manual lists."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, fields, replace

from tests.repository.sources import ROOT

FRAMEWORK_NAMES = {"Pydantic AI": "pydantic_ai", "LangGraph": "langgraph", "OpenAI Agents SDK": "openai_agents"}


@dataclass(frozen=True)
class Difference:
    """A row of the manual's table."""

    title: str
    remove: Callable
    """Edits one turn's `Observed` of either run in place, so that this difference is gone. It gets no effects."""


def remove_streaming(turn):
    for request in turn.requests:
        request.pop("stream", None)
        request.pop("stream_options", None)


STREAMING = Difference("Answers are streamed", remove_streaming)


def in_manual():
    """Return the framework and the title of each difference in the manual."""
    page = (ROOT / "docs/reference/agent-differences.md").read_text()
    rows = [line.removeprefix("| ").split(" | ") for line in page.splitlines() if line.startswith("| ")][1:]
    return {
        (FRAMEWORK_NAMES[name], title)
        for names, title, _ in rows
        for name in (FRAMEWORK_NAMES if names == "all" else names.split(", "))
    }


def without(differences, turns):
    edited = [replace(deepcopy(turn), effects=None) for turn in turns]
    for difference in differences:
        for turn in edited:
            difference.remove(turn)
    return [replace(turn, effects=original.effects) for turn, original in zip(edited, turns, strict=True)]


def compare(expected, actual, differences):
    pairs = zip(without(differences, expected), without(differences, actual), strict=True)
    for number, (plain, durable) in enumerate(pairs, 1):
        for name in (each.name for each in fields(plain)):
            assert getattr(durable, name) == getattr(plain, name), f"the {name} of turn {number}"
    for difference in differences:
        others = [each for each in differences if each is not difference]
        assert without(others, actual) != without(others, expected), f"the chat does not show: {difference.title}"
