"""A script that is started again continues its open calls, and an edit never gives a step the result of other work."""

import asyncio
import re
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from pydantic import create_model

from holdfast import (
    CallTimeout,
    Context,
    Embedded,
    IngressError,
    InvocationPaused,
    ObjectContext,
    RetryPolicy,
    Service,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast._embedded import open_calls
from holdfast._embedded.arguments import encode_arguments
from holdfast._embedded.fingerprints import Fingerprint, fingerprint_of
from holdfast._embedded.notes import Notes
from holdfast._embedded.open_calls import RECENT_MS, OpenCalls
from holdfast._embedded.script import is_script
from holdfast_proto.ingress_pb2 import InvokeRequest
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.waiting import eventually, until

jobs, queue, launch = Service("jobs"), VirtualObject("queue"), Workflow("launch")
began: list[str] = []
gate = threading.Event()
months = [1, 2, 3]
step_options: dict[str, object] = {}
inputs: dict[str, object] = {}
clock = count()


def begin(name: str) -> int:
    began.append(name)
    return len(began)


def pass_gate() -> None:
    if not gate.is_set():
        raise OSError("the gate is closed")


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def job(ctx: Context, name: str, labels: dict[str, int] | None = None) -> int:
    """Returns the number of its run. While the gate is closed, it pauses, and the next block resumes it."""
    number = await ctx.run(begin, name)
    await ctx.run(pass_gate)
    return number


@jobs.handler
async def hold(ctx: Context) -> int:
    number = await ctx.run(begin, "hold")
    await ctx.run(gate.wait)
    return number


@queue.handler
async def append(ctx: ObjectContext, number: int) -> None:
    await ctx.run(begin, str(number))


@launch.main
async def run(ctx: WorkflowContext) -> str:
    return ctx.key


def count_orders(month: int, folder: str = "") -> int:
    if month == 0:
        raise ValueError("there is no such month")
    return month * 10


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def report(ctx: Context) -> int:
    total = sum([await ctx.run(count_orders, month) for month in months])
    await ctx.run(pass_gate)
    return total


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def export(ctx: Context) -> int:
    orders = await ctx.step(**step_options)(count_orders, 1, f"/tmp/export-{next(clock)}")
    await ctx.run(pass_gate)
    return orders


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def load(ctx: Context, name: str) -> None:
    value = inputs[name]
    await (ctx.run(lambda: bool(value)) if name == "captured" else ctx.run(bool, value))
    await ctx.run(pass_gate)


@pytest.fixture(autouse=True)
def script(monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.setattr("__main__.Embedded", Embedded, raising=False)
    monkeypatch.setattr("__main__.__file__", pytest.__file__, raising=False)  # A worker of xdist has no main file.
    began.clear()
    gate.clear()
    step_options.clear()
    months[:] = [1, 2, 3]
    yield
    gate.set()


@pytest.fixture
def block(tmp_path):
    return lambda **options: Embedded([jobs, queue, launch], tmp_path / "data", **options)


def interrupt(call, *args, **options):
    with pytest.raises(InvocationPaused) as paused:
        call(*args, **options)
    return paused.value


def has_ended(client, invocation_id):
    return client.status(invocation_id).status in ("succeeded", "failed")


def open_notes(tmp_path):
    return list((tmp_path / "data/script/calls").iterdir())


@pytest.mark.slow
def test_only_an_equal_call_of_the_script_continues_an_open_one(block, tmp_path):
    with block(codec=Scrambled()) as client:
        interrupt(client.call, job, "a", {"x": 1, "y": 2})
        interrupt(client.call, job, "b")
        last = interrupt(client.call, job, "b")  # The script has gone on, so this one replaces the former.
        killed = interrupt(client.call, job, "killed")
        attached = interrupt(client.call, job, "attached")
        interrupt(client.send(job, "sent").result)
        client.kill(killed.invocation_id)
    assert len(open_notes(tmp_path)) == 4
    assert not any(Fingerprint.from_note(each.read_bytes()).keys for each in open_notes(tmp_path)), (
        "the digests are encoded"
    )
    gate.set()
    with block(codec=Scrambled()) as client, ThreadPoolExecutor(1) as requests:
        eventually(lambda: has_ended(client, last.invocation_id), "the run ends before the script reaches its call")
        assert client.send(job, "b").result() == 7
        assert requests.submit(client.call, job, "b").result() == 8
        assert client.call(job, "b", idempotency_key="own") == 9
        assert client.call(job, "b", headers={"tenant": "other"}) == 10
        assert [client.call(job, "b") for _ in range(2)] == [3, 11]
        assert client.options(timeout=None).call(job, "a", {"y": 2, "x": 1}) == 1
        assert client.attach(attached.invocation_id) == 5
        assert [client.call(job, name) for name in ("killed", "attached", "sent")] == [12, 13, 14]
        assert [client.call(run["r"]), client.call_by_name("launch", "run", key="s")] == ["r", "s"]
        with pytest.raises(IngressError):
            client.call_by_name("jobs", "missing")
    assert open_notes(tmp_path) == []


def release(**fields):
    """Return a service, its handler, and the model that the handler takes."""
    service, model = Service("orders"), create_model("Order", name=str, extra=(Any, None), **fields)

    @service.handler(retry=RetryPolicy(max_attempts=1))
    async def place(ctx: Context, order: model) -> int:
        number = await ctx.run(begin, order.name)
        await ctx.run(pass_gate)
        return number

    return service, place, model


@pytest.mark.slow
def test_a_call_is_continued_after_its_model_has_gained_a_default_but_not_if_one_has_changed(tmp_path):
    service, place, order = release(month=(int, 1))
    with Embedded([service], tmp_path, codec=Scrambled()) as client:
        interrupt(client.call, place, order(name="a", extra={*[0, 8]}))
        interrupt(client.call, place, order(name="b"))
    gate.set()
    service, place, order = release(month=(int, 1), note=(str, "x"))
    with Embedded([service], tmp_path, codec=Scrambled()) as client:
        assert client.call(place, order(name="a", extra={*[0, 8]}, note="y")) == 3
        assert client.call(place, order(name="a", extra={*[0, 8]}), headers={"tenant": "other"}) == 4
        assert [client.call(place, order(name="a", extra={*[8, 0]})) for _ in range(2)] == [1, 5]
    service, place, order = release(month=(int, 2))
    with Embedded([service], tmp_path, codec=Scrambled()) as client:
        assert client.call(place, order(name="b")) == 6
        assert client.call(place, order(name="b", month=1)) == 2


def test_without_an_edit_a_dict_is_not_taken_for_a_model_with_defaults():
    _, place, order = release(month=(int, 1))
    request = InvokeRequest(declaration=place.definition.declaration)
    first, second = (
        fingerprint_of(request, partial(place.encode_input, order(name="a", extra=extra)))
        for extra in ({"month": 1, "name": "b"}, {"name": "b"})
    )
    assert first.outline == second.outline
    assert not second.repeats(first)
    assert second.repeats(Fingerprint.from_note(second.to_note()))
    assert not second.repeats(Fingerprint.from_note(second.to_note()[:-1]))


@pytest.mark.slow
async def test_an_async_script_continues_its_gathered_calls_but_a_request_does_not(block, monkeypatch):
    async def interrupted(client):
        await asyncio.gather(*(client.call(append["q"], number) for number in range(30)))
        assert began == [str(number) for number in range(30)]
        began.clear()
        await asyncio.gather(client.call(job, "a"), client.call(job, "a"), return_exceptions=True)
        waiting = asyncio.ensure_future(client.call(hold))
        await until(lambda: "hold" in began)
        waiting.cancel()  # As Ctrl-C does. The invocation then ends while nobody waits for it.
        gate.set()
        await waiting

    with pytest.raises(asyncio.CancelledError):
        async with block() as client:
            await interrupted(client)

    monkeypatch.delattr("__main__.Embedded")  # As under gunicorn.
    async with block() as client:
        assert await client.call(job, "a") == 4

    async def request():
        return await client.call(job, "a")

    monkeypatch.setattr("__main__.Embedded", Embedded, raising=False)
    async with block() as client:
        assert await asyncio.create_task(request()) == 5
        assert sorted(await asyncio.gather(*(client.call(job, "a") for _ in range(3)))) == [1, 2, 6]
        assert await client.call(hold) == 3


@pytest.mark.slow
def test_an_old_call_is_finished_but_never_taken_for_a_new_one(block, monkeypatch, tmp_path):
    with block() as client:
        old = interrupt(client.call, job, "daily")
        other = interrupt(client.call, job, "other")
    monkeypatch.setattr(open_calls, "wall_clock_ms", lambda: wall_clock_ms() + RECENT_MS + 1)
    with block() as client:
        assert interrupt(client.call, job, "daily").invocation_id == old.invocation_id
    gate.set()
    with block() as client:
        with pytest.raises(IngressError) as refused:
            client.call(job, "daily")
        assert (refused.value.code, refused.value.invocation_id) == (409, old.invocation_id)
        assert eval(re.search(r"`(client.attach.*?)`", refused.value.message)[1]) == 1  # noqa: S307
        eventually(lambda: has_ended(client, other.invocation_id), "the other call ends unasked")
    with block() as client:
        assert open_notes(tmp_path) == []
        assert [client.call(job, "daily"), client.call(job, "other")] == [3, 4]


async def test_a_call_stays_recent_for_as_long_as_the_script_waits(tmp_path, monkeypatch):
    def times():
        return [int(each.suffix[1:]) for each in (tmp_path / "calls").iterdir()]

    now = [1]
    monkeypatch.setattr(open_calls, "wall_clock_ms", lambda: now[0])
    monkeypatch.setattr(open_calls, "RENEW_SECONDS", 0.001)
    calls = OpenCalls(Notes(tmp_path / "calls", None), block_began_ms=0)
    with calls.waiting_for(await calls.open("inv_1", Fingerprint())):
        for now[0] in (2, 3):
            await until(lambda: times() == now)
        now[0] = 4
    assert times() == [4]


@pytest.mark.slow
def test_an_edit_stops_a_step_with_other_arguments_and_each_way_out_works(block, monkeypatch):
    def edit(*new_months):
        months[:] = new_months
        monkeypatch.setattr(sys, "argv", ["report.py", str(next(clock))])

    edit(1, 0)
    with block() as client:
        assert "no such month" in interrupt(client.call, report).message
        interrupt(client.call, export)
    edit(1, 2)  # The step without a result runs with the fix.
    with block() as client:
        assert "gate is closed" in interrupt(client.call, report).message
        assert "ctx.step(identity=" in interrupt(client.call, export).message
    edit(1, 2)  # The fixed step still matches.
    step_options["identity"] = "export"
    with block() as client:
        assert "gate is closed" in interrupt(client.call, report).message
        assert "gate is closed" in interrupt(client.call, export).message
    gate.set()
    edit(1, 0)  # The command has these arguments, but the result is that of the fix.
    with block() as client:
        assert client.call(export) == 10
        stopped = interrupt(client.call, report)
        assert "other arguments" in stopped.message
    edit(7, 8)
    with block() as client:
        eval(re.search(r"`(client.kill.*?)`", stopped.message)[1])  # noqa: S307
        assert client.call(report) == 150


@pytest.mark.slow
def test_without_an_edit_a_step_may_have_other_arguments(block, caplog):
    with block() as client:
        interrupt(client.call, export)
    gate.set()
    with block() as client:
        assert client.call(export) == 10
    assert "other arguments" in caplog.text


@pytest.mark.slow
def test_a_folder_without_notes_has_its_unfinished_calls_continued(block, monkeypatch):
    monkeypatch.delattr("__main__.Embedded")  # This block notes nothing, like one of 0.10.0.
    with block(codec=Scrambled()) as client:
        gate.set()
        client.call(job, "finished")
        gate.clear()
        interrupt(client.call, job, "a", {"y": 1, "x": 2}, headers={"tenant": "t"})
        interrupt(client.call, job, "keyed", idempotency_key="k")
    monkeypatch.setattr("__main__.Embedded", Embedded, raising=False)
    gate.set()
    with block(codec=Scrambled()) as client:
        assert client.call(job, "a", {"y": 1, "x": 2}, headers={"tenant": "t"}) == 2
        assert [client.call(job, "finished"), client.call(job, "keyed")] == [4, 5]


@pytest.mark.parametrize(
    "make",
    [
        lambda n: Path(f"{n}.csv"),
        lambda n: range(n, n + 6),
        lambda n: [*range(2_500), n, *range(2_500)],
        lambda n: bytes(5_000) + bytes([n]) + bytes(5_000),
        lambda n: ("a", (Path(str(n)),)),
        lambda n: list(HTTPStatus)[n],
        lambda n: timedelta(days=n),
        lambda n: {1: {Path(str(n)), "a"}, "client": object()},
        lambda n: 2**80 + n,
    ],
)
def test_all_plain_data_of_an_argument_is_compared(make):
    first, again, other = (encode_arguments(bool, (), {"value": make(n)}) for n in (1, 1, 7))
    assert first == again != other


@pytest.mark.slow
def test_an_edit_stops_a_step_whose_mark_stays_the_same(block, monkeypatch):
    def edit(n):
        inputs.update(path=Path(str(n)), captured=range(n), list=[*range(2_500), n, *range(2_500)], same=Path("a"))
        monkeypatch.setattr(sys, "argv", ["load.py", str(n)])

    edit(1)
    with block(codec=Scrambled()) as client:
        for name in inputs:
            interrupt(client.call, load, name)
    edit(7)
    gate.set()
    with block(codec=Scrambled()) as client:
        for name in ("path", "captured", "list"):
            assert "other arguments" in interrupt(client.call, load, name).message
        client.call(load, "same")


def time_out(client):
    gate.clear()
    with pytest.raises(CallTimeout) as timeout:
        client.call(hold, timeout=1)
    (unfinished,) = (each.id for each in client.invocations() if not has_ended(client, each.id))
    return timeout.value, unfinished


@pytest.mark.slow
def test_a_call_that_the_script_has_given_up_is_not_taken_for_the_next_run(block):
    def crash(client):
        error, invocation_id = time_out(client)
        gate.set()
        eventually(lambda: has_ended(client, invocation_id), "the work finishes")
        return error

    with block() as client:
        crash(client)
    with block() as client:
        assert client.call(hold) == 2
        client.cancel(time_out(client)[1])
        gate.set()
    with pytest.raises(CallTimeout), block() as client:  # noqa: PT012
        assert client.call(hold) == 4
        raise crash(client)
    with block() as client:
        assert client.call(hold) == 5, "a timeout that has ended the script is an interruption"


@pytest.mark.slow
async def test_wait_for_gives_a_call_up(block):
    async with block() as client:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.call(hold), 1)
        gate.set()
        (only,) = [each.id async for each in client.invocations()]
        while (await client.status(only)).status != "succeeded":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    async with block() as client:
        assert await client.call(hold) == 2


@pytest.mark.slow
def test_a_script_says_that_it_continues_or_doubles_earlier_work(block, caplog):
    with block() as client:
        called, sent = interrupt(client.call, job, "called"), interrupt(client.send(job, "sent").result)
    with block() as client:
        caplog.clear()
        interrupt(client.call, job, "called")
        (continued,) = (each for each in caplog.messages if "was interrupted at" in each)
        assert f'client.kill("{called.invocation_id}")' in continued
        client.send(job, "other")
        client.send(job, "sent", idempotency_key="k")
        assert "idempotency_key" not in caplog.text
        client.send(job, "sent")
        client.send(job, "sent")
        (doubled,) = (each for each in caplog.messages if "idempotency_key" in each)
        assert sent.invocation_id in doubled
    with block() as client, ThreadPoolExecutor(1) as requests:
        caplog.clear()
        assert requests.submit(interrupt, client.call, job, "called").result().invocation_id != called.invocation_id
        assert "idempotency_key" in caplog.text


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("run.py", True),
        ("/srv/shop/bin/run.py", True),
        ("/srv/shop/manage.py", True),
        ("/srv/venv/bin/gunicorn", False),
        ("/usr/bin/celery", False),
        ("/srv/venv/lib/python3.15/site-packages/uvicorn/__main__.py", False),
        ("/usr/lib/python3/dist-packages/pytest/__main__.py", False),
        (unittest.__file__, False),
        (None, False),
    ],
)
def test_a_script_is_recognized_by_its_main_file(monkeypatch, file, expected):
    monkeypatch.setattr("__main__.__file__", file, raising=False)
    assert is_script(Embedded)
    monkeypatch.delattr("__main__.Embedded")
    assert is_script(Embedded) == expected
