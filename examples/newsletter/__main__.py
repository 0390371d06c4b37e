"""``python -m examples.newsletter``: one mail arrives at once, one after a retry, and one never."""

from __future__ import annotations

import asyncio

from examples.newsletter.app import READERS, outcomes, publish, services
from holdfast.testing import Engine


async def story() -> None:
    outcomes.clear()
    async with Engine(services) as engine:
        await publish.options(delay="1h").asend(7)
        await engine.advance("2h")
    for address in READERS:
        print(f"{address}: {outcomes[address]}")


if __name__ == "__main__":
    asyncio.run(story())
