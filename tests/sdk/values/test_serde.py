from __future__ import annotations

import enum
import subprocess
import sys
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic.dataclasses
import pytest
from pydantic import AnyUrl, BaseModel, ConfigDict, Field, PlainSerializer, SecretStr, field_serializer

from holdfast import Context, DefinitionError, InvalidValue, Service
from holdfast._calls.wire import optional_decoder
from holdfast._values.mode import Mode, in_mode
from holdfast.discovery import manifest
from holdfast.serde import ANY, Serde, schema_text, serde_for, serde_of
from holdfast_proto import protocol_pb2 as pb

T = TypeVar("T")


class Thing:
    """A class that no serde supports."""


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Point:
    x: int
    y: int = 0


@dataclass
class Placed(Point):
    at: Point | None = None


@dataclass
class Page(Generic[T]):
    items: list[T]
    more: bool = False


class Line(msgspec.Struct):
    points: list[Point]


class Order(BaseModel):
    id: str
    cents: int


@dataclass(frozen=True)
class Seat:
    row: int


class Tagged(BaseModel):
    tags: set[str] = Field(serialization_alias="labels")
    by_name: dict[str, frozenset[str]] = {}
    costs: float = 0.0


class Payment(BaseModel):
    card: str


@pydantic.dataclasses.dataclass
class Checked:
    n: int


class Price(BaseModel):
    amount: float
    note: str | None = None


class Spelled(Price):
    model_config = {"ser_json_inf_nan": "strings"}


@pydantic.dataclasses.dataclass
class Rate:
    value: float


@dataclass
class Node:
    name: str
    children: list[Node] = field(default_factory=list)


class Options(TypedDict, total=False):
    name: str


@pytest.mark.parametrize(
    ("type_hint", "value", "body"),
    [
        (str, "é", '"é"'.encode()),
        (int, 7, b"7"),
        (float, 1.5, b"1.5"),
        (bool, True, b"true"),
        (None, None, b""),
        (str | None, None, b"null"),
        (bytes, b"\x00\xff", b"\x00\xff"),
        (list[int], [1, 2], b"[1,2]"),
        (dict[str, int], {"b": 1, "a": 2}, b'{"b":1,"a":2}'),
        (set[str], {"c", "a", "b"}, b'["a","b","c"]'),
        (set[Size], {Size.SMALL, Size.LARGE}, b'["large","small"]'),
        (dict[str, set[Seat]], {"a": {Seat(3), Seat(1)}}, b'{"a":[{"row":1},{"row":3}]}'),
        (set[str | None], {None, "a", "b"}, b'["a","b",null]'),
        (tuple[int, str], (1, "x"), b'[1,"x"]'),
        (Point, Point(1, 2), b'{"x":1,"y":2}'),
        (Line, Line([Point(1)]), b'{"points":[{"x":1,"y":0}]}'),
        (Options, {"name": "x"}, b'{"name":"x"}'),
        (Order, Order(id="1", cents=5), b'{"id":"1","cents":5}'),
        (list[Order], [Order(id="1", cents=5)], b'[{"id":"1","cents":5}]'),
        (Colour, Colour.RED, b'"red"'),
        (UUID, UUID(int=1), b'"00000000-0000-0000-0000-000000000001"'),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC), b'"2026-01-02T00:00:00Z"'),
        (Any, {"x": [1, None]}, b'{"x":[1,null]}'),
        (object, {"x": [1, None]}, b'{"x":[1,null]}'),
        (list[object], [1, "x"], b'[1,"x"]'),
        (dict[int, str], {10: "b", 9: "a"}, b'{"10":"b","9":"a"}'),
        (dict[UUID, set[int]], {UUID(int=1): {3, 1}}, b'{"00000000-0000-0000-0000-000000000001":[1,3]}'),
        (dict[Colour, int], {Colour.RED: 1}, b'{"red":1}'),
        (Order | None, None, b"null"),
        (Order | int, 7, b"7"),
        (Order | int, Order(id="1", cents=5), b'{"id":"1","cents":5}'),
        (Order | Payment, Payment(card="c"), b'{"card":"c"}'),
        (Checked, Checked(2), b'{"n":2}'),
        (Node, Node("a", [Node("b")]), b'{"name":"a","children":[{"name":"b","children":[]}]}'),
    ],
)
def test_values_make_the_round_trip(type_hint: Any, value: Any, body: bytes) -> None:
    serde = serde_for(type_hint)
    assert serde.serialize(value) == body
    assert serde.deserialize(body) == value


