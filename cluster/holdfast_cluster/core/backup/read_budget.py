"""Limits the bytes that the recorder reads at once, so that parallel reads don't time out on a narrow link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from holdfast_cluster.core.backup.archive import CHUNK_BYTES

READERS_MAX = 16
"""Groups that are read back at once. At 300 ms a read, that keeps up with about a hundred that upload every 2 s."""
SHARE_BYTES = CHUNK_BYTES // READERS_MAX
"""Parallel reads together have at most the size of one full chunk, which the link must carry in time anyway."""


class ReadBudget:
    def __init__(self) -> None:
        self._shares = asyncio.Semaphore(READERS_MAX)
        self._turn = asyncio.Lock()  # Two reads that each held a part of their shares could wait for each other.

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a read of this size fits. One that needs the whole budget, or more, runs alone."""
        async with AsyncExitStack() as held:
            async with self._turn:
                for _ in range(min(READERS_MAX, -(-size_bytes // SHARE_BYTES))):
                    await held.enter_async_context(self._shares)
            yield
