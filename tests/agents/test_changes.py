"""Tests how steps share an object of the handler, and how their changes are recorded and replayed."""

import asyncio
import copy
import gc
import logging
import multiprocessing
import queue
import random
import sqlite3
import sys
import threading
import weakref
from collections import OrderedDict, deque
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import NamedTuple, Optional

import attrs
import httpx
import msgspec
import pytest
from pydantic import BaseModel, PrivateAttr, SecretStr
from sqlalchemy.orm.exc import DetachedInstanceError
from sqlmodel import Field, Relationship, Session, SQLModel, create_engine, select

from holdfast import InvalidValue, TerminalError
from holdfast._values.classes import handles
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._shared_data import activity as _activity
from holdfast.agents._shared_data import changes as _changes
from holdfast.agents._shared_data import data as _data
from holdfast.agents._shared_data import history as _history
from holdfast.agents._shared_data import shared as _shared
from holdfast.agents._shared_data import working_copy as _working_copy
from holdfast.agents._shared_data.shared import Shared


@dataclass(frozen=True, slots=True)
class Leg:
    stops: list = field(default_factory=list)


class Fare(BaseModel, extra="allow"):
    cents: int = 1
    notes: list = []
    _seen: list = PrivateAttr(default_factory=list)


class Trip:
    def __init__(self):
        self.seat, self.count, self.visited, self.done = None, 0, [], []
        self.leg, self.fare, self.tags, self.prices = Leg([[1], {"a": 1}]), Fare(), {"a"}, {"x": [1]}
        self.pair = ([], 1)


def move_and_change(trip):
    if trip.leg.stops and isinstance(trip.leg.stops[0], list):
        trip.done.append(stop := trip.leg.stops.pop(0))
        stop.append("moved")


EDITS = [
    move_and_change,
    lambda trip: setattr(trip, "current", trip.leg.stops[0] if trip.leg.stops else None),
    lambda trip: isinstance(getattr(trip, "current", None), list) and trip.current.append("current"),
    lambda trip: trip.done.append((new := [], 1)) or setattr(trip, "current", new),
    lambda trip: setattr(trip, "seat", "3A"),
    lambda trip: setattr(trip, "count", trip.count + 1),
    lambda trip: setattr(trip, "visited", [*trip.visited, "Oslo"]),
    lambda trip: setattr(trip, "prices", copy.deepcopy(trip.prices)),
    lambda trip: vars(trip).pop("added", None) or setattr(trip, "added", [1]),
    lambda trip: setattr(trip.fare, "cents", 9),
    lambda trip: setattr(trip.fare, "unknown", [2]),
    lambda trip: trip.fare._seen.append(1),
    lambda trip: trip.fare.notes.append(1),
    lambda trip: trip.visited.append({"city": "Rome"}),
    lambda trip: trip.visited.insert(0, "Bern"),
    lambda trip: trip.visited.clear(),
    lambda trip: trip.leg.stops.reverse(),
    lambda trip: trip.leg.stops.append([]),
    lambda trip: [each.clear() for each in trip.leg.stops],
    lambda trip: trip.pair[0].append(1),
    lambda trip: trip.tags.symmetric_difference_update({"a", "b"}),
    lambda trip: trip.prices.setdefault("x", []).append(2),
    lambda trip: trip.prices.pop("x", None),
]


@pytest.fixture(autouse=True)
def no_head_start(monkeypatch):
    monkeypatch.setattr(_shared, "HEAD_START_SECONDS", 0)


async def step(shared, function, journal=None):
    """Run a function as a step would, and return its result. The encoded record is appended to ``journal``."""

    async def call(value):
        result = function(value)
        return await result if asyncio.iscoroutine(result) else result

    with shared.lend("deps", "tool") as loan:
        async with loan.draft() as draft:
            result = await draft.watch(call(draft.value))
            record = encode(draft.commit())
        await asyncio.sleep(0)
        loan.apply(decode(record))
    if journal is not None:
        journal.append(record)
    return result


def replayed(value, journal):
    for record in journal:
        Shared(value, ()).lend("deps", "tool").apply(decode(record))
    return value


