"""A step's result comes back as it was returned, also where JSON would not restore it."""

import json
import random
import re
import sqlite3
import subprocess
import sys
from abc import ABC
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from typing import Any, Generic, Literal, TypeVar

import attrs
import pytest
from pydantic import BaseModel, Field, HttpUrl, PrivateAttr, create_model
from sqlalchemy import ForeignKey, create_engine, inspect, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship
from sqlalchemy.orm.exc import DetachedInstanceError

from holdfast import InvalidValue, TerminalError
from holdfast._handler.attempt.newer_fields import DroppedField, check_fields
from holdfast._handler.journal.rules import CLASS_RULES, LOSSLESS_RULES
from holdfast._handler.steps.results.result_format import Oversized, format_of
from holdfast_cluster.admin.display import format_payload
from holdfast_proto.endpoint_pb2 import NewerField
from tests.sdk.values.steps import NO_HINT, read, recorded, replayed, returning

T = TypeVar("T")
DAY = date(2026, 1, 2)


@dataclass
class Payment:
    cents: int


@dataclass
class Refund(Payment):
    reason: str


@dataclass
class Gift(Payment):
    def __post_init__(self):
        self.label = f"{self.cents} cents"


@dataclass
class Price:
    amount: int

    def __post_init__(self):
        self.amount *= 100
        self.is_converted = True


class Shape(ABC):  # noqa: B024
    pass


@dataclass
class Circle(Shape):
    radius: int


class Answer(BaseModel, extra="allow"):
    tier: Literal["default"] = "default"


class Parsed(Answer, Generic[T]):
    parsed: T


class Account(BaseModel):
    name: str
    password: str = Field("", exclude=True)
    _token: str = PrivateAttr("none")


@attrs.define
class Key:
    _secret: str = ""


CASES = [
    (Payment, Refund(1, "late")),
    (dict[str, list[Payment]], {"a": [Payment(1), Gift(2)]}),
    (Sequence[Shape], [Circle(1)]),
    (Price, Price(5)),
    (Answer, Answer.model_construct(tier="on_demand", region="eu")),
    (Answer | None, Parsed(parsed=Payment(1))),
    (Parsed[Payment], Parsed[Payment](parsed=Gift(1))),
    (BaseModel, Answer()),
    ("OnlyForTypeCheckers", Answer()),
    (float, float("inf")),
    (str, None),
    (dict[tuple[int, int], str], {(1, 2): "a"}),
    (bytes, b"classes:1"),
    *((NO_HINT, each) for each in (Answer(), b"\xff", {DAY}, Decimal("1.50"), Fraction(1, 3), HttpUrl("http://a.b"))),
]


@pytest.mark.filterwarnings("error::RuntimeWarning", "ignore:Pydantic serializer")
@pytest.mark.parametrize(("hint", "value"), CASES)
async def test_a_result_comes_back_with_its_classes(hint, value):
    assert repr(await replayed(returning(value, hint))) == repr(value)


def test_json_and_its_conversions_come_first():
    assert recorded(Payment(1), Payment) == recorded({"cents": 1}, Payment) == recorded(Gift(1), Any) == b'{"cents":1}'
    assert recorded({"due": DAY}, dict) == b'{"due":"2026-01-02"}'


def test_a_subclass_that_only_json_can_write_comes_back_as_the_declared_class():
    class Rule(BaseModel):
        pattern: re.Pattern[str]

    assert recorded(create_model("Strict", __base__=Rule)(pattern="a"), Rule) == b'{"pattern":"a"}'


def test_a_result_that_contradicts_its_annotation_gets_one_warning(caplog):
    for value, hint in [([Refund(1, "")], list[Payment]), (["five"], list[int]), (["six"], list[int])]:
        assert read(recorded(value, hint), hint) == value
    [warning] = caplog.messages
    assert "list[int]" in warning


