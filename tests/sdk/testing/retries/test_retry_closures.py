"""What the retry of a step gets from its closure and its defaults, beside other steps. They run on virtual time."""

import array
import asyncio
import csv
import hashlib
import io
import logging
import random
import re
import sqlite3
import struct
import tempfile
import zipfile
import zlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache, partial
from importlib import import_module
from pathlib import Path
from threading import Event, Lock
from types import SimpleNamespace
from typing import Any

import anyio
import pydantic
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.struct_pb2 import Struct

from holdfast import Cancelled, Context, RetryPolicy, Service, saga, step_attempt
from holdfast.testing import Engine
from tests.sdk.testing.retries.warehouse import Warehouse

REGISTRY: dict[str, Any] = {"calls": {"count": 0}, "packer": zlib.compressobj()}
Reader = Callable[[], object]


@dataclass
class Order:
    status: str = "new"
    tracking: str | None = None
    lines: list[int] = field(default_factory=lambda: [1, 2])
    file: Any = None
    _rates: dict[str, int] = field(default_factory=dict)

    @cached_property
    def total(self) -> int:
        return sum(self.lines)

    def rate(self) -> int:
        return self._rates.setdefault("EUR", 1)

    def take(self) -> int:
        return self.lines.pop()


class Feed:
    def __init__(self) -> None:
        self._cursor, self._buffer = 0, list[int]()
        self._rows: Any = None

    @cached_property
    def rows(self) -> Any:
        return iter([1, 2])

    @cached_property
    def pending(self) -> list[int]:
        return [1, 2]

    def take(self) -> int:
        self._cursor += 1
        return self._cursor

    def flush(self) -> int:
        self._buffer.append(1)
        return len(self._buffer)

    def read(self) -> list[int]:
        self._rows = self._rows or iter([1, 2])
        return list(self._rows)


class Batch(list[int]):
    def __init__(self) -> None:
        self.sent = 0

    def number(self) -> int:
        self.sent += 1
        return self.sent


class Tape(array.array):
    """Like some classes of libraries, it leaves a part of its state in C out when it is pickled."""

    def __buffer__(self, flags: int) -> memoryview:
        raise TypeError

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Tape, ("i",)


def rotate(servers: dict[str, int]) -> str:
    first = next(iter(servers))
    servers[first] = servers.pop(first)
    return first


class Hook(pydantic.BaseModel):
    url: pydantic.HttpUrl


class Pages:
    def __init__(self) -> None:
        self.number = 0

    def __iter__(self) -> "Pages":
        return self

    def __next__(self) -> int:
        self.number += 1
        return self.number


class Signal:
    """It looks like an array, and must not be pickled."""

    def __init__(self) -> None:
        self.samples = [1, 2]

    def __array__(self) -> None: ...

    def __getstate__(self) -> None:
        pytest.fail("the application's code was run")


def using(value: Any, use: Callable[[Any], object]) -> Reader:
    return lambda: use(value)


def begun(iterator: Any) -> Any:
    next(iterator)
    return iterator


def filled(cached: Any) -> Any:
    cached()
    return cached


def on_disk(opened: Any, content: Any) -> Any:
    opened.write(content)
    opened.seek(0)
    return opened


def counter() -> Reader:
    offset = 0

    def advance() -> int:
        nonlocal offset
        offset += 10
        return offset

    return advance


def table() -> Any:
    import pandas as pd

    return pd.DataFrame({"cents": [2500]})


def scale(sales: Any) -> int:
    sales["cents"] //= 10
    return int(sales["cents"][0])


def double_the_last(cents: Any) -> int:
    cents[99_999] *= 2
    return int(cents[99_999])


def cases(kinds) -> list[Any]:
    """The quick tests run without the libraries for tables."""
    with_tables = {"table", "Polars", "numpy's generator", "numpy's array", "state in C", "huge frame"}
    with_tables |= {"long array", "long series"}
    return [pytest.param(kind, marks=[pytest.mark.slow] * (kind in with_tables)) for kind in kinds]


