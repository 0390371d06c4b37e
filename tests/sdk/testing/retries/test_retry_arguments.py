"""When a failed step with mutable data is retried beside other work. The steps run on virtual time."""

import asyncio
from functools import partial
from io import BytesIO, StringIO
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from holdfast import Cancelled, Context
from tests.sdk.testing.retries.multi_dict import MultiDict
from tests.sdk.testing.retries.warehouse import Warehouse

SHARED = [2500]


@pytest.fixture
def house(tmp_path: Path) -> Warehouse:
    return Warehouse(tmp_path)


def test_each_failure_costs_one_replay_and_keeps_its_delay(house: Warehouse) -> None:
    house.failures = 2
    assert house.run(lambda ctx: ctx.run(house.load, [2500])) == [(0, 250), (1, 250), (2, 250)]
    assert house.starts == 3


@pytest.mark.parametrize(("amounts", "divisor"), [([2500], 10), ([250] * 600_000, 1)], ids=["changed", "too large"])
def test_the_retry_waits_for_a_parallel_step(house: Warehouse, amounts: list[int], divisor: int) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(house.load, amounts.copy(), divisor), ctx.run(house.work, 20))

    assert house.run(body) == [(0, 250), (0, "work"), (20, 250)]


def test_the_retry_waits_after_a_change_that_a_multi_dict_does_not_show(house: Warehouse) -> None:
    async def load_form(form: MultiDict) -> None:
        form["amounts"].append(1)
        await house.load([len(form["amounts"])], 1)

    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(load_form, MultiDict(amounts=[1])), ctx.run(house.work, 20))

    assert house.run(body) == [(0, 2), (0, "work"), (20, 2)]


