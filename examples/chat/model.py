"""A stand-in for the language model, which needs no API key or network.

To use a real model, write another function like `parrot` around your provider's asynchronous client, and name it in
``app.py``.
"""

from __future__ import annotations

import re
from typing import Protocol


class Model(Protocol):
    async def answer(self, turns: list[tuple[str, str]]) -> str:
        """Return the next reply. ``turns`` are (speaker, text) pairs, and the last one is the user's."""
        ...


class Parrot:
    async def answer(self, turns: list[tuple[str, str]]) -> str:
        said = [text for who, text in turns if who == "user"]
        names = [found[1] for text in said if (found := re.search(r"\bI am (\w+)", text))]
        if "who am I" in said[-1]:
            return f"You are {names[-1]}." if names else "You have not told me."
        return f"Hello {names[-1]}!" if names and "I am" in said[-1] else f"{said[-1].rstrip('.?!')}? Tell me more."


def parrot() -> Model:
    return Parrot()