def test_a_model_remembers_which_fields_were_set():
    assert read(recorded(Parsed[int](parsed=1))).model_dump(exclude_unset=True) == {"parsed": 1}


def test_private_excluded_and_undeclared_attributes_are_not_recorded():
    account, payment = Account(name="ada", password="hunter2"), Payment(1)
    account._token = payment.token = "hunter2"
    for value, expected in [(account, Account(name="ada")), (payment, Payment(1)), (Key("hunter2"), Key())]:
        assert b"hunter2" not in recorded(value)
        assert read(recorded(value)) == expected


@pytest.mark.parametrize(("text", "value"), [('{"cents": 1}', Payment(1)), ('[{"cents": 1}]', [Payment(1)])])
def test_an_excluded_field_is_kept_only_if_a_recorded_text_says_the_same(text, value):
    block = create_model("Block", text=(str, ...), parsed=(Any, Field(None, exclude=True)))
    assert read(recorded(block(text=text, parsed=value), block), block).parsed == value
    assert read(recorded(block(text=text.replace("1", "2"), parsed=value), block), block).parsed is None


def test_only_a_class_that_the_annotation_admits_derives_its_attributes_again():
    assert vars(read(recorded(Gift(2), Payment), Payment)) == {"cents": 2, "label": "2 cents"}
    assert vars(read(recorded(Gift(2)))) == {"cents": 2}


@pytest.mark.parametrize(
    ("hint", "runs"), [(NO_HINT, 1), (sqlite3.Connection, 0), (list[sqlite3.Cursor] | None, 0), (Iterator[int], 0)]
)
async def test_what_can_never_be_stored_ends_the_step_and_if_declared_before_it_acts(hint, runs):
    with pytest.raises(TerminalError, match="can't be recorded"):
        await replayed(function := returning(map(print, [1]), hint))
    assert function.runs == runs


def test_the_limit_on_a_results_size_holds():
    with pytest.raises(Oversized):
        recorded(bytes(100), bytes_max=100)


def test_an_invocation_that_an_earlier_sdk_may_continue_records_only_json():
    with pytest.raises(InvalidValue, match="no return type hint"):
        format_of(function := returning(DAY)).write(DAY, function, CLASS_RULES - 1, 100)
    with pytest.raises(InvalidValue, match="Shape"):
        format_of(returning(None, Shape)).refusal(CLASS_RULES - 1)


def test_operators_can_read_the_value():
    assert '"reason":"late"' in format_payload(recorded(Refund(1, "late")))


def test_a_class_that_has_moved_is_found_through_the_annotation():
    content = recorded(Refund(1, "late"), Payment).replace(__name__.encode(), b"old.place")
    assert read(content, Payment) == Refund(1, "late")


def test_the_declared_class_replaces_one_that_is_gone_only_if_it_holds_all_fields():
    def without_class(value, hint):
        return read(recorded(value, hint).replace(type(value).__name__.encode(), b"Gone"), hint)

    assert without_class(Gift(1), Payment) == Payment(1)
    assert without_class(Price(1), Price) == Price(1)
    assert without_class(Parsed(parsed=DAY), Answer) == Answer(parsed=DAY)
    with pytest.raises(InvalidValue, match="Gone"):
        without_class(Refund(1, "late"), Payment)


def test_fields_may_be_added_with_a_default_and_removed_unless_a_newer_version_has_them():
    def version(*fields):
        return make_dataclass("Reading", [("level", float), *fields])

    first = version(("day", date))
    content = recorded(first(float("inf"), DAY), first)
    assert read(content, version(("unit", str, "m"))).unit == "m"
    with pytest.raises(InvalidValue, match="`unit`"):
        read(content, version(("unit", str)))
    newer = [NewerField(name="day", type="Reading", version="2")]
    check_fields(newer, content, read(content, first))
    with pytest.raises(DroppedField):
        check_fields(newer, content, read(content, version()))