async def test_steps_and_the_handler_in_turn_leave_what_the_plain_code_leaves_and_a_failed_step_leaves_nothing():
    rng = random.Random(1)
    for _ in range(100):
        shared, expected = Shared(Trip(), ()), Trip()
        for _ in range(6):
            edits, who = rng.choices(EDITS, k=3), rng.choice(["step", "step", "failing step", "handler"])

            def edit(trip, edits=edits, who=who, before=copy.deepcopy(vars(expected))):  # noqa: B008
                assert vars(trip) == before
                for each in edits:
                    each(trip)
                if who == "failing step":
                    raise ConnectionError

            if who == "failing step":
                with pytest.raises(ConnectionError):
                    await step(shared, edit)
            else:
                await step(shared, edit) if who == "step" else edit(shared.value)
                edit(expected)
            assert vars(shared.value) == vars(expected)


async def test_steps_that_interleave_leave_what_they_saw_and_a_replay_leaves_the_same():
    rng = random.Random(2)

    def contents(trip):
        return trip.count, sorted(trip.visited), trip.tags, {key: sorted(each) for key, each in trip.prices.items()}

    edits = [
        lambda trip, number: setattr(trip, "count", trip.count + number),
        lambda trip, number: trip.visited.append(number),
        lambda trip, number: trip.tags.add(number),
        lambda trip, number: trip.prices.setdefault(number % 2, []).append(number),
    ]
    for _ in range(200):
        shared, expected, journal = Shared(Trip(), ()), Trip(), []

        async def work(trip, expected=expected):
            for _ in range(rng.randrange(4)):
                edit, number = rng.choice(edits), rng.randrange(100)
                edit(trip, number)
                edit(expected, number)
                for _ in range(rng.randrange(6)):
                    await asyncio.sleep(0)

        await asyncio.gather(*(step(shared, work, journal) for _ in range(3)))
        assert contents(shared.value) == contents(expected)
        assert repr(vars(replayed(Trip(), journal)) | {"tags": 0}) == repr(vars(shared.value) | {"tags": 0})
        assert await step(shared, lambda trip: trip.visited) == shared.value.visited


@pytest.mark.parametrize("kind", [dict, OrderedDict])
@pytest.mark.parametrize("values", [[None], range(100)], ids=["equal values", "different values"])
async def test_a_dict_keeps_the_order_that_a_step_or_the_handler_gives_it(kind, values):
    rng = random.Random(3)
    shared, expected = Shared({"offers": kind()}, ()), kind()
    for _ in range(200):
        who, key, value = rng.choice(["step", "step", "failing step", "handler"]), rng.randrange(6), rng.choice(values)
        how, before = rng.choice(["set", "delete", "move", "reverse"]), list(expected.items())

        def edit(deps, who=who, key=key, value=value, how=how, before=before):
            offers = deps["offers"]
            assert list(offers.items()) == before
            if how == "set":
                offers[key] = value
            elif how == "delete":
                offers.pop(key, None)
            elif how == "reverse":
                offers.clear()
                offers.update([*reversed(before), (key, value)])
            elif kind is OrderedDict and key in offers:
                offers.move_to_end(key)
            else:
                offers[key] = offers.pop(key, value)
            if who == "failing step":
                raise ConnectionError

        if who == "failing step":
            with pytest.raises(ConnectionError):
                await step(shared, edit)
        else:
            await step(shared, edit) if who == "step" else edit(shared.value)
            edit({"offers": expected})
        assert list(shared.value["offers"].items()) == list(expected.items())


async def test_parallel_steps_record_only_the_keys_that_each_has_moved():
    async def touch(key, recent):
        recent.move_to_end(key)
        await asyncio.sleep(0.01 if key == "a" else 0)

    async def drop(recent):
        await asyncio.sleep(0)
        del recent["a"]

    shared, journal = Shared(OrderedDict.fromkeys("abcd"), ()), []
    await asyncio.gather(*(step(shared, each, journal) for each in (partial(touch, "a"), partial(touch, "b"), drop)))
    assert list(shared.value) == list(replayed(OrderedDict.fromkeys("abcd"), journal)) == ["c", "d", "b"]
    assert sorted(decode(record)[1][2] for record in journal if b"move" in record) == [["b"]]


async def test_a_run_under_earlier_rules_records_no_order(monkeypatch):
    monkeypatch.setattr(_history, "began_on_earlier_sdk", lambda _: True)
    await step(Shared(OrderedDict(a=1, b=2), ()), lambda recent: recent.move_to_end("a"), journal := [])
    assert journal == [b"[]"]