def frame(rows: int = 1) -> Any:
    polars = import_module("polars")
    return polars.select(cents=polars.int_range(rows))


def lengthen(duration: Duration) -> int:
    duration.seconds += 1
    return duration.seconds


def constants() -> list[object]:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        row = database.execute("select 1").fetchone()
    return [re.match("a", "a"), struct.Struct("i"), {"a": 1}.keys(), row, Ed25519PrivateKey.generate(), ValueError("a")]


def query() -> object:
    import sqlalchemy as sa

    return sa.select(sa.Table("sales", sa.MetaData(), sa.Column("cents", sa.Integer)))


def archive() -> zipfile.ZipFile:
    with zipfile.ZipFile(file := io.BytesIO(), "w") as written:
        written.writestr("a", "1")
        written.writestr("b", "2")
    return zipfile.ZipFile(file)


def with_default(file: Any) -> Reader:
    return lambda file=file: file.read()


def load_lines() -> list[int]:
    return [1, 2]


@cache
def lasting_lines() -> list[int]:
    return [1, 2]


CHANGING: dict[str, Callable[[], Reader]] = {
    "file": lambda: using(io.BytesIO(b"1900"), lambda file: file.read()),
    "default": lambda: with_default(io.StringIO("1900")),
    "partial": lambda: partial(next, iter([1, 2])),
    "method in C": lambda: io.BytesIO(b"1900").read,
    "method": lambda: Order().take,
    "file in a dataclass": lambda: using(Order(file=io.BytesIO(b"1900")), lambda order: order.file.read()),
    "file in a dict": lambda: using({"files": [io.BytesIO(b"1900")]}, lambda job: job["files"][0].read()),
    "private file": lambda: using(SimpleNamespace(_file=io.BytesIO(b"1")), lambda job: job._file.read()),
    "file beside a huge list": lambda: using([[0] * 600_000, io.BytesIO(b"1")], lambda job: job[1].read()),
    "temporary file": lambda: using(on_disk(tempfile.SpooledTemporaryFile(), b"1"), lambda file: file.read()),  # noqa: SIM115
    "lines of a file": lambda: using(io.TextIOWrapper(io.BytesIO(b"1\n2\n")), next),
    "generator": lambda: using((n for n in range(3)), list),
    "begun generator": lambda: using(begun(0 for _ in range(3)), list),
    "map": lambda: using(map(str, [1, 2]), list),
    "zip": lambda: using(zip("ab", "cd", strict=True), list),
    "own iterator": lambda: using(Pages(), next),
    "csv": lambda: using(begun(csv.reader(io.TextIOWrapper(io.BytesIO(b"id\n1\n2\n")))), list),
    "csv with names": lambda: using(csv.DictReader(["id", "1"]), list),
    "pop": lambda: using([1, 2], list.pop),
    "pop of a key": lambda: using({"id": 1}, lambda job: job.pop("id", None)),
    "private cursor": lambda: Feed().take,
    "private buffer": lambda: Feed().flush,
    "private iterator": lambda: Feed().read,
    "mark in a set": lambda: using(set(), lambda sent: ("a" in sent, sent.add("a"))),
    "order of keys": lambda: using({"a": 1, "b": 1}, rotate),
    "attribute of a list": lambda: Batch().number,
    "append": lambda: using([1], lambda lines: lines.append(2) or len(lines)),
    "item": lambda: using({"cents": [2500]}, lambda sale: sale.update(cents=[sale["cents"][0] // 10]) or sale["cents"]),
    "nonlocal": counter,
    "cached function": lambda: using(cache(load_lines), lambda lines: lines().pop()),
    "filled cache": lambda: using(filled(lru_cache(load_lines)), lambda lines: lines().pop()),
    "anyio's file": lambda: using(anyio.wrap_file(io.BytesIO(b"1900")), lambda file: file.wrapped.read()),
    "written file": lambda: using(io.StringIO(), lambda file: file.write("1") and file.getvalue()),
    "hash": lambda: using(hashlib.sha256(), lambda digest: digest.update(b"1") or digest.hexdigest()),
    "table": lambda: using(table(), scale),
    "protobuf": lambda: using(Duration(), lengthen),
    "Polars": lambda: using(frame(), lambda sales: sales.extend(sales.clone()).height),
    "random": lambda: random.Random(1).random,
    "numpy's generator": lambda: using(import_module("numpy").random.default_rng(1), lambda draw: draw.random()),
    "long array": lambda: using(import_module("numpy").ones(100_000), double_the_last),
    "long series": lambda: using(import_module("pandas").Series([1.0] * 100_000), double_the_last),
    "numpy's array": lambda: using(import_module("numpy").ones(2), lambda cents: cents.__imul__(2).sum()),
    "array": lambda: array.array("i", [1, 2]).pop,
    "bytearray": lambda: bytearray(b"12").pop,
    "deque": lambda: deque([1, 2]).popleft,
    "own array": lambda: using(Signal(), lambda signal: signal.samples.pop()),
    "5,000 rows": lambda: using([{"id": n} for n in range(5_000)], list.pop),
}

READING: dict[str, Callable[[], Reader]] = {
    "dataclass": lambda: using(Order(), lambda order: order.status),
    "URL": lambda: using(Hook.model_validate({"url": "http://localhost/"}), lambda hook: hook.url.host),
    "5,000 rows": lambda: using([{"id": n} for n in range(5_000)], len),
    "table": lambda: using(table(), lambda sales: int(sales["cents"].sum())),
    "state in C": lambda: using([Duration(seconds=1), frame(), random.Random(1), hashlib.sha3_256(), Signal()], len),
    "immutable values in C": lambda: using(constants(), len),
    "query": lambda: using(query(), id),
    "handles": lambda: using([Lock(), ThreadPoolExecutor(), logging.getLogger("a"), asyncio.Queue[int]()], len),
    "registered compressor": lambda: using(REGISTRY["packer"], bool),
    "unread file": lambda: using(io.BytesIO(b"1900"), lambda file: file.getvalue()),
    "unused iterators": lambda: using([iter([1]), (n for n in "a"), map(str, [1])], len),
    "archive": lambda: using(archive(), lambda opened: opened.read("a")),
    "module's cached function": lambda: using(lasting_lines, lambda lines: len(lines())),
    "unused cached function": lambda: using(cache(load_lines), callable),
    "unread file of anyio": lambda: using(anyio.wrap_file(io.BytesIO(b"1900")), bool),
    "module's variable": lambda: using(REGISTRY, lambda registry: registry.update(last=object())),
}


@pytest.fixture
def house(tmp_path: Path) -> Warehouse:
    return Warehouse(tmp_path)


def failing_once(house: Warehouse, read: Reader, seconds: int = 0) -> Callable[[], Any]:
    async def send() -> None:
        house.note(read())
        await asyncio.sleep(seconds)
        if step_attempt() == 1:
            raise ConnectionError
        house.is_loaded.set()

    return send


@pytest.mark.parametrize("kind", cases(CHANGING))
def test_a_retry_waits_for_a_replay_if_its_step_has_changed_a_bound_value(house, kind) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(failing_once(house, CHANGING[kind]())), ctx.run(asyncio.sleep, 70))

    (_, first), retry = house.run(body, seconds=100)
    assert retry == (70, first)


@pytest.mark.parametrize("kind", ["anyio's file", "cached function", "filled cache"])
def test_a_lone_step_is_replayed_too(house, kind) -> None:
    async def body(ctx: Context) -> None:
        await ctx.run(failing_once(house, CHANGING[kind]()))

    (_, first), (_, second) = house.run(body)
    assert second == first


def test_a_cached_function_of_a_module_costs_no_replay(house) -> None:
    async def send(lines: Reader) -> None:
        if step_attempt() == 1:
            raise ConnectionError

    async def body(ctx: Context) -> None:
        await ctx.run(send, lasting_lines)

    house.run(body)
    assert house.starts == 1


@pytest.mark.parametrize("kind", cases(READING))
def test_a_reader_is_retried_beside_a_step_that_waits_for_it(house, kind) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(failing_once(house, READING[kind]())), ctx.run(house.is_loaded.wait))

    assert ([second for second, _ in house.run(body)], house.starts) == ([0, 1], 1)


@pytest.mark.parametrize("kind", ["file", "pop", "nonlocal"])
def test_a_change_stays_the_steps_own_while_the_handler_runs(house, kind) -> None:
    async def body(ctx: Context) -> None:
        sent = ctx.run(failing_once(house, CHANGING[kind](), seconds=5))
        working = ctx.run(asyncio.sleep, 70)
        await ctx.sleep(1)
        await asyncio.gather(sent, working)

    (_, first), retry = house.run(body, seconds=100)
    assert retry == (70, first)


UNPROVEN: dict[str, Callable[[], Reader]] = {
    "compressor": lambda: using(
        zlib.compressobj(), lambda packer: packer.compress(b"1") + packer.flush(zlib.Z_SYNC_FLUSH)
    ),
    "huge": lambda: using([0] * 600_000, len),
    "huge frame": lambda: using(frame(5_000_000), len),
    "protobuf's map": lambda: using(Struct().fields, len),
    "registered": lambda: using(REGISTRY["calls"], lambda calls: calls.update(count=calls["count"] + 1)),
    "private cache": lambda: using(Order(), Order.rate),  # It looks just like the next one.
    "private mark": lambda: using(SimpleNamespace(_sent={}), lambda job: (len(job._sent), job._sent.update(a=1))),
    "state that is not pickled": lambda: using(Tape("i", [1, 2]), Tape.pop),
}


@pytest.mark.parametrize("kind", cases(UNPROVEN))
def test_a_retry_waits_for_a_replay_if_a_value_is_not_provably_unchanged(house, kind) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(failing_once(house, UNPROVEN[kind]())), ctx.run(asyncio.sleep, 70))

    (_, first), retry = house.run(body, seconds=100)
    assert retry == (70, first)


