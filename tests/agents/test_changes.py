"""Tests how steps share an object of the handler, and how their changes are recorded and replayed."""

import asyncio
import copy
import gc
import random
import sys
import weakref
from dataclasses import dataclass, field
from functools import cached_property

import pytest
from pydantic import BaseModel, PrivateAttr, SecretStr

from holdfast import InvalidValue, TerminalError
from holdfast.agents import _shared
from holdfast.agents._shared import Shared
from holdfast.agents._values import decode, encode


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


async def test_the_objects_of_ended_handlers_are_freed():
    references = []
    for _ in range(50):
        await step(shared := Shared(Trip(), ()), lambda trip: trip.visited.append(1))
        references.append(weakref.ref(shared.value))
    gc.collect()
    assert sum(each() is not None for each in references) < 25


class Client:
    token = None

    def close(self):
        pass


@dataclass
class Account:
    client: Client | None = None
    token: SecretStr | None = None
    count: int = 0

    @cached_property
    def parser(self):
        return object()


async def test_clients_secrets_and_caches_stay_in_the_process():
    shared, journal = Shared(Account(), ()), []

    def log_in(account):
        account.client, account.token, account.count = Client(), SecretStr("hunter2"), 1
        account.client.token = "hunter2"
        return account.parser

    parser = await step(shared, log_in, journal)
    assert await step(shared, lambda account: (account.parser, account.client)) == (parser, shared.value.client)
    assert (shared.value.token, replayed(Account(), journal)) == (SecretStr("hunter2"), Account(count=1))
    await step(Shared(client := Client(), ()), lambda given: setattr(given, "token", "hunter2"), journal)
    assert (client.token, b"hunter2" in b"".join(journal)) == ("hunter2", False)


async def test_a_change_that_a_replay_would_lose_is_reported():
    with pytest.raises(InvalidValue, match=r"builtins\.object"):
        await step(Shared(Account(), ()), lambda account: setattr(account, "count", object()))
    journal = []
    await step(Shared({"a": []}, ()), lambda deps: deps["a"].append(1), journal)
    with pytest.raises(TerminalError, match=r"tool changed deps\.a, which the handler has removed"):
        replayed({}, journal)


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
