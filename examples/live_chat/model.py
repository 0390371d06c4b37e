"""A stand-in for the language model, which needs no API key or network and talks only about lighthouses.

To use a real model, write another function like `keeper` around your provider's asynchronous client, and name it in
``app.py``.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Protocol

PAUSE_SECONDS = float(os.environ.get("PAUSE", "0.03"))
"""The pause between two words."""

SENTENCES = (
    "A lighthouse needs a lamp, a lens and somebody who climbs the stairs.",
    "The lens is the clever part: rings of glass that bend the light into one beam.",
    "It turns on a bath of mercury, so that a finger can move four tons.",
    "Sailors know each light by its rhythm, and the list of rhythms is a thick book.",
    "Today most lamps are the size of a thumb, and nobody climbs the stairs.",
)


class Model(Protocol):
    def speak(self, question: str, said: list[str]) -> AsyncIterator[str]:
        """Yield the words of the sentence that follows ``said``, or nothing if the answer is complete."""
        ...


class Keeper:
    def __init__(self, pause_seconds: float = PAUSE_SECONDS) -> None:
        self._pause_seconds = pause_seconds

    async def speak(self, question: str, said: list[str]) -> AsyncIterator[str]:
        for word in " ".join(SENTENCES[len(said) : len(said) + 1]).split():
            await asyncio.sleep(self._pause_seconds)
            yield word


def keeper() -> Model:
    return Keeper()
