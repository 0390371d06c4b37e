"""Debounce, batches and ``cancel_running`` through the public API, on the test engine."""

from __future__ import annotations

import asyncio
import threading
import zlib
from pathlib import Path
from typing import Any

import pytest

from holdfast import (
    Cancelled,
    Context,
    DefinitionError,
    Event,
    IngressError,
    InvalidValue,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast.replaying import check_journals
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_proto import admin_pb2
from holdfast_proto.features.gathering import Item, pack
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of, row_of, submit
from tests.waiting import until

app = Service("app")
pages = VirtualObject("pages")
SERVICES = [app, pages]
done: list[Any] = []


@pytest.fixture(autouse=True)
def _clean() -> None:
    done.clear()


def note(what: Any) -> None:
    done.append(what)


@app.handler
async def failed(ctx: Context, error: TerminalError, input: Any = None) -> None:
    await ctx.run(note, ["failed", input, error.code])


@app.handler(debounce="5s", max_wait="20s", per="{input.page}", on_failure=failed)
async def index(ctx: Context, page: str, text: str, seconds: int = 0) -> str:
    await ctx.run(note, text)
    await ctx.sleep(seconds)
    return text


@app.handler(cancel_running=True, per="all", on_failure=failed)
async def build(ctx: Context, name: str) -> str:
    try:
        await ctx.run(note, f"start {name}")
        await ctx.sleep("1h")
    except Cancelled:
        await ctx.sleep("5m")
        await ctx.run(note, f"undone {name}")
        raise
    return name


@app.handler(batch=3, max_wait="10s", batch_bytes=20, on_failure=failed)
async def double(ctx: Context, numbers: list[int]) -> list[int | TerminalError]:
    await ctx.run(note, numbers)
    if 99 in numbers:
        await ctx.sleep("1h")
    if 13 in numbers:
        raise TerminalError("unlucky", code=418)
    return [2 * number if number >= 0 else TerminalError("negative", code=422) for number in numbers]


@pages.handler(batch=2, max_wait="10s")
def append(ctx: ObjectContext, words: list[str]) -> None:
    ctx.set("words", [*ctx.get("words", list[str], []).result(), *words])


@pages.handler(cancel_running=True)
async def replace_all(ctx: ObjectContext, word: str) -> None:
    ctx.set("words", [word])


@pages.handler
async def read(ctx: ObjectContext) -> list[str]:
    return await ctx.get("words", list[str], [])


async def outcome(handle: Any) -> Any:
    """Return the call's result, or the code of its error."""
    try:
        return await handle.result()
    except TerminalError as error:
        return f"error {error.code}"


async def outcomes(handles: list[Any]) -> list[Any]:
    return [await outcome(handle) for handle in handles]


def why(engine: Engine, handle: Any) -> admin_pb2.Cause:
    return explain_in(engine, handle.id).invocations[0].causes[0]


def untyped(handler: Any) -> Any:
    """Return a target with the handler's name that takes any input, as a client in another language has."""

    async def anything(ctx: Context, value: Any) -> Any: ...

    return undeclared(Service(handler.service).handler(name=handler.name)(anything))


def undeclared(stub: Any) -> Any:
    """A stub that declares its types would count as another release, and its misfits would wait."""
    stub.definition.declaration = ""
    return stub


# ------------------------------------------------------------ debounce


async def test_the_last_call_of_each_key_runs_after_the_pause_and_the_others_are_told() -> None:
    async with Engine(SERVICES) as engine:
        first = await engine.send(index, "a", "1", idempotency_key="first")
        other = await engine.send(index, "b", "2")
        await engine.advance("4s")
        last = await engine.send(index, "a", "3")
        await engine.send(index, "a", "1", idempotency_key="first")
        assert why(engine, last).text == "it is debounced"
        await engine.crash("node")
        await engine.advance("4s")
        assert done == ["2"]
        assert await outcomes([other, last]) == ["2", "3"]
        with pytest.raises(TerminalError) as told:
            await first.result()
        assert (told.value.code, told.value.metadata) == (409, {"superseded_by": last.id})
        await engine.advance("2m")
        assert done == ["2", "3"], "on_failure is not called"
        assert list(engine._driver.node.storage.scan(t.GATHERINGS, b"")) == []


async def test_debounced_runs_never_overlap_and_a_waiting_call_is_still_superseded() -> None:
    async with Engine(SERVICES) as engine:
        slow = await engine.send(index, "a", "slow", 600)
        await engine.advance("6s")
        second = await engine.send(index, "a", "second")
        await engine.advance("1m")
        assert why(engine, second).leads_to == slow.id
        third = await engine.send(index, "a", "third")
        await engine.advance("1m")
        assert done == ["slow"]
        assert await outcomes([slow, second, third]) == ["slow", "error 409", "third"]


@pytest.mark.parametrize("ending", [c.Cancel, c.Kill])
@pytest.mark.parametrize("after", ["1s", "6s"], ids=["waiting", "running"])
async def test_ending_a_debounced_call_frees_its_key(ending: type, after: str) -> None:
    async with Engine(SERVICES) as engine:
        ended = await engine.send(index, "a", "ended", 10**6)
        await engine.advance(after)
        submit(engine, ending, ended.id)
        await engine.send(index, "a", "next")
        await engine.advance("5s")
        assert (await outcome(ended), done[-1]) == ("error 409", "next")


async def test_keys_that_differ_only_at_their_far_end_are_separate_and_a_missing_one_is_refused() -> None:
    async with Engine(SERVICES) as engine:
        handles = [await engine.send(index, "x" * 500 + end, end) for end in "ab"]
        assert await outcomes(handles) == ["a", "b"]
        with pytest.raises(IngressError, match=r"no value for \{input.page\}"):
            await engine.send(index, "", "nowhere")


async def test_the_values_of_a_key_do_not_run_into_each_other() -> None:
    service = Service("pairs")

    @service.handler(debounce="1s", per="{input.a}:{input.b}")
    async def pair(ctx: Context, a: str, b: str) -> str:
        return a

    async with Engine([service]) as engine:
        assert await outcomes([await engine.send(pair, "x:y", "z"), await engine.send(pair, "x", "y:z")]) == [
            "x:y",
            "x",
        ]


@pytest.mark.parametrize("options", [{}, {"debounce": "1s", "per": "{input.text}"}], ids=["removed", "another key"])
async def test_a_waiting_call_is_not_overtaken_after_its_option_has_changed(options: dict[str, Any]) -> None:
    changed = Service("app")
    changed.handler(name="index", **options)(index.definition.function)
    async with Engine(SERVICES) as engine:
        await engine.send(index, "a", "older")
        await engine.deploy([changed])
        await engine.settle()
        await engine.send(index, "a", "newer")
        await engine.advance("1m")
        assert done == ["older", "newer"]


async def test_a_run_that_would_wait_for_its_own_successor_is_told_so() -> None:
    service = Service("recursive")

    @service.handler(debounce="1s", per="all")
    async def again(ctx: Context) -> None:
        await ctx.call(again)

    async with Engine([service]) as engine:
        assert await outcome(await engine.send(again)) == "error 508"


async def test_a_delayed_call_supersedes_only_when_its_delay_has_ended() -> None:
    async with Engine(SERVICES) as engine:
        delayed = await engine.options(delay="1m").send(index, "a", "delayed")
        assert await engine.call(index, "a", "now") == "now"
        await engine.advance("53s")
        overtaken = await engine.send(index, "a", "overtaken")
        assert await outcomes([overtaken, delayed]) == ["error 409", "delayed"]


# ------------------------------------------------------------ cancel_running


async def test_the_last_call_starts_when_the_cancelled_run_has_undone_its_work() -> None:
    async with Engine(SERVICES) as engine:
        handles = []
        for name in "abc":
            handles.append(await engine.send(build, name))
            await engine.advance("2m")
        assert (done, why(engine, handles[2]).leads_to) == (["start a"], handles[0].id)
        assert await outcomes(handles) == ["error 409", "error 409", "c"]
        assert done == ["start a", "undone a", "start c"]
        with pytest.raises(TerminalError) as told:
            await handles[0].result()
        assert told.value.metadata == {"superseded_by": handles[1].id}


async def test_a_run_that_is_already_undoing_is_not_interrupted() -> None:
    async with Engine(SERVICES) as engine:
        first = await engine.send(build, "a")
        await engine.settle()
        await engine.cancel(first.id)
        await engine.advance("2m")
        assert await engine.call(build, "b") == "b"
        assert (done[:2], ["failed", "a", 409] in done) == (["start a", "undone a"], True)


async def test_a_run_that_backs_off_is_cancelled_too() -> None:
    service = Service("flaky")

    def attempt(name: str) -> None:
        if name == "old":
            raise ConnectionError("down")

    @service.handler(cancel_running=True, per="all", retry=RetryPolicy(initial_interval="1h", max_interval="1h"))
    async def work(ctx: Context, name: str) -> None:
        await ctx.run(attempt, name)

    async with Engine([service]) as engine:
        start, old = engine.now, await engine.send(work, "old")
        await engine.settle()
        await engine.call(work, "new")
        assert (await outcome(old), (engine.now - start).total_seconds() < 60) == ("error 409", True)


@pytest.mark.parametrize("name", ["in_a_task", "in_a_thread"])
async def test_the_new_run_waits_for_the_thread_of_a_cancelled_step(name: str) -> None:
    service, gate = Service("threads"), threading.Event()

    def write(name: str) -> None:
        note(f"begin {name}")
        assert name != "old" or gate.wait(60)
        note(f"end {name}")

    @service.handler(cancel_running=True, per="all")
    async def in_a_task(ctx: Context, name: str) -> None:
        await ctx.run(write, name)

    @service.handler(cancel_running=True, per="all")
    def in_a_thread(ctx: Context, name: str) -> None:
        ctx.run(write, name).result()

    work = in_a_task if name == "in_a_task" else in_a_thread
    async with Engine([service]) as engine:
        old = await engine.send(work, "old")
        await until(lambda: done)
        new = await engine.send(work, "new")
        await until(lambda: row_of(engine, old.id).commands > 2)  # It has either ended, or begun to wait.
        assert not row_of(engine, old.id).output_index
        gate.set()
        assert await outcomes([old, new]) == [None, None]
        assert done == ["begin old", "end old", "begin new", "end new"]


@pytest.mark.parametrize("options", [{"cancel_running": True}, {"debounce": 0.001}], ids=["cancelling", "debounced"])
async def test_the_new_run_waits_for_the_thread_of_a_killed_one(options: dict[str, Any]) -> None:
    service, gate = Service("threads"), threading.Event()

    def write(name: str) -> None:
        note(f"begin {name}")
        assert name != "old" or gate.wait(60)
        note(f"end {name}")

    @service.handler(per="all", **options)
    async def work(ctx: Context, name: str) -> None:
        await ctx.run(write, name)

    async with Engine([service]) as engine:
        old = await engine.send(work, "old")
        result = asyncio.create_task(outcome(old))  # Time advances while the test waits for a result.
        await until(lambda: done)
        await old.kill()
        new = await engine.send(work, "new")
        [(_, row)] = engine._driver.node.storage.scan(t.GATHERINGS, b"")
        assert row.free_at_ms
        gate.set()
        await until(lambda: not list(engine._driver.node.storage.scan_groups(t.LEFT_MEMBERS, b"")))
        assert (await result, await outcome(new)) == ("error 409", None)
        assert done == ["begin old", "end old", "begin new", "end new"]
        assert engine.now.timestamp() * 1000 < row.free_at_ms


async def test_a_cancelled_async_step_is_stopped_and_a_cancelled_callee_is_awaited() -> None:
    service = Service("parent")

    async def hang(name: str) -> None:
        note(f"step of {name}")
        if name == "a":
            await asyncio.Event().wait()

    @service.handler
    async def child(ctx: Context, name: str) -> str:
        return await build(ctx, name)

    @service.handler(cancel_running=True, per="all")
    async def parent(ctx: Context, name: str) -> None:
        await asyncio.gather(ctx.call(child, name), ctx.run(hang, name))

    async with Engine([service]) as engine:
        await engine.send(parent, "a")
        await until(lambda: len(done) == 2)
        await engine.call(parent, "b")
        assert (done[2], sorted(done[3:])) == ("undone a", ["start b", "step of b"])


async def test_a_call_that_has_nothing_to_cancel_keeps_its_place_among_the_calls_of_its_object() -> None:
    service = Service("caller")

    @service.handler
    async def write_and_read(ctx: Context) -> list[str]:
        ctx.send(replace_all["home"], "new")
        return await ctx.call(read["home"])

    async with Engine([pages, service]) as engine:
        assert await engine.call(write_and_read) == ["new"]


# ------------------------------------------------------------ batches


async def test_a_batch_starts_by_count_by_bytes_or_by_time_and_each_caller_gets_its_own_result() -> None:
    async with Engine(SERVICES) as engine:
        handles = [await engine.send(double, number) for number in (1, -2, 3, 10**14, 10**9, 4)]
        await engine.crash("node")
        await engine.advance("9s")
        assert sorted(each for each in done if each[0] != "failed") == [[1, -2, 3], [10**14]]  # They run at once.
        assert why(engine, handles[-1]).text == "it waits in a batch, which has 2 of 3 items"
        assert await outcomes(handles) == [2, "error 422", 6, 2 * 10**14, 2 * 10**9, 8]
        assert (done[-1], ["failed", -2, 422] in done) == ([10**9, 4], True)
        assert list(engine._driver.node.storage.scan_groups(t.BATCH_ITEMS, b"")) == []


async def test_each_item_of_a_failed_batch_gets_all_metadata() -> None:
    service, metadata = Service("rows"), {f"row {number}": "x" * 4_000 for number in range(400)}

    @service.handler(batch=5, max_wait="10s")
    async def store(ctx: Context, rows: list[int]) -> None:
        raise TerminalError("invalid rows", code=422, **metadata)

    async with Engine([service]) as engine:
        for handle in [await engine.send(store, number) for number in range(5)]:
            with pytest.raises(TerminalError) as told:
                await handle.result()
            assert (told.value.code, len(told.value.metadata), told.value.metadata == metadata) == (422, 400, True)


async def test_an_item_of_a_wrong_type_is_refused_alone() -> None:
    async with Engine(SERVICES) as engine:
        handles = [await engine.send(untyped(double), item) for item in (1, "two", 3, "four")]
        assert await outcomes(handles) == [2, "error 400", 6, "error 400"]
        await engine.settle()
        assert sorted(done, key=str) == [["failed", "four", 400], ["failed", "two", 400], [1, 3]]


async def test_an_input_that_looks_like_a_batch_is_none() -> None:
    service, body = Service("bytes"), pack([Item(b"1"), Item(b"2")])

    @service.handler
    async def echo(ctx: Context, data: bytes) -> bytes:
        return data

    @service.handler(batch=1, max_wait=1)
    async def count(ctx: Context, numbers: list[int]) -> None: ...

    @service.handler
    async def forge(ctx: Context) -> None:
        await ctx.call(undeclared(Service("bytes").handler(name="count")(echo.definition.function)), body)

    async with Engine([service]) as engine:
        assert await outcomes([await engine.send(echo, body), await engine.send(forge)]) == [body, "error 400"]


async def test_an_item_that_fits_into_no_batch_is_refused() -> None:
    service = Service("caller")

    @service.handler
    async def forward(ctx: Context, number: int) -> int:
        return await ctx.call(double, number)

    async with Engine([app, service]) as engine:
        with pytest.raises(IngressError, match="batch_bytes"):
            await engine.send(untyped(double), "x" * 20)
        assert await outcome(await engine.send(forward, -(2**63) + 1)) == "error 422", "exactly 20 bytes"
        assert await outcome(await engine.send(forward, 10**20)) == "error 413"


async def test_the_failure_of_a_run_reaches_each_call_and_its_failure_handler() -> None:
    async with Engine(SERVICES) as engine:
        assert await outcomes([await engine.send(double, number) for number in (1, 13)]) == ["error 418"] * 2
        await engine.settle()
        assert sorted(done[1:]) == [["failed", 1, 418], ["failed", 13, 418]]


@pytest.mark.parametrize("ending", [c.Cancel, c.Kill])
async def test_a_call_that_is_ended_leaves_an_open_batch(ending: type) -> None:
    async with Engine(SERVICES) as engine:
        handles = [await engine.send(double, number) for number in (1, 2)]
        submit(engine, ending, handles[0].id)
        handles += [await engine.send(double, number) for number in (3, 4)]
        assert await outcomes(handles) == ["error 409", 4, 6, 8]
        assert [2, 3, 4] in done


async def test_a_call_whose_item_is_being_processed_is_not_told_that_it_was_cancelled() -> None:
    async with Engine(SERVICES) as engine:
        late = await engine.options(deadline="1m").send(double, 1)
        early = await engine.options(deadline="1s").send(double, 2)
        await engine.advance("2s")
        cancelled, killed = await engine.send(double, 99), await engine.send(double, 3)
        await engine.cancel(cancelled.id)
        submit(engine, c.Kill, killed.id)
        assert await outcomes([late, early, cancelled, killed]) == [2, "error 408", 198, "error 409"]


@pytest.mark.parametrize("ending", [c.Cancel, c.Kill])
async def test_ending_a_run_fails_its_calls_and_no_later_one(ending: type) -> None:
    async with Engine(SERVICES) as engine:
        handles = [await engine.send(double, number) for number in (99, 1, 2, 3)]
        await engine.settle()
        run = why(engine, handles[0]).leads_to
        assert detail_of(engine, run).journal[0].detail == "a batch of 3: 99, 1, 2"
        submit(engine, ending, run)
        assert await outcomes(handles) == ["error 409"] * 3 + [6]


async def test_the_batches_of_an_object_run_in_order_also_around_a_wrong_item() -> None:
    async with Engine(SERVICES) as engine:
        loose = undeclared(VirtualObject("pages").handler(name="append")(untyped(append).definition.function))
        for word in ("a", 1, "b", "c", "d"):
            await engine.send(loose["home"], word)
        await engine.call(append["other"], "z")
        assert await engine.call(read["home"]) == ["a", "b", "c", "d"]


async def test_a_pause_closes_a_debounced_batch_and_only_common_headers_reach_it() -> None:
    service = Service("headers")

    @service.handler(batch=10, debounce="2s", max_wait="1m")
    async def seen(ctx: Context, items: list[int]) -> None:
        await ctx.run(note, [items, ctx.headers.get("region"), ctx.headers.get("tenant")])

    async with Engine([service]) as engine:
        for number in range(3):
            await engine.options(headers={"region": "eu", "tenant": str(number // 2)}).send(seen, number)
            await engine.advance("1s")
        await engine.advance("1s")
        assert done == [[[0, 1, 2], "eu", None]]


async def test_a_handler_under_the_limit_of_the_batch_that_it_awaits_does_not_block_it() -> None:
    service = Service("limited", limit=1)

    @service.handler(batch=2, max_wait="5s")
    async def inner(ctx: Context, items: list[int]) -> list[int]:
        return items

    @service.handler
    async def outer(ctx: Context, number: int) -> int:
        return await ctx.call(inner, number)

    async with Engine([service], replay="never") as engine:
        start = engine.now
        assert await asyncio.gather(engine.call(outer, 1), engine.call(outer, 2)) == [1, 2]
        assert (engine.now - start).total_seconds() < 20


async def test_a_wrong_number_of_results_fails_every_call() -> None:
    service = Service("short")

    @service.handler(batch=2, max_wait="5s")
    async def some(ctx: Context, items: list[int]) -> list[int]:
        return items[1:]

    async with Engine([service]) as engine:
        assert await outcomes([await engine.send(some, number) for number in (1, 2)]) == ["error 500"] * 2


async def test_items_and_results_are_stored_only_in_encoded_form() -> None:
    class Compressed:
        def encode(self, data: bytes) -> bytes:
            return bytes(each ^ 0x55 for each in zlib.compress(data))

        def decode(self, data: bytes) -> bytes:
            return zlib.decompress(bytes(each ^ 0x55 for each in data))

    service = Service("secrets")

    @service.handler(batch=2, max_wait="5s")
    async def shout(ctx: Context, words: list[str]) -> list[str]:
        await ctx.sleep(1)
        return [word.upper() for word in words]

    async with Engine([service], codec=Compressed()) as engine:
        handles = [await engine.send(shout, word) for word in ("swordfish", "sesame")]
        assert await outcomes(handles) == ["SWORDFISH", "SESAME"]
        storage = engine._driver.node.storage
        rows = [list(storage.scan(each, group)) for each in t.ALL_TABLES for group in storage.scan_groups(each, b"")]
        assert "swordfish" not in repr(rows).lower()


async def test_a_deployment_that_adds_or_removes_the_option_loses_no_call() -> None:
    single = Service("app")

    @single.handler(name="double")
    async def one(ctx: Context, number: int) -> int:
        return 10 * number

    async with Engine(SERVICES) as engine:
        gathered = [await engine.send(double, number) for number in (1, 2)]
        await engine.deploy([single], take_over=True)
        assert await outcomes(gathered) == [10, 20]
        delayed = await engine.options(delay="1m").send(one, 3)
        await engine.deploy(SERVICES, take_over=True)
        assert await outcome(delayed) == 6


def test_the_journals_of_runs_and_of_their_calls_replay(tmp_path: Path) -> None:
    async def export() -> None:
        async with Engine(SERVICES) as engine:
            for number in (1, 2, 3, 99, 4, 5, 6):
                await engine.send(double, number)
            for text in "ab":
                await engine.send(index, "a", text)
            await engine.settle()
            async for each in engine.invocations():
                (tmp_path / f"{each.id}.journal").write_bytes(detail_of(engine, each.id).SerializeToString())

    asyncio.run(export())
    check_journals(SERVICES, tmp_path)
    single = Service("app")
    single.handler(name="double")(untyped(double).definition.function)
    single.handler(name="index")(index.definition.function)
    with pytest.raises(AssertionError, match="2 of "):
        check_journals([single], tmp_path)


async def test_the_runs_of_a_schedule_are_gathered() -> None:
    service = Service("ticks")

    @service.handler(batch=3, max_wait="1h")
    async def tick(ctx: Context, items: list[int]) -> None:
        await ctx.run(note, items)

    service.schedule(tick, every="1m", input=7, overlap="parallel")
    async with Engine([service]) as engine:
        await engine.advance("4m")
        assert done == [[7, 7, 7]]


async def test_the_records_of_a_source_are_gathered_once() -> None:
    async with Engine(SERVICES) as engine:
        for _ in range(2):
            async with engine.ingest("numbers") as producer:
                for offset in range(1, 5):
                    await producer.send(double, offset, offset=offset)
        await engine.advance("10s")
        assert done == [[1, 2, 3], [4]]


async def test_events_are_gathered_for_each_subscriber_and_key() -> None:
    service, edited = Service("subscribers"), Event("edited", str)

    @service.handler(on=edited, batch=5, max_wait="5s")
    async def audit(ctx: Context, texts: list[str]) -> None:
        await ctx.run(note, texts)

    @service.handler(on=edited, debounce="1s", per="{input}")
    async def refresh(ctx: Context, text: str) -> None:
        await ctx.run(note, text)

    async with Engine([service]) as engine:
        for text in "aba":
            await engine.publish(edited[text], text)
        await engine.advance("5s")
        assert (sorted(done[:2]), done[2:]) == (["a", "b"], [["a", "b", "a"]])


# ------------------------------------------------------------ resets


async def test_a_paused_run_that_is_reset_keeps_its_key_and_then_frees_it() -> None:
    async with Engine(SERVICES) as engine:
        first = await engine.send(index, "a", "first", 600)
        await engine.advance("6s")
        await first.pause()
        second = await engine.send(index, "a", "second")
        await engine.advance("6s")
        await engine.reset(first.id, from_step="1")
        assert await outcomes([first, second]) == ["first", "second"]


@pytest.mark.parametrize(("handler", "args"), [(index, ("a",)), (build, ())])
async def test_an_older_input_is_not_revived(handler: Any, args: tuple[str, ...]) -> None:
    async with Engine(SERVICES) as engine:
        killed = await engine.send(handler, *args, "killed")
        await killed.kill()
        old = await engine.send(handler, *args, "old")
        await engine.settle()
        assert await engine.call(handler, *args, "new") == "new"
        before = list(done)
        with pytest.raises(IngressError, match="latest call of its key"):
            await engine.reset(killed.id)
        with pytest.raises(IngressError, match="superseded"):
            await engine.reset(old.id, force=True)
        raw_id = row_of(engine, old.id).id
        engine._driver.node._processor.submit(c.RestartInvocation(raw_id, raw_id[:8] + bytes(16), 0, ""))
        await engine.advance("2h")
        assert done == before


async def test_a_call_of_a_wrong_type_supersedes_nothing() -> None:
    editor = Service("editor")
    wrong: Any = 5

    @editor.handler(debounce="5s", per="{headers.x-holdfast-event-key}", on=Event("edited", str))
    async def save(ctx: Context, text: str) -> None:
        await ctx.run(note, text)

    @editor.handler
    async def relay(ctx: Context, by_name: bool) -> None:
        await (
            ctx.call_by_name("app", "index", {"page": "a", "text": wrong}) if by_name else ctx.call(index, "a", wrong)
        )

    async with Engine([*SERVICES, editor]) as engine:
        await engine.send(index, "a", "call")
        await engine.publish(Event("edited", str)["a"], "event")
        with pytest.raises(InvalidValue):
            await engine.send(index, "a", wrong)
        with pytest.raises(IngressError, match="text must be of type string"):
            await engine.send(untyped(index), {"page": "a", "text": wrong})
        for by_name in (False, True):
            with pytest.raises(TerminalError, match="text"):
                await engine.call(relay, by_name)
        assert list((await engine.publish(Event("edited", int)["a"], wrong)).failed) == ["editor/save"]
        await engine.advance("1m")
        assert sorted(done) == ["call", "event"]


async def test_a_call_without_a_body_supersedes_only_if_the_handler_needs_none() -> None:
    editor = Service("editor")

    @editor.handler(debounce="5s", per="all")
    async def save(ctx: Context, text: str) -> str:
        return text

    @editor.handler(debounce="5s", per="all")
    async def refresh(ctx: Context, text: str = "default") -> str:
        return text

    @editor.handler
    async def relay(ctx: Context, name: str) -> str:
        return await ctx.call_by_name("editor", name, type=str)

    async with Engine([editor]) as engine:
        saved, refreshed = await engine.send(save, "valid"), await engine.send(refresh, "valid")
        relays = [await engine.send(relay, name) for name in ("save", "refresh")]
        assert await outcomes([saved, refreshed, *relays]) == ["valid", "error 409", "error 400", "default"]


async def test_a_failed_call_that_is_reset_is_gathered_again() -> None:
    async with Engine(SERVICES) as engine:
        ended, item = await engine.send(index, "a", "ended", 600), await engine.send(double, 1)
        await engine.advance("6s")
        for handle in (ended, item):
            await handle.kill()
            await engine.settle()  # A reset waits for the failure handler.
            await engine.reset(handle.id, from_step="1", force=True)
        later = await engine.send(index, "a", "later")
        assert await outcomes([ended, later, item]) == ["error 409", "later", 2]


async def test_resets_never_repeat_both_a_batch_and_its_items() -> None:
    service, is_broken = Service("bank"), True

    def book() -> None:
        if is_broken:
            raise TerminalError("down")
        note("booked")

    @service.handler(batch=2, max_wait="1s")
    async def pay(ctx: Context, cents: list[int]) -> None:
        await ctx.run(note, "paid")
        await ctx.run(book)

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.call(pay, 1)

    async with Engine([service]) as engine:
        caller, item = await engine.send(order), await engine.send(pay, 2)
        assert await outcomes([caller, item]) == ["error 500"] * 2
        run, is_broken = encode_invocation_id(row_of(engine, item.id).membership.other), False
        await engine.reset(caller.id)
        with pytest.raises(TerminalError, match=f"item of the batch {run}"):
            await caller.result()
        with pytest.raises(IngressError, match=f"item of the batch {run}"):
            await engine.reset(item.id, force=True)
        with pytest.raises(IngressError, match="may have undone work"):
            await engine.reset(run)
        submit(engine, lambda id: c.RestartInvocation(id, id[:8] + bytes(16), 0), run)
        await engine.reset(run, force=True)
        await engine.advance("1m")
        assert done == ["paid", "booked"]


# ------------------------------------------------------------ refusals


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"debounce": 0}, "above zero"),
        ({"debounce": "soon"}, "not a duration"),
        ({"debounce": True}, "debounce"),
        ({"debounce": "5s", "max_wait": "1s"}, "shorter than debounce"),
        ({"debounce": "5s", "expires": "5s"}, "expires must be longer"),
        ({"debounce": "5s", "per": "user"}, "must be a template"),
        ({"debounce": "5s", "batch_bytes": 5}, "without batch"),
        ({"debounce": "5s"}, 'per="all"'),
        ({"cancel_running": True}, 'per="all"'),
        ({"max_wait": "5s"}, "no effect"),
        ({"per": "{input}"}, "no effect"),
        ({"cancel_running": "{input}"}, "True or False"),
        ({"batch": 5}, "needs max_wait"),
        ({"batch": 0, "max_wait": 1}, "from 1 to 1,000"),
        ({"batch": True, "max_wait": 1}, "from 1 to 1,000"),
        ({"batch": 1_001, "max_wait": 1}, "from 1 to 1,000"),
        ({"batch": 5, "max_wait": 1, "cancel_running": True}, "discard the items"),
        ({"batch": 5, "max_wait": "2h"}, "deadline must be longer"),
    ],
)
def test_options_that_contradict_each_other_are_refused(options: dict[str, Any], problem: str) -> None:
    async def handler(ctx: Context, items: list[int]) -> None: ...

    with pytest.raises(DefinitionError, match=problem):
        Service("refused", deadline="1h").handler(**options)(handler)