CACHED: dict[str, Callable[[], Reader]] = {
    "number": lambda: using(Order(), lambda order: order.total),
    "changed number": lambda: using(Order(), lambda order: setattr(order, "total", order.total - 1) or order.total),
    "changed list": lambda: using(Feed(), lambda feed: feed.pending.pop()),
    "iterator": lambda: using(Feed(), lambda feed: list(feed.rows)),
}


@pytest.mark.parametrize("kind", CACHED)
def test_a_retry_computes_a_cached_property_again_without_a_replay(house, kind) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(failing_once(house, CACHED[kind]())), ctx.run(house.is_loaded.wait))

    (_, first), retry = house.run(body)
    assert (retry, house.starts) == ((1, first), 1)


@pytest.mark.parametrize("writer", ["handler", "handler after a use", "handler with a large order", "neighbour"])
def test_a_retry_does_not_clear_a_cached_property_that_other_code_may_have_set(house, writer) -> None:
    async def body(ctx: Context) -> None:
        order = Order(lines=[1] * (5_000 if "large" in writer else 1))

        async def discount() -> None:
            order.total = 0
            await asyncio.sleep(20)
            house.note(order.total)

        sent = ctx.run(failing_once(house, lambda: bool(order.total if "use" in writer else order), seconds=5))
        working = ctx.run(discount) if writer == "neighbour" else ctx.run(asyncio.sleep, 20)
        await ctx.sleep(1)
        if writer != "neighbour":
            order.total = 0
        await working
        house.ledger += [(20, order.total)] * (writer != "neighbour")
        await sent

    assert {total for second, total in house.run(body) if second == 20 and total is not True} == {0}


