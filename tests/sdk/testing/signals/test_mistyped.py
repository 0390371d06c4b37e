"""A signal, an answer or an event of the wrong type is refused or set aside, and the wait goes on."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

from holdfast import Context, Event, IngressError, Service, TerminalError
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.model.cluster.release import SDK_RULES_BY_FORMAT
from tests.sdk.testing.step_tools import unconsumed
from tests.sdk.testing.workflows.test_updates import Compressed

replays = pytest.mark.parametrize("replay", ["always", "never"])
handlers = pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])


class Shop:
    """Each handler sleeps for ``delay`` seconds, then waits for a value of the type ``kind``, and sleeps again."""

    def __init__(self, kind: Any = bool, is_async: bool = True) -> None:
        self.service = service = Service("shop")
        self.ids: list[str] = []

        def begin(ctx: Context, how: str) -> Any:
            if how == "event":
                return ctx.wait_for(Event("decided", kind)["k"], timeout="1d")
            if how == "signal":
                return ctx.signal("decision", kind)
            answer = ctx.awakeable(kind)
            self.ids.append(answer.id)
            return answer

        async def wait(ctx: Context, how: str, delay: int) -> str:
            future = begin(ctx, how)
            await ctx.sleep(delay)
            value = await future
            await ctx.sleep("1h")
            return repr(value)

        def wait_blocking(ctx: Context, how: str, delay: int) -> str:
            future = begin(ctx, how)
            ctx.sleep(delay).result()
            value = future.result()
            ctx.sleep("1h").result()
            return repr(value)

        self.wait = service.handler(name="wait")(wait if is_async else wait_blocking)

    async def start(self, engine: Engine, how: str, delay: int = 0) -> Any:
        self.engine, self.how = engine, how
        self.run = await engine.send(self.wait, how, delay)
        await engine.settle()
        return self.run

    async def send(self, value: Any, **options: Any) -> None:
        if self.how == "signal":
            await self.engine.signal(self.run.id, "decision", value, **options)
        elif self.how == "answer":
            await self.engine.resolve_awakeable(self.ids[0], value)
        else:
            await self.engine.publish(Event("decided", type(value))["k"], value)

    async def listed(self) -> list[Any]:
        found = await unconsumed(self.engine)
        assert {kind for kind, _, _ in found} <= {self.how}
        return [value for _, _, value in found]


@replays
@handlers
@pytest.mark.parametrize("how", ["signal", "answer"])
async def test_the_sender_gets_400_while_the_handler_waits(how: str, is_async: bool, replay: Any) -> None:
    shop = Shop(is_async=is_async)
    async with Engine([shop.service], replay=replay) as engine:
        run = await shop.start(engine, how)
        for value in ("true", b"yes"):
            await engine.advance(0 if value == "true" else "1h")
            with pytest.raises(IngressError, match="does not fit") as refused:
                await shop.send(value)
            assert refused.value.code == 400
        await shop.send(True)
        assert (await run.result(timeout=None), await shop.listed()) == ("True", [])


@replays
@handlers
@pytest.mark.parametrize("how", ["signal", "answer", "event"])
@pytest.mark.parametrize("pause", [0, 120], ids=["corrected early", "corrected later"])
async def test_any_other_message_is_set_aside_and_listed_once(
    how: str, pause: int, is_async: bool, replay: Any
) -> None:
    shop = Shop(is_async=is_async)
    async with Engine([shop.service], replay=replay) as engine:
        run = await shop.start(engine, how, delay=60)
        for value in ("true", 1):
            await shop.send(value)
        await engine.advance(pause)
        await engine.crash("app")
        await shop.send(True)
        assert (await run.result(timeout=None), await shop.listed()) == ("True", ["true", 1])


@pytest.mark.parametrize("how", ["signal", "answer", "event"])
async def test_a_release_that_could_read_the_message_leaves_it_aside(how: str) -> None:
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, how, delay=60)
        await shop.send("true")
        await engine.advance(120)
        await engine.deploy([Shop(str).service], take_over=True)
        await shop.send("new")
        assert (await run.result(timeout=None), await shop.listed()) == ("'new'", ["true"])


@handlers
@pytest.mark.parametrize("how", ["signal", "answer", "event"])
async def test_a_release_that_cannot_read_a_used_message_stops_the_run(how: str, is_async: bool) -> None:
    shop = Shop(is_async=is_async)
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, how)
        await shop.send(True)
        await engine.settle()
        await engine.deploy([Shop(str, is_async).service], take_over=True)
        with pytest.raises(HandlerFailed, match="set aside mistyped message"):
            await run.result(timeout=None)
        assert await shop.listed() == []


@replays
async def test_an_event_that_is_set_aside_does_not_extend_the_timeout(replay: Any) -> None:
    shop = Shop()
    async with Engine([shop.service], replay=replay) as engine:
        run = await shop.start(engine, "event")
        for _ in range(2):
            await engine.advance("11h")
            await shop.send("true")
        await engine.advance("121m")
        assert (await run.status()).status == "failed"
        with pytest.raises(TerminalError, match="decided"):
            await run.result()


async def test_a_second_answer_changes_nothing_if_the_first_fits() -> None:
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "answer", delay=60)
        for value in (True, False, True, False):
            await shop.send(value)
        assert (await run.result(timeout=None), await shop.listed()) == ("True", [False])


async def test_a_rejection_after_a_mistyped_answer_raises() -> None:
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "answer", delay=60)
        await shop.send("true")
        await engine.reject_awakeable(shop.ids[0], "no")
        with pytest.raises(TerminalError, match="no"):
            await run.result(timeout=None)
        assert await shop.listed() == ["true"]


@pytest.mark.parametrize("how", ["signal", "answer", "event"])
@pytest.mark.parametrize("from_step", ["", "2"])
async def test_a_wait_stays_open_through_a_reset(how: str, from_step: str) -> None:
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, how, delay=60)
        await shop.send("true")
        await engine.advance(120)
        await engine.kill(run.id)
        await engine.reset(run.id, from_step=from_step or None, force=True)
        await engine.advance(120)
        await shop.send(True)
        assert (await run.result(timeout=None), await shop.listed()) == ("True", ["true"])


@replays
async def test_a_checkpoint_does_not_deliver_it_again(replay: Any) -> None:
    service = Service("service")

    @service.handler
    async def collect(ctx: Context, first: bool | None) -> str:
        if first is None:
            await ctx.sleep("1m")
            await ctx.checkpoint(await ctx.signal("item", bool))
        return await ctx.signal("item", str)

    async with Engine([service], replay=replay) as engine:
        run = await engine.send(collect, None)
        for value in ("true", True, "second"):
            await engine.signal(run.id, "item", value)
        assert await run.result(timeout=None) == "second"
        assert await unconsumed(engine) == [("signal", "item", "true")]


@replays
async def test_a_signal_is_not_judged_by_the_type_of_another_wait(replay: Any) -> None:
    service = Service("service")

    @service.handler
    async def collect(ctx: Context) -> list[Any]:
        first, second = await ctx.signal("item", int), await ctx.signal("item", str)
        third, fourth = ctx.signal("item", bool), ctx.signal("item", str)
        return [
            first,
            second,
            await fourth,
            await third,
            *await asyncio.gather(*(ctx.signal("item", each) for each in (int, str))),
        ]

    async with Engine([service], replay=replay) as engine:
        run = await engine.send(collect)
        for value in (1, 1, "a", True, "b", 2, "c"):
            await engine.settle()
            await engine.signal(run.id, "item", value, idempotency_key=repr(value))
        assert await run.result() == [1, "a", "b", True, 2, "c"]


class Form(BaseModel):
    count: int


@dataclass
class Amount:
    cents: int

    def __post_init__(self) -> None:
        if self.cents < 0:
            raise ValueError(f"{self.cents} is negative")


async def test_the_node_admits_what_pydantic_converts() -> None:
    shop = Shop(Form)
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        with pytest.raises(IngressError, match="count"):
            await shop.send({})
        await shop.send({"count": "5"})
        assert await run.result(timeout=None) == "Form(count=5)"


@pytest.mark.parametrize("codec", [None, Compressed()], ids=["plain", "codec"])
async def test_what_only_the_handler_can_judge_is_set_aside(codec: Any) -> None:
    shop = Shop(Amount)
    async with Engine([shop.service], codec=codec) as engine:
        run = await shop.start(engine, "answer")
        await shop.send({"cents": -4711})
        await engine.settle()
        await shop.send({"cents": 1})
        assert await run.result(timeout=None) == "Amount(cents=1)"
        [listed] = [each async for each in engine.invocations(status="failed")]
        assert ("-4711 is negative" in str(listed.error)) == (codec is None)


async def test_the_type_of_replaced_code_refuses_nothing() -> None:
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        await engine.advance("1h")
        await engine.deploy([Shop(bool | str).service], take_over=True)
        await shop.send("later")
        assert await run.result(timeout=None) == "'later'"


@pytest.mark.parametrize("how", ["signal", "answer", "event"])
async def test_under_earlier_rules_it_raises(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SDK_RULES_BY_FORMAT, 8, 5)
    shop = Shop()
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, how)
        await shop.send("true")
        with pytest.raises(TerminalError, match="does not fit") as raised:
            await run.result(timeout=None)
        assert raised.value.code == 400
