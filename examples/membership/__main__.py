"""``python -m examples.membership``: runs five years on virtual time, with a crash in the third."""

from __future__ import annotations

import asyncio

from examples.membership.app import payments, run, services
from holdfast.testing import Engine


async def story() -> None:
    payments.clear()
    async with Engine(services) as engine:
        ada = await engine.send(run, "Ada")
        await engine.advance("905d")
        print(f"after 30 months:    {len(payments)} payments")
        await engine.crash("node")
        await engine.advance("905d")
        print(f"a crash and 30 on:  {len(payments)} payments")
        await engine.signal(ada.id, "leaves", "she moves to the coast")
        print(await ada.result())


if __name__ == "__main__":
    asyncio.run(story())