def test_what_the_handler_adds_to_a_value_is_not_provably_unchanged(house) -> None:
    async def body(ctx: Context) -> None:
        files: list[io.BytesIO] = []

        async def send() -> None:
            await asyncio.sleep(0.1)
            await failing_once(house, lambda: files and files[0].read())()

        steps = ctx.run(send), ctx.run(asyncio.sleep, 20)
        await ctx.run(asyncio.sleep, 0)
        files.append(io.BytesIO(b"1900"))
        await asyncio.gather(*steps)

    assert [content for _, content in house.run(body)] == [b"1900"] * 2


def test_a_function_inside_an_argument_is_read_too(house) -> None:
    async def run(job: dict[str, Any]) -> None:
        await job["send"]()

    async def body(ctx: Context) -> None:
        job = {"send": failing_once(house, CHANGING["file"]())}
        await asyncio.gather(ctx.run(run, job), ctx.run(asyncio.sleep, 70))

    assert house.run(body, seconds=100) == [(0, b"1900"), (70, b"1900")]


@pytest.mark.parametrize("kind", ["file", "lines"])
def test_a_parallel_step_that_holds_the_same_object_does_not_hide_a_change(house, kind) -> None:
    async def body(ctx: Context) -> None:
        order = Order(file=io.BytesIO(b"1900"))
        send = failing_once(house, lambda: order.file.read() if kind == "file" else order.take())

        async def mail() -> str:
            return await asyncio.sleep(70, order.status)

        await asyncio.gather(ctx.run(send), ctx.run(mail))

    (_, first), retry = house.run(body, seconds=100)
    assert retry == (70, first)


