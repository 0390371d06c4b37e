"""Stored values that another release would misread wait, and those that it reads without loss don't.

The engine knows the classes in handlers' signatures. tests/cluster/workers/test_other_classes.py has those that only
a worker declares.
"""

import base64
from dataclasses import field, make_dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest
from typing_extensions import TypeAliasType

from holdfast import Context, ObjectContext, Service, VirtualObject
from holdfast.testing import Engine, HandlerFailed

WAITS = "waits"
WEEK = 7 * 24 * 3_600


def record(name: str, *bases: type, **fields: Any) -> Any:
    """A field is required if it is given as a type."""
    specs = [
        (key, each) if isinstance(each, type) else (key, type(each), field(default=each))
        for key, each in fields.items()
    ]
    return make_dataclass(name, specs, bases=bases)


def array(*names: str, title: str = "Spot") -> Any:
    return NamedTuple(title, [(name, int) for name in names])


def array_struct(*names: str) -> Any:
    return msgspec.defstruct("Spot", [(name, int) for name in names], array_like=True)


def release(kind: Any, value: Any = None, *, declares: Any = None) -> list[Any]:
    """Return an app that stores ``value`` in each place, and reads it as ``kind``."""
    box, other = VirtualObject("box"), Service("other")

    def produce() -> kind:
        return value

    @other.handler
    async def answer(ctx: Context) -> kind:
        return value

    @other.handler
    async def know(ctx: Context, values: list[declares or kind]) -> None: ...

    @box.handler
    async def write(ctx: ObjectContext, place: str) -> str:
        if place == "state":
            ctx.set("value", value)
        elif place == "list":
            ctx.state_list("values", declares or kind).append(value)
        else:
            result = await (ctx.run(produce) if place == "step" else ctx.call(answer))
            await ctx.signal("go", str)
            return repr(result)
        return ""

    @box.handler
    async def read(ctx: ObjectContext, place: str) -> str:
        try:
            if place == "state":
                return repr(await ctx.get("value", kind))
            return repr((await ctx.state_list("values", kind).read())[0])
        except Exception:  # noqa: BLE001 - no fallback may swallow the wait
            return "fallback"

    return [box, other]


async def read_by(reader: list[Any], writer: list[Any], place: str, *, is_rollback: bool) -> str:
    """Return what ``reader`` makes of the value of ``writer``. A wait must end when the writer is deployed again."""
    async with Engine(reader if is_rollback else writer, replay="never") as engine:
        if is_rollback:
            await engine.deploy(writer, take_over=True)
        sent = await engine.send_by_name("box", "write", place, key="a")
        await engine.advance(WEEK if not is_rollback else 5)
        await engine.deploy(reader, take_over=True)
        if place in ("state", "list"):
            sent = await engine.send_by_name("box", "read", place, key="a")
        else:
            await engine.signal(sent.id, "go", "now")
        await engine.advance(5)
        if (info := await engine.status(sent.id)).completed_at is not None:
            return await sent.result()
        assert "this version would" in info.last_failure
        await engine.deploy(writer, take_over=True)
        assert await sent.result() != "fallback"
        return WAITS


Card, Voucher = record("Card", number=str, cents=int), record("Voucher", cents=int, code="")
Credit, Cash = record("Credit", cents=int, reason=""), record("Cash", cents=int)
Payment = TypeAliasType("Payment", Card | Voucher)
PLACES = ["state", "list", "step", "call"]


@pytest.mark.parametrize("is_rollback", [True, False])
@pytest.mark.parametrize("place", PLACES)
async def test_a_member_of_a_union_that_the_reader_lacks_waits(place, is_rollback):
    writer = release(Card | Voucher | Credit, Credit(5))
    assert await read_by(release(Card | Voucher), writer, place, is_rollback=is_rollback) == WAITS


Wide, Summary = record("Wide", cents=int, note=""), record("Summary", cents=int)
Longer, Noted = record("Longer", cents=int, note="", tip=0), record("Noted", Summary, note="")
Renamed, Copy = record("Renamed", cents=int, remark=""), record("Copy", cents=int, note="")


def tagged(name: str, tag: str, **fields: Any) -> Any:
    specs = {key: (type(each), each) for key, each in fields.items()}
    return pydantic.create_model(name, kind=(Literal[tag], tag), **specs)


Coins, Faxed, Paid = tagged("Coins", "cash"), tagged("Faxed", "card", cents=0, fax=""), tagged("Paid", "card", cents=0)

