"""The rows of SQLModel's tables come back with typed fields and their loaded relationships, or are refused."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic
import pytest
from sqlalchemy import StaticPool
from sqlalchemy.orm import selectinload
from sqlalchemy.orm.exc import DetachedInstanceError
from sqlmodel import Session, create_engine, select

from holdfast import Context, InvalidValue, TerminalError, Workflow, WorkflowContext
from holdfast._values.unset_fields import serialize_noting_unset
from holdfast.serde import serde_for
from holdfast.testing import Engine
from holdfast_proto.names.identifiers import PATH_HEADER
from tests.sdk.inline_handlers import service
from tests.sdk.values.tables import Customer, Line, Login, Member, Order, Table


class Receipt(pydantic.BaseModel):
    order: Order


@dataclass
class Shipment:
    order: Order


def new_order():
    lines = [Line(price=Decimal(12)), Line(price=Decimal(5))]
    return Order(
        reference=UUID(int=7), placed=datetime(2030, 1, 1, tzinfo=UTC), lines=lines, customer=Customer(name="Ada")
    )


@pytest.fixture
def database():
    engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
    Table.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(new_order())
        session.commit()
    yield engine
    engine.dispose()


def load(database, kind, *options):
    with Session(database) as session:
        return session.exec(select(kind).options(*options)).first()


def round_trip(declared, value):
    return serde_for(declared).deserialize(serde_for(declared).serialize(value))


def test_no_field_of_a_loaded_row_counts_as_unset(database):
    serde = serde_for(Customer)
    read = serde.deserialize(serialize_noting_unset(serde, load(database, Customer)))
    assert read.model_dump(exclude_unset=True) == read.model_dump()


@pytest.mark.parametrize(
    ("declared", "wrap", "unwrap"),
    [
        (Order, lambda row: row, lambda read: read),
        (Order | None, lambda row: row, lambda read: read),
        (Order | Customer, lambda row: row, lambda read: read),
        (dict[int, list[Order]], lambda row: {1: [row]}, lambda read: read[1][0]),
        (Receipt, lambda row: Receipt(order=row), lambda read: read.order),
        (list[Receipt], lambda row: [Receipt(order=row)], lambda read: read[0].order),
        (Shipment, Shipment, lambda read: read.order),
    ],
)
def test_a_row_has_typed_fields_and_its_loaded_relationships(database, declared, wrap, unwrap):
    value = wrap(load(database, Order, selectinload(Order.lines)))
    for _ in range(2):  # What was read can be written again.
        value = round_trip(declared, value)
        order = unwrap(value)
        assert (order.reference, order.placed.year) == (UUID(int=7), 2030)
        assert [line.price * 2 for line in order.lines] == [24, 10]
        assert order.lines[0].order is order
        with pytest.raises(DetachedInstanceError, match=r"Order\.customer was not loaded"):
            _ = order.customer


def test_one_side_of_a_relationship_does_not_make_the_other_look_loaded(database):
    line = round_trip(Line, load(database, Line, selectinload(Line.order)))
    assert line.order.reference == UUID(int=7)
    with pytest.raises(DetachedInstanceError):
        _ = line.order.lines


def test_a_row_that_was_read_can_be_merged_and_a_new_one_added(database):
    changed = round_trip(Order, load(database, Order))
    changed.reference = UUID(int=8)
    with Session(database) as session:
        session.merge(changed)
        session.add(round_trip(Order, new_order()))
        session.commit()
        stored = [(order.reference.int, len(order.lines), order.customer.name) for order in session.exec(select(Order))]
    assert stored == [(8, 2, "Ada"), (7, 2, "Ada")]


def test_the_rows_of_a_join_are_tuples(database):
    with Session(database) as session:
        joined = session.exec(select(Customer, Order.reference).join(Order)).all()
    [(customer, reference)] = round_trip(Sequence[tuple[Customer, UUID]], joined)
    assert (customer.name, reference) == ("Ada", UUID(int=7))


def test_under_any_a_row_is_a_dict_of_its_fields(database):
    read = round_trip(dict[str, Any], {"order": load(database, Order, selectinload(Order.lines))})
    assert read["order"].keys() == Order.model_fields.keys()


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "a name that is too long for its column"},
        {"name": None},
        {"id": "one"},
        {"$related": 5},
        {"$related": {"rows": [], "links": []}},
        {"$related": {"rows": [], "links": [{"orders": [1]}]}},
        {"$related": {"rows": [], "links": [{"orders": [0]}]}},
        {"$related": {"rows": [], "links": [{"orders": 0}]}},
        {"$related": {"rows": [{"id": 1}], "links": [{"orders": [1]}, {}]}},
    ],
)
def test_json_that_does_not_fit_the_table_is_refused(changes):
    assert serde_for(Customer).deserialize(b'{"name":"Ada"}').id is None
    with pytest.raises(InvalidValue):
        serde_for(Customer).deserialize(json.dumps({"name": "Ada", **changes}).encode())


@pytest.mark.parametrize("declared", [Customer, Customer | None, Any])
async def test_a_step_that_returns_an_expired_row_inserts_it_once(database, declared, caplog, monkeypatch):
    monkeypatch.setattr("holdfast._handler.steps.attempt.proposals._warned", set())

    def create() -> declared:
        with Session(database) as session:
            session.add(customer := Customer(name="Bob"))
            session.commit()
            return customer

    async def handler(ctx: Context) -> int:
        return (await ctx.run(create)).id

    made, target = service(handler)
    async with Engine([made]) as engine:
        with pytest.raises(TerminalError, match=r"Customer\.id.*session\.refresh"):
            await engine.call(target)
    with Session(database) as session:
        assert [each.name for each in session.exec(select(Customer))] == ["Ada", "Bob"]
    [logged] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "Customer.id" in logged
    assert "session.refresh" in logged


async def test_an_http_caller_gets_no_related_rows(database):
    def find() -> Order:
        return load(database, Order, selectinload(Order.customer))

    async def handler(ctx: Context) -> Order:
        return await ctx.run(find)

    made, target = service(handler)
    async with Engine([made]) as engine:
        assert (await engine.call(target)).customer.name == "Ada"
        body = await engine.options(headers={PATH_HEADER: "/made/handler"}).call_by_name("made", "handler")
    assert body.keys() == Order.model_fields.keys()


@pytest.mark.parametrize("name", ["al", "Ada", "root", None])
@pytest.mark.parametrize("balance", [Decimal(1), Decimal(-1)])
def test_a_row_that_is_older_than_its_rules_comes_back_as_it_was(name, balance):
    row = Member(id=1, name=name, balance=balance)
    reads = [round_trip(Member, row), round_trip(Order | Member, row), round_trip(list[Member], [row])[0]]
    for read in (*reads, round_trip(Login, Login(member=row)).member):
        assert (type(read), read.name, read.balance) == (Member, name, balance)


def test_related_rows_that_cannot_be_stored_count_as_not_loaded():
    read = round_trip(Member, Member(name="ada", logins=[Login(member_id=1, password="secret")]))
    assert read.name == "ada"
    with pytest.raises(DetachedInstanceError):
        _ = read.logins


async def test_the_rules_apply_to_the_input_of_an_http_caller():
    club, old = Workflow("club"), Member(id=1, name="Al")

    @club.main
    async def join(ctx: WorkflowContext, member: Member) -> str:
        if member.name == "open":
            await ctx.handle_updates([])
        if member.name == "moved":
            await ctx.checkpoint(old)
        return member.name

    @club.update
    def add(ctx: WorkflowContext, members: list, member: Member) -> str:
        return member.name

    async with Engine([club]) as engine:
        http = engine.options(headers={PATH_HEADER: "/club"})
        await engine.send(join["open"], Member(name="open"))
        for target in (join.__getitem__, lambda _: add["open"]):
            assert await engine.call(target("a"), old) == "Al"
            assert await http.call(target("b"), Member(id=1, name="Ada")) == "ada"
            with pytest.raises(TerminalError, match="at least 3"):
                await http.call(target("c"), old)
        assert await http.call(join["d"], Member(name="moved")) == "Al"
