"""What a retry finds in data that parallel steps hold too, or that work of its failed execution still refers to."""

import asyncio
import logging
import threading
import zlib
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from holdfast import Context, RetryPolicy, Service, step_attempt
from holdfast._handler.steps.attempt import leftover_work
from holdfast._handler.steps.attempt.retries import Retries
from holdfast.testing import Engine
from tests.sdk.testing.retries.warehouse import Warehouse

AUDIT = {"lines": list[str]()}
WAIT_SECONDS = 30


@pytest.fixture
def house(tmp_path: Path) -> Warehouse:
    return Warehouse(tmp_path)


def fail_once() -> None:
    if step_attempt() == 1:
        raise ConnectionError


# ---------------------------------------------------------------- shared containers, on virtual time


@pytest.mark.parametrize("kind", [list, dict, set])
def test_an_entry_that_only_the_failed_step_has_added_is_not_added_twice(house, caplog, kind) -> None:
    async def body(ctx: Context) -> None:
        lines: Any = kind()

        async def send() -> None:
            house.note(len(lines))
            lines.append("fee") if kind is list else lines.update({"fee": 1})
            fail_once()

        async def mail() -> int:
            return await asyncio.sleep(20, len(lines))

        await asyncio.gather(ctx.run(send), ctx.run(mail))

    assert house.run(body) == [(0, 0), (20, 0)]
    assert "may have changed" not in caplog.text


@pytest.mark.parametrize("first", [[], ["header"]])
@pytest.mark.parametrize("adds_first", [False, True])
def test_each_step_of_a_fan_out_keeps_what_it_has_collected(house, first, adds_first) -> None:
    async def body(ctx: Context) -> None:
        results = first.copy()

        async def fetch(name: str, seconds: int) -> None:
            results.extend([name] * adds_first)
            await asyncio.sleep(seconds)
            if name == "b":
                fail_once()
            results.extend([name] * (not adds_first))

        await asyncio.gather(*(ctx.run(fetch, *each) for each in [("a", 1), ("b", 2), ("c", 20)]))
        house.ledger += sorted(results)

    assert (house.run(body), house.starts) == (["a", "b", *["b"] * adds_first, "c", *first], 1)


@pytest.mark.parametrize("failing", [0, 2], ids=["before the others collect", "afterwards"])
@pytest.mark.parametrize("way", ["counter", "status"])
def test_an_overwritten_value_loses_nothing_that_others_have_collected(house, caplog, way, failing) -> None:
    async def body(ctx: Context) -> None:
        results, counts = dict[int, str](), {"calls": 0}

        async def fetch(number: int) -> None:
            if way == "counter":
                counts["calls"] += 1
            else:
                results[number] = "started"
            await asyncio.sleep(number * 5)
            if number == failing:
                fail_once()
            results[number] = "done"

        await asyncio.gather(*(ctx.run(fetch, number) for number in range(4)))
        house.ledger += sorted(results.items())

    assert house.run(body) == [(number, "done") for number in range(4)]
    assert "may have changed" in caplog.text


@pytest.mark.parametrize("seconds", [0, 0.2], ids=["before the failure", "during the back-off"])
@pytest.mark.parametrize("collects", [False, True])
def test_a_replay_warns_if_it_loses_what_finished_steps_have_collected(house, caplog, collects, seconds) -> None:
    async def body(ctx: Context) -> None:
        results = list[str]()

        async def collect() -> None:
            await asyncio.sleep(seconds)
            results.extend(["collected"] * collects)

        async def send() -> None:
            results.append("sent")
            await asyncio.sleep(0.1)
            fail_once()

        await asyncio.gather(ctx.run(collect), ctx.run(send))
        house.ledger += results

    assert house.run(body) == ["sent"]
    assert caplog.text.count("may lose what other steps have added to 'results'") == collects


def test_a_filled_cache_does_not_let_a_retry_run_on_overwritten_data(house) -> None:
    async def body(ctx: Context) -> None:
        batch = SimpleNamespace(rows=[1, 2], cache=None)

        async def send() -> None:
            batch.cache = "filled"
            house.note(batch.rows.pop())
            fail_once()

        async def mail() -> int:
            return await asyncio.sleep(20, len(batch.rows))

        await asyncio.gather(ctx.run(send), ctx.run(mail))

    assert house.run(body) == [(0, 2), (20, 2)]


def test_a_neighbours_entry_stays_although_that_step_is_still_running(house) -> None:
    async def body(ctx: Context) -> None:
        rows = ["header"]

        async def collect() -> None:
            rows.append("a")
            await asyncio.sleep(20)

        async def send() -> None:
            await asyncio.sleep(1, len(rows))
            fail_once()

        await asyncio.gather(ctx.run(collect), ctx.run(send))
        house.ledger += rows

    assert house.run(body) == ["header", "a"]