@pytest.mark.parametrize(
    ("type_hint", "body", "full"),
    [
        (Point, b'{"x":1}', b'{"x":1,"y":0}'),
        (Line, b'{"points":[{"x":1}]}', b'{"points":[{"x":1,"y":0}]}'),
        (dict[str, tuple[Point, int]], b'{"a":[{"x":1},2]}', b'{"a":[{"x":1,"y":0},2]}'),
        (Page[Point], b'{"items":[{"x":1}]}', b'{"items":[{"x":1,"y":0}],"more":false}'),
        (Placed, b'{"x":1,"at":{"x":2}}', b'{"x":1,"y":0,"at":{"x":2,"y":0}}'),
        (Node, b'{"name":"a","children":[{"name":"b"}]}', b'{"name":"a","children":[{"name":"b","children":[]}]}'),
    ],
)
def test_omitted_defaults_are_written_when_the_value_is_serialised_again(
    type_hint: Any, body: bytes, full: bytes
) -> None:
    serde = serde_for(type_hint)
    assert serde.serialize(serde.deserialize(body)) == full


def test_a_set_is_written_in_the_same_order_in_every_process() -> None:
    """Otherwise a replay after a restart would produce a different argument than the recorded one."""
    letters = {chr(number) for number in range(ord("a"), ord("z"))}
    tagged = Tagged(tags=letters, by_name={"x": frozenset(letters)}, costs=1e20)
    written = serde_for(Tagged).serialize(tagged)
    inside = serde_for(list[Tagged]).serialize([tagged])
    assert msgspec.json.decode(written)["labels"] == sorted(letters)
    assert msgspec.json.decode(written)["by_name"] == {"x": sorted(letters)}
    assert msgspec.json.decode(inside) == [msgspec.json.decode(written)]
    assert serde_for(Tagged).deserialize(written) == tagged
    assert msgspec.json.decode(serde_for(Tagged | None).serialize(tagged)) == msgspec.json.decode(written)


@pytest.mark.parametrize(
    ("type_hint", "body", "expected"),
    [
        (int, b'"x"', "Expected `int`, got `str`"),
        (Line, b'{"points":[{"x":"1"}]}', r"Expected `int`, got `str` - at `\$.points\[0\].x`"),
        (Order, b'{"id":"1"}', r"Field required - at `\$.cents`"),
        (list[Order], b'[{"id":"1"}]', r"Field required - at `\$.cents`"),
        (str, b"", "truncated"),
        (str, b'"tea \\ud83d"', r"\\ud83d is half of a character"),
        (None, b"1", "expected no body, got 1 bytes"),
        (Order | int, b'"x"', "valid integer"),
        (Checked, b'{"n":"x"}', r"valid integer.* - at `\$.n`"),
    ],
)
def test_invalid_data_is_refused_with_its_path(type_hint: Any, body: bytes, expected: str) -> None:
    with pytest.raises(InvalidValue, match=expected):
        serde_for(type_hint).deserialize(body)


@pytest.mark.parametrize(
    ("type_hint", "value"), [(bytes, "x"), (None, 1), (Order, {"id": "1"}), (Any, object()), (Checked, 1)]
)
def test_unserialisable_values_are_refused(type_hint: Any, value: Any) -> None:
    with pytest.raises(InvalidValue):
        serde_for(type_hint).serialize(value)


