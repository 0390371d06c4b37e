"""A step that has acted does not fail for a part of its result that nobody reads."""

import asyncio
import copy
import io
import json
import sqlite3
import threading
from collections import defaultdict
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, make_dataclass
from datetime import date
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import httpx
import pydantic
import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from holdfast import Context, ObjectContext, RetryPolicy, TerminalError, VirtualObject, saga
from holdfast._handler.attempt.newer_fields import check_fields
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import CURRENT_RULES, PLACEHOLDER_RULES, rules_field
from holdfast._handler.sameness.detached import is_same_step
from holdfast._handler.sameness.digest import digest_of
from holdfast._handler.steps.attempt import proposals
from holdfast._handler.steps.results.result_format import format_of
from holdfast._values.placeholder import Placeholder
from holdfast.testing import Engine
from holdfast_proto.endpoint_pb2 import NewerField
from tests.sdk.inline_handlers import service
from tests.sdk.values.steps import NO_HINT, replayed, returning

RESPONSE = httpx.Response(201)


@dataclass
class Booking:
    number: int
    raw: Any
    note: Any = None


class Receipt(pydantic.BaseModel):
    number: int
    raw: Any


class Base(DeclarativeBase):
    pass


class Parcel(Base):
    __tablename__ = "parcels"
    id: Mapped[int] = mapped_column(primary_key=True)


async def outcome(handler, **options):
    made, target = service(handler)
    async with Engine([made], **options) as engine:
        return await engine.call(target)


