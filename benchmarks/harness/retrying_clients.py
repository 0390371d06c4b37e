"""Clients that do not give up: each sends one request after the other, and a failed one again to another node.

What a client waits for an answer, retries included, is what its user sees of a failure. They turn to the node with the
fewest of them, as a load balancer would have them do. Otherwise all of them come to be at one node sooner or later, and
when that one freezes nobody is answered before the clients' own timeout, however quick the other nodes are.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.harness.load import LoadFailed

COUNTERS = 64
ATTEMPT_SECONDS = 2.0
"""After which the next node is asked: this one may be frozen."""
PAUSE_SECONDS = 0.02
GIVE_UP_SECONDS = 60.0


@dataclass(frozen=True)
class Wait:
    """Of one client for one answer."""

    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


class PatientClients:
    """They add to counters, which lie in all partitions, with an idempotency key so that sending it again is safe."""

    def __init__(self, addresses: Sequence[tuple[str, int]], count: int) -> None:
        self.waits: list[Wait] = []
        self._clients_at = dict.fromkeys(addresses, 0)
        self._stopping = False
        self._names = itertools.count()
        self._latest = [0.0] * count
        """When the request began that each was answered last."""
        self._tasks = [asyncio.create_task(self._run(number)) for number in range(count)]

    async def finish(self) -> None:
        """Raises LoadFailed when one was refused, or found nobody to answer it."""
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def everybody_answered_since(self, moment: float) -> None:
        """Each client has got an answer to something that it asked after the moment. Raises LoadFailed."""
        while min(self._latest) < moment:
            for task in self._tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.02)

    def longest_silence(self, began: float, ended: float) -> float:
        """The longest time between the two moments in which nobody was answered."""
        inside = sorted(wait.ended for wait in self.waits if began < wait.ended < ended)
        return max(later - earlier for earlier, later in itertools.pairwise([began, *inside, ended]))

    def longest_wait(self, since: float) -> float:
        """Of those that were under way at that moment, or began later."""
        return max((wait.seconds for wait in self.waits if wait.ended > since), default=0.0)

    def rate(self, began: float, ended: float) -> float:
        return sum(began < wait.ended < ended for wait in self.waits) / (ended - began)

    async def _run(self, number: int) -> None:
        connection = self._connect()
        while not self._stopping:
            name, began = next(self._names), time.perf_counter()
            request = _request(name)
            while not await connection.answers(request):
                if time.perf_counter() > began + GIVE_UP_SECONDS:
                    raise LoadFailed(f"nobody answered within {GIVE_UP_SECONDS:.0f} s")
                await asyncio.sleep(PAUSE_SECONDS)
                connection = self._connect(connection.address)
            self.waits.append(Wait(began, time.perf_counter()))
            self._latest[number] = began
        connection.close()

    def _connect(self, failed: tuple[str, int] | None = None) -> _Connection:
        """Not with the node that has just failed."""
        address = min((at for at in self._clients_at if at != failed), key=self._clients_at.__getitem__)
        self._clients_at[address] += 1
        if failed is not None:
            self._clients_at[failed] -= 1
        return _Connection(address)


def _request(name: int) -> bytes:
    head = f"POST /counter/key-{name % COUNTERS}/add HTTP/1.1\r\nhost: bench\r\nidempotency-key: {name}\r\n"
    return f"{head}content-type: application/json\r\ncontent-length: 1\r\n\r\n1".encode()


class _Connection:
    """To one node, as long as it answers."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def answers(self, request: bytes) -> bool:
        """Whether the node did it. Raises LoadFailed for what no other node would answer differently."""
        try:
            async with asyncio.timeout(ATTEMPT_SECONDS):
                if self._streams is None:
                    self._streams = await asyncio.open_connection(*self.address)
                reader, writer = self._streams
                writer.write(request)
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0])
                body = await reader.readexactly(length)
        except (OSError, EOFError, TimeoutError):
            self.close()
            return False
        status = int(head[9:12])
        if status == 429 or status >= 500:
            self.close()
            return False
        if status != 200:
            raise LoadFailed(f"{status} {body[:200].decode(errors='replace')}")
        return True

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None