# fmt: off
CLASSES = {
    # The writer's type and value, the reader's type, and the outcomes after a rollback and after a release.
    "own member": (Card | Voucher | Credit, Voucher(5, "x"), Card | Voucher, *[Voucher(5, "x")] * 2),
    "narrower member": (Cash | Card | Voucher, Cash(5), Card | Voucher, WAITS, Voucher(5)),
    "nested member": (dict[str, list[Card | Voucher | Credit]], {"a": [Voucher(1), Credit(5)]},
                      dict[str, list[Payment]], WAITS, WAITS),
    "second member": (Summary | Wide, Wide(5, "gift"), Summary, WAITS, Summary(5)),
    "subclass": (list[Noted], [Noted(5, "gift")], list[Summary], WAITS, [Summary(5)]),
    "renamed class": (list[Wide | Card], [Wide(5, "gift")], list[Copy | Card], *[[Copy(5, "gift")]] * 2),
    "renamed class and field": (list[Wide], [Wide(5, "gift")], list[Renamed], WAITS, WAITS),
    "renamed class and unused field": (list[Wide], [Wide(5)], list[Renamed], *[[Renamed(5)]] * 2),
    "renamed class with a new field": (list[Wide], [Wide(5, "gift")], list[Longer], *[[Longer(5, "gift")]] * 2),
    "tagged member without a field": (Faxed | Coins, Faxed(cents=5, fax="1"), Paid | Coins, WAITS, Paid(cents=5)),
    "tag and a renamed field": (Faxed | Coins, Faxed(fax="1"), tagged("Paid", "card", cents=0, to="") | Coins,
                                WAITS, WAITS),
    "other members": (Card | Voucher | Credit, {"cents": 5, "reason": "x", "live": True}, Card | Voucher,
                      *[Voucher(5)] * 2),
}
# fmt: on


@pytest.mark.parametrize("is_rollback", [True, False])
@pytest.mark.parametrize("name", CLASSES)
async def test_a_class_that_the_reader_lacks_waits_only_if_it_would_be_misread(name, is_rollback):
    written, value, kind, *outcomes = CLASSES[name]
    wanted = outcomes[not is_rollback]
    outcome = await read_by(release(kind), release(written, value), "state", is_rollback=is_rollback)
    assert outcome == (wanted if wanted is WAITS else repr(wanted))


@pytest.mark.parametrize("is_rollback", [True, False])
@pytest.mark.parametrize("wide", [Wide, Copy])
async def test_a_narrow_read_goes_on_even_if_the_wide_class_is_renamed(wide, is_rollback):
    reader, writer = release(Summary, declares=wide), release(Summary, Wide(5, "gift"), declares=Wide)
    assert await read_by(reader, writer, "state", is_rollback=is_rollback) == repr(Summary(5))


async def test_a_narrow_read_goes_on_after_the_rollback_of_an_input_that_was_renamed_and_extended():
    reader, writer = release(Summary), release(Summary, Longer(5, "gift", 1))
    for (_, other), kind in ((reader, Wide), (writer, Longer)):

        @other.handler
        async def take(ctx: Context, value: kind) -> None: ...

    assert await read_by(reader, writer, "state", is_rollback=True) == repr(Summary(5))


XY, YX = array("x", "y"), array("y", "x")
Text, Binary = record("Scan", data=""), record("Scan", data=b"")
TextModel, BinaryModel = (pydantic.create_model("Scan", data=(each, ...)) for each in (str, bytes))
Encoded = pydantic.create_model("Scan", data=(pydantic.Base64Bytes, ...))
Decoding = pydantic.create_model("Scan", data=(Annotated[bytes, pydantic.BeforeValidator(base64.b64decode)], ...))
Pages, PagesModel = (
    make_dataclass("Scan", [("data", list[bytes])]),
    pydantic.create_model("Scan", data=(list[bytes], ...)),
)
Folder, FolderModel = record("Folder", scan=Binary), pydantic.create_model("Folder", scan=(Binary, ...))

