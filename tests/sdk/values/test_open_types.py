"""A value that its type leaves open is refused if JSON changes it. Under earlier rules it gets one warning."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from typing import Any, Generic, TypedDict, TypeVar
from uuid import UUID

import pydantic
import pytest

from holdfast import Context, InvalidValue, TerminalError
from holdfast._calls.hints import UNDECLARED
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import LOSSLESS_RULES
from holdfast._values import open_types
from holdfast._values.changes import LossyValue
from holdfast._values.mode import Mode, in_mode
from holdfast.serde import as_serde
from holdfast.testing import Engine
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.inline_handlers import service
from tests.sdk.values.tables import Customer, Table

T = TypeVar("T")
Row = TypeVar("Row", bound=Table)


@dataclass
class Page(Generic[T]):
    items: list[T]


class Envelope(pydantic.BaseModel, Generic[T]):
    content: T


class Stock(pydantic.BaseModel):
    counts: dict


class Report(TypedDict):
    counts: dict
    note: Any


class Owner(pydantic.BaseModel):
    id: str | UUID
    tag: UUID | str


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    monkeypatch.setattr(open_types, "_warned", set())


@pytest.mark.parametrize(
    ("declared", "value", "place"),
    [
        (T, Page([]), "$"),
        (T, (1, 2), "$"),
        (T, defaultdict(list), "$"),
        (T, {"sum": Decimal(12)}, "$.sum"),
        (T | None, date(2030, 1, 1), "$"),
        (list[T], [1, Decimal(12)], "$[1]"),
        (Page[T], Page([Decimal(12)]), "$.items[0]"),
        (Page, Page([Decimal(12)]), "$.items[0]"),
        (Envelope, Envelope(content=Decimal(12)), "$.content"),
        (Row | None, Customer(name="Ada"), "$"),
        (list[Row], [Customer(name="Ada")], "$[0]"),
        (Table, Customer(name="Ada"), "$"),
        (dict, {"a": {1: 2}}, "$.a"),
        (dict[int | str, int], {1: 2}, "$"),
        (Counter, Counter([1]), "$"),
        (Stock, Stock(counts={1: 2}), "$.counts"),
        (list[Stock], [Stock(counts={1: 2})], "$[0].counts"),
        (Report, {"counts": {1: 2}, "note": None}, "$.counts"),
        (UNDECLARED, {1: 2}, "$"),
        (UNDECLARED, [{"price": Decimal(12)}], "$[0].price"),
        (UNDECLARED, [Page([])], "$[0]"),
    ],
)
def test_under_earlier_rules_a_value_that_changes_gets_one_warning_that_names_its_place(declared, value, place, caplog):
    with in_mode(Mode.as_release_0_10):
        for _ in range(2):
            as_serde(declared).serialize(value)
    [warning] = caplog.messages
    assert f"`{place}`" in warning


@pytest.mark.parametrize(
    ("declared", "value"), [(T, Page([])), (Page, Page([Decimal(12)])), (Table, Customer(name="Ada"))]
)
def test_a_value_that_changes_is_refused(declared, value):
    with pytest.raises(LossyValue, match="is read as"):
        as_serde(declared).serialize(value)


@pytest.mark.parametrize(
    ("declared", "value", "place"),
    [
        (dict[bool, int], {True: 2}, "$"),
        (list[dict[tuple[int, int], int]], [{(1, 2): 3}], "$[0]"),
        (Any, {"a": [1, object()]}, "$.a[1]"),
        (Envelope[Any], Envelope[Any](content=[object()]), "$.content[0]"),
    ],
)
def test_a_value_that_json_cannot_hold_is_refused_with_its_place(declared, value, place):
    with pytest.raises(InvalidValue) as refused:
        as_serde(declared).serialize(value)
    assert f"`{place}`" in str(refused.value)


@pytest.mark.parametrize(
    ("declared", "value", "read"),
    [
        (T, {"b": [1, None], "a": 0.5}, ...),
        (Page[T], Page(["a"]), ...),
        (Page[Decimal], Page([Decimal(12)]), ...),
        (list[Envelope[Decimal]], [Envelope[Decimal](content=Decimal(12))], ...),
        (Envelope[Decimal], Envelope(content=Decimal(12)), ...),
        (dict[int | str, int], {"1": 2}, ...),
        (list[Owner], [Owner(id="a", tag=UUID(int=1))], ...),
        (Any, {1: Decimal(12)}, {1: "12"}),
        (dict, {"day": date(2030, 1, 1)}, {"day": "2030-01-01"}),
        (dict[str, Any], {"a": {1: 2}}, ...),
        (T, (1, 2), [1, 2]),
        (UNDECLARED, {"pair": (1, 2), "more": OrderedDict(a=1)}, {"pair": [1, 2], "more": {"a": 1}}),
    ],
)
def test_similar_values_pass_without_a_warning(declared, value, read, caplog):
    serde = as_serde(declared)
    assert serde.deserialize(serde.serialize(value)) == (value if read is ... else read)
    assert not caplog.messages


@pytest.mark.filterwarnings("error::RuntimeWarning", "error::UserWarning")
@pytest.mark.parametrize(
    ("declared", "value", "read", "annotation"),
    [
        (None, {"id": "ch_1", "day": date(2030, 1, 1)}, {"id": "ch_1", "day": "2030-01-01"}, "`date`"),
        (None, [Decimal(12)], ["12"], "`-> list[Decimal]`"),
        (dict, {1: "a"}, {"1": "a"}, "`-> dict[int, str]`"),
        (T, (1, "a"), [1, "a"], "`-> tuple[int, str]`"),
    ],
)
async def test_the_warning_names_each_step_function_and_the_annotation(
    declared, value, read, annotation, caplog, monkeypatch
):
    monkeypatch.setattr(journal, "CURRENT_RULES", LOSSLESS_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=LOSSLESS_RULES - 1).SerializeToString())

    def charge():
        return value

    def refund():
        return value

    async def handler(ctx: Context) -> None:
        for number, function in enumerate([charge, charge, refund]):
            assert await ctx.step(name=f"step {number}", type=declared)(function) == read

    made, target = service(handler)
    async with Engine([made]) as engine:
        await engine.call(target)
    first, second = (each for each in caplog.messages if annotation in each)
    assert "charge" in first
    assert "refund" in second


@pytest.mark.parametrize(("rules", "outcome"), [(2, "sent"), (3, "refused"), (4, "sent")])
async def test_a_replay_takes_the_path_of_the_release_that_began_the_invocation(rules, outcome, monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", rules)
    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=rules).SerializeToString())

    async def handler(ctx: Context) -> str:
        await ctx.sleep(1)
        try:
            await ctx.call(count, {1: 2})
        except TerminalError:
            return "refused"
        return "sent"

    made, target = service(handler)

    @made.handler
    async def count(ctx: Context, stock: dict) -> None: ...

    async with Engine([made]) as engine:
        assert await engine.call(target) == outcome


def test_json_of_a_step_may_not_lose_fields_even_where_conversions_are_tolerated():
    base = make_dataclass("Base", [])
    value = make_dataclass("Gift", ["to"], bases=(base,))("Ada")
    mode = Mode(refuses_losses=False, checks_changes=False, step_function=len)
    with in_mode(lambda _: mode), pytest.raises(InvalidValue, match="is read as Base"):
        as_serde(base).serialize(value)
