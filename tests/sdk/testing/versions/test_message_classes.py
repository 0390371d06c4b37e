"""A message is never read as a class that its sender has not meant: it waits, is set aside, or gets 400."""

from dataclasses import dataclass, field, make_dataclass
from typing import Any, Literal, TypedDict

import pytest
from pydantic import BaseModel, ConfigDict, Field, create_model, model_validator
from typing_extensions import TypeAliasType

from holdfast import Context, Event, IngressError, Service, Workflow, WorkflowContext
from holdfast._calls.declaration import declaration_of_message
from holdfast.testing import Engine
from holdfast_proto.values.declarations import DECLARATION_CHARACTERS_MAX, classes_of_message
from tests.sdk.testing.signals.test_mistyped import Shop
from tests.sdk.testing.versions.test_changed_state import BYTES, WAITS
from tests.sdk.testing.versions.test_ways_of_sending import CHANGES


def record(name: str, **defaults: Any) -> Any:
    return make_dataclass(name, [(key, type(each), field(default=each)) for key, each in defaults.items()])


def model(name: str, **defaults: Any) -> Any:
    return create_model(name, **{key: (type(each), each) for key, each in defaults.items()})


async def send(engine: Engine, shop: Shop, how: str, value: Any, written_as: Any = None) -> Any:
    """Send a value before the handler waits for it."""
    run = await shop.start(engine, how, delay=60)
    await (shop.send(value) if written_as is None else engine.publish(Event("decided", written_as)["k"], value))
    await engine.advance("2h")
    return run


async def check_waits(how: str, old: Any, new: Any, value: Any, cause: str) -> None:
    shop = Shop(old)
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, how, value, new if how == "event" else None)
        assert cause in ((await engine.status(run.id)).last_failure or "")
        await engine.deploy([Shop(new).service], take_over=True)
        assert await run.result() == repr(value)


async def read(how: str, reader: Any, value: Any, written_as: Any = None) -> str:
    shop = Shop(reader)
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, how, value, written_as)
        assert (await engine.status(run.id)).status == "succeeded"
        return await run.result()


# ---------------------------------------------------------------- a new member of a union

makers = pytest.mark.parametrize("make", [record, model])
CREDITS = {"more fields": {"code": "", "cents": 0, "days": 30}, "fewer fields": {"cents": 0}}
credits = pytest.mark.parametrize("fields", CREDITS.values(), ids=CREDITS)


def payments(make: Any, fields: dict[str, Any]) -> tuple[Any, Any, Any]:
    return make("Card", number=""), make("Voucher", code="", cents=0), make("Credit", **fields)


@makers
@credits
@pytest.mark.parametrize("how", ["signal", "event"])
async def test_a_new_member_of_a_union_waits(how, fields, make):
    card, voucher, credit = payments(make, fields)
    await check_waits(how, card | voucher, card | credit | voucher, credit(cents=5), "Credit as Voucher")


@credits
async def test_a_new_member_waits_in_a_field_and_in_a_list(fields):
    card, voucher, credit = payments(record, fields)
    old, new = card | voucher, card | credit | voucher
    await check_waits("answer", list[old], list[new], [card("4"), credit(cents=5)], "Credit as Voucher")
    old, new = (make_dataclass("Order", [("payment", each)]) for each in (old, new))
    await check_waits("signal", old, new, new(credit(cents=5)), "Credit as Voucher")


@pytest.mark.parametrize(("fields", "cause"), [({"cents": 0}, "Credit as Voucher"), ({"days": 0}, "does not fit")])
async def test_an_event_waits_if_its_class_has_become_a_union(fields, cause):
    _, voucher, credit = payments(record, fields)
    await check_waits("event", voucher, credit | voucher, credit(5), cause)


