"""A promise's value of the wrong type is refused or set aside, and one from another release waits for its code."""

from dataclasses import dataclass
from typing import Any

import pytest

from holdfast import TerminalError, Workflow, WorkflowContext, WorkflowSharedContext
from holdfast.testing import Engine
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.signals.test_mistyped import handlers, replays
from tests.sdk.testing.step_tools import unconsumed
from tests.sdk.testing.versions.test_ways_of_sending import CHANGES


class Orders:
    """The run sleeps, reads a promise of the type ``kind``, and sleeps again. `pay` resolves it with a given value."""

    def __init__(self, kind: Any, *values: Any, is_async: bool = True, sent_as: Any = None) -> None:
        self.workflow = workflow = Workflow("orders")

        async def run(ctx: WorkflowContext, delay: int, peeks: bool = False) -> str:
            await ctx.sleep(delay)
            first = await ctx.promise("paid", kind).peek() if peeks else None
            value = await ctx.promise("paid", kind)
            await ctx.sleep("1h")
            return repr((first, value) if peeks else value)

        def run_blocking(ctx: WorkflowContext, delay: int, peeks: bool = False) -> str:
            ctx.sleep(delay).result()
            first = ctx.promise("paid", kind).peek().result() if peeks else None
            value = ctx.promise("paid", kind).wait().result()
            ctx.sleep("1h").result()
            return repr((first, value) if peeks else value)

        @workflow.handler
        async def pay(ctx: WorkflowSharedContext, number: int, fails: bool = False) -> None:
            await ctx.promise("paid", sent_as or type(values[number])).resolve(values[number])
            if fails:
                raise TerminalError("the receipt was not sent")

        @workflow.handler
        async def watch(ctx: WorkflowSharedContext) -> str:
            return repr(await ctx.promise("paid", kind))

        self.run = workflow.main(name="run")(run if is_async else run_blocking)["k"]
        self.pay, self.watch = pay["k"], watch["k"]


@replays
@handlers
async def test_the_sender_gets_400_while_the_run_waits(is_async, replay):
    orders = Orders(bool, "true", True, is_async=is_async)
    async with Engine([orders.workflow], replay=replay) as engine:
        run = await engine.send(orders.run, 0)
        await engine.settle()
        with pytest.raises(TerminalError, match="promise 'paid' does not fit") as refused:
            await engine.call(orders.pay, 0)
        await engine.call(orders.pay, 1)
        assert (refused.value.code, await run.result(), await unconsumed(engine)) == (400, "True", [])


@replays
@handlers
@pytest.mark.parametrize("peeks", [False, True])
async def test_an_early_value_is_set_aside_and_the_promise_is_open_again(peeks, is_async, replay):
    orders = Orders(bool, "true", True, is_async=is_async)
    async with Engine([orders.workflow], replay=replay) as engine:
        await engine.call(orders.pay, 0)
        run = await engine.send(orders.run, 60, peeks)
        await engine.advance("2m")
        await engine.call(orders.pay, 1)
        assert await run.result() == ("(None, True)" if peeks else "True")
        assert await unconsumed(engine) == [("promise", "paid", "true")]
        with pytest.raises(TerminalError, match="already completed"):
            await engine.call(orders.pay, 1)


async def test_a_value_that_a_codec_hides_is_set_aside():
    orders = Orders(bool, "true", True)
    async with Engine([orders.workflow], codec=Scrambled()) as engine:
        run = await engine.send(orders.run, 0)
        for number in (0, 1):
            await engine.settle()
            await engine.call(orders.pay, number)
        assert await run.result() == "True"


async def test_a_second_wait_that_sets_the_value_aside_leaves_the_correction():
    workflow = Workflow("orders")

    @workflow.main
    async def run(ctx: WorkflowContext) -> list[bool]:
        await ctx.promise("paid", str).resolve("true")
        waits = [ctx.promise("paid", bool).wait() for _ in range(2)]
        await ctx.sleep(1)
        await ctx.promise("paid", bool).resolve(True)
        return [await each for each in waits]

    async with Engine([workflow]) as engine:
        assert await engine.call(run["k"]) == [True, True]


async def test_only_the_run_opens_a_promise_again():
    orders = Orders(bool, "true", True)
    async with Engine([orders.workflow]) as engine:
        await engine.send(orders.run, 3600)
        await engine.call(orders.pay, 0)
        watching = await engine.send(orders.watch)
        await engine.settle()
        assert "InvalidValue" in (await engine.status(watching.id)).last_failure
        assert await unconsumed(engine) == []


async def test_a_reset_of_the_mistaken_sender_leaves_the_correction():
    orders = Orders(bool, "true", True)
    async with Engine([orders.workflow]) as engine:
        await engine.send(orders.run, 60)
        mistaken = await engine.send(orders.pay, 0, True)
        await engine.advance("2m")
        await engine.call(orders.pay, 1)
        await engine.reset(mistaken.id, from_step=1, force=True)
        with pytest.raises(TerminalError, match="already completed"):
            await mistaken.result()


@handlers
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize(("delay", "peeks"), [(0, False), (60, False), (60, True)], ids=["waiting", "early", "peek"])
@pytest.mark.sampled(3)
async def test_a_value_is_read_without_loss_or_waits_for_code_that_fits(delay, peeks, change, is_async):
    orders, value = Orders(change.reader, change.value, is_async=is_async), change.value
    async with Engine([orders.workflow]) as engine:
        run, watching = await engine.send(orders.run, delay, peeks), await engine.send(orders.watch)
        await engine.settle()
        await engine.call(orders.pay, 0)
        await engine.advance("2h")
        if change.waits:
            for each in (run, watching):
                assert "ForeignValue" in (await engine.status(each.id)).last_failure
            await engine.deploy([Orders(type(value), is_async=is_async).workflow], take_over=True)
        read = value if change.waits else change.reader(500)
        assert (await run.result(), await watching.result()) == (repr((read, read) if peeks else read), repr(read))


async def test_a_list_of_records_from_another_release_waits():
    change = CHANGES["renamed field"]
    orders = Orders(list[change.reader], [change.value], sent_as=list[type(change.value)])
    async with Engine([orders.workflow]) as engine:
        run = await engine.send(orders.run, 0)
        await engine.call(orders.pay, 0)
        await engine.advance("2h")
        assert "`rebate`" in (await engine.status(run.id)).last_failure


async def test_a_serde_need_not_be_hashable():
    @dataclass
    class Text:
        content_type: str = "text/plain"

        def serialize(self, value: str) -> bytes:
            return value.encode()

        def deserialize(self, data: bytes) -> str:
            return data.decode()

    orders = Orders(Text(), "yes", sent_as=Text())
    async with Engine([orders.workflow]) as engine:
        run = await engine.send(orders.run, 0)
        await engine.settle()
        await engine.call(orders.pay, 0)
        assert await run.result() == "'yes'"