def circular():
    members = [1]
    members.append({"owner": members})
    return members


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_saga_goes_on_and_each_function_gets_one_warning(replay, caplog, monkeypatch):
    monkeypatch.setattr(proposals, "_warned", set())
    ledger = []

    def book(name):
        ledger.append(name)
        return RESPONSE

    async def handler(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(book, "refunded")
            await ctx.run(book, "charged")
            await ctx.step(at_most_once=True, timeout=600)(book, "packed")
            await steps.commit(book, "shipped")

    await outcome(handler, replay=replay)
    assert ledger == ["charged", "packed", "shipped"]
    assert [each.levelname for each in caplog.records if "httpx.Response" in each.getMessage()] == ["WARNING"]


@pytest.mark.parametrize(("is_commit", "undone"), [(False, 1), (True, 0)])
async def test_using_a_placeholder_undoes_a_saga_unless_it_has_committed(is_commit, undone):
    refund, book = returning(RESPONSE), returning(RESPONSE)

    async def handler(ctx: Context) -> int:
        async with saga(ctx) as steps:
            steps.undo(refund)
            return (await (steps.commit if is_commit else ctx.run)(book)).status_code

    with pytest.raises(TerminalError, match=r"httpx\.Response"):
        await outcome(handler, replay="never")
    assert (book.runs, refund.runs) == (1, undone)


async def test_every_use_raises_the_error_of_a_refusal():
    async def demanding(ctx: Context) -> None:
        await ctx.step(type=Any)(returning({"raw": RESPONSE}))

    with pytest.raises(TerminalError) as refusal:
        await outcome(demanding)
    raw = (await replayed(returning({"raw": RESPONSE})))["raw"]
    for use in (
        bool, hash, str, repr, format, list, len, int, float, vars, copy.copy, json.dumps,
        lambda it: it.text, lambda it: getattr(it, "text", None), lambda it: setattr(it, "text", ""),
        lambda it: it == 1, lambda it: it != 1, lambda it: it < 1, lambda it: it in (1, 2), lambda it: 1 in it,
        lambda it: 1 + it, lambda it: it[0], lambda it: it(), lambda it: f"{[it]}",
        lambda it: isinstance(it, httpx.Response),
    ):  # fmt: skip
        with pytest.raises(TerminalError) as raised:
            use(raw)
        assert (raised.value.message, raised.value.code) == (refusal.value.message, refusal.value.code)


@pytest.mark.parametrize(
    "wrap", [lambda it: it, lambda it: [it], lambda it: Booking(1, it), lambda it: Receipt(number=1, raw=it)]
)
@pytest.mark.parametrize("where", ["result", "state", "send"])
async def test_a_placeholder_never_leaves_its_invocation(wrap, where):
    parcels = VirtualObject("parcels")

    @parcels.handler
    async def take(ctx: ObjectContext, value: Any) -> None: ...

    @parcels.handler
    async def book(ctx: ObjectContext) -> Any:
        value = wrap(await ctx.run(lambda: RESPONSE))
        if where == "state":
            ctx.set("booking", value)
        elif where == "send":
            ctx.send(take["b"], value)
        return value if where == "result" else None

    async with Engine([parcels]) as engine:
        with pytest.raises(TerminalError, match=r"httpx\.Response"):
            await engine.call(book["a"])


@pytest.mark.parametrize(
    "raw",
    [
        RESPONSE, threading.Lock(), io.BytesIO(), {RESPONSE}, {RESPONSE: 1}, circular(), defaultdict(lambda: 1),
        make_dataclass("Local", ["lock"])(threading.Lock()),
    ],
    ids=lambda raw: type(raw).__name__,
)  # fmt: skip
@pytest.mark.parametrize(("kind", "hint"), [(Booking, NO_HINT), (Booking, Booking), (Receipt, NO_HINT)])
async def test_only_the_unrecordable_member_is_replaced(raw, kind, hint):
    if hint is Booking and type(raw) is defaultdict:
        raw = defaultdict(lambda: 1, response=RESPONSE)  # JSON holds an empty one.
    got = await replayed(returning(kind(number=7, raw=raw), hint))
    assert (type(got), got.number, type(got.raw)) == (kind, 7, Placeholder)


async def test_the_other_members_get_the_conversions_of_json():
    assert (await replayed(returning(Booking(1, RESPONSE, date(2030, 1, 2)), Booking))).note == "2030-01-02"


async def test_a_row_keeps_its_fields_if_its_first_occurrence_is_replaced():
    row = Parcel(id=7)
    replaced, kept = await replayed(returning([{row, RESPONSE}, row]))
    assert (type(replaced), kept.id) == (Placeholder, 7)


async def test_a_cursor_is_accepted():
    with closing(sqlite3.connect(":memory:")) as connection:
        assert type(await replayed(returning(connection.execute("select 1")))) is Placeholder


@pytest.mark.parametrize(
    "value",
    [
        pydantic.SecretStr("hunter2"), Mock(), Future(), map(print, [1]), (each for each in [1]), threading.Thread(),
        contextmanager(lambda: (yield))(), defaultdict(lambda: 1, work=Future()),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
async def test_secrets_mocks_and_unfinished_work_fail_the_step(value):
    for result in (value, [RESPONSE, {"later": value}]):
        with pytest.raises(TerminalError, match="can't be serialised"):
            await replayed(returning(result))


async def test_a_function_that_the_step_has_not_called_fails_it():
    with pytest.raises(TerminalError, match="can't be serialised"):
        await replayed(returning(print))


async def test_the_size_limit_holds_beside_a_placeholder():
    with pytest.raises(TerminalError) as raised:
        await replayed(returning([RESPONSE, "x" * 2**25]))
    assert raised.value.code == 413


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_placeholder_passes_through_tasks_and_further_steps(replay):
    failures = [ConnectionError()]

    def pass_on(raw, padding):
        if failures:
            raise failures.pop()
        return raw

    async def on_loop(ctx: Context) -> int:
        async def book():
            return await ctx.run(lambda: RESPONSE)

        raw, _ = await asyncio.gather(book(), asyncio.wait_for(ctx.run(lambda: RESPONSE), 600))
        async with saga(ctx) as steps:
            steps.undo(pass_on, raw, "")
            raw = await ctx.step(retry=RetryPolicy(max_attempts=2))(pass_on, raw, "x" * 5_000)
            raw = await ctx.run(pass_on, raw=raw, padding={"raw": raw})
        return (await ctx.run(lambda: Booking(7, raw))).number

    def in_thread(ctx: Context) -> int:
        raw = ctx.run(lambda: RESPONSE).result()
        return ctx.run(Booking, 7, raw).result().number

    assert [await outcome(handler, replay=replay) for handler in (on_loop, in_thread)] == [7, 7]


@pytest.mark.parametrize("value", [RESPONSE, Booking(1, RESPONSE)])
def test_the_checks_of_the_sdk_are_no_use(value):
    (content, one), (_, other) = (
        format_of(returning(value)).write_with_placeholders(value, "it", CURRENT_RULES) for _ in range(2)
    )
    check_fields([NewerField(name="value", type="Booking")], content, one)
    assert digest_of({"booking": one}, ()) == digest_of({"booking": other}, ())
    old, new = (SimpleNamespace(name="", function=print, args=(it,), kwargs={}, again=False) for it in (one, other))
    assert is_same_step(old, new, may_differ=True)


@pytest.mark.parametrize(("value", "is_advised"), [(RESPONSE, True), (Future(), False)])
async def test_under_earlier_rules_the_step_fails_and_the_log_names_the_remedy(value, is_advised, caplog, monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", PLACEHOLDER_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(PLACEHOLDER_RULES - 1))
    with pytest.raises(TerminalError, match=r"such as datetime and Decimal$"):
        await replayed(returning(value))
    assert ("holdfast cluster finish-upgrade" in caplog.text) is is_advised


async def test_an_undo_runs_although_its_annotation_cannot_be_recorded():
    refunds = []

    def refund() -> httpx.Response:
        refunds.append(1)
        return RESPONSE

    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund)
            raise TerminalError("no stock")

    with pytest.raises(TerminalError) as failed:
        await outcome(order)
    assert (failed.value.message, refunds) == ("no stock", [1])