def test_options_that_contradict_the_kind_of_handler_are_refused() -> None:
    async def scalar(ctx: Context, item: int) -> None: ...
    async def two(ctx: Context, items: list[int], other: int) -> None: ...
    async def total(ctx: Context, items: list[int]) -> int: ...
    async def run(ctx: WorkflowContext) -> None: ...

    for function, problem in ((scalar, "must be a list"), (two, "one list"), (total, "a result for each item")):
        with pytest.raises(DefinitionError, match=problem):
            Service("refused").handler(batch=2, max_wait=1)(function)
    with pytest.raises(DefinitionError, match="once per key"):
        Workflow("refused").main(debounce="1s")(run)
    with pytest.raises(DefinitionError, match="single handler"):
        Service("refused", cancel_running=True)
    with pytest.raises(DefinitionError, match="always separate"):
        VirtualObject("refused").handler(debounce="1s", per="all")(read.definition.function)


async def test_the_node_refuses_a_debounce_without_per_in_the_metadata_of_any_sdk() -> None:
    service = Service("refused")

    @service.handler(metadata={"holdfast.gather": '{"debounce_ms": 5000}'})
    async def handler(ctx: Context, user: str) -> None: ...

    with pytest.raises(Exception, match='per="all"'):
        async with Engine([service]):
            pass


async def test_direct_calls_to_a_subscriber_without_per_need_an_event_key() -> None:
    service = Service("subscriber")

    @service.handler(on=Event("edited", str), debounce="1s")
    async def echo(ctx: Context, user: str) -> str:
        return user

    async with Engine([service]) as engine:
        with pytest.raises(IngressError, match="x-holdfast-event-key"):
            await engine.send(echo, "a")
        calls = [await engine.options(headers={"x-holdfast-event-key": user}).send(echo, user) for user in "ab"]
        assert await outcomes(calls) == ["a", "b"]


@pytest.mark.parametrize(("per", "problem"), [("{key}", "no key"), ("{input.user}", "no members"), ("{x}", "placeh")])
async def test_a_key_that_no_call_could_have_is_refused_at_registration(per: str, problem: str) -> None:
    service = Service("refused")

    @service.handler(debounce="1s", per=per)
    async def handler(ctx: Context, user: str) -> None: ...

    with pytest.raises(Exception, match=problem):
        async with Engine([service]):
            pass