@pytest.mark.parametrize("change", ["status", "tracking", "lines"])
def test_a_saga_goes_on_in_time_when_another_branch_changes_its_order(house, change) -> None:
    async def body(ctx: Context) -> None:
        order = Order()

        async def pay() -> None:
            paid = await ctx.run(asyncio.sleep, 2, "paid")
            setattr(order, change, order.lines.pop() if change == "lines" else paid)
            await ctx.run(house.is_loaded.wait)

        async with saga(ctx), asyncio.timeout(30):
            await asyncio.gather(ctx.run(failing_once(house, lambda: int(bool(order)), seconds=5)), pay())

    assert (house.run(body), house.starts) == ([(0, 1), (6, 1)], 1)


def test_a_large_table_is_read_once_for_a_loop_beside_a_poller(house) -> None:
    async def body(ctx: Context) -> None:
        rows, polling = [{"id": n} for n in range(20_000)], ctx.run(house.is_loaded.wait)
        for _ in range(4):
            await ctx.run(lambda: asyncio.sleep(0, len(rows)))
        await asyncio.gather(ctx.run(failing_once(house, lambda: len(rows))), polling)

    assert house.run(body) == [(0, 20_000), (1, 20_000)]


def test_a_file_in_a_large_value_is_watched_for_each_step(house) -> None:
    async def body(ctx: Context) -> None:
        job, working = [io.BytesIO(b"1900"), [0] * 20_000], ctx.run(asyncio.sleep, 70)
        await ctx.run(lambda: asyncio.sleep(0, len(job)))
        await asyncio.gather(ctx.run(failing_once(house, lambda: job[0].read())), working)

    assert house.run(body, seconds=100) == [(0, b"1900"), (70, b"1900")]


def test_the_closure_of_a_step_that_began_alone_is_protected_during_a_cleanup(house) -> None:
    async def body(ctx: Context) -> None:
        sent = ctx.run(failing_once(house, CHANGING["file"](), seconds=5))
        try:
            await asyncio.shield(sent)
        except Cancelled:
            await asyncio.gather(sent, ctx.run(asyncio.sleep, 20))

    assert [content for _, content in house.run(body, cancel_at=2)] == [b"1900"] * 2


async def test_a_def_handler_uploads_the_whole_file_again() -> None:
    reports, uploads, has_failed = Service("reports"), list[bytes](), Event()

    def upload(file: io.BytesIO) -> None:
        uploads.append(file.read())
        if not has_failed.is_set():
            has_failed.set()
            raise ConnectionError

    @reports.handler(retry=RetryPolicy(initial_interval=0.01))
    def publish(ctx: Context) -> None:
        file = io.BytesIO(b"1900")
        for future in [ctx.run(lambda: upload(file)), ctx.run(Event().wait, 0.3)]:
            future.result()

    async with Engine([reports], replay="never") as engine:
        await engine.call(publish)
    assert uploads == [b"1900"] * 2