@pytest.mark.parametrize("seconds", [0, 20], ids=["before the retry is due", "while it waits"])
def test_a_doubt_loses_nothing_that_a_neighbour_collects(house, seconds) -> None:
    async def body(ctx: Context) -> None:
        results, packer = list[str](), zlib.compressobj()

        async def send() -> None:
            fail_once()
            results.append("sent" if packer else "")

        async def collect() -> None:
            await asyncio.sleep(seconds)
            results.append("collected")
            await asyncio.sleep(5)

        await asyncio.gather(ctx.run(send), ctx.run(send), ctx.run(collect))
        house.ledger += results

    assert house.run(body) == ["collected", "sent", "sent"]


def test_an_entry_stays_with_a_warning_if_a_neighbour_waits_for_the_retry(house, caplog) -> None:
    async def body(ctx: Context) -> None:
        lines = ["tea"]

        async def send() -> None:
            lines.append("fee")
            house.note(lines.copy())
            fail_once()
            house.is_loaded.set()

        async def mail() -> int:
            await house.is_loaded.wait()
            return len(lines)

        await asyncio.gather(ctx.run(send), ctx.run(mail))

    assert house.run(body, seconds=100) == [(0, ["tea", "fee"]), (61, ["tea", "fee", "fee"])]
    assert "may have changed" in caplog.text


def test_a_retry_finds_what_its_failed_execution_has_marked_as_sent(house, caplog) -> None:
    async def body(ctx: Context) -> None:
        sent = list[str]()

        async def mail(names: str, seconds: int) -> None:
            for name in names:
                if name not in sent:
                    house.ledger.append(name)
                    sent.append(name)
                if name == "b":
                    fail_once()
                await asyncio.sleep(seconds)

        await asyncio.gather(ctx.run(mail, "abc", 1), ctx.run(mail, "xy", 20))

    assert sorted(house.run(body)) == [*"abcxy"]
    assert "may have changed" in caplog.text


def test_parallel_steps_may_share_a_client_a_lock_and_a_logger(house, caplog) -> None:
    async def body(ctx: Context) -> None:
        client = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(200)), trust_env=False)
        lock, log, found = asyncio.Lock(), logging.getLogger("shop"), asyncio.Queue[int]()

        async def fetch() -> None:
            async with lock:
                status = (await client.get("http://localhost/")).status_code
            log.info("fetched")
            fail_once()
            found.put_nowait(status)

        async def consume() -> None:
            house.note([await found.get(), await found.get()])

        await asyncio.gather(ctx.run(fetch), ctx.run(fetch), ctx.run(consume))

    assert house.run(body) == [(1, [200, 200])]
    assert "may have changed" not in caplog.text


# ---------------------------------------------------------------- leftover tasks, on virtual time


@pytest.mark.parametrize("holder", ["closure", "argument", "shared closure"])
def test_a_leftover_task_does_not_change_the_data_of_a_retry(house, holder) -> None:
    async def drain(rows: list[int]) -> None:
        await asyncio.sleep(2)
        house.note(rows.pop())

    async def connect() -> None:
        fail_once()

    async def send(rows: list[int]) -> None:
        await asyncio.gather(drain(rows), connect())

    async def body(ctx: Context) -> None:
        rows = [1, 2]

        async def mail() -> int:
            return await asyncio.sleep(20, len(rows))

        sent = ctx.run(send, rows) if holder == "argument" else ctx.run(partial_of(send, rows))
        await asyncio.gather(sent, ctx.run(mail) if holder == "shared closure" else ctx.run(asyncio.sleep, 20))

    assert house.run(body) == [(2, 2), (22, 2)]


def partial_of(function: Callable[[Any], Awaitable[None]], value: Any) -> Callable[[], Awaitable[None]]:
    async def call() -> None:
        await function(value)

    return call


def test_a_leftover_task_delays_no_retry_whose_data_outlives_the_handler(house) -> None:
    async def send(_: list[str]) -> None:
        house.note("sent")
        if step_attempt() == 1:
            await asyncio.gather(asyncio.sleep(10), house.load([1]))

    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(send, AUDIT["lines"]), ctx.run(asyncio.sleep, 20))

    assert house.run(body)[-1] == (1, "sent")


def test_steps_that_fail_together_share_one_search_for_tasks_and_later_ones_are_in_doubt(house, monkeypatch) -> None:
    monkeypatch.setattr(leftover_work, "SEARCHED_TASKS_MAX", 1)

    async def send(seconds: list[int]) -> None:
        if step_attempt() == 1:
            await asyncio.sleep(seconds[0])
        fail_once()
        house.note(seconds[0])

    async def body(ctx: Context) -> None:
        await asyncio.gather(*(ctx.run(send, [n]) for n in (0, 0, 0, 5)), ctx.run(asyncio.sleep, 20))

    assert house.run(body) == [(1, 0), (1, 0), (1, 0), (20, 5)]