@pytest.mark.parametrize(
    ("type_hint", "body", "value"),
    [
        (int, b"12.0", 12),
        (int | None, b"-3.0", -3),
        (Annotated[int, msgspec.Meta(ge=1)], b"1.0", 1),
        (Placed, b'{"x":1.0,"y":2,"at":{"x":3e2}}', Placed(1, 2, Point(300))),
        (dict[str, int | float], b'{"a":2.0,"b":2.5}', {"a": 2, "b": 2.5}),
    ],
)
def test_whole_float_is_accepted_as_an_int(type_hint: Any, body: bytes, value: Any) -> None:
    """Spreadsheets and JavaScript may write 12 as 12.0."""
    assert serde_for(type_hint).deserialize(body) == value


def test_whole_float_conversion_preserves_the_other_numbers() -> None:
    body = b'[2.0,{"z":1.234567890123456789012,"a":10.50,"m":1.00000000000000000001,"n":1e-400}]'
    count, amounts = serde_for(tuple[int, dict[str, Decimal]]).deserialize(body)
    assert count == 2
    assert list(map(str, amounts.values())) == ["1.234567890123456789012", "10.50", "1.00000000000000000001", "1E-400"]


class Ranked(BaseModel):
    cells: set[tuple[int, int]]
    tags: set[str]
    marks: Annotated[set[str], PlainSerializer(lambda marks: sorted(marks, reverse=True))]

    @field_serializer("tags")
    def by_length(self, tags: set[str]) -> list[str]:
        return sorted(tags, key=len)


def test_sets_with_a_deterministic_order_are_not_reordered() -> None:
    """The journals of earlier releases contain them in pydantic's order."""
    ranked = Ranked(cells={(1, 2), (3, 4), (10, 0), (2, 2)}, tags={"new", "new york"}, marks={"a", "b"})
    assert serde_for(Ranked).serialize(ranked) == ranked.model_dump_json().encode()


@pytest.mark.parametrize("body", [b"1.5", b"1e300", b"9007199254740993.0", b'{"x":1.5}'])
def test_fractional_or_inexact_floats_are_not_accepted_as_ints(body: bytes) -> None:
    with pytest.raises(InvalidValue, match=r"Expected `int`, got `float`"):
        serde_for(Point if body.startswith(b"{") else int).deserialize(body)


def test_unpaired_surrogate_is_refused_when_serialising() -> None:
    with pytest.raises(InvalidValue, match=r"\\ud83d is half of a character"):
        serde_for(str).serialize("tea \ud83d")


@pytest.mark.parametrize("type_hint", [Thing, list[Thing], Iterable[int], list[Iterable[int]], Point | Thing])
def test_unsupported_type_is_refused_when_the_handler_is_declared(type_hint: Any) -> None:
    service = Service("made")

    async def handler(ctx: Context, value: Any) -> None: ...

    handler.__annotations__["value"] = type_hint
    with pytest.raises(DefinitionError, match=r"handler made/handler: .* is not a type that JSON can be read into"):
        service.handler(handler)


