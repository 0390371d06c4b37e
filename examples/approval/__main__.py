"""``python -m examples.approval``: runs five days of an approval on virtual time."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

from examples.approval.app import Decision, Request, ask, decide, services
from examples.approval.mail import mailbox
from holdfast.testing import Engine

MONDAY = datetime(2024, 1, 1, 9, tzinfo=UTC)


async def story() -> None:
    class Dated:
        def send(self, to: str, text: str) -> None:
            print(f"{engine.now:%A %H:%M}  mail to {to}: {text}")

    async with Engine(services, start=MONDAY, resources={mailbox: Dated}) as engine:
        request = await engine.send(ask["42"], Request("a new laptop", approver="ada", boss="grace"))
        await engine.advance("4d 2h")
        await engine.call(decide["42"], Decision(granted=True, by="grace"))
        print(f"{engine.now:%A %H:%M}  {await request.result()}")


if __name__ == "__main__":
    asyncio.run(story())