def test_a_neighbours_references_to_shared_data_are_no_leftover_work(house, monkeypatch) -> None:
    monkeypatch.setattr(leftover_work, "_has_foreign_threads", lambda: True)

    async def watch(rows: list[int]) -> int:
        await house.is_loaded.wait()
        return len(rows)

    async def body(ctx: Context) -> None:
        rows = [250]
        await asyncio.gather(ctx.run(house.load, rows, 1), ctx.run(watch, rows))

    assert house.run(body) == [(0, 250), (1, 250)]


# ---------------------------------------------------------------- threads


@pytest.fixture
def is_due(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """It is set once the SDK has decided about a retry. The engine's clock stands while steps run, so this times it."""
    event, schedule = threading.Event(), Retries.schedule

    def release(retries: Retries, number: int) -> None:
        retries.release(number)
        event.set()

    def schedule_at_once(retries: Retries, step: Any, error: BaseException) -> None:
        schedule(retries, step, error)
        asyncio.get_running_loop().call_later(0.01, release, retries, step.completion_id)

    monkeypatch.setattr(Retries, "schedule", schedule_at_once)
    return event


async def call(body: Callable[[Context], Awaitable[Any]]) -> Any:
    jobs = Service("jobs")

    @jobs.handler(retry=RetryPolicy(initial_interval=0.01))
    async def job(ctx: Context) -> Any:
        return await body(ctx)

    async with Engine([jobs], replay="never") as engine:
        return await engine.call(job)


@pytest.mark.parametrize("way", ["variable", "argument", "awaited"])
async def test_a_leftover_thread_does_not_change_the_data_of_a_retry(is_due, way) -> None:
    is_drained = threading.Event()

    def drain(get_rows: Callable[[], list[int]]) -> None:
        is_due.wait(WAIT_SECONDS)
        get_rows().clear()
        is_drained.set()

    async def body(ctx: Context) -> int:
        rows = [1, 2]

        async def send() -> int:
            if step_attempt() > 1:
                await asyncio.to_thread(is_drained.wait, WAIT_SECONDS)
                return len(rows)
            if way == "awaited":
                has_begun = threading.Event()
                waiting = asyncio.ensure_future(asyncio.to_thread(lambda: (has_begun.set(), drain(lambda: rows))))
                await asyncio.to_thread(has_begun.wait, WAIT_SECONDS)
                waiting.cancel()
            else:
                pool.submit(drain, (lambda: rows) if way == "variable" else (lambda rows=rows: rows))
            raise ConnectionError

        def mail() -> bool:
            return is_drained.wait(WAIT_SECONDS)

        neighbour = ctx.run(lambda: bool(rows) | mail()) if way == "awaited" else ctx.run(mail)
        return (await asyncio.gather(ctx.run(send), neighbour))[0]

    with ThreadPoolExecutor() as pool:
        assert await call(body) == 2


@pytest.mark.parametrize("is_first", [True, False])
async def test_an_entry_that_a_thread_adds_during_another_steps_turn_is_kept(is_due, is_first) -> None:
    is_in_turn, has_added = threading.Event(), threading.Event()

    async def body(ctx: Context) -> list[str]:
        results: list[str] = []

        def collect() -> None:
            is_in_turn.wait(WAIT_SECONDS)
            results.append("a")
            has_added.set()
            is_due.wait(WAIT_SECONDS)
            results.append("c")

        async def send() -> int:
            await asyncio.sleep(0.01)
            is_in_turn.set()
            has_added.wait(WAIT_SECONDS)
            fail_once()
            return len(results)

        async def other() -> None:
            results.append("b")

        await asyncio.gather(*map(ctx.run, [collect, send, other] if is_first else [send, other, collect]))
        return results

    assert sorted(await call(body)) == ["a", "b", "c"]


async def test_a_def_step_does_not_add_to_a_shared_order_twice(is_due) -> None:
    async def body(ctx: Context) -> list[str]:
        order = {"lines": ["tea"]}

        def send() -> list[str]:
            order["lines"].append("fee")
            fail_once()
            return order["lines"]

        return (await asyncio.gather(ctx.run(send), ctx.run(lambda: is_due.wait(WAIT_SECONDS) and len(order))))[0]

    assert await call(body) == ["tea", "fee"]


@pytest.mark.parametrize("evidence", ["began empty", "grew before a success", "grew after the failure"])
async def test_def_steps_keep_what_they_have_collected(is_due, evidence) -> None:
    has_added = threading.Event()

    async def body(ctx: Context) -> list[str]:
        results = [] if evidence == "began empty" else ["header"]

        def collect() -> None:
            results.append("a")
            if evidence != "grew before a success":
                has_added.set()
                is_due.wait(WAIT_SECONDS)
            if evidence == "grew after the failure":
                results.append("a")

        def send() -> None:
            has_added.wait(WAIT_SECONDS)
            fail_once()
            results.append("b")

        collected, *others = ctx.run(collect), ctx.run(send), ctx.run(is_due.wait, WAIT_SECONDS)
        await collected
        has_added.set()
        await asyncio.gather(*others)
        return results

    assert {"a", "b"} <= set(await call(body))
