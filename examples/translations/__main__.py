"""``python -m examples.translations``: a book of ten pages is waiting, then a letter comes, and something urgent."""

from __future__ import annotations

import asyncio

from examples.translations.app import done, services, translate
from holdfast.testing import Engine


async def story() -> None:
    done.clear()
    async with Engine(services) as engine:
        for number in range(1, 11):
            await engine.send(translate, {"customer": "publisher", "text": f"page {number}"})
        await engine.send(translate, {"customer": "ada", "text": "a letter"})
        urgent = {"customer": "hospital", "text": "a recipe"}
        await engine.options(priority="high").send(translate, urgent)
        await engine.settle()
        for minute in range(1, 4):
            print(f"minute {minute}: {', '.join(done)}")
            done.clear()
            await engine.advance("62s")


if __name__ == "__main__":
    asyncio.run(story())