@pytest.mark.parametrize("when", ["midway in a coroutine", "at the start of a thread"])
async def test_a_step_does_not_record_what_a_parallel_one_has_changed_so_far(when, monkeypatch):
    shared, journal, is_threaded = Shared(Trip(), ()), [], "thread" in when
    may_finish, may_mark, may_fail = asyncio.Event(), asyncio.Event(), asyncio.Event()
    given = asyncio.Queue()

    async def quick(trip):
        given.put_nowait(trip)
        await may_finish.wait()
        trip.visited.append("paid")
        return list(trip.visited)

    async def slow(trip):
        given.put_nowait(trip)
        if not is_threaded:
            await may_mark.wait()
            trip.visited.append("unpaid")
            given.put_nowait(trip)
        await may_fail.wait()
        raise ConnectionError

    monkeypatch.setattr(_shared, "HEAD_START_SECONDS", 600)
    finishing = asyncio.create_task(step(shared, quick, journal))
    await given.get()
    shared._end_head_start()
    failing = asyncio.create_task(step(shared, slow))
    trip = await given.get()
    if is_threaded:
        trip.visited.append("unpaid")  # As its thread would, outside of any turn of its coroutine.
    shared._end_head_start()
    if not is_threaded:
        may_mark.set()
        await given.get()
    may_finish.set()
    assert await finishing == ["unpaid", "paid"]
    assert replayed(Trip(), journal).visited == ["paid"]
    may_fail.set()
    with pytest.raises(ConnectionError):
        await failing
    assert await step(shared, lambda trip: trip.visited) == ["paid"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (lambda deps: deps.update(seat="1A"), lambda deps: deps.update(seat="2B"), {"rows": [0], "seat": "2B"}),
        (lambda deps: deps.update(new=[1]), lambda deps: deps["new"].append(2), {"rows": [0], "new": [1, 2]}),
        (lambda deps: deps["rows"].append(1), lambda deps: deps["rows"].reverse(), {"rows": [1, 0]}),
    ],
)
async def test_a_change_that_builds_on_that_of_a_slower_step_is_recorded_and_stays(first, second, expected):
    shared, journal, may_end = Shared({"rows": [0]}, ()), [], asyncio.Event()

    async def slow(deps):
        first(deps)
        await may_end.wait()

    running = asyncio.create_task(step(shared, slow))
    await asyncio.sleep(0)
    await step(shared, second, journal)
    assert replayed({"rows": [0]}, journal) == expected
    may_end.set()
    await running
    assert shared.value == expected


async def test_a_head_start_gets_a_timer_only_when_another_step_waits(monkeypatch):
    shared, may_end = Shared(Trip(), ()), asyncio.Event()
    monkeypatch.setattr(_shared, "HEAD_START_SECONDS", 600)
    first = asyncio.create_task(step(shared, lambda _: may_end.wait()))
    await asyncio.sleep(0)
    head_start = shared._head_start
    assert head_start.timer is None
    second = asyncio.create_task(step(shared, lambda _: may_end.is_set()))
    await asyncio.sleep(0)
    assert head_start.timer.when() == head_start.deadline
    may_end.set()
    assert await asyncio.gather(first, second) == [True, True]
    assert head_start.timer.cancelled()


async def test_a_failed_step_is_undone_while_another_one_runs():
    shared, may_end = Shared(Trip(), ()), asyncio.Event()

    async def slow(trip):
        trip.visited.append("slow")
        await may_end.wait()

    def fail(trip):
        trip.visited.append("failed")
        raise ConnectionError

    running = asyncio.create_task(step(shared, slow))
    await asyncio.sleep(0)
    with pytest.raises(ConnectionError):
        await step(shared, fail)
    assert await step(shared, lambda trip: list(trip.visited)) == ["slow"]
    may_end.set()
    await running
    assert shared.value.visited == ["slow"]


