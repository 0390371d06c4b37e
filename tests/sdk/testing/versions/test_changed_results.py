"""A caller never misreads the result of another release of its callee: a handler waits, and a client raises."""

from dataclasses import make_dataclass
from datetime import datetime
from typing import Any, Literal, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import AliasChoices, Field, create_model, model_validator

from holdfast import Context, InvalidValue, Service
from holdfast.testing import Engine
from tests.sdk.testing.versions.test_changed_state import WAITS, read_by, release
from tests.sdk.testing.versions.test_message_classes import model, record

Old, Renamed = record("Quote", cents=0, rebate=0), record("Quote", cents=0, discount=0)
Wider, Both = record("Quote", cents=0, rebate=0, note=""), record("Quote", cents=0, discount=0, note="")
Card, Voucher = model("Card", number=""), model("Voucher", code="", cents=0)
Credit, Cash = model("Credit", code="", cents=0, days=30), model("Cash", cents=0)
ByCard, ByCode, ByBank = (create_model(f"By{each}", kind=(Literal[each], each)) for each in ("card", "code", "bank"))
Aliased = create_model("Quote", rebate=(int, Field(0, validation_alias=AliasChoices("rebate", "discount"))))
Migrating = create_model(
    "Quote",
    rebate=(int, 0),
    __validators__={"move": model_validator(mode="before")(lambda cls, data: {"rebate": data["discount"]})},
)
Terse, TerseWider = (
    msgspec.defstruct("Quote", [(name, int, 0) for name in names], omit_defaults=True)
    for names in (["cents", "rebate"], ["cents", "rebate", "tip"])
)
Summary = record("Summary", cents=0, seen=0)


def outer(line: Any) -> Any:
    return make_dataclass("Basket", [("lines", list[line])])


# fmt: off
CHANGES = {
    # The callee's type and result, the caller's type, and what the caller gets or what its wait names.
    "renamed field": (Renamed, Renamed(5, 3), Old, "`discount`"),
    "renamed and added field": (Both, Both(5, 3, "gift"), Old, "`discount`"),
    "renamed in a list": (list[Renamed] | None, [Renamed(5), Renamed(5, 3)], list[Old] | None, "`discount`"),
    "renamed in a field": (basket := outer(Renamed), basket([Renamed(5, 3)]), outer(Old), "`discount`"),
    "member with more fields": (Card | Voucher | Credit, Credit(cents=5), Card | Voucher, "Credit as Voucher"),
    "member with fewer fields": (Card | Cash | Voucher, Cash(cents=5), Card | Voucher, "Cash as Voucher"),
    "first union": (Voucher | Credit, Credit(cents=5), Voucher, "Credit as Voucher"),
    "member in a field": (basket := outer(Voucher | Credit), basket([Credit()]), outer(Voucher), "Credit as Voucher"),
    "tagged member": (ByCard | ByCode | ByBank, ByBank(), ByCard | ByCode, "another release"),
    "retyped field": (zipped := model("Quote", zip=""), zipped(zip="01234"), model("Quote", zip=0), "`zip`"),
    "merged keys": (keyed := make_dataclass("Quote", [("by_id", dict[str, int])]), keyed({"1": 2, "01": 2}),
                    create_model("Quote", by_id=(dict[int, int], {})), "`by_id`"),
    "text for bytes": (str, "abcd", bytes, "text, which this version would read as raw bytes"),
    "text for optional bytes": (str | None, "abcd", bytes | None, "it is text"),
    "bytes for optional text": (bytes | None, b"abc", str | None, "it is bytes in JSON"),
    "optional bytes for bytes": (bytes | None, b"abc", bytes, "it is bytes in JSON"),
    "texts for bytes": (dict[int, list[str]], {1: ["abcd"]}, dict[int, list[bytes]], "it is text"),
    "text for bytes in a field": (scan := record("Quote", scan=""), scan("abcd"), record("Quote", scan=b""), "`scan`"),
    "bytes for text in a field": (scan := record("Quote", scan=b""), scan(b"abc"), record("Quote", scan=""), "`scan`"),
    "bytes beside an added field": (record("Quote", scan=b"", pages=0), record("Quote", scan=b"", pages=0)(b"abc"),
                                    scan, scan(b"abc")),
    "added field of bytes": (Old, Old(5), signed := record("Quote", cents=0, rebate=0, key=b"k"), signed(5)),
    "no text for optional bytes": (str | None, None, bytes | None, None),
    "bytes that spell a string": (bytes, b'"ok"', bytes, b'"ok"'),
    "JSON as bytes": (list[str], ["a"], bytes, b'["a"]'),
    "text for an optional one": (list[str], ["a"], list[str] | None, ["a"]),
    "renamed field at its default": (Renamed, Renamed(5), Old, Old(5)),
    "added field": (Wider, Wider(5, 3, "gift"), Old, Old(5, 3)),
    "removed field": (Old, Old(5, 3), Wider, Wider(5, 3)),
    "old member": (Card | Voucher | Credit, Voucher(cents=5), Card | Voucher, Voucher(cents=5)),
    "field added to a member": (Card | (wide := model("Voucher", code="", cents=0, days=0)), wide(days=3),
                                Card | Voucher, Voucher()),
    "alias": (Renamed, Renamed(5, 3), Aliased, Aliased(rebate=3)),
    "validator": (Renamed, Renamed(5, 3), Migrating, Migrating(discount=3)),
    "omitted default": (TerseWider, TerseWider(5, tip=1), Terse, Terse(5)),
    "narrower class": (Old, Old(5, 3), Summary, Summary(5)),
    "dict of the callee": (dict[str, int], {"cents": 5, "discount": 3}, Old, Old(5)),
    "dict of the caller": (Old, Old(5, 3), dict[str, int], {"cents": 5, "rebate": 3}),
}
# fmt: on


