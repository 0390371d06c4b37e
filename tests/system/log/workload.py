"""Clients that append to a replicated log during faults, and the check of the log afterwards.

Each writer appends numbered records, several concurrently, and remembers the offset of each acknowledgement. The check
reads every replica: all must be equal, every acknowledged record must be at its offset, no record may be duplicated,
and each writer's records must be in order.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise

from holdfast.log import LogClient, LogUnavailable
from tests.system.harness.pace import FULL_SPEED_SECONDS, Pace

SETTLE_SECONDS_MAX = 60.0
CLIENT_SECONDS_MAX = 40.0
AT_ONCE = 4


class Writer:
    def __init__(self, name: str, addresses: list[str], seconds_max: float) -> None:
        self.name = name
        self.offsets: dict[int, int] = {}
        self.unknown: set[int] = set()
        """Records whose outcome the client could not determine."""
        self.client = LogClient(addresses, timeout=seconds_max)
        self._made = 0

    async def run(self, stopping: asyncio.Event, pace: Pace, acknowledged: list[float]) -> None:
        async with self.client:
            while not stopping.is_set():
                await asyncio.gather(*(self._append(acknowledged) for _ in range(AT_ONCE)))
                await asyncio.sleep(pace.pause_seconds)

    async def _append(self, acknowledged: list[float]) -> None:
        number = self._made
        self._made += 1
        try:
            self.offsets[number] = await self.client.append(self.record(number))
            acknowledged.append(time.monotonic())
        except LogUnavailable:
            self.unknown.add(number)

    def record(self, number: int) -> bytes:
        return f"{self.name}-{number}".encode()


@contextmanager
def appending(addresses: list[str]) -> Iterator[None]:
    """Run a `Workload` around the faults of a synchronous test, and check the log at the end."""
    with asyncio.Runner() as runner, ThreadPoolExecutor(1) as thread:
        over = threading.Event()

        async def work() -> None:
            async with Workload(addresses, writers=2) as workload:
                while not await asyncio.to_thread(over.wait, FULL_SPEED_SECONDS / 2):
                    workload.pace.hurry()  # A fault may come at any time.
            await workload.check()

        working = thread.submit(runner.run, work())
        try:
            yield
        finally:
            over.set()
            working.result()


class Workload:
    """A context manager that appends while a test injects faults. ``acknowledged`` holds the response times."""

    def __init__(self, addresses: list[str], writers: int = 6, seconds_max: float = CLIENT_SECONDS_MAX) -> None:
        """``seconds_max`` is how long a client retries an append."""
        self.acknowledged: list[float] = []
        self._addresses = addresses
        self._writers = [Writer(f"w{number}", addresses, seconds_max) for number in range(writers)]
        self._stopping = asyncio.Event()
        self.pace = Pace()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Workload:
        self._tasks = [asyncio.create_task(w.run(self._stopping, self.pace, self.acknowledged)) for w in self._writers]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._stopping.set()
        await asyncio.gather(*self._tasks)

    async def progress(self, count: int = 20, seconds: float = 120.0) -> float:
        """Wait for ``count`` more acknowledgements, and return the longest gap between them."""
        started, before = time.monotonic(), len(self.acknowledged)
        while len(self.acknowledged) < before + count:
            for task in self._tasks:
                if task.done():
                    task.result()
            assert time.monotonic() < started + seconds, (
                f"{len(self.acknowledged) - before} of {count} within {seconds}"
            )
            self.pace.hurry()
            await asyncio.sleep(0.01)
        times = [started, *self.acknowledged[before:]]
        return max(later - earlier for earlier, later in pairwise(times))

    async def check(self) -> None:
        """Assert the guarantees on every replica. All nodes must be running."""
        replicas = [await self._contents(address) for address in self._addresses]
        wrong = [f"replica {n} differs from the first" for n, found in enumerate(replicas) if found != replicas[0]]
        records = replicas[0]
        wrong += [f"{count} times: {record!r}" for record, count in Counter(records).items() if count > 1]
        for writer in self._writers:
            for number, offset in writer.offsets.items():
                if offset >= len(records) or records[offset] != writer.record(number):
                    wrong.append(f"acknowledged and lost: {writer.record(number)!r} at {offset}")
            prefix = f"{writer.name}-".encode()
            own = [int(record.removeprefix(prefix)) for record in records if record.startswith(prefix)]
            if own != sorted(own):
                wrong.append(f"the records of {writer.name} are not in their order")
        count = sum(len(writer.offsets) for writer in self._writers)
        unknown = sum(len(writer.unknown) for writer in self._writers)
        print(f"{count} acknowledged, {unknown} unknown, {len(records)} records in the log")
        assert count, "nothing was appended"
        assert not wrong, "\n".join(wrong[:20])

    async def _contents(self, address: str) -> list[bytes]:
        """Return one replica's records, once it has the whole log."""
        async with LogClient(self._addresses) as any_node, LogClient([address]) as replica:
            tail = (await any_node.find_tail()).tail_offset
            async with asyncio.timeout(SETTLE_SECONDS_MAX):
                while (await replica.find_tail()).tail_offset < tail:  # noqa: ASYNC110 - there is no event for it
                    await asyncio.sleep(0.05)
            found: list[bytes] = []
            while len(found) < tail:
                found += [record.value for record in await replica.read(len(found), 10_000)]
            return found[:tail]