@pytest.mark.parametrize("fails", [True, False])
async def test_each_parallel_change_of_a_number_counts_by_itself(fails):
    shared, journal, may_end = Shared({"balance": 100}, ()), [], asyncio.Event()

    async def slow(deps):
        deps["balance"] -= 30
        await may_end.wait()
        if fails:
            raise ConnectionError

    running = asyncio.create_task(step(shared, slow))
    await asyncio.sleep(0)
    await step(shared, lambda deps: deps.update(balance=deps["balance"] - 10), journal)
    assert replayed({"balance": 100}, journal) == {"balance": 90}
    may_end.set()
    await asyncio.gather(running, return_exceptions=True)
    assert await step(shared, dict) == shared.value == {"balance": 90 if fails else 60}


class LateChange:
    """A tool whose thread makes its change on request, and ends when it is released."""

    def __init__(self, change):
        self.change = change
        self.started, self.may_change, self.changed, self.may_end = (threading.Event() for _ in range(4))

    def run(self, deps):
        self.started.set()
        assert self.may_change.wait(60)
        self.change(deps)
        self.changed.set()
        assert self.may_end.wait(60)

    async def start(self, shared, journal=None):
        self.step = asyncio.create_task(step(shared, partial(asyncio.to_thread, self.run), journal))
        assert await asyncio.to_thread(self.started.wait, 60)
        if shared._head_start is not None:
            shared._end_head_start()

    def happen(self):
        self.may_change.set()
        assert self.changed.wait(60)

    async def finish(self):
        self.happen()
        self.may_end.set()
        await self.step


@pytest.mark.parametrize("has_clocks", [True, False])
@pytest.mark.parametrize("during", ["turn", "head start"])
async def test_a_failing_step_does_not_undo_the_late_change_of_a_thread(during, has_clocks, monkeypatch):
    shared, journal, late = Shared([], ()), [], LateChange(lambda notes: notes.append("late"))

    def fail(_):
        late.happen()
        raise ConnectionError

    monkeypatch.setattr(_shared, "HEAD_START_SECONDS", 600)
    if not has_clocks:
        monkeypatch.setattr(_activity, "has_thread_clocks", lambda: False)
    await late.start(shared, journal)
    with pytest.raises(ConnectionError):
        await step(shared, fail if during == "turn" else partial(asyncio.to_thread, fail))
    await late.finish()
    assert shared.value == replayed([], journal) == ["late"]


@pytest.mark.parametrize(
    ("kind", "change", "expected"),
    [
        (list, list.append, [2]),
        (list, lambda part, number: part.insert(0, number), [2, 1]),
        (deque, deque.append, deque([2])),
        (set, set.add, {2}),
        (dict, lambda part, number: part.update({number: "x"}), {2: "x"}),
        (dict, lambda part, number: part.update(last=str(number)), {"last": "2"}),
        (dict, lambda part, number: part.update(sum=part.get("sum", 0) + number), {"sum": 2}),
    ],
)
async def test_a_step_is_undone_beside_an_idle_thread_that_wakes_during_the_undo(kind, change, expected, monkeypatch):
    shared, journal, late = Shared(kind(), ()), [], LateChange(lambda part: change(part, 2))
    discard = _working_copy.WorkingCopy.discard

    def fail(part):
        change(part, 1)
        raise ConnectionError

    # A real clock would also count the thread's way into its wait.
    monkeypatch.setattr(_activity, "has_thread_clocks", lambda: True)
    monkeypatch.setattr(_activity, "_cpu_ns", lambda _: late.may_change.is_set())
    monkeypatch.setattr(_working_copy.WorkingCopy, "discard", lambda *args: (late.happen(), discard(*args)))
    await late.start(shared, journal)
    with pytest.raises(ConnectionError):
        await step(shared, fail)
    await late.finish()
    assert shared.value == replayed(kind(), journal) == expected


@pytest.mark.parametrize(("parts_max", "expected"), [(10, ["late"]), (0, ["failed", "late"])])
async def test_a_failing_step_does_not_undo_the_late_change_of_a_further_task(parts_max, expected, monkeypatch):
    shared = Shared([], ())
    started, may_change, changed, may_end = (asyncio.Event() for _ in range(4))

    async def slow(notes):
        started.set()
        await may_change.wait()
        notes.append("late")
        changed.set()
        await may_end.wait()

    async def fail(notes):
        notes.append("failed")
        may_change.set()
        await changed.wait()
        raise ConnectionError

    async def in_task(function, notes):
        await asyncio.create_task(function(notes))

    monkeypatch.setattr(_shared, "HEAD_START_SECONDS", 600)
    monkeypatch.setattr(_shared, "WATCHED_PARTS_MAX", parts_max)
    running = asyncio.create_task(step(shared, partial(in_task, slow)))
    await started.wait()
    shared._end_head_start()
    with pytest.raises(ConnectionError):
        await step(shared, partial(in_task, fail))
    may_end.set()
    await running
    assert shared.value == expected