def callee(kind: Any, value: Any = None) -> tuple[Service, Any]:
    prices = Service("prices")

    @prices.handler
    async def quote(ctx: Context) -> kind:
        return value

    return prices, quote


def caller(kind: Any) -> tuple[Service, Any]:
    """It belongs to another app, so no node knows how it reads the result."""
    shop, quote = Service("shop"), callee(kind)[1]

    @shop.handler
    async def buy(ctx: Context) -> str:
        try:
            return repr(await ctx.call(quote))
        except Exception:  # noqa: BLE001 - no fallback may swallow the wait
            return "fallback"

    return shop, buy


@pytest.mark.parametrize(("written", "value", "kind", "wanted"), CHANGES.values(), ids=CHANGES)
async def test_a_result_is_read_without_loss_or_not_at_all(written, value, kind, wanted):
    (prices, _), (shop, buy), quote = callee(written, value), caller(kind), callee(kind)[1]
    async with Engine([prices, shop]) as engine:
        sent = await engine.send(buy)
        await engine.advance(5)
        if isinstance(wanted, str):
            assert wanted in (await engine.status(sent.id)).last_failure
            with pytest.raises(InvalidValue, match=wanted):
                await engine.call(quote)
            await engine.deploy([prices, caller(written)[0]], take_over=True)
            assert await sent.result() == repr(value)
        else:
            assert (await sent.result(), await engine.call(quote)) == (repr(wanted), wanted)


def keeping(kind: Any, value: Any) -> tuple[Service, Any]:
    """Return a release whose run sleeps after its call."""
    shop, quote = callee(kind, value)

    @shop.handler
    async def buy(ctx: Context) -> str:
        result = ctx.call(quote)
        await ctx.sleep("1h")
        return repr(await result)

    return shop, buy


@pytest.mark.parametrize(
    ("old", "value", "new"), [(str, "abcd", bytes), (bytes, b'"abcd"', str), (bytes | None, b"abc", str | None)]
)
async def test_a_recorded_result_is_not_read_in_another_form(old, value, new):
    shop, buy = keeping(old, value)
    async with Engine([shop]) as engine:
        sent = await engine.send(buy)
        await engine.advance(5)
        await engine.deploy([keeping(new, None)[0]], take_over=True)
        await engine.advance("1h")
        assert "which this version would read as" in (await engine.status(sent.id)).last_failure
        await engine.deploy([keeping(old, value)[0]], take_over=True)
        assert await sent.result() == repr(value)


async def test_bytes_that_only_begin_like_text_are_read_after_a_release_of_both_sides():
    def releasing(kind: Any, value: Any) -> tuple[Service, Any]:
        shop = Service("shop")

        @shop.handler
        async def export(ctx: Context) -> kind:
            await ctx.sleep("1h")
            return value

        @shop.handler
        async def buy(ctx: Context) -> str:
            return repr(await ctx.call(export))

        return shop, buy

    shop, buy = releasing(str, "")
    async with Engine([shop]) as engine:
        sent = await engine.send(buy)
        await engine.advance(5)
        await engine.deploy([releasing(bytes, b'"a","b"')[0]], take_over=True)
        await engine.advance("1h")
        assert (await engine.status(sent.id)).last_failure is None
        assert await sent.result() == repr(b'"a","b"')


async def test_only_a_sender_that_expects_another_form_is_stopped():
    (prices, quote), stub = callee(str, "abcd"), callee(bytes)[1]
    async with Engine([prices]) as engine:
        assert await engine.call_by_name("prices", "quote", type=bytes) == b'"abcd"'
        assert await engine.attach((await engine.send(quote)).id, bytes) == b'"abcd"'
        sent = await engine.send(stub)
        assert await engine.attach(sent.id, str) == "abcd"
        with pytest.raises(InvalidValue, match="it is text"):
            await sent.result()


def typed_dict(*keys: str, total: bool = True) -> Any:
    return TypedDict("Quote", dict.fromkeys(keys, int), total=total)


@pytest.mark.parametrize(
    ("written", "value", "kind", "wanted"),
    [
        (Wider, Wider(5, 3, "gift"), Old, repr(Old(5, 3))),
        (typed_dict("cents", "tip"), {"cents": 5, "tip": 1}, typed_dict("cents"), "{'cents': 5}"),
        (typed_dict("discount"), {"discount": 1}, typed_dict("rebate", total=False), WAITS),
    ],
)
async def test_a_field_that_another_version_of_the_same_app_has_only_added_is_no_loss(written, value, kind, wanted):
    assert await read_by(release(kind), release(written, value), "call", is_rollback=True) == wanted


async def test_other_readers_get_the_json_alone_and_a_time_keeps_its_zone():
    kind = make_dataclass("Visit", [("at", datetime)])
    prices, quote = callee(kind, kind(datetime(2027, 1, 3, tzinfo=ZoneInfo("Europe/Berlin"))))
    async with Engine([prices]) as engine:
        assert (await engine.call(quote)).at.tzinfo == ZoneInfo("Europe/Berlin")
        assert await engine.call_by_name("prices", "quote", type=bytes) == b'{"at":"2027-01-03T00:00:00+01:00"}'


async def test_a_caller_with_the_callees_type_does_not_parse_the_note(monkeypatch):
    monkeypatch.delattr("holdfast._values.notes.note_in")
    prices, quote = callee(Old, Old(5, 3))
    async with Engine([prices]) as engine:
        assert await engine.call(quote) == Old(5, 3)