def test_the_first_step_of_a_staggered_fan_out_is_protected_too(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        async def later() -> None:
            await ctx.sleep(1)
            await ctx.run(house.work, 20)

        await asyncio.gather(ctx.run(house.load, [2500], seconds=5), later())

    assert house.run(body) == [(0, 250), (1, "work"), (21, 250)]


def test_a_back_off_from_an_earlier_attempt_is_protected_too(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        loaded = ctx.run(house.load, [2500])
        await ctx.sleep(0.5)
        await asyncio.gather(loaded, ctx.run(house.work, 20))

    house.failures = 2
    assert house.run(body) == [(0, 250), (0, "work"), (1, 250), (20, 250)]


@pytest.mark.parametrize("case", ["unchanged", "large", "closure", "module-level", "later neighbour"])
def test_a_neighbour_that_waits_for_the_retry_does_not_block_it(house: Warehouse, case: str) -> None:
    async def body(ctx: Context) -> None:
        amounts = [2500] * (100_000 if case == "large" else 1)

        async def closure() -> None:
            await house.load(amounts, 1)

        if case == "later neighbour":
            loaded = ctx.run(house.load, amounts, 1, seconds=5)
            await ctx.sleep(1)
        elif case == "closure":
            loaded = ctx.run(closure)
        else:
            loaded = ctx.run(house.load, SHARED) if case == "module-level" else ctx.run(house.load, amounts, 1)
        await asyncio.gather(loaded, ctx.run(house.is_loaded.wait))

    house.failures = 2
    assert (len(house.run(body)), house.starts) == (3, 1)


def test_a_loop_of_steps_does_not_put_the_retry_off(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        loaded = ctx.run(house.load, [2500])
        while not loaded.done():
            await ctx.step(at_most_once=True)(house.work, 5)

    assert house.run(body) == [(0, 250), (0, "work"), (5, 250), (5, "work")]


def test_a_retry_that_the_handler_has_given_up_needs_no_replay(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        working = ctx.run(house.work, 10)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ctx.run(house.load, [2500]), 5)
        await working
        await ctx.run(house.work, 0)

    assert (house.run(body), house.starts) == ([(0, "work"), (0, 250), (10, "work")], 1)


@pytest.mark.parametrize("binding", ["default", "keyword", "partial", "decorated", "passed on"])
def test_a_default_is_protected_like_an_argument(house: Warehouse, binding: str) -> None:
    async def call(function: Any) -> None:
        await function()

    async def body(ctx: Context) -> None:
        sale = [2500]

        async def default(amounts: list[int] = sale) -> None:
            await house.load(amounts)

        async def keyword(*, amounts: list[int] = sale) -> None:
            await house.load(amounts)

        async def decorated() -> None:
            await default()

        calls = {"default": [default], "keyword": [keyword], "partial": [partial(default)], "decorated": [decorated]}
        working = ctx.run(house.work, 20)
        await ctx.run(len, sale)  # A step that has ended does not share it.
        await asyncio.gather(ctx.run(*calls.get(binding, [call, default])), working)

    assert house.run(body) == [(0, "work"), (0, 250), (20, 250)]


@pytest.mark.parametrize(("runs_on", "second"), [(True, 90), (False, 30)])
def test_a_default_is_not_used_again_because_of_a_given_up_step(house: Warehouse, runs_on: bool, second: int) -> None:
    async def body(ctx: Context) -> None:
        async def load(amounts: list[int] = [2500]) -> None:  # noqa: B006
            await house.load(amounts)

        loaded = ctx.run(load)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ctx.step(at_most_once=runs_on)(house.work, 1000), 30)
        await loaded

    assert house.run(body, seconds=100) == [(0, 250), (0, "work"), (second, 250)]


def test_a_large_default_does_not_keep_an_argument_from_being_compared(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        async def watch(table: list[int] = [0] * 300_000) -> None:
            await house.is_loaded.wait()

        await asyncio.gather(ctx.run(watch), ctx.run(house.load, [250] * 300_000, 1))

    assert house.run(body) == [(0, 250), (1, 250)]


def test_a_step_that_began_alone_is_protected_during_a_cleanup(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        loaded = ctx.run(house.load, [2500], seconds=5)
        try:
            await asyncio.shield(loaded)
        except Cancelled:
            await asyncio.gather(loaded, ctx.run(house.work, 20))

    assert house.run(body, cancel_at=2) == [(0, 250), (2, "work"), (22, 250)]


def test_a_reader_that_has_changed_its_data_is_replayed_before_a_neighbour_begins(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        await ctx.run(house.load, [250], 1)
        await ctx.run(setattr, house, "failures", 1)
        loaded = ctx.run(house.load, [2500])
        await ctx.sleep(0.5)
        await asyncio.gather(loaded, ctx.run(house.work, 20))

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(globals(), "HOUSE", house)
        assert house.run(body)[-1] == (2, 250)


@pytest.mark.parametrize(
    ("extra", "divisor", "second"),
    [
        ({}.items, 1, 1),
        ({}.items, 10, 20),
        (lambda: [0] * 600_000, 1, 20),
        (count, 1, 20),
    ],
    ids=["opaque", "opaque and changed", "large", "iterator"],
)
def test_a_default_that_is_read_in_part_holds_a_retry_if_that_has_changed(house, extra, divisor, second) -> None:
    async def body(ctx: Context) -> None:
        sale = [250 * divisor, extra()]

        async def load(amounts: list[int] = sale) -> None:
            await house.load(amounts, divisor)

        await asyncio.gather(ctx.run(load), ctx.run(house.work, 20))

    assert house.run(body)[-1] == (second, 250)


def test_a_retry_never_sees_a_change_at_the_end_of_a_large_default(house: Warehouse) -> None:
    async def body(ctx: Context) -> None:
        async def load(sales: list[Any] = [*[0] * 600_000, [2500]]) -> None:  # noqa: B006
            await house.load(sales[-1])

        await asyncio.gather(ctx.run(load), ctx.run(house.work, 20))

    assert house.run(body)[-1] == (20, 250)


@pytest.mark.parametrize("kind", ["bytes", "text", "rb"])
def test_a_retry_collects_each_part_of_a_default_file_once(house, tmp_path, kind) -> None:
    async def body(ctx: Context) -> None:
        (path := tmp_path / "amounts").write_text("200 50")
        amounts: list[int] = []
        with {"bytes": BytesIO(b"200 50"), "text": StringIO("200 50")}.get(kind) or path.open(kind) as opened:

            async def upload(file: Any = opened) -> None:
                amounts.extend(map(int, file.read().split()))
                await house.load([sum(amounts)], 1)

            await asyncio.gather(ctx.run(upload), ctx.run(house.work, 100))

    assert house.run(body, seconds=200)[-1] == (100, 250)


def test_a_retry_does_not_move_a_file_that_a_neighbour_reads(house) -> None:
    async def body(ctx: Context) -> None:
        digits = BytesIO(b"12")

        async def announce(file: BytesIO = digits) -> None:
            await house.load([len(file.getvalue())], 1)

        async def work(job: dict[str, BytesIO]) -> None:
            while job["file"].read(1):
                await house.work(10)

        await asyncio.gather(ctx.run(announce), ctx.run(work, {"file": digits}))

    assert [second for second, entry in house.run(body) if entry == "work"] == [0, 10]


@pytest.mark.parametrize(("holder", "retry"), [("neighbour", (20, 1)), ("module", (1, 2))])
def test_a_shared_file_is_opened_again_unless_it_outlives_the_handler(house, monkeypatch, holder, retry) -> None:
    async def body(ctx: Context) -> None:
        digits = BytesIO(b"12")
        if holder == "module":
            monkeypatch.setitem(globals(), "DIGITS", digits)

        async def load(file: BytesIO = digits) -> None:
            await house.load([int(file.read(1))], 1)

        async def work(_: object) -> None:
            await house.work(20)

        await asyncio.gather(ctx.run(load), ctx.run(work, digits if holder == "neighbour" else None))

    assert house.run(body)[-1] == retry


@pytest.mark.parametrize(("begins", "second"), [(False, 1), (True, 20)])
def test_a_default_generator_holds_a_retry_only_once_it_has_begun(house, begins, second) -> None:
    async def body(ctx: Context) -> None:
        rows = (each for each in (250, 0))

        async def load(rows: Any = rows) -> None:
            await house.load([next(rows) if begins or not house.failures else 0], 1)

        await asyncio.gather(ctx.run(load), ctx.run(house.work, 20))

    assert house.run(body)[-1] == (second, 250)
