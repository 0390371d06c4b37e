"""Code that is replaced in place can't give a refund another reference than its charge had."""

import copy
from dataclasses import dataclass
from random import Random

import pytest

from holdfast import Context
from holdfast._handler.journal.draws import CountingRandom
from holdfast._handler.journal.journal import Journal
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.testing.recordings import app
from tests.sdk.testing.steps.test_step_identity import run_across

ledger = []


def book(reference, *others) -> None:
    ledger.append(reference)


def refunding(draw, charge=lambda ctx, reference: ctx.run(book, reference)):
    async def code(ctx: Context) -> None:
        reference = str(draw(ctx))
        await charge(ctx, reference)
        await ctx.sleep(60)
        await ctx.step(name="refund")(book, reference)

    ledger.clear()
    return code


def uuid_number(position, of):
    return lambda ctx: [ctx.uuid() for _ in range(of)][position - 1]


SHIFTS = {
    "added": (uuid_number(1, of=1), uuid_number(2, of=2)),
    "removed": (uuid_number(2, of=2), uuid_number(1, of=1)),
    "swapped": (uuid_number(1, of=2), uuid_number(2, of=2)),
    "all removed": (uuid_number(1, of=1), lambda ctx: "o-1"),
    "renamed": (lambda ctx: ctx.uuid("charge"), lambda ctx: ctx.uuid("payment")),
    "float added": (lambda ctx: ctx.random.random(), lambda ctx: [ctx.random.random(), ctx.random.random()][1]),
    "more bytes": (lambda ctx: ctx.random.randbytes(4), lambda ctx: ctx.random.randbytes(5)),
}


@pytest.mark.parametrize("shift", SHIFTS)
async def test_a_shifted_value_is_a_mismatch(shift):
    with pytest.raises(HandlerFailed, match="added, removed or reordered"):
        await run_across(*map(refunding, SHIFTS[shift]))
    assert len(ledger) == 1


async def test_a_draw_may_be_added_behind_a_patch():
    def patched(ctx):
        if ctx.patched("trace id"):
            ctx.uuid()
        return ctx.uuid()

    await run_across(refunding(uuid_number(1, of=1)), refunding(patched))
    assert ledger[0] == ledger[1]


async def test_a_draw_may_be_added_before_named_references():
    await run_across(refunding(lambda ctx: ctx.uuid("fee")), refunding(lambda ctx: ctx.uuid() and ctx.uuid("fee")))
    assert ledger[0] == ledger[1]


@pytest.mark.parametrize(
    "charge",
    [
        lambda ctx, reference: ctx.step(identity="o-1")(book, reference),
        lambda ctx, reference: ctx.run(book, ctx.uuid("trace"), reference),
    ],
)
async def test_a_step_may_gain_an_identity_or_another_reference(charge):
    await run_across(refunding(uuid_number(1, of=1)), refunding(uuid_number(1, of=1), charge))
    assert ledger[0] == ledger[1]


async def test_a_step_that_recorded_only_the_checksum_replays(monkeypatch):
    async with Engine([app(refunding(uuid_number(1, of=1)))]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr(
                "holdfast._handler.features.references.random_values.draws_field",
                lambda *_: IssuedAt(draws=b"1234").SerializeToString(),
            )
            run = await engine.send_by_name("app", "code")
            await engine.advance(1)
        await run.result()
    assert ledger[0] == ledger[1]


async def test_steps_may_leave_references_in_their_arguments():
    @dataclass
    class Provider:
        latest: str = ""

    def charge(provider, reference) -> None:
        provider.latest = reference

    async def code(ctx: Context) -> str:
        provider = Provider()
        for _ in range(3):
            await ctx.run(charge, provider, str(ctx.uuid()))
        await ctx.sleep(60)
        return "done"

    async with Engine([app(code)], replay="never") as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await engine.deploy([app(code)], take_over=True)
        assert await run.result() == "done"


@pytest.mark.parametrize("drawn", ["uuid", "named", "random"])
async def test_unchanged_code_whose_step_draws_replays(drawn):
    async def code(ctx: Context) -> str:
        draw = {"uuid": ctx.uuid, "named": lambda: ctx.uuid("fee"), "random": ctx.random.random}[drawn]
        await ctx.run(book, await ctx.run(lambda: str(draw())), ctx.uuid())
        await ctx.sleep(60)
        return "done"

    async with Engine([app(code)], replay="never") as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await engine.deploy([app(code)], take_over=True)
        assert await run.result() == "done"


def test_counting_changes_no_value_and_copies_are_plain_generators():
    def values(generator):
        return generator.random(), generator.randrange(10**30), generator.sample(range(99), 9), generator.gauss()

    counting, plain = CountingRandom(7, Journal("inv_1")), Random(7)
    assert values(counting) == values(plain)
    assert values(copy.deepcopy(counting)) == values(plain)
