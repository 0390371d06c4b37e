"""``python -m examples.live_chat``: a client reads the stream, and the app is killed in the middle of a sentence."""

from __future__ import annotations

import asyncio

from examples.live_chat.app import answer, services
from examples.live_chat.model import SENTENCES, Keeper, keeper
from holdfast import Rewind
from holdfast.testing import Engine

KILLED_AFTER = len(SENTENCES[0].split()) + 3
"""The number of words after which the app is killed."""


async def story() -> None:
    async with Engine(services, resources={keeper: lambda: Keeper(0.002)}) as engine:
        handle = await engine.send(answer, "How does a lighthouse work?")
        words: list[str] = []
        killed = False
        async for item in handle.stream(str):
            if isinstance(item, Rewind):
                print("---  the sentence is restarted")
                del words[item.keep :]
                continue
            words.append(item)
            if item.endswith("."):
                print(" ".join(words).rpartition(". ")[2])
            if len(words) == KILLED_AFTER and not killed:
                killed = True
                print("---  kill -9 of the app")
                await engine.crash("app")
        assert " ".join(words) == await handle.result()


if __name__ == "__main__":
    asyncio.run(story())