NAN, INFINITY = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("type_hint", "value", "expected"),
    [
        (float, NAN, "represent nan - at `$`"),
        (Any, -INFINITY, "represent -inf - at `$`"),
        (Any, {"note": None, "large": 2**70, "sums": [1.5, NAN]}, "represent nan - at `$.sums[1]`"),
        (dict[int, float], {7: INFINITY}, "represent inf - at `$.7`"),
        (Any, [Price(amount=NAN)], "represent nan - at `$[0].amount`"),
        (Price, Price(amount=INFINITY), "represent inf - at `$.amount`"),
        (Price | None, Price(amount=NAN), "represent nan - at `$.amount`"),
        (Rate, Rate(NAN), "represent nan - at `$.value`"),
    ],
)
def test_nan_and_infinity_are_refused_instead_of_becoming_null(type_hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(InvalidValue) as refused:
        serde_for(type_hint).serialize(value)
    assert expected in str(refused.value)


def test_null_for_none_is_accepted() -> None:
    looks_like_nan = int.from_bytes(b"\xcb\x7f\xf8\0\0\0\0\0")
    assert ANY.serialize([None, "null", looks_like_nan]) == b'[null,"null",%d]' % looks_like_nan
    assert serde_for(Spelled).serialize(Spelled(amount=NAN)) == b'{"amount":"NaN","note":null}'


def test_stored_none_yields_the_default_if_the_type_excludes_none() -> None:
    null = pb.Notification(value=pb.Value(content=b"null"))
    assert optional_decoder(serde_for(int), "state 'x'", 7)(null) == 7
    assert optional_decoder(serde_for(int | None), "state 'x'", 7)(null) is None
    with pytest.raises(InvalidValue, match=r"state 'x' .* does not fit .*, int: Expected `int`, got `str`"):
        optional_decoder(serde_for(int), "state 'x'", 7)(pb.Notification(value=pb.Value(content=b'"y"')))


def test_serde_of_an_undeclared_value_follows_its_type() -> None:
    assert serde_of(b"\x01").serialize(b"\x01") == b"\x01"
    assert serde_of(Order(id="1", cents=2)).serialize(Order(id="1", cents=2)) == b'{"id":"1","cents":2}'


def test_schemas_are_published() -> None:
    assert schema_text(serde_for(int)) == '{"type":"integer"}'
    assert '"cents"' in schema_text(serde_for(Order))
    assert '"cents"' in schema_text(serde_for(list[Order]))
    assert schema_text(serde_for(bytes)) == ""


def test_pydantic_is_not_imported_unless_it_is_used() -> None:
    code = "import sys, holdfast.serde; holdfast.serde.serde_for(int); print('pydantic' in sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "False"


# -------------------------------------------------------------------- parameters

made = Service("made")


@made.handler
async def none(ctx: Context) -> None: ...


@made.handler
async def one(ctx: Context, point: Point) -> None: ...


@made.handler
async def optional(ctx: Context, name: str = "nobody") -> None: ...


@made.handler
async def several(ctx: Context, name: str, order: Order, times: int = 1, *, loud: bool = False) -> None: ...


@made.handler
async def raw(ctx: Context, data: bytes) -> bytes:
    return data


def test_arguments_round_trip_through_the_body() -> None:
    order = Order(id="1", cents=2)
    body = several.encode_input("Ada", order, loud=True)
    assert body == b'{"name":"Ada","order":{"id":"1","cents":2},"loud":true}'
    assert several.definition.parameters.decode(body) == (["Ada", order, 1], {"loud": True})
    assert none.encode_input() == b""
    assert one.encode_input(Point(1)) == one.encode_input(point=Point(1)) == b'{"x":1,"y":0}'
    assert optional.encode_input() == b""
    assert optional.definition.parameters.decode(b"") == ([], {})
    assert raw.encode_input(b"\xff") == b"\xff"
    assert [h.content_type for h in (none, one, raw)] == ["", "application/json", "application/octet-stream"]
    assert [h.definition.parameters.required for h in (none, one, optional, several)] == [False, True, False, True]


@pytest.mark.parametrize(
    ("handler", "body", "expected"),
    [
        (none, b"1", "expected no body"),
        (one, b"", "a body is needed: the value of `point`"),
        (one, b'{"x":"a"}', r"`point`: Expected `int`, got `str` - at `\$.x`"),
        (several, b'{"name":"x"}', "`order` is missing"),
        (several, b'{"name":"x","nmae":1}', "unknown `nmae`"),
        (several, b'{"name":1,"order":{"id":"1","cents":2}}', "`name`: Expected `str`, got `int`"),
        (several, b'{"name":"x","order":{"id":"1"}}', r"`order`: Field required - at `\$.cents`"),
        (several, b"[]", "a JSON object with"),
    ],
)
def test_bodies_that_do_not_fit_name_the_parameter(handler: Any, body: bytes, expected: str) -> None:
    with pytest.raises(InvalidValue, match=expected):
        handler.definition.parameters.decode(body)


class Upper:
    """A custom serde."""

    content_type = "text/plain"

    def serialize(self, value: str) -> bytes:
        return value.upper().encode()

    def deserialize(self, data: bytes) -> str:
        return data.decode().lower()


def test_custom_serde_replaces_the_type_hints() -> None:
    own = Service("own")

    @own.handler(input_serde=Upper(), output_serde=Upper())
    async def shout(ctx: Context, text: str) -> str:
        return text

    assert isinstance(Upper(), Serde)
    assert shout.encode_input("hi") == b"HI"
    assert shout.decode_output(b"HO") == "ho"
    with pytest.raises(DefinitionError, match="input_serde needs a handler with one parameter"):

        @own.handler(input_serde=Upper())
        async def two(ctx: Context, a: str, b: str) -> None: ...


def test_types_defined_inside_a_function_and_further_down_are_resolved() -> None:
    @dataclass
    class Local:
        n: int

    own = Service("own")

    @own.handler
    async def local(ctx: Context, value: Local) -> Local:
        return value

    @own.handler
    async def later(ctx: Context, value: Later) -> None: ...

    assert local.encode_input(Local(1)) == b'{"n":1}'
    assert later.encode_input(Later(n=2)) == b'{"n":2}'


@dataclass
class Later:
    n: int


async def test_a_handler_is_still_a_function() -> None:
    assert await raw(None, b"x") == b"x"


def test_empty_body_is_none_for_an_undeclared_type() -> None:
    assert ANY.deserialize(b"") is None
    with pytest.raises(InvalidValue):
        serde_for(int).deserialize(b"")


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


@dataclass
class Metres:
    length: float


@dataclass
class Feet:
    length: float


@dataclass
class Job:
    file: Path


class Login(BaseModel):
    password: SecretStr
    session: int = Field(0, exclude=True)


class Shown(BaseModel):
    password: SecretStr

    @field_serializer("password", when_used="json")
    def show(self, password: SecretStr) -> str:
        return password.get_secret_value()


@pytest.mark.parametrize(
    ("type_hint", "value"),
    [
        (list[Cat | Dog], [Dog(), Cat()]),
        (Annotated[Cat | Dog, Field(discriminator="kind")], Dog()),
        (Job | Point, Point(1)),
        (Path, Path("a/b")),
        (list[Job], [Job(Path("a"))]),
        (AnyUrl, AnyUrl("https://holdfast.example/")),
        (deque[int], deque([1, 2])),
        (IPv4Address, IPv4Address("127.0.0.1")),
        (Shown, Shown(password=SecretStr("hunter2"))),
    ],
)
def test_pydantic_types_round_trip(type_hint: Any, value: Any) -> None:
    serde = serde_for(type_hint)
    read = serde.deserialize(serde.serialize(value))
    assert (type(read), read) == (type(value), value)


@pytest.mark.parametrize(
    ("type_hint", "value", "expected"),
    [
        (Login, Login(password=SecretStr("hunter2")), "`$.password`"),
        (Login, Login(password=SecretStr(""), session=7), "`$.session`"),
        (dict[str, list[Login]], {"a": [Login(password=SecretStr("x"))]}, "`$.password`"),
        (Any, Login(password=SecretStr("hunter2")), "`$.password`"),
        (SecretStr, SecretStr("hunter2"), "a secret"),
        (Metres | Feet, Feet(3), "is of type Feet, and would be read as Metres"),
        (Colour | str, Colour.RED, "is of type Colour, and would be read as str"),
    ],
)
def test_lossy_value_is_refused_with_its_path(type_hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(InvalidValue) as refused:
        serde_for(type_hint).serialize(value)
    assert expected in str(refused.value)
    assert "hunter2" not in str(refused.value)


class Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    at: datetime


def test_strict_model_can_be_nested() -> None:
    whole = {"a": [Strict(at=datetime(2030, 1, 1, tzinfo=UTC))]}
    serde = serde_for(dict[str, list[Strict]])
    assert serde.deserialize(serde.serialize(whole)) == whole


def test_private_attrs_field_is_not_dropped_silently() -> None:
    account = attrs.make_class("Account", {"name": attrs.field(type=str), "_limit": attrs.field(type=int, default=0)})
    serde = serde_for(account)
    assert serde.deserialize(serde.serialize(account("ada"))) == account("ada")
    with pytest.raises(InvalidValue, match=r"private field Account\._limit"):
        serde.serialize(account("ada", 500))
    with pytest.raises(InvalidValue, match=r"private field Account\._limit"):
        serde_for(dict[str, list[account]]).serialize({"all": [account("ada"), account("bob", 500)]})  # type: ignore[valid-type]


def test_private_attrs_check_ignores_other_differences() -> None:
    fields = {"pairs": attrs.field(type=list), "_cache": attrs.field(type=dict | None, default=None)}
    for options in ({}, {"eq": False}):
        kind = attrs.make_class("Kind", fields, **options)
        assert serde_for(kind).serialize(kind([(1, 2)])) == b'{"pairs":[[1,2]]}'


def test_a_handler_that_takes_bytes_takes_every_content_type() -> None:
    hooks = Service("hooks")

    @hooks.handler
    async def slack(ctx: Context, form: bytes) -> None: ...

    (described,) = manifest([hooks]).services[0].handlers
    assert described.input.content_type == "*/*"


class SafeText(str):
    """A string subclass with its own ``__str__``, like the safe strings of template engines."""

    __slots__ = ()

    def __str__(self) -> str:
        return "<SafeText>"


class Count(int):
    pass


class Scalar:
    """A stand-in for a numpy scalar."""

    shape = ()

    def __init__(self, value: Any) -> None:
        self._value = value

    def item(self) -> Any:
        return self._value


class Planet(enum.Enum):
    EARTH = (5.97, 6.37)


@pytest.mark.parametrize(
    ("type_hint", "value", "written"),
    [
        (str, SafeText("<b>"), b'"<b>"'),
        (Any, {"a": SafeText("x"), "n": Count(3), "f": type("Metres", (float,), {})(0.5)}, b'{"a":"x","n":3,"f":0.5}'),
        (int, True, b"1"),
        (int, 4 / 2, b"2"),
        (int, Scalar(3), b"3"),
        (list[float], [Scalar(0.5)], b"[0.5]"),
        (Any, {"any": Scalar(True)}, b'{"any":true}'),
    ],
)
def test_number_like_and_string_like_values_are_written_as_plain_ones(
    type_hint: Any, value: Any, written: bytes
) -> None:
    data = serde_for(type_hint).serialize(value)
    assert data == written
    serde_for(type_hint).deserialize(data)


@pytest.mark.parametrize(
    ("type_hint", "value", "expected"),
    [(Planet, Planet.EARTH, "would not arrive"), (Any, Scalar(float("nan")), "represent nan")],
)
def test_value_that_would_change_in_transit_is_refused(type_hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(InvalidValue, match=expected):
        serde_for(type_hint).serialize(value)


def test_bytes_for_a_str_are_refused_and_under_earlier_rules_sent_as_base64() -> None:
    with pytest.raises(InvalidValue, match="got bytes"):
        serde_for(str).serialize(b"abc")
    with pytest.warns(UserWarning, match="got bytes"), in_mode(Mode.as_release_0_10):
        assert serde_for(str).serialize(b"abc") == b'"YWJj"'


def test_a_decimal_is_written_as_text_with_all_its_digits() -> None:
    assert serde_for(Decimal).serialize(Decimal("10.10")) == b'"10.10"'