@pytest.mark.parametrize("name", ["this:s", "builtins:print", "threading:Thread"])
@pytest.mark.parametrize("hint", [NO_HINT, object, Payment])
def test_a_recorded_name_selects_only_a_data_class_that_is_loaded(name, hint):
    with pytest.raises(InvalidValue, match="no imported module"):
        read(b"classes:" + json.dumps({"$": "object", "value": [name, {}]}).encode(), hint)
    assert "this" not in sys.modules


def test_a_damaged_record_raises_only_invalid_value():
    rng, content = random.Random(1), recorded(Parsed(parsed=[value for _, value in CASES]))
    for _ in range(500):
        at = rng.randrange(len(content))
        with suppress(InvalidValue):
            read(content[:at] + content[at + rng.randrange(1, 12) :])


@pytest.mark.slow
def test_a_fresh_process_without_pydantic_reads_and_writes_classes():
    program = f"""
import sys; sys.modules["pydantic"] = None
from dataclasses import dataclass
from holdfast._handler.steps.results.result_format import format_of
@dataclass
class Payment: cents: int
@dataclass
class Refund(Payment): reason: str
content, result = {recorded(Refund(1, "late"), Payment)!r}, format_of(Payment)
value = result.serde_of(content).deserialize(content)
print(result.write(value, Payment, {CLASS_RULES}, 999)[1], "numpy" in sys.modules)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120)
    assert output == "Refund(cents=1, reason='late') False\n"


@pytest.mark.slow
async def test_the_messages_of_langchain_keep_their_classes():
    from langchain_core.messages import AIMessage, BaseMessage, HumanMessage

    messages = [HumanMessage("hi"), AIMessage("", tool_calls=[{"name": "f", "args": {"a": 1}, "id": "1"}])]
    assert await replayed(returning(messages, list[BaseMessage])) == messages
    for value, hint in ((messages[1], T), (messages, list[T]), ({"raw": messages[1], "parsed": Payment(1)}, T)):
        assert await replayed(returning(value, hint)) == value
    assert await replayed(returning(Payment(1), T)) == Payment(1)


class Completion(BaseModel, Generic[T]):
    parsed: T


def test_the_advised_annotation_has_no_type_variable_and_keeps_the_value(caplog, monkeypatch):
    monkeypatch.setattr("holdfast._values.open_types._warned", set())
    value = Completion[TypeVar("Format")](parsed=1)
    format_of(function := returning(value, T)).write(value, function, LOSSLESS_RULES - 1, 1_000)
    assert "`-> Completion`" in caplog.text
    assert read(recorded(value, Completion), Completion) == value


class Table(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)


class Order(Table):
    __tablename__ = "orders"
    day: Mapped[date]
    note: Mapped[str] = mapped_column(deferred=True, default="none")
    lines: Mapped[list["Line"]] = relationship(back_populates="order")


class Line(Table):
    __tablename__ = "lines"
    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id"))
    order: Mapped[Order] = relationship(back_populates="lines")


@pytest.mark.parametrize("hint", [Order, Order | None, NO_HINT])
async def test_a_plain_row_comes_back_as_a_new_object_with_what_was_loaded(hint):
    Table.metadata.create_all(database := create_engine("sqlite://"))
    with Session(database) as session, session.begin():
        session.add(await replayed(returning(Order(day=DAY, lines=[Line(), Line()]), hint)))
    with Session(database) as session:
        order = await replayed(returning(session.get(Order, 1), hint))
    assert (order.day, inspect(order).transient) == (DAY, True)
    for name in ("lines", "note"):
        with pytest.raises(DetachedInstanceError):
            getattr(read(recorded(order)), name)
    order.day = date.max
    with Session(database) as session:
        merged = session.merge(order)
        session.commit()
        assert [line.id for line in read(recorded(merged.lines))] == [1, 2]
        row = session.execute(select(Order.day, Order.note)).one()
        assert read(recorded(row))._mapping == read(recorded(row._mapping)) == {"day": date.max, "note": "none"}
    database.dispose()