@pytest.mark.filterwarnings("error:coroutine .sleep. was never awaited")
async def test_a_step_can_still_cancel_a_new_task_and_use_a_process_pool():
    async def work(_):
        asyncio.create_task(asyncio.sleep(60)).cancel()
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, abs, -1)

    assert await step(Shared([], ()), work) == 1


async def test_the_thread_of_a_step_that_has_timed_out_changes_nothing():
    shared, abandoned = Shared(Trip(), ()), []

    async def hang(trip):
        abandoned.append(trip)
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await step(shared, hang)
    await step(shared, lambda trip: abandoned[0].visited.append("late"))
    assert shared.value.visited == []


async def test_a_replay_does_not_change_again_what_has_outlived_the_handler():
    orders, journal = [], []

    def order(deps):
        deps["orders"].append("tea")
        deps["count"] += 1

    await step(Shared(whole := {"orders": orders, "count": 0}, ()), order, journal)
    for _ in range(20):  # Other invocations come and go.
        await step(Shared({"orders": [], "count": 0}, ()), order)
    order(whole)
    orders[1] = "rice"
    assert replayed(whole, journal) == {"orders": ["tea", "rice"], "count": 2}
    assert replayed({"orders": orders, "count": 0}, journal) == {"orders": ["tea", "rice"], "count": 1}
    assert replayed({"orders": [], "count": 0}, journal) == {"orders": ["tea"], "count": 1}


def test_an_object_keeps_its_records_through_any_number_of_later_changes():
    deps = {"count": 0}
    for number in [*range(1, 100_002), 1]:  # The last one is a replay.
        _changes.apply_changes(deps, [f"record {number}", ["set", ["count"], number]], "deps", "tool")
    assert deps == {"count": 100_001}


async def test_objects_that_refer_to_themselves_are_freed_and_displace_none_that_is_in_use(monkeypatch):
    monkeypatch.setattr(_changes, "_APPLIED", _changes._AppliedRecords())
    monkeypatch.setattr(_changes, "REMEMBERED_PARTS_MAX", 8)
    orders, journal, references = [], [], []
    for _ in range(50):
        await step(Shared(orders, ()), lambda orders: orders.append("tea"), journal)
        trip = Trip()
        trip.seat = trip
        await step(Shared(trip, ()), lambda trip: trip.visited.append(1))
        references.append(weakref.ref(trip))
    gc.collect()
    assert sum(each() is not None for each in references) < 25
    assert len(replayed(orders, journal)) == 50


async def test_the_objects_of_ended_handlers_are_freed(monkeypatch):
    monkeypatch.setattr(_changes, "_APPLIED", _changes._AppliedRecords())  # Earlier tests postpone its next sweep.
    references = []
    for _ in range(50):
        await step(shared := Shared(Trip(), ()), lambda trip: trip.visited.append(1))
        references.append(weakref.ref(shared.value))
    gc.collect()
    assert sum(each() is not None for each in references) < 25


class Client(AbstractContextManager):
    token = None

    def __exit__(self, *_):
        pass


@dataclass
class Account:
    client: Client | None = None
    token: SecretStr | None = None
    count: int = 0

    @cached_property
    def parser(self):
        return object()


async def test_clients_and_caches_stay_in_the_process():
    shared, journal = Shared(Account(), ()), []

    def log_in(account):
        account.client, account.count = Client(), 1
        account.client.token = "hunter2"
        return account.parser

    parser = await step(shared, log_in, journal)
    assert await step(shared, lambda account: (account.parser, account.client)) == (parser, shared.value.client)
    assert replayed(Account(), journal) == Account(count=1)
    await step(Shared(client := Client(), ()), lambda given: setattr(given, "token", "hunter2"), journal)
    assert (client.token, b"hunter2" in b"".join(journal)) == ("hunter2", False)