@credits
@pytest.mark.parametrize("way", ["subscriber", "send"])
async def test_an_input_waits_only_if_it_is_of_the_new_member(way, fields):
    card, voucher, credit = payments(record, fields)
    seen = []

    def release(kind):
        service, paid = Service("shop"), Event("paid", kind)

        @service.handler(on=paid)
        async def book(ctx: Context, payment: kind) -> None:
            seen.append(payment)

        return service, paid, book

    new, paid, book = release(card | voucher | credit if "days" in fields else card | credit | voucher)
    values = [credit(cents=5), voucher(code="X")]
    async with Engine([release(card | voucher)[0]], replay="never") as engine:
        for key, value in zip("ab", values, strict=True):
            await (engine.publish(paid[key], value) if way == "subscriber" else engine.send(book, value))
        await engine.advance(5)
        assert seen == values[1:]
        await engine.deploy([new], take_over=True)
        await engine.advance("1h")
        assert seen == values[::-1]


@pytest.mark.parametrize("how", ["signal", "event"])
async def test_an_old_or_a_renamed_member_is_read(how):
    card, voucher, credit = payments(record, {"cents": 0})
    coupon = record("Coupon", code="", cents=0)
    for kind in (voucher, coupon):
        written_as = card | credit | kind if how == "event" else None
        assert await read(how, card | voucher, kind("X", 5), written_as) == repr(voucher("X", 5))


async def test_another_app_may_have_a_union_of_narrower_classes():
    card, voucher, _ = payments(record, {})
    code = record("Code", code="")
    assert await read("event", record("Number", number="") | code, voucher("X", 5), card | voucher) == repr(code("X"))
    by_card, by_code = (make_dataclass(f"By{each}", [("kind", Literal[each])]) for each in ("card", "code"))
    assert await read("signal", by_card | by_code, record("Voucher", kind="code", cents=5)()) == repr(by_code("code"))


async def test_a_member_that_replaces_another_waits():
    card, voucher, credit = payments(record, {"cents": 0})
    await check_waits("event", card | voucher, card | credit, credit(5), "Credit as Voucher")


async def test_a_reader_without_a_union_may_name_the_base_class_of_a_member():
    _, voucher, _ = payments(record, {})
    credit = make_dataclass("Credit", [("days", int, 0)], bases=(voucher,))
    shop, value = Shop(voucher), credit("X", 5, 30)

    @shop.service.handler(on=Event("decided", voucher))
    async def book(ctx: Context, payment: voucher) -> None: ...

    async with Engine([shop.service]) as engine:
        await shop.start(engine, "event")
        sent = await engine.publish(Event("decided", voucher | credit)["k"], value)
        await engine.advance("2h")
        for each in (shop.run.id, sent.handlers["shop/book"]):
            assert (await engine.status(each)).status == "succeeded"


async def test_a_literal_that_all_members_share_does_not_tell_them_apart():
    card, voucher, credit = (
        make_dataclass(name, [("version", Literal[1]), *((each, int) for each in fields)])
        for name, fields in {"Card": ["number"], "Voucher": ["cents"], "Credit": ["cents", "days"]}.items()
    )
    await check_waits("signal", card | voucher, card | voucher | credit, credit(1, 5, 30), "Credit as Voucher")


# ---------------------------------------------------------------- an unrelated class


class Verdict(TypedDict, total=False):
    ok: bool


UNRELATED = {
    "dataclass": (record("Approval", ok=True), record("Refund", amount=5)()),
    "model": (model("Approval", ok=True), model("Refund", amount=5)()),
    "optional": (record("Approval", ok=True) | None, record("Refund", amount=5)()),
    "without fields": (record("Approval", ok=True), record("Rejection")()),
    "TypedDict": (Verdict, record("Refund", amount=5)()),
}


@pytest.mark.parametrize(("reader", "value"), UNRELATED.values(), ids=UNRELATED)
@pytest.mark.parametrize("how", ["signal", "event"])
async def test_a_value_of_which_nothing_is_read_is_mistyped(how, reader, value):
    shop = Shop(reader)
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, how, value)
        assert len(await shop.listed()) == 1
        if how != "event":
            with pytest.raises(IngressError, match="does not fit") as refused:
                await shop.send(value)
            assert refused.value.code == 400
        await shop.send({"ok": False})
        assert "False" in await run.result(timeout=None)


