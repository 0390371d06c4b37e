"""A repetition of a transaction step gets its stored result, and no other step does."""

from __future__ import annotations

import sqlite3
import threading
import time
import uuid
import zlib
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial

import pytest

from holdfast import (
    Context,
    DefinitionError,
    RetryPolicy,
    TerminalError,
    UsageError,
    needs,
    saga,
    step_cancelled,
    transaction_step,
)
from holdfast._handler.sameness.digest import digest_of
from holdfast.testing import Engine, HandlerFailed, _app, _driver
from tests.sdk.testing.scrambled_codec import Tripling
from tests.sdk.transactions.shops import TAKE, service_of


@pytest.fixture
def take(shop):
    @transaction_step(shop.connect())
    def take(db, *arguments) -> int:
        return db.execute(f"{TAKE} RETURNING count").fetchall()[0][0]

    return take


@pytest.fixture
def restores(monkeypatch):
    """Give all engines one id, so that a later one stands for a cluster that was restored to before the work."""
    monkeypatch.setattr(_driver.secrets, "randbits", lambda bits: 7)


async def call(order, *args, handler_options=None, **options):
    services, handler = service_of(order, **handler_options or {})
    async with Engine(services, **options) as engine:
        return await engine.call(handler, *args, idempotency_key="o-1")


async def test_a_wiped_cluster_writes_again(shop, take):
    def order(ctx: Context) -> int:
        return ctx.run(take).result()

    assert [await call(order), await call(order)] == [99, 98]


async def test_a_restored_cluster_does_not_although_its_clock_has_moved(shop, take, restores):
    async def order(ctx: Context) -> int:
        return await ctx.run(take, {"at": ctx.now(), "id": ctx.uuid()})

    assert [await call(order, start=datetime(year, 1, 1, tzinfo=UTC)) for year in (2030, 2031)] == [99, 99]


@pytest.mark.parametrize(("remedy", "taken"), [("UPDATE {} SET arguments = NULL", 1), ("DELETE FROM {}", 2)])
async def test_a_step_in_the_place_of_another_pauses_until_an_operator_decides(shop, take, restores, remedy, taken):
    async def order(ctx: Context, item: str) -> int:
        return await ctx.run(take, [*range(5_000), item])

    await call(order, "tea")
    with pytest.raises(HandlerFailed, match="other arguments"):
        await call(order, "cup")
    assert shop.taken == 1
    shop.query(remedy.format("holdfast_transactions"))
    assert await call(order, "cup") == 100 - taken


@pytest.mark.parametrize("attempts", [1, 5])
async def test_a_lost_response_to_the_commit_even_in_the_last_attempt(shop, attempts):
    losses = [ConnectionError()] * (1 if attempts == 1 else 3)

    @contextmanager
    def connect():
        yield (db := sqlite3.connect(shop.address))
        db.close()
        if losses:
            raise losses.pop()

    @transaction_step(connect)
    def take(db, basket: list[str]) -> int:
        db.execute(TAKE)
        basket.append("changed by the step")
        return len(basket)

    async def order(ctx: Context) -> int:
        return await ctx.step(retry=RetryPolicy(max_attempts=attempts))(take, [])

    assert (await call(order, replay="never"), shop.taken) == (1, 1)


async def test_a_thread_that_has_timed_out_does_not_commit(shop):
    has_ended = threading.Event()

    @contextmanager
    def connect():
        try:
            yield sqlite3.connect(shop.address)
        finally:
            has_ended.set()

    @transaction_step(connect)
    def take(db) -> None:
        db.execute(TAKE)
        while not step_cancelled():
            time.sleep(0.01)

    async def order(ctx: Context) -> None:
        await ctx.step(timeout=0.2, retry=RetryPolicy(max_attempts=1))(take)

    with pytest.raises(TerminalError, match="took longer"):
        await call(order)
    assert has_ended.wait(30)
    assert shop.taken == 0


async def test_a_thread_that_has_stopped_early_does_not_commit_while_its_success_is_awaited(shop):
    executions = []

    @transaction_step(lambda: sqlite3.connect(shop.address))
    def take(db) -> str:
        db.execute(TAKE)
        executions.append(1)
        while len(executions) == 1:
            if step_cancelled():
                return "half"
            time.sleep(0.01)
        return "all"

    async def order(ctx: Context) -> str:
        return await ctx.step(timeout=0.2)(take)

    assert (await call(order), shop.taken) == ("all", 1)


async def test_a_locked_file_is_a_conflict(shop):
    other = sqlite3.connect(shop.address, check_same_thread=False)
    other.execute(TAKE)
    opened = []

    def connect():
        opened.append(other.commit() if len(opened) == 2 else None)
        return sqlite3.connect(shop.address, timeout=0)

    async def order(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_attempts=1))(
            transaction_step(connect)(lambda db: db.execute(TAKE).rowcount)
        )

    await call(order)
    other.close()
    assert (len(opened), shop.taken) == (3, 2)


async def test_a_reset_repeats_an_undone_step_and_its_undo_but_no_other(shop, take):
    bugs = [TerminalError("a bug"), TerminalError("another")]

    @transaction_step(shop.connect())
    def put_back(db) -> None:
        db.execute("UPDATE stock SET count = count + 1")

    def ship() -> None:
        if bugs:
            raise bugs.pop()

    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(put_back)
            await ctx.run(take)
            await steps.commit(ship)

    services, handler = service_of(order)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        for _ in range(2):
            with pytest.raises(TerminalError):
                await run.result()
            assert shop.taken == 0
            await run.reset()
        await run.result()
        await run.reset(from_step="take", force=True)
        await run.result()
    assert (shop.taken, shop.rows) == (1, 5)


