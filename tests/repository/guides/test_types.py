"""The examples and rules of docs/handlers/types.md hold on the test engine."""

from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from uuid import UUID, uuid4

import httpx
import pytest
from pydantic import AliasChoices, BaseModel, Field

from holdfast import Context, ObjectContext, TerminalError, VirtualObject
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/types.md"


def test_an_input_is_converted_or_refused() -> None:
    page = load(PAGE)
    tea, cake = page.Order("tea", Decimal("3.10")), page.Order("cake", Decimal("4.50"))

    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.cheapest, [tea, cake]) == tea
        with pytest.raises(TerminalError, match="price"):
            engine.call_by_name("orders", "cheapest", [{"sku": "tea"}])


def test_an_open_type_comes_back_as_json() -> None:
    page = load(PAGE)

    def vague() -> dict:
        return {"due": date(2030, 1, 31)}

    def precise() -> dict[str, date]:
        return {"due": date(2030, 1, 31)}

    @page.orders.handler
    async def compare(ctx: Context) -> None:
        assert await ctx.run(vague) == {"due": "2030-01-31"}
        assert await ctx.run(precise) == {"due": date(2030, 1, 31)}
        assert await ctx.step(type=dict[str, date])(vague) == {"due": date(2030, 1, 31)}

    with SyncEngine([page.orders]) as engine:
        assert engine.call(compare) is None


def test_a_step_returns_a_subclass() -> None:
    page = load(PAGE)

    @dataclass
    class Gift(page.Order):
        note: str

    def load_order() -> page.Order:
        return Gift("tea", Decimal(3), note="Enjoy")

    @page.orders.handler
    async def gift_note(ctx: Context) -> str:
        order = await ctx.run(load_order)
        return order.note if isinstance(order, Gift) else ""

    with SyncEngine([page.orders]) as engine:
        assert engine.call(gift_note) == "Enjoy"


def test_a_placeholder_fails_only_when_used() -> None:
    page = load(PAGE)
    carrier = httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(201)))

    @page.orders.handler
    async def book_parcel(ctx: Context, reads_response: bool) -> str:
        response = await ctx.run(lambda: carrier.post("https://carrier.example/parcels").raise_for_status())
        return response.text if reads_response else "booked"

    with SyncEngine([page.orders]) as engine:
        assert engine.call(book_parcel, False) == "booked"
        with pytest.raises(TerminalError, match="Response can't be recorded"):
            engine.call(book_parcel, True)


def test_a_model_remembers_its_unset_fields() -> None:
    page = load(PAGE)

    class Change(BaseModel):
        street: str | None = None
        city: str | None = None

    @page.orders.handler
    async def change_address(ctx: Context, change: Change) -> dict[str, str | None]:
        return change.model_dump(exclude_unset=True)

    with SyncEngine([page.orders]) as engine:
        assert engine.call(change_address, Change(city="Paris")) == {"city": "Paris"}


def test_a_generated_field_survives_a_replay() -> None:
    page = load(PAGE)

    @dataclass
    class Ticket:
        subject: str
        id: UUID = field(default_factory=uuid4)

    @page.orders.handler
    async def open_ticket(ctx: Context, ticket: Ticket) -> bool:
        saved_id = await ctx.run(str, ticket.id)
        await ctx.sleep("1d")
        return saved_id == str(ticket.id)

    with SyncEngine([page.orders]) as engine:
        assert engine.call_by_name("orders", "open_ticket", {"subject": "late"}) is True


def test_state_is_read_under_an_old_field_name() -> None:
    class Account(BaseModel):
        balance: int = Field(validation_alias=AliasChoices("balance", "credit"))

    accounts = VirtualObject("accounts")

    @accounts.handler
    async def migrate(ctx: ObjectContext) -> int | None:
        ctx.set("account", {"credit": 500})  # as the old code stored it
        account = await ctx.get("account", Account)
        return account.balance if account else None

    with SyncEngine([accounts]) as engine:
        assert engine.call(migrate["ada"]) == 500