async def test_an_earlier_release_of_a_class_without_fields_is_related():
    shop = Shop(record("Approval", ok=True))
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        await shop.send(record("Approval")())
        assert await run.result(timeout=None) == "Approval(ok=True)"


class Aliased(BaseModel):
    cents: int = Field(0, validation_alias="amount")


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    note: str = ""


class Converting(BaseModel):
    cents: int = 0

    @model_validator(mode="before")
    @classmethod
    def convert(cls, data: Any) -> Any:
        return {"cents": data["amount"]} if "amount" in data else data


@dataclass
class Refund:
    amount: int
    reason: str = ""


RELATED = {
    "narrower": (record("Amount", amount=0), "amount=5"),
    "narrower with a field of its own": (record("Amount", amount=0, ok=True), "amount=5"),
    "renamed": (record("Repayment", amount=0, reason=""), "amount=5"),
    "without fields": (record("Ping"), "Ping()"),
    "alias": (Aliased, "cents=5"),
    "extra members": (Open, "amount=5"),
    "validator": (Converting, "cents=5"),
    "dict": (dict[str, Any], "'amount': 5"),
    "narrower or text": (record("Amount", amount=0) | str, "amount=5"),
    "narrower or a list": (record("Amount", amount=0) | list[int], "amount=5"),
}


@pytest.mark.parametrize(("reader", "shown"), RELATED.values(), ids=RELATED)
async def test_another_class_may_read_a_part_of_the_value(reader, shown):
    shop = Shop(reader)
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        await shop.send(Refund(5))
        assert shown in await run.result(timeout=None)


# ---------------------------------------------------------------- a renamed class


@makers
@pytest.mark.parametrize("how", ["signal", "answer"])
async def test_a_field_that_was_renamed_together_with_its_class_waits(how, make):
    old, new = make("Order", cents=0, rebate=0), make("Purchase", cents=0, discount=0)
    await check_waits(how, old, new, new(cents=5, discount=3), "`discount`")
    assert await read(how, old, new(cents=5)) == repr(old(cents=5))


async def test_a_renamed_field_inside_a_renamed_class_waits():
    before, after = record("Line", rebate=0), record("Line", discount=0, note="")
    old, new = make_dataclass("Order", [("line", before)]), make_dataclass("Purchase", [("line", after)])
    await check_waits("signal", old, new, new(after(3, "gift")), "`discount`")


@pytest.mark.parametrize(
    ("how", "reader"),
    [
        ("signal", record("Decision", ok=False, by="")),
        ("signal", record("Decision", ok=False, note="")),
        ("signal", record("Decision", ok=False, by="", tries=0)),
        ("signal", create_model("Decision", ok=(bool, False), by=(str, ""), note=(str, Field("", alias="comment")))),
        ("event", record("Decision", ok=False, by="", note="")),
    ],
    ids=["narrower", "much narrower with a field of its own", "own field of another type", "alias", "event"],
)
async def test_a_narrower_class_does_not_count_as_a_renamed_one(how, reader):
    assert "ok=True" in await read(how, reader, record("Approval", ok=False, by="", comment="")(True, "ada", "fine"))


@pytest.mark.parametrize("name", BYTES)
async def test_an_input_and_a_signal_wait_if_their_bytes_would_be_read_in_the_other_form(name):
    written, value, kind, wanted = BYTES[name]
    seen, shop = [], Shop(kind)

    def release(service, hint):
        @service.handler
        async def file(ctx: Context, scan: hint) -> None:
            seen.append(scan)

        return file

    release(shop.service, kind)
    async with Engine([shop.service], replay="never") as engine:
        runs = [await engine.send(release(Service("shop"), written), value), await send(engine, shop, "signal", value)]
        if wanted is WAITS:
            for each in runs:
                assert "has its bytes as" in (await engine.status(each.id)).last_failure
        else:
            assert (seen, await runs[1].result()) == ([wanted], repr(wanted))


