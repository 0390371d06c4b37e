"""Transaction steps and the outbox do what docs/integrations/databases.md says."""

import json
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from holdfast import Context, Service, TerminalError, outbox, transaction_step, transactions
from holdfast.sqlalchemy import add_tables
from holdfast.testing import Engine, SyncEngine
from tests.repository.documents import blocks, load
from tests.repository.sources import ROOT


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[sqlite3.Connection]:
    """Make the page's files importable, and yield their database."""
    files = [block for block in blocks(ROOT / "docs/integrations/databases.md") if block.mark == "file"]
    for file in files:
        (tmp_path / file.argument).write_text(file.text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript(transactions.schema("sqlite"))
        db.executescript("CREATE TABLE stock (item TEXT, count INTEGER)")
        db.executescript("INSERT INTO stock VALUES ('tea', 100), ('mate', 50)")
        yield db
    for file in files:
        sys.modules.pop(file.argument.removesuffix(".py"), None)


async def test_a_loop_that_is_retried_in_another_order_adds_each_item_once(shop: sqlite3.Connection) -> None:
    page = import_module("restock")
    warehouse = Service("warehouse")
    deliveries = [["tea", "mate"], ["mate", "tea"]]  # what the first and the second attempt find

    def add_all() -> None:
        page.add_all(deliveries.pop(0))
        if deliveries:
            raise ConnectionError("the first attempt fails")

    @warehouse.handler
    async def restock(ctx: Context) -> None:
        await ctx.run(add_all)

    async with Engine([warehouse]) as engine:
        await engine.call(restock)
    assert not deliveries
    assert shop.execute("SELECT * FROM stock").fetchall() == [("tea", 110), ("mate", 60)]


async def test_a_saga_puts_the_item_back(shop: sqlite3.Connection) -> None:
    page = import_module("declined")
    async with Engine([page.checkout]) as engine:
        with pytest.raises(TerminalError, match="the card was declined"):
            await engine.call(page.order, "tea")
    assert shop.execute("SELECT * FROM stock").fetchall() == [("tea", 100), ("mate", 50)]


async def test_a_session_inserts_each_customer_once(tmp_path: Path) -> None:
    class Base(DeclarativeBase):
        pass

    class Customer(Base):
        __tablename__ = "customer"
        id: Mapped[int] = mapped_column(primary_key=True)
        name: Mapped[str]

    add_tables(Base.metadata)
    database = create_engine(f"sqlite:///{tmp_path}/customers.db")
    customers = Service("customers")

    @transaction_step(sessionmaker(database))
    def insert(session: Session, name: str) -> int:
        customer = Customer(name=name)
        session.add(customer)
        session.flush()  # assigns the id
        return customer.id

    @customers.handler
    async def sign_up(ctx: Context, name: str) -> int:
        return await ctx.run(insert, name)

    Base.metadata.create_all(database)
    async with Engine([customers], crash_rate=0.5) as engine:
        assert [await engine.call(sign_up, name) for name in ("Ada", "Grace")] == [1, 2]
    database.dispose()


def test_an_outbox_row_has_its_delay_and_its_idempotency_key(shop: sqlite3.Connection) -> None:
    shop.executescript(outbox.schema("sqlite"))
    before = int(time.time())
    with shop:
        outbox.options(delay="1h", idempotency_key="order-7").send(shop, load("integrations/databases.md").place, 7)
    [(headers,)] = shop.execute("SELECT headers FROM holdfast_outbox")
    options = json.loads(headers)["$options"]
    assert options["idempotency_key"] == "order-7"
    assert before <= options["execute_at_ms"] / 1000 - 3600 <= time.time() + 1


def test_a_unique_id_makes_a_plain_step_safe_to_repeat() -> None:
    orders = Service("orders")
    db = sqlite3.connect(":memory:", check_same_thread=False)
    db.execute("CREATE TABLE payments (id TEXT PRIMARY KEY, cents INTEGER)")
    errors = [ConnectionError("the connection broke after the commit")]

    def save(payment_id: str, cents: int) -> None:
        with db:  # In MySQL, write ON DUPLICATE KEY UPDATE id = id.
            db.execute("INSERT INTO payments VALUES (?, ?) ON CONFLICT DO NOTHING", [payment_id, cents])
        if errors:
            raise errors.pop()

    @orders.handler
    async def pay(ctx: Context, cents: int) -> None:
        await ctx.run(save, str(ctx.uuid("payment")), cents)

    with SyncEngine([orders]) as engine:
        engine.call(pay, 500)

    assert db.execute("SELECT cents FROM payments").fetchall() == [(500,)]
    db.close()