async def test_a_change_that_a_replay_would_lose_is_reported():
    with pytest.raises(InvalidValue, match=r"builtins\.object"):
        await step(Shared(Account(), ()), lambda account: setattr(account, "count", object()))
    journal = []
    await step(Shared({"a": []}, ()), lambda deps: deps["a"].append(1), journal)
    with pytest.raises(TerminalError, match=r"tool changed deps\.a, which the handler has removed"):
        replayed({}, journal)


class Cart:
    def __init__(self, items):
        self.items, self.lock = items, threading.Lock()


class SlottedCart:
    __slots__ = ("items",)

    def __init__(self, items):
        self.items = items


@attrs.frozen
class AttrsCart:
    items: list


class StructCart(msgspec.Struct):
    items: list


class TupleCart(NamedTuple):
    items: list


@pytest.mark.parametrize("outer", [Cart, SlottedCart, AttrsCart, StructCart, TupleCart])
@pytest.mark.parametrize(("inner", "items"), [(Cart, list), (SlottedCart, deque), (StructCart, bytearray)])
async def test_a_change_is_recorded_or_undone_in_any_object_at_any_depth(outer, inner, items):
    def new():
        return outer([{"cart": inner(items([1]))}, inner(None)])

    def add(deps):
        deps.items[0]["cart"].items.insert(0, 2)
        deps.items[1].items = 3

    def fail(deps):
        deps.items[0]["cart"].items.clear()
        raise ConnectionError

    shared, journal = Shared(new(), ()), []
    with pytest.raises(ConnectionError):
        await step(shared, fail)
    await step(shared, add, journal)
    for deps in (shared.value, replayed(new(), journal)):
        assert (deps.items[0]["cart"].items, deps.items[1].items) == (items([2, 1]), 3)


@pytest.mark.parametrize(
    "change", [lambda cart: cart.items.append(Cart([])), lambda cart: setattr(cart, "x", range(1))]
)
async def test_a_value_that_cannot_be_recorded_stays_in_an_inner_object_with_a_warning(change, caplog):
    await step(Shared({"cart": Cart([])}, ()), lambda deps: change(deps["cart"]), journal := [])
    assert journal == [b"[]"]
    assert "The change is to `cart." in caplog.text


async def test_an_object_is_still_found_in_a_set_and_among_keys():
    cart = Cart([])
    shared = Shared({"cart": cart, "open": {cart}, "totals": {cart: 3}}, ())
    assert await step(shared, lambda deps: deps["cart"] in deps["open"] and deps["totals"][deps["cart"]]) == 3


async def test_clients_pools_and_loggers_in_an_object_are_not_copied():
    with httpx.Client() as client, closing(sqlite3.connect(":memory:")) as connection:
        pool, library = [connection], httpx.DigestAuth("ada", "hunter2")
        library.lock = threading.Lock()
        handles = [client, connection, pool, library, create_engine("sqlite://"), logging.getLogger("a"), queue.Queue()]
        handles += [asyncio.Event(), threading.local(), random.Random(), SecretStr("a"), sys, Cart]
        shared, journal = Shared({"repository": Cart(handles)}, ()), []

        def use(deps):
            deps["repository"].log, deps["repository"].idle = logging.getLogger("b"), {"first": connection}
            return list(map(id, deps["repository"].items))

        assert await step(shared, use, journal) == list(map(id, handles))
        assert (journal, shared.value["repository"].idle) == ([b"[]"], {"first": connection})


@pytest.mark.parametrize("new", [Account, lambda: Cart([]), lambda: closable("close")])
@pytest.mark.parametrize("token", [SecretStr("hunter2"), {"eu": SecretStr("hunter2")}])
async def test_a_secret_that_a_tool_sets_reaches_later_tools_and_is_not_recorded(new, token):
    await step(shared := Shared(new(), ()), lambda deps: setattr(deps, "token", token), journal := [])
    assert (await step(shared, lambda deps: deps.token), journal) == (token, [b"[]"])


async def test_an_array_is_recorded_in_a_dataclass_and_stays_in_the_process_in_an_ordinary_object():
    import numpy as np

    await step(Shared(Account(), ()), lambda deps: setattr(deps, "token", np.ones(3)), journal := [])
    assert replayed(Account(), journal).token.sum() == 3
    await step(shared := Shared(closable("close"), ()), lambda deps: setattr(deps, "index", np.ones(3)), journal := [])
    assert (shared.value.index.sum(), journal) == (3, [b"[]"])


