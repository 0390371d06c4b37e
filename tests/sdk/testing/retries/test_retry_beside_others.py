"""What a retry finds in data that parallel steps hold too, or that work of its failed execution still refers to."""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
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
def test_an_entry_that_only_the_failed_step_has_added_is_not_added_twice(house, kind) -> None:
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


@pytest.mark.parametrize("seconds", [0, 0.2, 20], ids=["before the failure", "during the back-off", "when it is due"])
@pytest.mark.parametrize("collects", [False, True])
def test_a_replay_warns_if_it_loses_what_other_steps_have_collected(house, caplog, collects, seconds) -> None:
    async def body(ctx: Context) -> None:
        results, rows = list[str](), ["sent"]

        async def collect() -> None:
            await asyncio.sleep(seconds)
            results.extend(["collected"] * collects)

        async def send() -> None:
            row = rows.pop()
            await asyncio.sleep(0.1)
            fail_once()
            results.append(row)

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


def test_a_retry_does_not_skip_what_it_has_marked_beside_the_marks_of_others(house) -> None:
    async def body(ctx: Context) -> None:
        seen = set[str]()

        async def fetch(page: str, seconds: int) -> None:
            if page not in seen:
                seen.add(page)
                if page == "b":
                    fail_once()
                house.note(page)
            await asyncio.sleep(seconds)

        await asyncio.gather(ctx.run(fetch, "a", 100), ctx.run(fetch, "b", 0))

    assert house.run(body, seconds=200) == [(0, "a"), (100, "b")]


@pytest.mark.parametrize(("seconds", "warnings"), [(50, 0), (200, 1)])
def test_the_app_warns_once_of_retries_that_have_been_held_for_a_minute(house, caplog, seconds, warnings) -> None:
    async def body(ctx: Context) -> None:
        seen = set[str]()

        async def fetch(page: str) -> None:
            seen.add(page)
            fail_once()

        await asyncio.gather(ctx.run(fetch, "a"), ctx.run(fetch, "b"), ctx.run(asyncio.sleep, seconds))
        await ctx.run(asyncio.sleep, 100)

    house.run(body, seconds=400)
    held = [each.getMessage() for each in caplog.records if "has waited a minute" in each.getMessage()]
    assert ["step fetch" in each and "'seen'" in each for each in held] == [True] * warnings


def test_parallel_steps_may_share_a_client_a_lock_and_a_logger(house) -> None:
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


@pytest.mark.parametrize(("seconds", "retry"), [(9.5, 10), (1000, 301)], ids=["ends", "hangs"])
def test_a_retry_with_unchanged_data_waits_only_for_its_leftover_task(house, seconds, retry) -> None:
    async def send(amounts: list[int]) -> None:
        await asyncio.gather(asyncio.sleep(seconds * house.failures, amounts), house.load(amounts, 1))

    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(send, [250]), ctx.run(house.is_loaded.wait))

    assert (house.run(body, seconds=400), house.starts) == ([(0, 250), (retry, 250)], 1)


def test_a_task_that_cannot_reach_the_data_of_its_step_delays_no_retry(house) -> None:
    pings: list[asyncio.Task[None]] = []

    async def send(amounts: list[int]) -> None:
        pings.append(asyncio.create_task(asyncio.sleep(1000)))
        await house.load(amounts, 1)

    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.run(send, [250]), ctx.run(house.is_loaded.wait))
        for ping in pings:
            ping.cancel()

    assert house.run(body) == [(0, 250), (1, 250)]


def test_steps_that_fail_together_share_one_search_for_tasks_and_later_ones_wait_for_the_next(
    house, monkeypatch
) -> None:
    monkeypatch.setattr(leftover_work, "SEARCHED_TASKS_MAX", 1)

    async def send(seconds: list[int]) -> None:
        if step_attempt() == 1:
            await asyncio.sleep(seconds[0])
        fail_once()
        house.note(seconds[0])

    async def body(ctx: Context) -> None:
        await asyncio.gather(*(ctx.run(send, [n]) for n in (0, 0, 0, 5)), ctx.run(asyncio.sleep, 20))

    assert house.run(body) == [(1, 0), (1, 0), (1, 0), (7, 5)]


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


