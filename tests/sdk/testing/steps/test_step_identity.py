"""A replay does not give a step the result of another step with the same name."""

import itertools
from dataclasses import dataclass
from functools import partial
from uuid import UUID

import pydantic
import pytest

from holdfast import Context
from holdfast.replaying import replay
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.recordings import app, recording
from tests.sdk.testing.scrambled_codec import Scrambled

paid = []


@dataclass
class Order:
    cents: int

    def pay(self) -> int:
        return pay(self)


class Invoice(pydantic.BaseModel):
    cents: int


def pay(amount, client=None) -> int:
    paid.append(cents := getattr(amount, "cents", amount))
    return cents


def pay_order(order, reference) -> int:
    return pay(order.node)


def in_closure(ctx, cents):
    def pay_it() -> int:
        return pay(cents)

    return ctx.run(pay_it)


FORMS = {
    "argument": lambda ctx, cents: ctx.run(pay, cents),
    "keyword": lambda ctx, cents: ctx.run(pay, amount=cents),
    "beside a client": lambda ctx, cents: ctx.run(pay, cents, object()),
    "with a reference": lambda ctx, cents: ctx.run(pay, cents, ctx.uuid()),
    "with a reference as text": lambda ctx, cents: ctx.run(pay, cents, {"key": f"charge-{ctx.uuid()}"}),
    "with an awakeable": lambda ctx, cents: ctx.run(pay, cents, f"/approve/{ctx.awakeable(str).id}"),
    "told apart by its own UUID": lambda ctx, cents: ctx.run(pay_order, UUID(int=cents, version=4), ctx.uuid().hex),
    "dataclass": lambda ctx, cents: ctx.run(pay, Order(cents)),
    "model": lambda ctx, cents: ctx.run(pay, Invoice(cents=cents)),
    "lambda": lambda ctx, cents: ctx.run(lambda: pay(cents)),
    "closure": in_closure,
    "partial": lambda ctx, cents: ctx.run(partial(pay, cents)),
    "method": lambda ctx, cents: ctx.run(Order(cents).pay),
    "identity": lambda ctx, cents: ctx.step(identity={"order": cents})(pay, cents),
}


def paying(amounts, form=FORMS["argument"]):
    async def code(ctx: Context) -> list[int]:
        receipts = [await form(ctx, cents) for cents in amounts]
        await ctx.sleep(60)
        return receipts

    return code


async def run_across(before, after, codec=None):
    paid.clear()
    async with Engine([app(before)], codec=codec) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await engine.deploy([app(after)], take_over=True)
        return await run.result()


@pytest.mark.parametrize("form", FORMS)
async def test_swapped_steps_are_a_mismatch(form):
    with pytest.raises(HandlerFailed, match="does not match the journal"):
        await run_across(paying([5, 500], FORMS[form]), paying([500, 5], FORMS[form]))
    assert paid == [5, 500]


@pytest.mark.parametrize("after", [[500, 5], [500, 7], [7, 5], [7, 5, 500]])
@pytest.mark.parametrize("codec", [None, Scrambled()])
async def test_a_step_that_has_moved_is_a_mismatch(after, codec):
    with pytest.raises(HandlerFailed, match="another call"):
        await run_across(paying([5, 500]), paying(after), codec)
    assert paid == [5, 500]


async def test_a_recorded_step_does_not_run_again_beyond_the_journal():
    def code(first, second):
        async def pays(ctx: Context) -> None:
            await ctx.run(pay, first)
            await ctx.sleep(60)
            await ctx.run(pay, second)

        return pays

    with pytest.raises(HandlerFailed, match="recorded for command 1"):
        await run_across(code(5, 500), code(500, 5))
    assert paid == [5]


@pytest.mark.parametrize(("before", "after"), [([5, 500], [6, 501]), ([5, 500], [500, 500]), ([5, 5], [7, 7])])
async def test_arguments_may_merely_differ(before, after):
    assert await run_across(paying(before), paying(after)) == before


async def test_arguments_may_differ_in_every_attempt():
    clock = itertools.count()
    code = paying([5, 5, 5], lambda ctx, cents: ctx.run(pay, cents, next(clock)))
    assert await run_across(code, code) == [5, 5, 5]


async def test_swapped_steps_with_a_counter_go_unnoticed():
    clock = itertools.count()

    def form(ctx, cents):
        return ctx.run(pay, cents, next(clock))

    assert await run_across(paying([5, 500], form), paying([500, 5], form)) == [5, 500]


async def test_an_identity_is_compared_instead_of_the_arguments():
    async def second(ctx: Context) -> list[int]:
        return [await ctx.step(identity=1)(pay, 500), await ctx.step(identity=2)(pay, 5), await ctx.sleep(60) or 0]

    assert await run_across(paying([5, 500]), second) == [5, 500, 0], "running invocations may gain one"
    with pytest.raises(HandlerFailed, match=r"identity: recorded .*5., now .*6"):
        await run_across(paying([5], FORMS["identity"]), paying([6], FORMS["identity"]))


async def test_long_identities_differ_by_their_ends():
    def form(ctx, cents):
        return ctx.step(identity="x" * 5000 + str(cents))(pay, cents)

    assert await run_across(paying([5], form), paying([5], form)) == [5]
    with pytest.raises(HandlerFailed, match="identity: recorded"):
        await run_across(paying([5], form), paying([6], form))


async def test_an_identity_must_be_plain_data():
    code = paying([5], lambda ctx, cents: ctx.step(identity=object())(pay, cents))
    with pytest.raises(HandlerFailed, match="must be plain data"):
        await run_across(code, code)
    assert paid == []


def test_an_offline_replay_finds_the_swap():
    recorded = recording(paying([5, 500]), ends=False)
    assert replay([app(paying([5, 500]))], recorded).end == "waits"
    assert replay([app(paying([500, 5]))], recorded).end == "differs"


def test_a_codec_hides_the_identity():
    code = paying([5], lambda ctx, cents: ctx.step(identity="card 4242")(pay, cents))
    assert b"card 4242" in recording(code).SerializeToString()
    hidden = recording(code, codec=Scrambled())
    assert b"card 4242" not in hidden.SerializeToString()
    assert replay([app(code)], hidden, codec=Scrambled()).end == "ended"