def closable(method, **attributes):
    value = type("Closable", (), {method: lambda self: None})()
    vars(value).update(attributes)
    return value


@pytest.mark.parametrize("method", ["close", "aclose", "dispose", "shutdown", "__enter__", "__aenter__"])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_the_data_in_an_object_that_can_be_closed_is_recorded_and_its_clients_are_shared(method, is_nested):
    def new():
        own = closable(method, connection=connection, idle=idle, notes=[], verified=False)
        return {"own": own} if is_nested else own

    def own_in(deps):
        return deps["own"] if is_nested else deps

    def change(deps):
        own = own_in(deps)
        own.notes.append(1)
        own.verified = True
        return own.connection is connection and own.idle is idle

    with closing(sqlite3.connect(":memory:")) as connection:
        idle, journal = [connection], []
        shared = Shared(new(), ())
        assert await step(shared, change, journal)
        for own in map(own_in, (shared.value, replayed(new(), journal))):
            assert (own.notes, own.verified) == ([1], True)


async def test_a_new_object_that_can_be_closed_gets_a_warning_if_it_holds_only_data(caplog):
    await step(shared := Shared({}, ()), lambda deps: deps.update(ticket=closable("close", notes=[])))
    assert shared.value["ticket"].notes == []
    assert "`ticket`" in caplog.text


async def test_a_client_within_a_value_that_stays_in_the_process_does_not_break_a_replay():
    with closing(sqlite3.connect(":memory:")) as connection:
        shared, journal, client = Shared(Cart(None), ()), [], closable("close", connection=connection, calls=[])
        await step(shared, lambda deps: setattr(deps, "items", {"eu": client}), journal)
        await step(shared, lambda deps: deps.items["eu"].calls.append(1), journal)
        assert (client.calls, replayed(Cart(None), journal).items) == ([1], None)


async def test_a_client_that_a_tool_has_opened_stays_in_the_process_with_its_state():
    with closing(sqlite3.connect(":memory:")) as connection:
        shared, journal, client = Shared({}, ()), [], closable("close", connection=connection, calls=[])
        await step(shared, lambda deps: deps.update(client=client), journal)
        await step(shared, lambda deps: deps["client"].calls.append(1), journal)
        assert (shared.value["client"] is client, client.calls, replayed({}, journal)) == (True, [1], {})


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_a_pool_that_was_empty_at_first_lends_a_connection_to_one_run_at_a_time(is_wrapped):
    pool = closable("close", idle=[])
    one, other = Shared({"pool": pool}, ()), Shared({"pool": pool}, ())
    with closing(sqlite3.connect(":memory:")) as connection:
        lent = closable("close", connection=connection) if is_wrapped else connection
        await step(other, lambda _: None)
        await step(one, lambda deps: deps["pool"].idle.append(lent))
        for shared in (one, other):
            assert await step(shared, lambda deps: deps["pool"].idle is pool.idle and pool.idle == [lent])


async def test_an_object_that_lends_or_connects_or_has_a_finalizer_is_not_copied():
    handles = [*map(closable, ["acquire", "connect", "__del__"]), closable("close", free=threading.Condition())]
    shared = Shared(dict(enumerate(handles)), ())
    assert await step(shared, lambda deps: list(deps.values())) == handles


async def test_a_run_of_an_earlier_release_keeps_secrets_and_what_can_be_closed_in_the_process(monkeypatch):
    for module in (_data, _history):
        monkeypatch.setattr(module, "began_on_earlier_sdk", lambda _: True)
    shared, own, journal = Shared(Account(), ()), closable("close", notes=[]), []
    await step(shared, lambda deps: setattr(deps, "token", SecretStr("a")), journal)
    await step(Shared(own, ()), lambda deps: deps.notes.append(1), journal)
    assert (shared.value.token, own.notes, journal) == (SecretStr("a"), [1], [b"[]", b"[]"])