# ---------------------------------------------------------------- several classes, and TypedDicts

OLD, VALUE = CHANGES["renamed field"][:2]
COLLECTIONS = {
    "tuple": (lambda kind: tuple[Refund, kind], (Refund(5), VALUE)),
    "tuple after a scalar": (lambda kind: tuple[str, kind], ("a", VALUE)),
    "list": (lambda kind: list[Refund | kind], [Refund(5), VALUE]),
    "dict": (lambda kind: dict[str, list[kind]], {"a": [], "b": [VALUE]}),
}


@pytest.mark.parametrize(("hint", "value"), COLLECTIONS.values(), ids=COLLECTIONS)
@pytest.mark.parametrize("how", ["signal", "event"])
async def test_each_class_in_a_collection_is_declared(how, hint, value):
    await check_waits(how, hint(OLD), hint(type(VALUE)), value, "`rebate`")


async def test_the_classes_behind_a_type_alias_are_compared():
    await check_waits("signal", TypeAliasType("Orders", list[OLD]), list[type(VALUE)], [VALUE], "`rebate`")


def test_a_message_with_too_many_classes_keeps_the_declarations_that_fit():
    wide = [record(f"Wide{each}", **{f"field{number}": 0 for number in range(250)})() for each in range(3)]
    text = declaration_of_message([*wide, VALUE])
    assert len(text) <= DECLARATION_CHARACTERS_MAX
    assert "Order" in [each.class_name for each in classes_of_message(text)]


async def test_a_waiting_run_does_not_refuse_another_release_of_a_later_class():
    change = CHANGES["enum member"]
    shop, value = Shop(tuple[record("Amount", cents=0), change.reader]), (record("Amount", cents=0)(5), change.value)
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        await shop.send(value)
        await engine.advance(5)
        assert "ForeignValue" in (await engine.status(run.id)).last_failure


def order_dict(*keys: str) -> Any:
    return TypedDict("Order", dict.fromkeys(keys, int), total=False)


async def test_the_typed_dict_of_an_event_is_declared():
    old, new = order_dict("cents"), order_dict("cents", "rebate")
    await check_waits("event", old, new, {"cents": 5, "rebate": 1}, "`rebate`")
    await check_waits("event", tuple[Refund, old], tuple[Refund, new], (Refund(5), {"rebate": 1}), "`rebate`")
    assert await read("event", old, {"cents": 5}, new) == repr({"cents": 5})


@pytest.mark.parametrize(("name", "is_read"), [("Mine", True), ("Order", False)])
@pytest.mark.parametrize("written_as", [order_dict("cents", "rebate"), record("Order", cents=0, rebate=0)])
async def test_a_subscriber_may_have_a_narrower_typed_dict_of_another_name(written_as, name, is_read):
    kind, service, seen = TypedDict(name, {"cents": int}), Service("shop"), []

    @service.handler(on=Event("paid", kind))
    async def book(ctx: Context, order: kind) -> None:
        seen.append(order)

    async with Engine([service]) as engine:
        await engine.publish(Event("paid", written_as)["k"], written_as(cents=5, rebate=1))
        await engine.advance(5)
    assert seen == [{"cents": 5}] * is_read


async def test_the_typed_dict_of_a_promise_is_declared():
    def release(read_as, written_as):
        orders = Workflow("orders")

        @orders.main
        async def run(ctx: WorkflowContext) -> str:
            await ctx.promise("order", written_as).resolve({"cents": 5, "rebate": 1})
            return repr(await ctx.promise("order", read_as))

        return orders, run

    old, new = order_dict("cents"), order_dict("cents", "rebate")
    orders, run = release(old, new)
    async with Engine([orders]) as engine:
        sent = await engine.send(run["k"])
        await engine.advance(5)
        assert "`rebate`" in (await engine.status(sent.id)).last_failure
        await engine.deploy([release(new, new)[0]], take_over=True)
        assert "rebate" in await sent.result()