# fmt: off
BYTES = {
    "dataclass to model": (Binary, Binary(b"abc"), BinaryModel, WAITS),
    "model to dataclass": (BinaryModel, BinaryModel(data=b"abcd"), Binary, WAITS),
    "list of bytes": (Pages, Pages([b"", b"abc"]), PagesModel, WAITS),
    "list of models": (list[BinaryModel], [BinaryModel(data=b"abcd")], list[Binary], WAITS),
    "model around it": (Folder, Folder(Binary(b"abc")), FolderModel, WAITS),
    "dataclass around it": (FolderModel, FolderModel(scan=Binary(b"abcd")), Folder, WAITS),
    "renamed model": (Binary, Binary(b"abc"), pydantic.create_model("Image", data=(bytes, ...)), WAITS),
    "empty bytes": (Binary, Binary(b""), BinaryModel, BinaryModel(data=b"")),
    "model with base64": (Binary, Binary(b"abc"), Encoded, Encoded(data=b"YWJj")),
    "from a model with base64": (Encoded, Encoded(data=b"YWJj"), Binary, Binary(b"abc")),
    "decoding validator": (Binary, Binary(b"abc"), Decoding, Decoding(data="YWJj")),
    "same model": (FolderModel, same := FolderModel(scan=Binary(b"abcd")), FolderModel, same),
    "same union": (Binary | Card, Binary(b"abcd"), Binary | Card, Binary(b"abcd")),
    "same alias": (alias := TypeAliasType("Either", Binary | Card), Binary(b"abcd"), alias, Binary(b"abcd")),
}
LAYOUTS = {
    "named tuple": (XY, XY(1, 2), YX, WAITS),
    "array struct": (array_struct("x", "y"), array_struct("x", "y")(1, 2), array_struct("y", "x"), WAITS),
    "in a set": (dict[str, set[XY]], {"a": {XY(1, 2)}}, dict[str, set[YX]], WAITS),
    "in a class": (outer := record("Pin", at=XY), outer(XY(1, 2)), record("Pin", at=YX), WAITS),
    "beside a namesake": (tuple[XY, XY], (XY(1, 2), XY(1, 2)), tuple[XY, YX], WAITS),
    "behind an alias": (tuple[XY, XY], (XY(1, 2), XY(1, 2)), tuple[XY, TypeAliasType("At", YX)], WAITS),
    "among other values": (tuple[int, Card, XY], (1, Card("4", 5), XY(1, 2)), tuple[int, Card, YX], WAITS),
    "same order": (XY, XY(1, 2), array("x", "y"), XY(1, 2)),
    "renamed position": (XY, XY(1, 2), array("x", "z"), array("x", "z")(1, 2)),
    "other class": (XY, XY(1, 2), other := array("y", "x", title="Flipped"), other(1, 2)),
    "bytes to text": (Binary, Binary(b"abc"), Text, WAITS),
    "bytes in a later object": (list[Binary], [Binary(b""), Binary(b"abc")], list[Text], WAITS),
    "no bytes": (Binary, Binary(b""), Text, Text("")),
    "bytes of a model": (BinaryModel, BinaryModel(data=b"abc"), TextModel, TextModel(data="abc")),
    **BYTES,
}
# fmt: on


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", LAYOUTS)
async def test_a_value_waits_if_its_fields_would_be_swapped_or_its_bytes_read_as_text(name, place):
    written, value, kind, wanted = LAYOUTS[name]
    outcome = await read_by(release(kind), release(written, value), place, is_rollback=False)
    assert outcome == (wanted if wanted is WAITS else repr(wanted))


@pytest.mark.parametrize("value", [XY(1, 2), Binary(b"abc"), BinaryModel(data=b"abc")])
async def test_a_reader_with_the_writers_layout_does_not_look_at_the_objects(value, monkeypatch):
    monkeypatch.delattr("holdfast._values.reading.check_layout")
    app = release(list[type(value)], [value])
    assert await read_by(app, app, "state", is_rollback=False) == repr([value])


async def test_a_subclass_that_was_read_lazily_is_not_overwritten_by_a_reader_of_its_base():
    box = VirtualObject("box", lazy_state=True)

    @box.handler
    async def write(ctx: ObjectContext) -> None:
        ctx.set("value", Noted(5, "gift"))

    @box.handler
    async def change(ctx: ObjectContext) -> None:
        ctx.set("value", await ctx.get("value", Summary))

    async with Engine([box]) as engine:
        await engine.call(write["a"])
        with pytest.raises(HandlerFailed, match="field `note` of Noted"):
            await engine.call(change["a"])


class Files(TypedDict):
    data: str


def model(**fields: Any) -> Any:
    return pydantic.create_model("Upload", **{name: (each, ...) for name, each in fields.items()})


Extra = pydantic.create_model("Extra", __config__=pydantic.ConfigDict(extra="allow"), name=(str, ...))
Decoded = make_dataclass(
    "Decoded",
    [("data", str)],
    namespace={"__post_init__": lambda self: vars(self).update(raw=base64.b64decode(self.data))},
)
UPLOAD = {"data": b"abc", "name": "file"}

# fmt: off
NESTED_BYTES = {
    # The writer's type and value, the reader's type, and whether it waits.
    "dict": (dict[str, bytes], {"a": b"abc"}, dict[str, str], True),
    "keys": (dict[bytes, int], {b"abc": 1}, dict[str, int], True),
    "tuple": (tuple[int, bytes], (1, b"abc"), tuple[int, str | None], True),
    "typed dict": (dict[str, bytes], {"data": b"abc"}, Files, True),
    "renamed class": (Binary, Binary(b"abc"), model(data=str), True),
    "empty": (list[bytes], [b""], list[str], False),
    "open type": (dict, UPLOAD, dict[str, Any], False),
    "bare dict": (list[dict], [UPLOAD], list[dict], False),
    "narrower class": (dict, UPLOAD, model(name=str), False),
    "model that keeps the rest": (dict, UPLOAD, Extra, False),
    "annotation that decodes": (dict, UPLOAD, model(data=pydantic.Base64Str, name=str), False),
    "class that decodes": (dict, {"data": b"abc"}, Decoded, False),
    "text": (dict[str, str], {"a": "YWJj"}, dict[str, str], False),
}
# fmt: on


@pytest.mark.parametrize("place", ["state", "list"])
@pytest.mark.parametrize("name", NESTED_BYTES)
async def test_bytes_inside_state_are_not_taken_for_the_text_that_a_reader_declares(name, place):
    written, value, kind, waits = NESTED_BYTES[name]
    outcome = await read_by(release(kind), release(written, value), place, is_rollback=False)
    assert outcome != "fallback"
    assert (outcome == WAITS) is waits
