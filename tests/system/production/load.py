"""A steady load for shop.py from one Python client, which uses no idempotency key and repeats nothing itself."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field

from holdfast import Client
from tests.system.production import shop
from tests.system.production.shape import ProductionShape

ACCOUNTS = [f"account-{number}" for number in range(4)]
CARTS = [f"cart-{number}" for number in range(4)]
UPDATES_PER_SECOND = 4
SEND_EVERY = 4
"""One order in this many is sent, and its result is awaited separately."""
FINISH_SECONDS_MAX = 240.0
"""How long the open requests may take once the load stops. It allows for the pauses between retries after crashes."""


@dataclass
class Request:
    """Times are those of `time.monotonic`."""

    began: float
    ended: float | None = None
    result: object = None
    error: Exception | None = None

    async def record(self, response: Awaitable[object]) -> None:
        try:
            self.result = await response
        except Exception as error:  # noqa: BLE001 - the drill judges it
            self.error = error
        self.ended = time.monotonic()


@dataclass
class History:
    """What the client has seen. Only the load's thread writes it."""

    orders: dict[str, Request] = field(default_factory=dict)
    updates: dict[int, Request] = field(default_factory=dict)
    points: int = 0
    """The sum over all accounts, read at the end."""
    items: list[int] = field(default_factory=list)
    """The contents of all carts, read at the end."""

    def unanswered(self) -> list[str | int]:
        return [name for name, request in (self.orders | self.updates).items() if request.ended is None]


@contextmanager
def steady_load(shape: ProductionShape, orders_per_second: float) -> Iterator[History]:
    """Place orders and update open workflows at fixed rates, however slowly they are answered."""
    load = _Load(shape, orders_per_second)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(asyncio.run, load.run())
        try:
            yield load.history
        finally:
            load.must_stop.set()
    running.result()


class _Load:
    def __init__(self, shape: ProductionShape, orders_per_second: float) -> None:
        self.history, self.must_stop = History(), threading.Event()
        self._shape, self._orders_per_second = shape, orders_per_second

    async def run(self) -> None:
        async with Client(self._shape.grpc_address, credentials=self._shape.credentials()) as client:
            runs = [await client.send(shop.fill[cart]) for cart in CARTS]
            try:
                async with asyncio.timeout(None) as limit:
                    async with asyncio.TaskGroup() as requests:
                        await asyncio.gather(self._place_orders(client, requests), self._update(client, requests))
                        limit.reschedule(asyncio.get_running_loop().time() + FINISH_SECONDS_MAX)
                    for cart, run in zip(CARTS, runs, strict=True):
                        await client.call(shop.close[cart])
                        self.history.items += await run.result()
                    self.history.points = sum([await client.call(shop.credit[account], 0) for account in ACCOUNTS])
            except TimeoutError:
                status = self._shape.cli("invocations", "list")
                raise AssertionError(f"no answer for {self.history.unanswered()}: {status}") from None

    async def _place_orders(self, client: Client, requests: asyncio.TaskGroup) -> None:
        async def place(order: str, number: int) -> bool:
            account = ACCOUNTS[number % len(ACCOUNTS)]
            if number % SEND_EVERY:
                return await client.call(shop.place, order, account)
            return await (await client.send(shop.place, order, account)).result()

        async for number in self._ticks(self._orders_per_second):
            order = f"order-{number}"
            request = self.history.orders[order] = Request(time.monotonic())
            requests.create_task(request.record(place(order, number)))

    async def _update(self, client: Client, requests: asyncio.TaskGroup) -> None:
        async for item in self._ticks(UPDATES_PER_SECOND):
            request = self.history.updates[item] = Request(time.monotonic())
            requests.create_task(request.record(client.call(shop.add[CARTS[item % len(CARTS)]], item)))

    async def _ticks(self, per_second: float) -> AsyncIterator[int]:
        began = time.monotonic()
        for number in itertools.count():
            await asyncio.sleep(began + number / per_second - time.monotonic())
            if self.must_stop.is_set():
                return
            yield number