async def test_each_item_of_a_batch_is_written_once_however_it_is_grouped(shop, take, restores):
    async def order(ctx: Context, items: list[str]) -> None:
        for index, item in enumerate(items):
            for _ in range(2):
                await (ctx.run(take, item) if item == "bare" else ctx.run(take, item, ctx.uuid(item=index)))

    services, handler = service_of(order, batch=2, max_wait=1)

    async def send(*items: str) -> None:
        async with Engine(services) as engine:
            for each in [await engine.send(handler, item, idempotency_key=item) for item in items]:
                await each.result()

    await send("a", "b", "c")
    await send("c", "a", "b")
    with pytest.raises(HandlerFailed, match="exactly one item"):
        await send("bare")
    assert shop.taken == 6


async def test_a_step_may_call_several_and_their_draws_shift_nothing(shop):
    seen = []

    @transaction_step(shop.connect())
    def take(db, ctx) -> str:
        db.execute(TAKE)
        return str(ctx.uuid())

    async def order(ctx: Context) -> None:
        def work() -> None:
            seen.append((take(ctx), take(ctx), str(ctx.uuid())))
            if len(seen) == 1:
                raise TimeoutError

        await ctx.run(work)

    await call(order)
    assert seen[0] == seen[1]
    assert (len(set(seen[0])), shop.taken) == (3, 2)


@pytest.mark.parametrize(("codec", "size"), [(None, 400_000), (Tripling(), 200_000)])
async def test_an_oversized_result_raises_413_and_writes_nothing(codec, size, shop, monkeypatch):
    monkeypatch.setattr(_app, "Limits", partial(_app.Limits, frame_bytes_max=300_000))

    @transaction_step(shop.connect())
    def export(db) -> bytes:
        db.execute(TAKE)
        return bytes(size)

    async def order(ctx: Context) -> int:
        with pytest.raises(TerminalError) as refused:
            await ctx.run(export)
        return refused.value.code

    assert (await call(order, codec=codec), shop.taken) == (413, 0)


async def test_the_result_passes_through_the_codec_on_the_event_loop(shop, restores):
    threads = set()

    class Compressed:
        def encode(self, data):
            threads.add(threading.get_ident())
            return zlib.compress(data)

        decode = staticmethod(zlib.decompress)

    @transaction_step(shop.connect())
    def token(db) -> str:
        return f"secret secret secret {uuid.uuid4()}"

    async def order(ctx: Context) -> str:
        return await ctx.run(token)

    assert await call(order, codec=Compressed()) == await call(order, codec=Compressed())
    assert b"secret" not in shop.query("SELECT result FROM holdfast_transactions")[0][0]
    assert threads == {threading.get_ident()}


async def test_the_connection_and_other_arguments_may_be_resources(shop, restores):
    def database():
        raise AssertionError("the engine replaces it")

    @transaction_step(needs(database))
    def take(db, count: int, token: uuid.UUID = needs(uuid.uuid4)) -> str:
        db.execute(TAKE)
        return str(token)

    async def order(ctx: Context) -> str:
        return await ctx.run(take, 1)

    assert len({await call(order, resources={database: shop.connect}) for _ in range(2)}) == shop.taken == 1


async def test_mistakes_are_refused(shop, take, monkeypatch):
    @transaction_step(shop.connect())
    def nested(db) -> int:
        return take()

    @transaction_step(shop.connect())
    async def is_async(db) -> None: ...

    @transaction_step(shop.connect())
    def oversized(db) -> str:
        db.execute(TAKE)
        return "x" * 40_000_000

    for step, problem in ((nested, "by another one"), (is_async, "needs an async")):

        async def order(ctx: Context) -> None:
            await ctx.run(step)  # noqa: B023

        with pytest.raises(HandlerFailed, match=problem):
            await call(order)

    async def export(ctx: Context) -> None:
        await ctx.run(oversized)

    with pytest.raises(TerminalError, match="has written nothing") as refused:
        await call(export)
    assert refused.value.code == 413
    with pytest.raises(UsageError, match=r"ctx\.run"):
        take()
    with pytest.raises(DefinitionError, match="opens a connection"):
        transaction_step(sqlite3.connect(":memory:"))
    with pytest.raises(DefinitionError, match="first parameter"):
        transaction_step(shop.connect())(lambda: None)
    assert (shop.taken, shop.rows) == (0, 1)  # The row is the fence of the failed step.


async def test_a_missing_table_is_named(shop, take):
    async def order(ctx: Context) -> None:
        await ctx.run(take)

    shop.query("DROP TABLE holdfast_transactions")
    with pytest.raises(HandlerFailed, match="migration"):
        await call(order)


@dataclass
class Line:
    item: str
    price: Decimal


def test_the_digest_tells_data_apart_and_ignores_order_and_other_objects():
    def digest(value):
        return digest_of({"value": value}, ())

    cycle = []
    cycle.append(cycle)
    different = [
        *(None, 1, True, 1.5, "1", b"1", 10**5_000, [1, 2], [2, 1], [[1], 2], {1: 2}, {2: 1}, {1, 2}, cycle),
        *(Line("tea", Decimal(1)), Line("tea", Decimal(2)), uuid.uuid4(), uuid.uuid4()),
        *(datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 2, tzinfo=UTC)),
    ]
    assert len(set(map(digest, different))) == len(different)
    assert digest({"a": {0, 8}, "b": object()}) == digest({"b": object(), "a": {8, 0}})