@pytest.mark.parametrize(("is_own", "has_lock"), [(False, False), (True, True)])
async def test_an_installed_class_is_data_if_it_holds_only_data_or_is_of_the_app(is_own, has_lock, monkeypatch):
    def new():
        cart = type("Cart", (), {"__module__": "httpx"})()
        cart.items, cart.lock = [], threading.Lock() if has_lock else None
        return {"cart": cart}

    monkeypatch.setattr(handles, "OWN_PACKAGES", {"httpx"} if is_own else set())
    await step(Shared(new(), ()), lambda deps: deps["cart"].items.append(1), journal := [])
    assert replayed(new(), journal)["cart"].items == [1]


class Shelf(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str
    books: list["Book"] = Relationship(back_populates="shelf")


class Book(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    shelf_id: int | None = Field(default=None, foreign_key="shelf.id")
    shelf: Optional[Shelf] = Relationship(back_populates="books")  # noqa: UP045


@pytest.fixture
def library():
    """Return a function that opens a session, and one that loads the only shelf with its books."""
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine, [Shelf.__table__, Book.__table__])

    def load():
        with Session(engine) as session:
            shelf = session.exec(select(Shelf)).one()
            assert all(book.shelf is shelf for book in shelf.books)
            return shelf

    with Session(engine) as session:
        session.add(Shelf(name="old", books=[Book()]))
        session.commit()
    yield lambda **options: Session(engine, **options), load
    engine.dispose()


@pytest.mark.parametrize("is_loaded_by_tool", [False, True])
async def test_the_changes_to_a_row_are_replayed_and_a_later_tool_can_save_them(library, is_loaded_by_tool):
    session_of, load = library

    def new():
        return {"shelf": None if is_loaded_by_tool else load()}

    def change(deps):
        deps["shelf"].name = "new"
        deps["shelf"].books.append(Book())

    def save(deps):
        with session_of(expire_on_commit=False) as session:
            session.add(deps["shelf"])
            session.commit()

    shared, journal, fresh = Shared(new(), ()), [], new()
    await step(shared, lambda deps: deps.update(shelf=deps["shelf"] or load()), journal)
    await step(shared, change, journal)
    await step(Shared(replayed(fresh, journal), ()), save)
    for shelf in (fresh["shelf"], load()):
        assert (shelf.name, [(book.id, book.shelf is shelf) for book in shelf.books]) == ("new", [(1, True), (2, True)])
    await step(Shared(fresh, ()), save)
    assert len(load().books) == 2


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_replayed", [False, True])
async def test_a_row_that_a_tool_commits_comes_back_expired_and_later_tools_can_use_it(library, is_new, is_replayed):
    session_of, load = library
    first, second = [{"shelf": Shelf(name="old") if is_new else load()} for _ in range(2)]
    shared, journal = Shared(first, ()), []

    async def use(function):
        def tool(deps):
            with session_of() as session:
                session.add(deps["shelf"])
                return function(session, deps["shelf"])

        if not is_replayed:
            return await step(shared, tool)
        return await step(Shared(replayed(second, journal), ()), tool, journal)

    def rename(session, shelf):
        shelf.name += "er"
        session.commit()

    await use(rename)
    with pytest.raises(DetachedInstanceError):
        _ = (replayed(second, journal) if is_replayed else first)["shelf"].name
    await use(rename)
    assert await use(lambda _, shelf: (shelf.id, shelf.name)) == (1 + is_new, "olderer")
    assert not await use(lambda session, shelf: session.is_modified(shelf))
    await use(lambda _, shelf: setattr(shelf, "name", "new"))
    await use(lambda session, _: session.commit())
    with session_of() as session:
        assert session.exec(select(Shelf.name)).all() == ["old"] * is_new + ["new"]


async def test_a_large_table_is_copied_once_and_compared_without_a_call_for_each_row():
    shared, calls = Shared({"rows": [{"id": number} for number in range(20_000)], "log": []}, ()), []
    await step(shared, lambda deps: deps["log"].append(1))
    gc.collect()  # The finalizers of other tests' garbage would count as calls.
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(None))
    try:
        await step(shared, lambda deps: deps["log"].append(2))
    finally:
        sys.setprofile(None)
    assert len(calls) < 2_000
    await step(shared, lambda deps: deps["rows"][-1].update(id=0))
    assert (shared.value["log"], shared.value["rows"][-1]) == ([1, 2], {"id": 0})
