"""A client that fails once, and runs a handler on virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from holdfast import Context, RetryPolicy, Service
from tests.cluster.troubles.watched_rig import WatchedRig, play

Handler = Callable[[Context], Awaitable[None]]


class Warehouse:
    """Its ledger has the second and the amount of each execution."""

    def __init__(self, directory: Path) -> None:
        self.ledger: list[tuple[int, Any]] = []
        self.starts, self.failures, self.is_loaded = 0, 1, asyncio.Event()
        self._directory = directory

    def connect(self) -> None:
        """This makes it a client."""

    def note(self, entry: Any) -> None:
        self.ledger.append((int(asyncio.get_running_loop().time()), entry))

    async def load(self, amounts: list[int], divisor: int = 10, seconds: int = 0) -> None:
        amounts[0] //= divisor
        self.note(amounts[0])
        await asyncio.sleep(seconds)
        if self.failures:
            self.failures -= 1
            raise ConnectionError
        self.is_loaded.set()

    async def work(self, seconds: int) -> None:
        self.note("work")
        await asyncio.sleep(seconds)

    def run(
        self, body: Handler, *, seconds: int = 50, cancel_at: int = 0, others: Sequence[Service] = ()
    ) -> list[tuple[int, Any]]:
        jobs = Service("jobs")

        @jobs.handler(retry=RetryPolicy(initial_interval=1, factor=1))
        async def job(ctx: Context) -> None:
            self.starts += 1
            await body(ctx)

        async def scenario(rig: WatchedRig) -> None:
            await rig.deploy([jobs, *others], take_over=False)
            sent = await rig.client.send(job)
            if cancel_at:
                await asyncio.sleep(cancel_at)
                await sent.cancel()
            await asyncio.wait_for(sent.result(), seconds)

        play(scenario, 0, self._directory)
        return self.ledger
