"""A key names one piece of work for 30 days, and a repeat never gets the result of other work."""

from __future__ import annotations

import os
from dataclasses import field, make_dataclass
from typing import Any

import pydantic
import pytest

from holdfast import (
    Context,
    Event,
    IngressError,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.operations.failed_work import DropFailures
from holdfast_proto.values.bodies import digest_of
from tests.sdk.testing.errors.test_kept_failures import Shop
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled
from tests.sdk.testing.step_tools import detail_of, unconsumed


class Bank:
    def __init__(self, **options: Any) -> None:
        self.paid: list[int] = []
        self.corrections: dict[int, int] = {}
        bank, office = Service("bank", **options), Service("office")
        orders = Workflow("orders", **{name: each for name, each in options.items() if "idempotency" not in name})
        self.services = [bank, office, orders]

        async def pay(ctx: Context, cents: int) -> str:
            await ctx.run(lambda: self.paid.append(cents), name="pay")
            if cents < 0:
                raise TerminalError(SECRET, code=402)
            return SECRET

        @orders.main
        async def place(ctx: WorkflowContext, cents: int) -> str:
            ctx.set("card", SECRET)
            ctx.set_attributes(card=SECRET)
            return await pay(ctx, cents)

        @office.handler
        async def settle(ctx: Context, how: str, amounts: list[int]) -> str:
            keyed, result = ctx.options(idempotency_key="k"), ""
            for asked in amounts:
                cents = await ctx.run(self.correct, asked, name=f"check {asked}")
                if how == "call":
                    result = await keyed.call(self.pay, cents)
                else:
                    sent = keyed.send(self.pay, cents)
            return result or await ctx.attach(await sent.invocation_id, str)

        @office.handler
        async def join(ctx: Context, cents: int) -> str:
            try:
                return await ctx.call(self.pay, cents, idempotency_key="k")
            except TerminalError:
                await ctx.run(self.correct, cents, name="check")
                result = await ctx.attach(self.pay, idempotency_key="k")
                await ctx.run(self.fail_once, name="finish")
                return f"joined {result}"

        self.pay, self.place, self.settle, self.join = bank.handler(pay), place, settle, join
        self.is_broken = False

    def fail_once(self) -> None:
        if self.is_broken:
            self.is_broken = False
            raise TerminalError("broken")

    def correct(self, cents: int) -> int:
        return self.corrections.get(cents, cents)


class Salted:
    def encode(self, data: bytes) -> bytes:
        return os.urandom(16) + data

    def decode(self, data: bytes) -> bytes:
        return data[16:]


async def code_of(request: Any) -> int:
    with pytest.raises((TerminalError, IngressError)) as error:
        await request
    return int(error.value.code)


def rows_with(engine: Engine, text: str) -> list[str]:
    """Return the tables of invocations and workflows that hold a text."""
    storage = engine._driver.node.storage
    tables = (t.INVOCATIONS, t.JOURNAL, t.OUTPUT, t.STATE, t.ATTRIBUTES)
    rows = ((each, group) for each in tables for group in {b"", *storage.scan_groups(each, b"")})
    return [each.name for each, group in rows if text in repr((group, list(storage.scan(each, group))))]


async def test_keys_last_30_days_and_journals_one() -> None:
    bank = Bank()
    async with Engine(bank.services) as engine:

        async def request_both() -> str:
            assert await engine.call(bank.pay, 1, idempotency_key="k") == SECRET
            order = await engine.send(bank.place["o"], 2)
            assert await order.result() == SECRET
            return str(order.id)

        order_id = await request_both()
        await engine.advance("29d")
        await request_both()
        assert bank.paid == [1, 2]
        assert not detail_of(engine, order_id).journal
        assert "state" in rows_with(engine, SECRET)
        await engine.advance("2d")
        await request_both()
        assert bank.paid == [1, 2, 1, 2]


async def test_a_workflow_answers_queries_for_30_days() -> None:
    signup = Workflow("signup")

    @signup.main
    async def run(ctx: WorkflowContext) -> None:
        ctx.set("stage", "done")

    @signup.handler
    async def stage(ctx: WorkflowSharedContext) -> str:
        return await ctx.get("stage", str, "unknown")

    async with Engine([signup]) as engine:
        await engine.call(run["ada"])
        await engine.advance("29d")
        assert await engine.call(stage["ada"]) == "done"


async def test_an_event_and_its_idempotency_key_last_30_days() -> None:
    paid, shop = Event("paid", int), Service("shop")

    @shop.handler
    async def ship(ctx: Context) -> int:
        await ctx.sleep("29d")
        return await ctx.wait_for(paid["o"], timeout="1m")

    async with Engine([shop]) as engine:
        shipping = await engine.send(ship)
        await engine.publish(paid["o"], 5, idempotency_key="k")
        assert await shipping.result() == 5
        assert (await engine.publish(paid["o"], 5, idempotency_key="k")).previously_accepted
        await engine.advance("2d")
        assert not (await engine.publish(paid["o"], 5, idempotency_key="k")).previously_accepted


@pytest.mark.parametrize(("retention", "days"), [("1m", 1), ("1d", 1), ("5d", 5), ("90d", 30)])
async def test_an_events_retention_bounds_its_idempotency_key(retention: str, days: int) -> None:
    paid = Event("paid", int, retention=retention)["o"]
    async with Engine([Bank().services[0]]) as engine:
        await engine.publish(paid, 5, idempotency_key="k")
        await engine.advance(f"{24 * days - 1}h")
        assert (await engine.publish(paid, 5, idempotency_key="k")).previously_accepted
        await engine.advance("2h")
        assert not (await engine.publish(paid, 5, idempotency_key="k")).previously_accepted


async def test_a_reset_knows_when_the_key_of_a_brief_event_expires() -> None:
    paid, shop = Event("paid", int, retention="5d"), Service("shop")

    def finish() -> None:
        raise TerminalError("broken")

    @shop.handler
    async def pay(ctx: Context) -> None:
        await ctx.run(lambda: None, name="begin")
        await ctx.publish(paid["o"], 5, idempotency_key="k")
        await ctx.run(finish)

    async with Engine([shop]) as engine:
        paying = await engine.send(pay)
        await engine.advance("4d")
        await paying.reset(from_step="begin")
        await engine.advance("2d")
        with pytest.raises(IngressError, match="has expired"):
            await paying.reset(from_step="begin")


@pytest.mark.parametrize(("journal", "days"), [(0, 1), ("1h", 1), ("1d", 1), ("7d", 7)])
async def test_a_shorter_journal_retention_leaves_only_the_key(journal: Any, days: int) -> None:
    bank = Bank(journal_retention=journal)
    async with Engine(bank.services) as engine:
        await engine.call(bank.pay, 1, idempotency_key="k")
        await engine.call(bank.place["o"], 2)
        assert await code_of(engine.call(bank.pay, -3, idempotency_key="failed")) == 402
        await engine.advance(f"{24 * days - 1}h")
        assert await engine.call(bank.pay, 1, idempotency_key="k") == SECRET
        assert "state" in rows_with(engine, SECRET)
        await engine.advance("2h")
        assert rows_with(engine, SECRET) == []
        assert await code_of(engine.call(bank.pay, 1, idempotency_key="k")) == 410
        assert await code_of(engine.call(bank.settle, "call", [1])) == 410
        assert await code_of(engine.call(bank.pay, 9, idempotency_key="k")) == 422
        assert await code_of(engine.call(bank.pay, -3, idempotency_key="failed")) == 402
        order = await engine.send(bank.place["o"], 2)
        assert await code_of(order.result()) == 410
        assert (await engine.invocation(order.id).status()).status == "succeeded"
        assert bank.paid == [1, 2, -3]
        await engine.advance("31d")
        assert not list(engine._driver.node.storage.scan(t.INVOCATIONS, b""))


async def test_a_key_retention_that_is_set_keeps_the_result() -> None:
    bank = Bank(journal_retention="1h", idempotency_retention="30d")
    async with Engine(bank.services) as engine:
        await engine.call(bank.pay, 1, idempotency_key="k")
        await engine.advance("29d")
        assert await engine.call(bank.pay, 1, idempotency_key="k") == SECRET


@pytest.mark.parametrize("how", ["call", "event"])
async def test_a_late_reset_finds_the_keys_that_its_run_has_used(how: str) -> None:
    shop = Shop()
    async with Engine(shop.services) as engine:
        await engine.send(shop.place["o"], how)
        await engine.advance("29d")
        shop.is_fixed = True
        await engine.reset(shop.place["o"], from_step="begin")
        await engine.attach(shop.place["o"])
        assert len(shop.charges) == (how == "call")


async def test_a_failed_workflow_can_be_reset_while_its_journal_outlasts_its_key() -> None:
    shop = Shop(journal_retention="40d")
    async with Engine(shop.services) as engine:
        await engine.send(shop.place["o"])
        await engine.advance("39d")
        shop.is_fixed = True
        await engine.reset(shop.place["o"])
        assert await engine.attach(shop.place["o"]) == ["", None, ["book"], 7]


async def test_a_full_disk_takes_the_journal_of_a_failure_but_not_its_key() -> None:
    bank = Bank()
    async with Engine(bank.services) as engine:
        failed = await engine.send(bank.pay, -1, idempotency_key="k")
        await engine.advance("2d")
        engine._driver.node.processors[0].submit(DropFailures(0))
        await engine.advance("1s")
        assert not detail_of(engine, failed.id).journal
        assert (await code_of(engine.call(bank.pay, -1, idempotency_key="k")), bank.paid) == (402, [-1])


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("how", ["call", "send"])
@pytest.mark.parametrize("is_coded", [False, True], ids=["plain", "coded"])
async def test_a_handler_gets_422_for_other_input(is_coded: bool, how: str, later: str) -> None:
    bank = Bank()
    async with Engine(bank.services, codec=Keyed() if is_coded else None) as engine:
        await engine.call(bank.settle, how, [500])
        await engine.advance(later)
        assert await code_of(engine.call(bank.settle, how, [9500])) == 422
        assert await engine.call(bank.settle, how, [500]) == SECRET
        assert await unconsumed(engine) == [("call", "k", 9500)] * (how == "send")
        assert bank.paid == [500]


@pytest.mark.parametrize("step", [None, "check"])
async def test_a_caller_that_got_422_can_attach(step: str | None) -> None:
    bank = Bank()
    async with Engine(bank.services) as engine:
        assert await engine.call(bank.join, 500) == SECRET
        assert await engine.call(bank.join, 9500) == f"joined {SECRET}"
        bank.is_broken = True
        joining = await engine.send(bank.join, 9500)
        assert await code_of(joining.result()) == 500
        await joining.reset(from_step=step, force=step is not None)
        assert (await joining.result(), bank.paid) == (f"joined {SECRET}", [500])


class Tagged(pydantic.BaseModel):
    tags: set[int]
    padding: str = ""


class Ranked(pydantic.BaseModel):
    tags: list[int]


def keyed_relay(kind: Any, values: list[Any]) -> tuple[Service, Any, Any]:
    """Return a service, its handler that takes a ``kind``, and one that calls that with one of ``values``."""
    shop = Service("shop")

    async def take(ctx, value):
        return "taken"

    @shop.handler
    async def relay(ctx: Context, index: int) -> str:
        return await ctx.call(taker, values[index], idempotency_key="k")

    take.__annotations__ = {"ctx": Context, "value": kind, "return": str}
    taker = shop.handler(take)
    return shop, taker, relay


class Transfer(pydantic.BaseModel):
    accounts: tuple[str, str]
    tags: set[int] = set()


class Notes(pydantic.BaseModel):
    texts: dict[str, str]


class Keyed:
    """Encodes equal data alike for as long as it has one key."""

    key = b"1"

    def encode(self, data: bytes) -> bytes:
        return self.key + data[::-1]

    def decode(self, data: bytes) -> bytes:
        return data[:0:-1]


LARGE = "x" * 1_100_000
REPEATS = {
    "set": (Tagged, Tagged(tags={0, 8}), Tagged(tags={8, 0}), Tagged(tags={80})),
    "large set": (Tagged, *(Tagged(tags=set(each), padding=LARGE[:70_000]) for each in ([0, 8], [8, 0], [0, 9]))),
    "large dict": (dict[str, str], {"a": LARGE, "b": "1"}, {"b": "1", "a": LARGE}, {"b": "2", "a": LARGE}),
    "tuple beside a set": (
        Transfer,
        Transfer(accounts=("ada", "bob"), tags={0, 8}),
        Transfer(accounts=("ada", "bob"), tags={8, 0}),
        Transfer(accounts=("bob", "ada"), tags={0, 8}),
    ),
    "large text and a set": (
        Tagged,
        *(Tagged(tags={1}, padding=LARGE[:70_000] + end) for end in ("ab", "ab", "ba")),
    ),
    "list in a large dict": (dict[str, list[str]], {"a": [LARGE, "1"]}, {"a": [LARGE, "1"]}, {"a": ["1", LARGE]}),
    "large model": (
        Notes,
        Notes(texts={"a": LARGE, "b": "1"}),
        Notes(texts={"b": "1", "a": LARGE}),
        Notes(texts={"1": "b", "a": LARGE}),
    ),
    "bare list": (list[int], [0, 8], [0, 8], [8, 0]),
    "list": (Ranked, Ranked(tags=[0, 8]), Ranked(tags=[0, 8]), Ranked(tags=[8, 0])),
}


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("begins", ["client", "handler"])
@pytest.mark.parametrize("codec", [None, Keyed(), Scrambled()], ids=["plain", "coded", "random"])
@pytest.mark.parametrize("name", REPEATS)
async def test_only_the_order_of_lists_counts(name: str, codec: Any, begins: str, later: str) -> None:
    kind, *values = REPEATS[name]
    shop, take, relay = keyed_relay(kind, values)
    async with Engine([shop], codec=codec) as engine:
        senders = {
            "client": lambda index: engine.call(take, values[index], idempotency_key="k"),
            "handler": lambda index: engine.call(relay, index),
        }
        await senders[begins](0)
        await engine.advance(later)
        for send in senders.values():
            assert await send(1) == "taken"
            assert await code_of(send(2)) == 422


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("body", [b'{"tags": [0, 8]}', b'{"padding": "", "tags": [0, 8.0]}'])
async def test_a_handler_matches_json_that_came_without_a_digest(body: bytes, later: str) -> None:
    shop, _, relay = keyed_relay(Tagged, [Tagged(tags={0, 8}), Tagged(tags={0, 9})])
    async with Engine([shop]) as engine:
        keyed = engine.options(idempotency_key="k", headers={"content-type": "application/json"})
        await keyed.call_by_name("shop", "take", body)
        await engine.advance(later)
        assert (await engine.call(relay, 0), await code_of(engine.call(relay, 1))) == ("taken", 422)


@pytest.mark.parametrize("codec", [None, Keyed(), Scrambled()], ids=["plain", "coded", "random"])
async def test_a_call_by_name_has_a_digest_too(codec: Any) -> None:
    kind, *values = REPEATS["tuple beside a set"]
    shop, _, _ = keyed_relay(kind, [])

    @shop.handler
    async def by_name(ctx: Context, index: int) -> str:
        return await ctx.options(idempotency_key="k").call_by_name("shop", "take", values[index], type=str)

    async with Engine([shop], codec=codec) as engine:
        assert await engine.call(by_name, 0) == await engine.call(by_name, 1) == "taken"
        assert await code_of(engine.call(by_name, 2)) == 422


def send_no_digests(patch: pytest.MonkeyPatch) -> None:
    """Make handlers call as those of 0.10.0 do."""
    patch.setattr("holdfast._handler.features.calls.Calls._digest", lambda *arguments: b"")


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("codec", [None, Keyed(), Scrambled()], ids=["plain", "coded", "random"])
@pytest.mark.parametrize("old", [0, 1], ids=["first", "second"])
@pytest.mark.parametrize("name", ["set", "large dict"])
async def test_a_handler_without_digests_causes_no_422(name: str, old: int, codec: Any, later: str) -> None:
    kind, *values = REPEATS[name]
    shop, _, relay = keyed_relay(kind, values)
    async with Engine([shop], codec=codec) as engine:
        for index in (0, 1):
            with pytest.MonkeyPatch.context() as patch:
                if index == old:
                    send_no_digests(patch)
                assert await engine.call(relay, index) == "taken"
            await engine.advance(later)


@pytest.mark.parametrize("name", ["set", "list"])
async def test_other_input_after_a_handler_without_digests_is_never_silent(name: str) -> None:
    kind, *values = REPEATS[name]
    shop, _, relay = keyed_relay(kind, values)
    async with Engine([shop]) as engine:
        with pytest.MonkeyPatch.context() as patch:
            send_no_digests(patch)
            await engine.call(relay, 0)
        if kind is Tagged:
            await engine.call(relay, 2)
            assert len(await unconsumed(engine)) == 1
        else:
            assert await code_of(engine.call(relay, 2)) == 422


@pytest.mark.parametrize("begins_with_digest", [False, True])
async def test_a_replay_ignores_the_digest(begins_with_digest: bool) -> None:
    bank, shop = Bank(), Service("shop")

    @shop.handler
    async def buy(ctx: Context) -> str:
        ctx.options(idempotency_key="sent").send(bank.pay, 1)
        result = await ctx.call(bank.pay, 2, idempotency_key="called")
        await ctx.sleep("1d")
        return result

    async with Engine([*bank.services, shop]) as engine:
        with pytest.MonkeyPatch.context() as patch:
            if not begins_with_digest:
                send_no_digests(patch)
            buying = await engine.send(buy)
            await engine.advance("1h")
        with pytest.MonkeyPatch.context() as patch:
            if begins_with_digest:
                send_no_digests(patch)
            await engine.deploy([*bank.services, shop])
            assert await buying.result() == SECRET


@pytest.mark.parametrize("later", ["1s", "3d"])
async def test_a_codecs_new_key_causes_no_422_in_a_handler(later: str) -> None:
    bank, codec = Bank(), Keyed()
    async with Engine(bank.services, codec=codec) as engine:
        await engine.call(bank.settle, "call", [500])
        await engine.advance(later)
        codec.key = b"2"
        assert await engine.call(bank.settle, "call", [500]) == SECRET


async def test_a_node_gets_no_digest_of_plain_text_under_a_codec() -> None:
    bank, digest = Bank(), digest_of(b"500")
    async with Engine(bank.services, codec=Keyed()) as engine:
        for how in ("call", "send"):
            await engine.call(bank.settle, how, [500])
        assert rows_with(engine, repr(digest)[2:-1]) == rows_with(engine, digest.hex()[:12]) == []


async def test_an_omitted_argument_is_other_input_under_a_codec() -> None:
    shop = Service("shop")

    @shop.handler
    async def take(ctx: Context, count: int = 1) -> int:
        return count

    @shop.handler
    async def relay(ctx: Context, counts: list[int]) -> int:
        return await ctx.options(idempotency_key="k").call(take, *counts)

    async with Engine([shop], codec=Keyed()) as engine:
        assert (await engine.call(relay, []), await code_of(engine.call(relay, [9]))) == (1, 422)


async def test_a_sender_that_corrects_its_input_gets_the_result() -> None:
    bank = Bank()
    async with Engine(bank.services) as engine:
        assert await engine.call(bank.settle, "send", [500, 9500, 500]) == SECRET


async def test_a_refused_call_is_compared_again_after_a_reset() -> None:
    bank = Bank()
    async with Engine(bank.services) as engine:
        settling = await engine.send(bank.settle, "call", [500, 9500])
        assert await code_of(settling.result()) == 422
        for step in (None, "check 9500"):
            await settling.reset(from_step=step)
            assert await code_of(settling.result()) == 422
        bank.corrections[9500] = 500
        await settling.reset(from_step="check 9500")
        assert await settling.result() == SECRET


@pytest.mark.parametrize("later", ["1s", "3d"])
async def test_a_codecs_random_bytes_cause_no_422(later: str) -> None:
    bank = Bank()
    async with Engine(bank.services, codec=Salted()) as engine:
        for _ in range(3):
            assert await engine.call(bank.settle, "call", [500]) == SECRET
            assert await engine.call(bank.pay, 500, idempotency_key="k") == SECRET
            await engine.advance(later)
        assert bank.paid == [500]


Wrapping = make_dataclass("Wrapping", [("paper", str, field(default="plain"))])


async def test_a_new_record_that_is_set_is_other_input() -> None:
    services, pay, _, line = release()
    async with Engine(services) as engine:
        await engine.call(pay, [line(5)], idempotency_key="k")
        services, pay, _, line = release(("wrapping", Wrapping, field(default_factory=Wrapping)))
        await engine.deploy(services)
        assert await code_of(engine.call(pay, [line(5, Wrapping("gold"))], idempotency_key="k")) == 422


def release(*more: tuple[Any, ...], has_note: bool = False) -> tuple[list[Service], Any, Any, Any]:
    """Return a program whose class has ``more`` fields: its services, its two handlers and the class."""
    Line = make_dataclass("Line", [("cents", int), *more])
    bank = Service("bank")

    async def pay(ctx, lines):
        return len(lines)

    async def pay_with_note(ctx, lines, note="none"):
        return len(lines)

    async def relay(ctx, lines):
        return await ctx.options(idempotency_key="k").call(payer, lines)

    chosen = pay_with_note if has_note else pay
    for each in (chosen, relay):
        each.__annotations__ = {"ctx": Context, "lines": list[Line], "return": int}
    if has_note:
        chosen.__annotations__["note"] = str
    payer = bank.handler(chosen, name="pay")
    return [bank], payer, bank.handler(relay), Line


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize(
    ("before", "after", "has_note"),
    [
        ([], [("currency", str, field(default="EUR"))], False),
        ([], [("tags", list[str], field(default_factory=list))], False),
        ([], [("wrapping", Wrapping, field(default_factory=Wrapping))], False),
        ([("rebate", int, field(default=0))], [], False),
        ([], [], True),
    ],
    ids=["new field", "new list", "new record", "lost field", "new parameter"],
)
async def test_a_release_causes_no_422(before: list[Any], after: list[Any], has_note: bool, later: str) -> None:
    services, pay, relay, line = release(*before)
    async with Engine(services) as engine:
        await engine.call(pay, [line(5, *[7] * len(before))], idempotency_key="k")
        await engine.advance(later)
        services, pay, relay, line = release(*after, has_note=has_note)
        await engine.deploy(services)
        assert await engine.call(pay, [line(5)], idempotency_key="k") == await engine.call(relay, [line(5)]) == 1
        for other in ([line(6)], [line(5), line(5)], []):
            assert await code_of(engine.call(pay, other, idempotency_key="k")) == 422
            assert await code_of(engine.call(relay, other)) == 422


async def test_a_new_field_counts_if_it_lacks_its_default() -> None:
    services, pay, _, line = release()
    async with Engine(services) as engine:
        await engine.call(pay, [line(5)], idempotency_key="k")
        await engine.publish(Event("billed", line)["o"], line(5), idempotency_key="k")
        await engine.advance("3d")
        services, pay, _, line = release(("currency", str, field(default="EUR")))
        await engine.deploy(services)
        billed = Event("billed", line)["o"]
        assert (await engine.publish(billed, line(5), idempotency_key="k")).previously_accepted
        assert await code_of(engine.publish(billed, line(5, "USD"), idempotency_key="k")) == 422
        assert await code_of(engine.call(pay, [line(5, "USD")], idempotency_key="k")) == 422


@pytest.mark.parametrize("later", ["1s", "3d"])
async def test_a_models_new_field_causes_no_422(later: str) -> None:
    model = pydantic.create_model("Line", cents=int)
    shop, _, relay = keyed_relay(model, [model(cents=5)])
    async with Engine([shop]) as engine:
        await engine.call(relay, 0)
        await engine.advance(later)
        model = pydantic.create_model("Line", cents=int, currency=(str, "EUR"))
        shop, take, relay = keyed_relay(model, [model(cents=5), model(cents=5, currency="USD")])
        await engine.deploy([shop])
        assert await engine.call(relay, 0) == await engine.call(take, model(cents=5), idempotency_key="k")
        assert await code_of(engine.call(relay, 1)) == 422


async def test_a_new_field_causes_no_422_under_a_codec() -> None:
    services, pay, relay, line = release()
    async with Engine(services, codec=Keyed()) as engine:
        await engine.call(relay, [line(5)])
        services, pay, relay, line = release(("currency", str, field(default="EUR")))
        await engine.deploy(services)
        assert await engine.call(pay, [line(5)], idempotency_key="k") == await engine.call(relay, [line(5)]) == 1


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize(
    ("before", "after", "matches"),
    [
        (("fee", int, 5), ("fee", float, 5.0), True),
        (("fee", int, 5), ("fee", int | None, 5), True),
        (("fees", list[int], [1, 2]), ("fees", tuple[int, ...], (1, 2)), True),
        (("fee", int, 5), ("fee", str, "5"), False),
        (("debit", int, 5), ("credit", int, 5), False),
    ],
    ids=["float", "optional", "tuple", "text", "renamed"],
)
async def test_a_changed_field_matches_if_it_keeps_its_json(before: Any, after: Any, matches: bool, later: str) -> None:
    services, _, relay, line = release(before[:2])
    async with Engine(services) as engine:
        await engine.call(relay, [line(5, before[2])])
        await engine.advance(later)
        services, _, relay, line = release(after[:2])
        await engine.deploy(services)
        again = engine.call(relay, [line(5, after[2])])
        assert await again == 1 if matches else await code_of(again) == 422
