"""Clients inspect, list and control invocations."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, timedelta
from random import Random
from typing import Any

import pytest

from holdfast import (
    CallTimeout,
    Client,
    Context,
    IngressError,
    InvocationFilters,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    Unavailable,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast._client import management
from holdfast.testing import Engine
from holdfast.testing._driver import EngineConnection
from holdfast_cluster.cli.common.selection import _OPTIONS
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.notation.invocation_filter import PARAMETERS

START = datetime(2030, 1, 1, tzinfo=UTC)
UNKNOWN = encode_invocation_id(bytes(24))

shop, cart, order = Service("shop"), VirtualObject("cart"), Workflow("order")
effects: list[str] = []


@shop.handler
async def sell(ctx: Context, customer: str) -> str:
    ctx.set_attributes(customer=customer, cents=12.0)
    if customer == "nobody":
        raise TerminalError("no such customer", code=422, field="customer")
    return customer


@shop.handler
async def wait(ctx: Context) -> str:
    return await ctx.signal("go", str)


@shop.handler
async def postpone(ctx: Context, seconds: float) -> None:
    ctx.send(wait, delay=seconds)


@cart.handler
async def hold(ctx: ObjectContext) -> None:
    await ctx.signal("go", str)


@order.main(deadline="30d")
async def run(ctx: WorkflowContext) -> None:
    async with saga(ctx) as steps:
        steps.undo(effects.append, "refund")
        await ctx.sleep("1h")
        await ctx.run(effects.append, "ship")


delivery = Workflow("delivery")


def charge(key: str) -> None:
    effects.append(f"charge {key}")


def ship(key: str) -> None:
    if "fixed" not in effects:
        raise TerminalError("no courier")
    effects.append(f"ship {key}")


@delivery.main
async def deliver(ctx: WorkflowContext) -> None:
    await ctx.run(charge, ctx.key)
    await ctx.run(ship, ctx.key)


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    effects.clear()
    async with Engine([shop, cart, order, delivery], start=START) as engine:
        yield engine


async def ids(engine: Client, **filters: Any) -> list[str]:
    return [info.id async for info in engine.invocations(**filters)]


async def refusal(work: Any) -> int:
    with pytest.raises(IngressError) as refused:
        await work
    return refused.value.code


class Intercepted(EngineConnection):
    """Passes each response of the admin service through ``change``."""

    def __init__(self, engine: Engine, change: Any) -> None:
        super().__init__(engine._driver)
        self._change = change

    async def administer(self, method: str, request: Any, *, safe_to_repeat: bool) -> Any:
        response = await super().administer(method, request, safe_to_repeat=safe_to_repeat)
        await self._change(response)
        return response


# ---------------------------------------------------------------- status


async def test_the_status_follows_a_workflow_run(engine: Engine) -> None:
    assert await refusal(engine.status(run["7"])) == 404
    handle = await engine.send(run["7"], delay="1m")
    info = await handle.status()
    assert (info.status, info.created_at, info.scheduled_for) == ("scheduled", START, START + timedelta(minutes=1))
    assert (info.id, info.service, info.handler, info.key, info.scope) == (handle.id, "order", "run", "7", None)

    await engine.advance("2m")
    info = await engine.status(run["7"])
    assert info == await engine.status(handle.id)
    assert (info.status, info.completed, info.completed_at) == ("suspended", False, None)
    assert info.deadline_at == START + timedelta(days=30, minutes=1)
    assert "sleep" in info.waiting_for[0]

    await handle.result()
    info = await handle.status()
    assert (info.status, info.completed, info.error, info.completed_at) == ("succeeded", True, None, engine.now)


async def test_a_call_is_found_by_its_idempotency_key(engine: Engine) -> None:
    failed = await engine.send(sell, "nobody", idempotency_key="k")
    held = await engine.send(hold["ada"], idempotency_key="k")
    await engine.settle()
    assert (await engine.status(hold["ada"], idempotency_key="k")).id == held.id
    info = await engine.status(sell, idempotency_key="k")
    assert (info.id, info.status, info.key, info.idempotency_key) == (failed.id, "failed", None, "k")
    assert info.error is not None
    assert (info.error.code, info.error.metadata) == (422, {"field": "customer"})
    assert info.attributes == {"customer": "nobody", "cents": "12"}
    with pytest.raises(IngressError, match="idempotency key 'other'"):
        await engine.status(sell, idempotency_key="other")


async def test_a_start_beyond_the_calendar_does_not_break_a_listing(engine: Engine) -> None:
    await engine.call(postpone, 9e11)
    [info] = (await engine.invocations_page(status="scheduled")).invocations
    assert info.scheduled_for is not None
    assert info.scheduled_for.year == 9999


# ---------------------------------------------------------------- control


@pytest.mark.parametrize(("verb", "expected"), [("cancel", ["refund"]), ("kill", [])])
@pytest.mark.parametrize("by_handle", [True, False])
async def test_cancel_undoes_and_kill_does_not(engine: Engine, verb: str, expected: list[str], by_handle: bool) -> None:
    handle = await engine.send(run["7"])
    await engine.settle()
    await (getattr(handle, verb)() if by_handle else getattr(engine, verb)(run["7"]))
    await engine.advance("2h")
    assert ((await handle.status()).status, effects) == ("failed", expected)


async def test_a_paused_invocation_stays_paused_until_it_is_resumed(engine: Engine) -> None:
    handle = await engine.send(run["7"])
    await engine.settle()
    await engine.pause(run["7"])
    await handle.pause()
    await engine.crash("node")
    await engine.advance("2h")
    assert ((await handle.status()).status, effects) == ("paused", [])
    await handle.resume()
    await handle.result()
    assert effects == ["ship"]


async def test_resume_moves_an_invocation_only_on_request() -> None:
    def version(works: bool) -> Service:
        bank = Service("bank")

        def transfer() -> str:
            if not works:
                raise ConnectionError("wrong host")
            return "sent"

        @bank.handler(retry=RetryPolicy(max_attempts=2))
        async def pay(ctx: Context) -> str:
            return await ctx.run(transfer)

        return bank

    async with Engine([version(works=False)]) as engine:
        handle = await engine.send_by_name("bank", "pay")
        await engine.advance("1m")
        await engine.deploy([version(works=True)])
        await engine.resume(handle.id)
        await engine.advance("1m")
        info = await handle.status()
        assert (info.status, "wrong host" in str(info.last_failure)) == ("paused", True)

        assert await refusal(handle.resume(on="dp_none")) == 409
        with pytest.raises(ValueError, match="latest"):
            await handle.resume(on="")
        await engine.resume(handle.id, on="latest")
        assert await handle.result() == "sent"
        assert await ids(engine, deployment=info.deployment) == []


@pytest.mark.parametrize("verb", ["kill", "pause", "resume"])
async def test_an_action_that_does_not_apply_is_refused(engine: Engine, verb: str) -> None:
    ended = await engine.send(sell, "ada")
    await ended.result()
    action = getattr(engine, verb)
    assert [await refusal(action(each)) for each in (ended.id, UNKNOWN, run["none"], "", "7")] == [
        409,
        404,
        404,
        400,
        400,
    ]
    for wrong in (None, run, sell):
        with pytest.raises(TypeError):
            await action(wrong)


async def test_a_reset_keeps_the_steps_before_the_chosen_one(engine: Engine) -> None:
    handle = await engine.send(deliver["7"])
    await engine.settle()
    planned = await handle.reset(dry_run=True)
    assert (planned.kept, planned.repeated_steps, planned.earlier_run_id) == (("charge",), ("ship",), None)
    assert (await engine.reset(deliver["7"], from_step=1, dry_run=True, force=True)).kept == ()
    assert await refusal(handle.reset(from_step="shpi")) == 400

    first = await engine.reset(deliver["7"], idempotency_key="incident")
    await engine.settle()
    effects.append("fixed")
    assert (await handle.reset(idempotency_key="incident")).earlier_run_id == first.earlier_run_id
    assert (await handle.status()).status == "failed"

    second = await engine.reset(handle.id, from_step="ship")
    await handle.result()
    assert effects == ["charge 7", "fixed", "ship 7"]
    assert (await handle.status()).earlier_runs == (first.earlier_run_id, second.earlier_run_id)
    assert await refusal(handle.reset()) == 409


async def test_a_reset_with_an_invalid_option_is_refused(engine: Engine) -> None:
    handle = await engine.send(deliver["7"])
    await engine.settle()
    wrong: list[dict[str, Any]] = [{"from_step": ""}, {"from_step": True}, {"from_step": ship}, {"force": "no"}]
    for options in (*wrong, {"dry_run": None}, {"on": None}, {"idempotency_key": ""}):
        with pytest.raises((TypeError, ValueError), match=next(iter(options))):
            await handle.reset(**options)
    with pytest.raises(TypeError, match="workflow run"):
        await engine.reset(sell, idempotency_key="k")
    assert (await handle.status()).earlier_runs == ()


async def test_a_loop_that_resets_failures_does_not_meet_their_earlier_runs(engine: Engine) -> None:
    sent = {(await engine.send(deliver[key])).id for key in "abc"}
    await engine.settle()
    effects.append("fixed")
    copies = {(await engine.reset(info.id)).earlier_run_id async for info in engine.invocations(status="failed")}
    await engine.settle()
    assert (set(await ids(engine)), await ids(engine, status="failed")) == (sent, [])
    assert set(await ids(engine, id=copies)) == set(await ids(engine, where="earlier_run_of IS NOT NULL")) == copies


async def test_a_request_has_a_deadline_even_without_a_timeout(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    silent = Intercepted(engine, lambda _: asyncio.Event().wait())
    with pytest.raises(CallTimeout):
        await Client(timeout=0.01, connection=silent).invocations_page()
    monkeypatch.setattr(management, "REQUEST_SECONDS_MAX", 0.01)
    with pytest.raises(CallTimeout):
        await Client(timeout=None, connection=silent).invocations_page()


# ---------------------------------------------------------------- listing


def test_the_clients_have_every_filter() -> None:
    own = {name.removesuffix("s") if name == "attributes" else name for name in InvocationFilters.__annotations__}
    assert own == set(PARAMETERS) >= set(_OPTIONS)


async def test_each_filter_selects_its_invocations_newest_first(engine: Engine) -> None:
    sent: list[str] = []
    for target, *arguments in (
        (sell, "o'hara"),
        (sell, "nobody"),
        (hold["a"],),
        (hold["a"],),
        (hold["b"],),
        (run["a"],),
    ):
        sent.append((await engine.send(target, *arguments)).id)
        await engine.advance("1m")
    for filters, expected in [
        ({}, "543210"),
        ({"service": cart}, "432"),
        ({"service": "shop", "handler": "wait"}, ""),
        ({"handler": hold}, "432"),
        ({"handler": hold["a"]}, "32"),
        ({"key": "a"}, "532"),
        ({"key": "a", "scope": "acme"}, ""),
        ({"status": "failed"}, "1"),
        ({"status": "completed"}, "10"),
        ({"status": (each for each in ["succeeded", "Pending"])}, "30"),
        ({"attributes": {"customer": "o'hara", "cents": 12.0}}, "0"),
        ({"id": sent[2]}, "2"),
        ({"id": {sent[0], sent[4], UNKNOWN}}, "40"),
        ({"since": "150s"}, "54"),
        ({"since": START + timedelta(seconds=30), "until": timedelta(seconds=210)}, "21"),
        ({"search": "no such"}, "1"),
        ({"deployment": "dp_1", "service": "order"}, "5"),
        ({"where": "target_service_key = 'b' OR completion_result = 'failure'", "service": "cart"}, "4"),
    ]:
        assert await ids(engine, **filters) == [sent[int(number)] for number in expected], filters


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        ({"state": "paused"}, TypeError),
        ({"key": None}, TypeError),
        ({"since": None}, TypeError),
        ({"key": 7}, TypeError),
        ({"service": ["shop", "cart"]}, TypeError),
        ({"service": sell}, TypeError),
        ({"handler": print}, TypeError),
        ({"status": [1]}, TypeError),
        ({"attributes": "customer=ada"}, TypeError),
        ({"attributes": {"customer": None}}, TypeError),
        ({"since": date(2030, 1, 1)}, TypeError),
        ({"key": ""}, ValueError),
        ({"status": []}, ValueError),
        ({"status": "stuck"}, ValueError),
        ({"id": []}, ValueError),
        ({"id": "7"}, ValueError),
        ({"id": [UNKNOWN] * 1_001}, ValueError),
        ({"attributes": {}}, ValueError),
        ({"attributes": {"customer": ""}}, ValueError),
        ({"handler": hold["a"], "key": "b"}, ValueError),
        ({"handler": sell, "service": cart}, ValueError),
        ({"since": "1h", "until": "2h"}, ValueError),
        ({"since": START.replace(tzinfo=None)}, ValueError),
        ({"since": time.time()}, ValueError),
        ({"since": "2030-01-01"}, ValueError),
        ({"until": False}, ValueError),
        ({"where": "false) OR (true"}, ValueError),
    ],
)
def test_an_invalid_filter_is_refused_before_any_request(filters: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        Client("127.0.0.1:1").invocations(**filters)


async def test_a_filter_that_cannot_match_is_refused(engine: Engine) -> None:
    for filters in (
        {"service": "shpo"},
        {"handler": "x"},
        {"service": shop, "handler": "hold"},
        {"deployment": "dp_9"},
    ):
        assert await refusal(ids(engine, **filters)) == 404, filters
    for filters in ({"service": shop, "key": "a"}, {"where": "colour = 'red'"}):
        assert await refusal(ids(engine, **filters)) == 400, filters
    for paging in ({"size": 0}, {"size": 1_001}, {"token": "1-1-inv_' OR true"}):
        with pytest.raises(ValueError, match=next(iter(paging))):
            await engine.invocations_page(**paging)


@pytest.mark.parametrize("seed", range(2))
async def test_paging_neither_skips_nor_repeats_while_invocations_come_and_go(engine: Engine, seed: int) -> None:
    rng, waiting = Random(seed), []
    for number in range(30):  # Many have the same creation time, and hashed ids have no order in time.
        waiting.append((await engine.send(wait, idempotency_key=f"{seed}-{number}")).id)
        await (engine.advance(0.001) if rng.random() < 0.2 else engine.settle())
    seen: list[str] = []
    token = None
    while token is not None or not seen:
        page = await engine.invocations_page(size=4, token=token, status="suspended", since="1m")
        seen, token = seen + [info.id for info in page.invocations], page.next_token
        await engine.kill(waiting.pop(rng.randrange(len(waiting))))
        await engine.advance("1h")  # The age still refers to the first page.
        await engine.send(wait)
    assert len(seen) == len(set(seen))
    assert set(waiting) <= set(seen)


async def test_an_invocation_that_changes_between_the_two_requests_is_left_out(engine: Engine) -> None:
    ending, staying = await engine.send(wait), await engine.send(wait)
    await engine.settle()

    async def end_one(response: object) -> None:
        if isinstance(response, pb.QueryResponse):
            await ending.kill()

    assert await ids(Client(connection=Intercepted(engine, end_one)), status="suspended") == [staying.id]


async def test_a_listing_without_a_partition_fails(engine: Engine) -> None:
    async def lose_one(response: pb.QueryResponse) -> None:
        response.missing.add(partition=2, reason="it has no leader")

    with pytest.raises(Unavailable, match="partition 2"):
        await ids(Client(connection=Intercepted(engine, lose_one)))