@pytest.mark.parametrize("holder", ["part of an argument", "shared argument"])
def test_a_retry_waits_while_a_thread_that_its_step_has_started_is_alive(house, holder) -> None:
    may_drain, threads = threading.Event(), SimpleQueue[threading.Thread]()

    def drain(rows: list[int]) -> None:
        may_drain.wait(WAIT_SECONDS)
        rows.clear()

    async def finish(_: object = None, seconds: int = 100) -> None:
        await asyncio.sleep(seconds)
        may_drain.set()
        if not threads.empty():
            threads.get().join()

    async def send(job: dict[str, list[int]]) -> None:
        if step_attempt() == 1:
            threads.put(thread := threading.Thread(target=drain, args=[job["rows"]], daemon=True))
            thread.start()
            raise ConnectionError
        await finish(seconds=0)
        house.note(len(job["rows"]))

    async def body(ctx: Context) -> None:
        job = {"rows": [1, 2]}
        await asyncio.gather(ctx.run(send, job), ctx.run(finish, job if holder == "shared argument" else None))

    assert house.run(body, seconds=200) == [(100, 2)]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_retry_waits_for_a_job_of_an_older_pool_that_holds_a_part_of_shared_data(house, is_async) -> None:
    may_drain, has_failed = threading.Event(), threading.Event()

    def drain(rows: list[int]) -> None:
        may_drain.wait(WAIT_SECONDS)
        rows.clear()

    def finish() -> None:
        may_drain.set()
        pool.submit(int).result(WAIT_SECONDS)

    async def watch(job: object) -> None:
        has_failed.wait(0 if is_async else WAIT_SECONDS)
        await asyncio.sleep(100)
        finish()

    def send(job: dict[str, list[int]]) -> None:
        if step_attempt() == 1:
            pool.submit(drain, job["rows"])
            has_failed.set()
            raise ConnectionError
        finish()
        house.ledger.append(len(job["rows"]))

    async def send_on_the_loop(job: dict[str, list[int]]) -> None:
        send(job)

    async def body(ctx: Context) -> None:
        job = {"rows": [1, 2]}
        await asyncio.gather(ctx.run(send_on_the_loop if is_async else send, job), ctx.run(watch, job))

    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result(WAIT_SECONDS)
        assert house.run(body, seconds=200) == [2]


def test_an_idle_pool_delays_no_retry_beside_a_keep_alive_step(house) -> None:
    async def send(amounts: list[int]) -> None:
        pool.submit(int).result(WAIT_SECONDS)
        await house.load(amounts, 1)

    async def body(ctx: Context) -> None:
        keep_alive = ctx.run(asyncio.Event().wait)
        try:
            await ctx.run(send, [250])
        finally:
            keep_alive.cancel()

    with ThreadPoolExecutor() as pool:
        assert house.run(body) == [(0, 250), (1, 250)]


def test_the_busy_pool_of_another_invocation_delays_no_retry(house) -> None:
    has_begun, is_busy, may_end = asyncio.Event(), asyncio.Event(), threading.Event()
    reports = Service("reports")

    async def render(pages: list[int]) -> None:
        await has_begun.wait()
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: may_end.wait(WAIT_SECONDS) and pages)
            is_busy.set()
            try:
                await house.is_loaded.wait()
            finally:
                may_end.set()

    @reports.handler
    async def report(ctx: Context) -> None:
        await ctx.run(render, [1])

    async def send(amounts: list[int]) -> None:
        has_begun.set()
        await is_busy.wait()
        await house.load(amounts, 1)

    async def body(ctx: Context) -> None:
        ctx.send(report)
        await asyncio.gather(ctx.run(send, [250]), ctx.run(house.is_loaded.wait))

    assert house.run(body, others=[reports]) == [(0, 250), (1, 250)]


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


async def test_a_def_step_does_not_add_to_a_shared_order_twice(is_due) -> None:
    async def body(ctx: Context) -> list[str]:
        order = {"lines": ["tea"]}

        def send() -> list[str]:
            order["lines"].append("fee")
            fail_once()
            return order["lines"]

        return (await asyncio.gather(ctx.run(send), ctx.run(lambda: is_due.wait(WAIT_SECONDS) and len(order))))[0]

    assert await call(body) == ["tea", "fee"]
