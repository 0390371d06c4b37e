"""A direct call never gets the result of another row's call, and with an identity a loop finishes in any order."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from uuid import uuid4

import pytest
from sqlalchemy import ForeignKey, create_engine, literal, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, registry
from sqlmodel import Field, SQLModel

from holdfast import Context, DefinitionError, Interceptor, transaction_step
from holdfast._transactions.arguments import describe_argument
from holdfast.testing import Engine
from tests.sdk.transactions.shops import ON_POSTGRES, TAKE, Db, service_of
from tests.sdk.transactions.test_fences import execution, in_a_step, outcome
from tests.stored_data.sdk_releases import SDK_RECORDINGS


class Base(DeclarativeBase): ...


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    iban: Mapped[str | None] = mapped_column(unique=True)
    password_hash: Mapped[str | None]
    card_id: Mapped[int | None] = mapped_column(ForeignKey("card.id"))


class Card(Base):
    __tablename__ = "card"
    id: Mapped[int] = mapped_column(primary_key=True)


class Model(SQLModel, registry=registry()): ...


class Wallet(Model, table=True):
    id: int = Field(primary_key=True)
    token: str = Field(default_factory=lambda: uuid4().hex)


class Payer:
    def __init__(self, account):
        self.account = account


class Bank:
    """Its loop pays the first of ``orders`` and fails, then the second, and so on. The last one is repeated."""

    def __init__(self, shop, *orders, argument=lambda number: Account(id=number, iban="DE" + "X" * number)):
        shop.query("CREATE TABLE paid (number integer)")
        self.shop, self.orders, self.argument = shop, list(orders), argument
        self.identity, self.note, self.catches, self.declined = None, lambda: "", (), []

    def loop(self) -> None:
        @transaction_step(self.shop.connect(), identity=self.identity)
        def credit(db, account, note) -> int:
            if number in self.declined:
                raise KeyError(self.declined.pop())
            db.execute(f"INSERT INTO paid VALUES ({number})")
            return number

        for number in self.orders[0]:
            with suppress(KeyError, *self.catches):
                assert credit(account=self.argument(number), note=self.note()) == number
        if len(self.orders) > 1:
            raise ConnectionError(self.orders.pop(0))

    @asynccontextmanager
    async def running(self, **options):
        async def order(ctx: Context) -> None:
            await ctx.run(self.loop)

        services, handler = service_of(order)
        async with Engine(services, **options) as self.engine:
            self.run = await self.engine.send(handler)
            yield

    async def expect(self, paid, pause=None):
        await self.engine.advance("1m")
        info = await self.run.status()
        assert info.status == ("paused" if pause else "succeeded"), info.last_failure
        assert pause is None or pause in str(info.last_failure)
        assert sorted(number for (number,) in self.shop.query("SELECT number FROM paid")) == paid

    async def advice(self):
        return str((await self.run.status()).last_failure).split("`")[1::2]

    async def resume(self, identity):
        self.identity = identity
        await self.run.resume()


FORMS = {
    "row": (lambda number: Account(id=number), lambda account: account.id),
    "sqlmodel": (lambda number: Wallet(id=number), lambda row, _: f"wallet-{row.id}"),
    "container": (lambda number: {"to": [Account(id=number)]}, lambda account, note: account["to"][0]),
    "object": (lambda number: Payer(Account(id=number)), lambda account: (account.account.id, "May")),
    "key": (int, lambda account: account),
}


@pytest.mark.parametrize("later", [[3, 4], [4, 2, 3, 1]], ids=["unpaid", "shuffled"])
@pytest.mark.parametrize("form", FORMS)
async def test_a_loop_pauses_and_its_advice_pays_nobody_twice(shop, form, later):
    bank = Bank(shop, [1, 2], later, [3, 1, 5, 4, 2], argument=FORMS[form][0])
    async with bank.running():
        await bank.expect([1, 2], pause="identity=")
        bank.note = uuid4
        await bank.resume(FORMS[form][1])
        await bank.expect([1, 2, 3, 4, 5])


@pytest.mark.parametrize("catches", [Exception, BaseException])
async def test_a_loop_that_catches_the_error_pauses_too(shop, catches):
    bank = Bank(shop, [1], [2, 3, 1])
    bank.catches = [catches]
    async with bank.running():
        await bank.expect([1], pause="identity=")


async def test_a_container_that_outlives_the_execution_counts_with_its_current_rows(shop):
    class RetriesAtOnce(Interceptor):
        async def step(self, step, proceed):
            with suppress(ConnectionError):
                return await proceed()
            return await proceed()

    current = {}
    bank = Bank(shop, [1], [2], argument=lambda number: current.update(to=Account(id=number)) or current)
    bank.catches = [AssertionError]  # A wrong result must not lead to a new attempt, which would pause.
    async with bank.running(interceptors=[RetriesAtOnce()]):
        await bank.expect([1], pause="identity=")


async def test_one_earlier_call_does_not_stand_for_two_identities(shop):
    bank = Bank(shop, [1], [2], [1, 1], argument=lambda number: Account(id=number, iban=uuid4().hex))
    async with bank.running():
        await bank.expect([1], pause="identity=")
        await bank.resume(lambda account: (account.id, account.iban))
        await bank.expect([1, 2], pause="don't tell")


async def test_a_loop_in_a_stable_order_needs_no_identity(shop):
    bank = Bank(shop, [1, 2, 1], [1, 2, 1, 3, 1], argument=lambda number: Account(id=number, iban=uuid4().hex))
    async with bank.running():
        await bank.expect([1, 1, 1, 2, 3])


async def test_a_new_row_whose_other_columns_change_in_a_repetition_is_the_same_row(shop):
    bank = Bank(shop, [1], [1, 2], argument=lambda number: Account(iban=f"DE{number}", password_hash=uuid4().hex))
    async with bank.running():
        await bank.expect([1, 2])


async def test_a_new_row_is_no_identity(shop):
    bank = Bank(shop, [1, 2], argument=lambda number: Account(password_hash=str(number)))
    bank.identity = lambda account: account
    async with bank.running():
        await bank.engine.advance("1s")
        assert "must be plain data" in str((await bank.run.status()).last_failure)


async def test_a_row_is_not_paid_again_in_the_place_of_a_failed_call(shop):
    bank = Bank(shop, [1, 2], [2, 1])
    bank.declined = [1]
    async with bank.running():
        await bank.expect([2], pause="identity=")
        await bank.resume(lambda account: account.id)
        await bank.expect([1, 2])


@pytest.mark.parametrize(
    ("argument", "identity"),
    [(int, lambda account: account), (lambda number: Account(id=number + 9, iban="DE"), lambda account: account.iban)],
    ids=["another type", "no key"],
)
async def test_it_pauses_again_if_earlier_calls_can_not_be_recognized(shop, argument, identity):
    bank = Bank(shop, [1, 2], [2, 3])
    async with bank.running():
        await bank.expect([1, 2], pause="identity=")
        bank.argument = argument
        await bank.resume(identity)
        await bank.expect([1, 2], pause="don't tell")
        shop.query((await bank.advice())[0])
        bank.orders = [[3]]
        await bank.resume(identity)
        await bank.expect([1, 2, 3])


@pytest.mark.parametrize(
    ("orders", "identity", "paid", "pause"),
    [
        ([[1, 3]], lambda account: "same", [1], "the same identity"),
        ([[1], [2]], lambda account: account.id, [1], "the same identity"),
        ([[1]], lambda account: account.iban, [], "plain data"),
        ([[1]], lambda account: object(), [], "plain data"),
        ([[1]], lambda account: account.pk, [], "AttributeError"),
        ([[1, 1], [3, 2, 1]], lambda account: account, [1, 2, 3], None),
    ],
)
async def test_an_identity_must_tell_calls_apart(shop, orders, identity, paid, pause):
    bank = Bank(shop, *orders, argument={1: Account(id=1), 2: Card(id=1), 3: Account(id=3)}.get)
    bank.identity, bank.catches = identity, [Exception]
    async with bank.running():
        await bank.expect(paid, pause)


@pytest.mark.parametrize("identity", ["account", lambda db, account: account.id])
def test_an_identity_that_can_not_be_called_is_refused_at_once(identity):
    with pytest.raises(DefinitionError, match="identity"):
        transaction_step(print, identity=identity)(lambda db, account: None)


@pytest.mark.parametrize("shop", ["aiosqlite", ON_POSTGRES[2], ON_POSTGRES[3], ON_POSTGRES[7]], indirect=True)
async def test_each_library_finds_earlier_calls_and_each_step_has_its_own_identities(shop):
    async def take(db, number: int) -> int:
        await Db(db).run(TAKE)
        return number

    outages = [ConnectionError()]
    keyed = transaction_step(shop.connect(), identity=lambda number: number)(take)

    async def loop() -> list[int]:
        if outages:
            await transaction_step(shop.connect())(take)(1)
            raise outages.pop()
        return [await keyed(2), await keyed(1)]

    async def order(ctx: Context) -> list[int]:
        return [*await ctx.run(loop), *await ctx.run(loop), await ctx.run(keyed, 1)]

    services, handler = service_of(order)
    async with Engine(services) as engine:
        assert (await engine.call(handler), shop.taken) == ([2, 1, 2, 1, 1], 5)


async def test_frozen_code_without_the_identity_can_not_commit_its_next_call(shop):
    def take(db) -> str:
        db.execute(TAKE)
        return "taken"

    old, new = (transaction_step(shop.connect(), identity=each)(take) for each in (None, lambda: 1))

    def executions() -> list[str]:
        return [outcome(execution(new, again=True, attempt=2)), outcome(execution(old, attempt=1))]

    assert (await in_a_step(executions), shop.taken) == (["taken", "superseded"], 1)


def test_rows_are_told_apart_in_every_form():
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    raw = sqlite3.connect(":memory:")
    raw.row_factory = sqlite3.Row
    with Session(engine) as session:
        session.add(expired := Account(id=1))
        session.commit()
        for form in (
            lambda number: Account(iban=str(number)),
            lambda number: Account(card_id=number, password_hash=uuid4().hex),
            lambda number: {Account(id=number)},
            lambda number: {Account(id=number): 1},
            lambda number: {1: Account(id=number)}.values(),
            lambda number: SimpleNamespace(to=[Account(id=number)]),
            lambda number: session.execute(select(literal(number))).one(),
            lambda number: raw.execute("SELECT ?", [number]).fetchone(),
        ):
            one, same, other = (describe_argument(form(each)).digests for each in (1, 1, 2))
            assert one == same != other
    raw.close()
    engine.dispose()
    assert describe_argument(expired).digests == (
        "account",
        "ccea615bf81f021c1cc7",
        "26491b6ec65d77e6a019",
    )  # As stored.


def run_bank(*arguments):
    command = [sys.executable, "-m", "tests.sdk.transactions.django_bank", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-4_000:]


@pytest.mark.slow
def test_a_django_task_commits_under_the_immediate_backend_unless_the_process_serves(tmp_path):
    run_bank(tmp_path / "bank.db", "immediate")


@pytest.mark.slow
def test_a_django_task_pauses_and_then_pays_each_account_once(tmp_path):
    run_bank(tmp_path / "bank.db", "task")


@pytest.mark.slow
def test_the_rows_of_release_0_5_are_found(tmp_path):
    with closing(sqlite3.connect(tmp_path / "bank.db")) as database:
        database.executescript((SDK_RECORDINGS / "bank-0.5.0.sql").read_text())
    run_bank(tmp_path / "bank.db", "second_half")


@pytest.mark.parametrize(
    ("columns", "has_key"),
    [
        ([Account.id, Account.password_hash], True),
        ([Account.__table__], True),
        ([Account.iban, Account.password_hash], False),
        ([Account.id, Account.password_hash + "!"], False),
    ],
    ids=["attributes", "table", "no key", "computed"],
)
def test_columns_of_one_table_count_by_its_primary_key(columns, has_key):
    def digests():
        return [describe_argument(row).digests for row in session.execute(select(*columns).order_by(Account.id))]

    Base.metadata.create_all(engine := create_engine("sqlite://"))
    with Session(engine) as session:
        session.add_all(accounts := [Account(id=number, iban=str(number), password_hash="a") for number in (1, 2)])
        session.flush()
        first, second = digests()
        accounts[0].password_hash = "b"
        session.flush()
        assert first != second
        assert (digests() == [first, second]) == has_key
    engine.dispose()


class Customer:
    def __init__(self, **attributes):
        vars(self).update(attributes, loaded=uuid4())


@pytest.mark.parametrize("name", ["id", "pk", "_id", "customer_id"])
async def test_an_object_of_any_class_counts_by_its_id(shop, name):
    bank = Bank(shop, [1, 2], [1, 2, 3], [4, 2, 3, 1], argument=lambda number: Customer(**{name: number}))
    async with bank.running():
        await bank.expect([1, 2, 3], pause="identity=")
        await bank.resume(lambda account: getattr(account, name))
        await bank.expect([1, 2, 3, 4])


@pytest.mark.slow
async def test_values_of_numpy_and_pandas_are_data(shop):
    import numpy as np
    import pandas as pd

    def frame(number):
        return pd.DataFrame({"id": [number], "tags": [["a"]], "at": pd.Timestamp.now(), "utc": pd.Timestamp.now("UTC")})

    for form in (
        np.int64,
        np.float32,
        frame,
        lambda number: np.datetime64(number, "D"),
        lambda number: np.array([[0, number]]),
        lambda number: frame(str(number)),
        lambda number: frame(number).set_index("id"),
        lambda number: frame(number).to_records()[0],
        lambda number: next(frame(number).iterrows())[1],
        lambda number: next(frame(number).set_index("id").iterrows())[1],
    ):
        one, same, other = (describe_argument(form(each)).digests for each in (1, 1, 2))
        assert one == same != other
    bank = Bank(shop, [1, 2], [4, 2, 3, 1], argument=np.int64)
    async with bank.running():
        await bank.expect([1, 2], pause="identity=")
        await bank.resume(lambda account: account)
        await bank.expect([1, 2, 3, 4])


class Line:
    def __init__(self, sku, **attributes):
        vars(self).update(attributes, sku=sku, made=datetime.now(UTC))


class Slotted:
    __slots__ = ("_line",)

    def __init__(self, number):
        self._line = Line({number})


LOOK_ALIKES = {
    "object": Line,
    "slots": Slotted,
    "nested": lambda number: {"lines": [Line(number)]},
    "row": lambda number: Account(card_id=7, password_hash=str(number)),
}


class Shelf(Bank):
    """Its loop does not check the results."""

    def __init__(self, shop, *orders, argument=Line):
        super().__init__(shop, *orders, argument=argument)
        self.catches = [AssertionError]


@pytest.mark.parametrize(
    ("form", "first", "later"),
    [
        *((each, [1], [2, 1]) for each in LOOK_ALIKES),
        ("object", [1, 2], [2, 3]),
        ("row", [1], [2, 3]),
        ("row", [1, 2], [3]),
    ],
)
async def test_a_loop_over_items_that_look_alike_pauses_and_its_advice_writes_each_once(shop, form, first, later):
    bank = Shelf(shop, first, later, argument=LOOK_ALIKES[form])
    async with bank.running():
        await bank.expect(first, pause="objects that have no key")
        shop.query((await bank.advice())[0])
        bank.orders, bank.argument = [sorted({*later} - {*first})], Line
        await bank.resume(lambda account: account.sku)
        await bank.expect(sorted({*first, *later}))


async def test_an_item_that_looks_like_a_failed_one_is_not_written_again_in_its_place(shop):
    bank = Shelf(shop, [1, 2], [2, 1])
    bank.declined = [1]
    async with bank.running():
        await bank.expect([2], pause="objects that have no key")


@pytest.mark.parametrize("order", [[1, 2], [1, 1]])
async def test_a_failed_item_that_looks_like_a_later_one_is_tried_again(shop, order):
    bank = Bank(shop, order, order, argument=Line)
    bank.declined = [1]
    async with bank.running():
        await bank.expect(order)


@pytest.mark.parametrize("form", LOOK_ALIKES)
async def test_items_that_look_alike_need_no_identity_in_a_stable_order(shop, form):
    bank, client = Bank(shop, [1], [1, 2], [1, 2, 3], argument=LOOK_ALIKES[form]), Line("client")
    bank.note = lambda: vars(client).update(token=uuid4()) or client
    async with bank.running():
        await bank.expect([1, 2, 3])


@pytest.mark.parametrize("is_loop", [False, True])
async def test_a_new_salt_pauses_only_a_loop_over_rows_whose_advice_then_finishes_it(shop, is_loop):
    bank = Bank(shop, [1], [1, 2][: 1 + is_loop], argument=lambda _: Account(password_hash=uuid4().hex))
    async with bank.running():
        if is_loop:
            await bank.expect([1], pause="objects that have no key")
            shop.query((await bank.advice())[1])
            await bank.resume(None)
        await bank.expect(bank.orders[0])


async def test_a_client_that_is_new_in_each_call_does_not_count(shop):
    bank = Bank(shop, [1, 2], [1, 2, 3], argument=int)
    bank.note = lambda: Line("client", token=uuid4(), database=shop, module=sys, kind=Line, lock=threading.Lock())
    async with bank.running():
        await bank.expect([1, 2, 3])


@pytest.mark.parametrize("tokens", ["abcde", "aaabb"])
async def test_an_item_may_occur_twice_beside_a_client_with_a_new_token(shop, tokens):
    bank, tokens = Bank(shop, [1, 1], [1, 1, 2], argument=int), iter(tokens)
    bank.note = lambda: Line("client", token=next(tokens))
    async with bank.running():
        await bank.expect([1, 1, 2])


@pytest.mark.parametrize(
    "varying",
    [
        lambda _: uuid4(),
        lambda attempts_left: attempts_left / 7,
        lambda attempts_left: Line("client", token=attempts_left),
        lambda attempts_left: dict.fromkeys("ab" if attempts_left > 1 else "ba"),
    ],
    ids=["trace id", "time", "shared client", "order of a dict"],
)
async def test_the_same_objects_may_have_other_attributes_in_a_retry(shop, varying):
    bank = Bank(shop, [1, 2], [1, 2, 3], argument=lambda number: Line(number, extra=varying(len(bank.orders))))
    async with bank.running():
        await bank.expect([1, 2, 3])
