"""Each cell of the table of waits, as a program meets it. The steps run on virtual time."""

import asyncio
import threading
from contextlib import nullcontext, suppress

import pytest

from holdfast import Cancelled, Context, Limit, RetryPolicy, Service, TerminalError, VirtualObject, saga, step_cancelled
from holdfast._handler.steps.model.wait_table import TABLE, Event
from holdfast.adapters import StepThreads
from holdfast.testing import Engine
from tests.cluster.troubles.watched_rig import play
from tests.programs.pairs.virtual_loop import LockstepThreads
from tests.waiting import until

LONG = 200
"""The duration of the step that the event may wait for."""
DEMANDS = ("wanted", "saga", "given up")
SECONDS = {
    Event.SUSPENSION: (LONG, LONG, LONG),
    Event.REPLAY: (LONG, LONG, 60),
    Event.PAUSE: (LONG, LONG, 60),
    Event.DRAIN: (LONG, LONG, LONG),
    Event.FAILURE: (LONG, 0, 0),
    Event.GROUP_FAILURE: (LONG, LONG, LONG),
    Event.END: (LONG, 0, 0),
    Event.GROUP_END: (LONG, LONG, LONG),
    Event.HAND_BACK: (LONG, LONG, LONG),
    Event.SLOT_RELEASE: (LONG, LONG, LONG),
}
SOON = RetryPolicy(initial_interval=0.1, max_attempts=3)


def now():
    return asyncio.get_running_loop().time()


async def seconds_until(condition):
    while not condition() and now() < 2 * LONG:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    return round(now(), -1)


async def stubborn():
    try:
        await asyncio.sleep(LONG)
    finally:
        await asyncio.sleep(LONG - now())


async def fail(changed=None):
    if changed is not None:
        changed.append(1)
    raise ConnectionError


async def refuse():
    raise TerminalError("no")


def lasting(ctx):
    """Return a ``ctx.run`` whose coroutines go on when the handler gives them up, as threads do."""
    return ctx.step(at_most_once=True)


async def give_up(step):
    with suppress(TimeoutError):
        await asyncio.wait_for(step, 0.1)


def first_attempt(tmp_path, body, *, act=None, is_over=None):
    """Return for how many seconds the handler's first attempt lasts. ``act`` is called after one second."""
    service, found = Service("jobs", retry=SOON), []

    @service.handler
    async def job(ctx) -> None:
        await body(ctx)

    async def scenario(rig):
        await rig.deploy([service], take_over=False)
        [session] = [each.session for each in rig.app._served.values()]
        sent = await rig.client.send(job)
        await asyncio.sleep(0.05)
        [attempt] = session
        await asyncio.sleep(1)
        if act is not None:
            await act(rig, sent, session)
        found.append(await seconds_until(lambda: is_over(attempt) if is_over else attempt not in list(session)))

    play(scenario, 0, tmp_path)
    return found[0]


async def suspend(rig, sent, session):
    for invoker in rig._node.invokers.values():
        for attempt in list(invoker._attempts.values()):
            invoker.half_close(attempt)


async def drain(rig, sent, session):
    rig.app.steps.drain()
    asyncio.get_running_loop().call_soon(session.drain)


ACTS = {
    Event.SUSPENSION: suspend,
    Event.PAUSE: lambda rig, sent, _: rig.pause(sent.id, paused=True),
    Event.DRAIN: drain,
}
IS_OVER = {
    Event.HAND_BACK: lambda attempt: not attempt.is_executing,
    Event.SLOT_RELEASE: lambda attempt: not attempt.is_working,
}


def beside_a_step(demand, then):
    async def body(ctx):
        async with saga(ctx) if demand == "saga" else nullcontext():
            step = (lasting(ctx) if demand == "given up" else ctx.run)(stubborn)
            await (ctx.sleep(0.1) if demand == "wanted" else give_up(step))
            await then(ctx)

    return body


@pytest.mark.parametrize("demand", DEMANDS)
@pytest.mark.parametrize("event", TABLE, ids=lambda event: event.name)
def test_how_long_an_event_waits_for_a_step(tmp_path, event, demand):
    async def then(ctx):
        if event is Event.REPLAY:
            await ctx.run(fail, [])
        elif event is Event.FAILURE:
            await fail()
        elif event is Event.GROUP_FAILURE:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        elif event is Event.END:
            raise TerminalError("no")
        elif event is Event.GROUP_END:
            async with asyncio.TaskGroup() as group:
                group.create_task(refuse())
        else:
            await ctx.signal("never", bool)

    body = beside_a_step(demand, then)
    seconds = first_attempt(tmp_path, body, act=ACTS.get(event), is_over=IS_OVER.get(event))
    assert seconds == SECONDS[event][DEMANDS.index(demand)]


@pytest.mark.parametrize(("demand", "seconds"), list(zip(DEMANDS, SECONDS[Event.PAUSE], strict=True)))
def test_a_step_that_has_used_up_its_attempts_waits_like_a_pause(tmp_path, demand, seconds):
    assert first_attempt(tmp_path, beside_a_step(demand, lambda ctx: ctx.run(fail))) == seconds


def test_a_step_that_a_task_group_has_cancelled_may_finish(tmp_path):
    async def body(ctx):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.run(stubborn))
            await ctx.sleep(0.1)
            group.create_task(fail())

    assert first_attempt(tmp_path, body) == LONG


@pytest.mark.parametrize(("changes", "seconds"), [([True, False], LONG), ([True, False, True], 80)])
def test_only_a_pause_that_still_stands_drops_a_step(tmp_path, changes, seconds):
    async def act(rig, sent, _):
        for paused in changes:
            await rig.pause(sent.id, paused)
            await asyncio.sleep(10)

    assert first_attempt(tmp_path, beside_a_step("given up", lambda ctx: ctx.sleep(999)), act=act) == seconds


@pytest.mark.parametrize(("demand", "goes_on"), [("saga", True), ("given up", False)])
def test_a_handler_stands_still_while_its_pause_waits_only_for_a_given_up_step(tmp_path, demand, goes_on):
    payments = []

    async def pay_instalments(ctx):
        while True:
            await ctx.sleep(10)
            await ctx.run(payments.append, 1)

    seconds = first_attempt(tmp_path, beside_a_step(demand, pay_instalments), act=ACTS[Event.PAUSE])
    assert (seconds, bool(payments)) == (LONG if goes_on else 60, goes_on)


def test_a_cancellation_reaches_a_handler_while_the_cluster_pauses(tmp_path):
    async def body(ctx):
        await give_up(lasting(ctx)(asyncio.sleep, LONG))
        await ctx.signal("never", bool)

    async def act(rig, sent, _):
        for invoker in rig._node.invokers.values():
            invoker.wind_down()
        await asyncio.sleep(20)
        await sent.cancel()

    assert first_attempt(tmp_path, body, act=act) == 20


def test_a_saga_that_has_ended_no_longer_needs_its_step(tmp_path):
    async def body(ctx):
        async with saga(ctx):
            await give_up(ctx.run(stubborn))
        await ctx.run(fail, [])

    assert first_attempt(tmp_path, body) == 60


def test_a_given_up_step_goes_on_while_a_wanted_one_delays_the_retry_anyway(tmp_path):
    async def body(ctx):
        await give_up(lasting(ctx)(stubborn))
        await asyncio.gather(ctx.run(fail, []), ctx.run(asyncio.sleep, 100))

    assert first_attempt(tmp_path, body) == 160


def test_a_given_up_step_goes_on_if_the_retry_is_given_up_too(tmp_path):
    async def body(ctx):
        await give_up(lasting(ctx)(stubborn))
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run(fail, []), 10)
        await ctx.sleep(90)
        await ctx.run(fail, [])

    assert first_attempt(tmp_path, body) == 160


@pytest.mark.parametrize("has_data", [True, False], ids=["retry", "pause"])
def test_a_loop_that_keeps_giving_up_steps_does_not_extend_the_wait(tmp_path, has_data):
    async def body(ctx):
        ctx.run(fail, [] if has_data else None)
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(lasting(ctx)(stubborn), 2)

    assert first_attempt(tmp_path, body) == 60


# ---------------------------------------------------------------- what runs one at a time


def builds(tmp_path, guard, *, is_thread=False, is_awaited=False, cleanup=10, stop="cancel", then=None):
    """Stop a build after a second, while the next one is queued. Return the second of each event."""
    service, times, rigs = (VirtualObject if guard == "key" else Service)("sites"), {}, []
    one = Limit(1, "builds")

    def note(what):
        times.setdefault(what, round(rigs[0]._loop.time()))

    async def build(is_first: bool) -> None:
        if not is_first:
            return note("next")
        try:
            await asyncio.sleep(LONG)
        finally:
            await asyncio.sleep(cleanup)
            note("cleaned")

    def build_in_thread(is_first: bool) -> None:
        if not is_first:
            return note("next")
        rigs[0].threads.sleep(1 + cleanup)
        assert step_cancelled()
        return note("cleaned")

    @service.handler(**({"limit": one} if guard == "handler's limit" else {}))
    async def rebuild(ctx, is_first: bool) -> None:
        step = ctx.step(limit=one) if guard == "step's limit" else ctx.run
        async with ctx.hold(one) if guard == "hold" else nullcontext():
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(1 if stop == "timeout" and is_first else None):
                        awaited = [StepThreads("tools").to_thread] if is_awaited else []
                        await step(*awaited, build_in_thread if is_thread else build, is_first)
            except Cancelled:
                if then in ("sleep", "sleep and cancel"):
                    await ctx.sleep(6)
                raise

    async def scenario(rig):
        rigs.append(rig)
        if is_awaited:
            rig.threads = LockstepThreads(rig._loop, rig.app.steps.threads.part("tools", 1))
        await rig.deploy([service], take_over=False)
        target = rebuild["shop"] if guard == "key" else rebuild
        deadline = 1 if stop == "deadline" else 5 if then == "deadline" else None
        first = await rig.client.options(deadline=deadline).send(target, True)
        await asyncio.sleep(0.1)
        await rig.client.send(target, False)
        await asyncio.sleep(1)
        if stop == "cancel":
            await first.cancel()
        if then in ("cancel", "sleep and cancel", "kill", "reconnect"):
            await asyncio.sleep(4)
            if then == "reconnect":
                asyncio.get_running_loop().call_soon(rig.app.cut_sessions)
            else:
                await (rig.kill(first.id) if then == "kill" else first.cancel())
        with suppress(TerminalError):
            await first.result()
        note("answered")
        await asyncio.sleep(cleanup)
        await seconds_until(lambda: {"next", "cleaned"} <= times.keys())

    play(scenario, 0, tmp_path)
    return times


@pytest.mark.parametrize("stop", ["cancel", "deadline"])
@pytest.mark.parametrize("guard", ["key", "handler's limit", "step's limit", "hold"])
def test_the_next_run_begins_after_the_cleanup_of_a_coroutine(tmp_path, guard, stop):
    assert builds(tmp_path, guard, stop=stop) == {"cleaned": 11, "next": 11, "answered": 11}


@pytest.mark.parametrize(
    ("guard", "stop", "answered", "next_run"),
    [
        ("key", "cancel", 11, 11),
        ("key", "deadline", 11, 11),
        ("key", "timeout", 1, 11),
        ("handler's limit", "cancel", 11, 11),
        ("step's limit", "deadline", 11, 11),
        (None, "cancel", 11, 0),
    ],
)
def test_a_thread_delays_the_answer_unless_the_handler_has_given_it_up(tmp_path, guard, stop, answered, next_run):
    assert builds(tmp_path, guard, is_thread=True, stop=stop) == {"cleaned": 11, "next": next_run, "answered": answered}


@pytest.mark.parametrize("is_thread", [False, True])
@pytest.mark.parametrize(("then", "second"), [(None, 301), ("cancel", 5), ("kill", 5), ("reconnect", 305)])
def test_the_wait_for_a_long_cleanup_ends_and_leaves_it_running(tmp_path, is_thread, then, second):
    times = builds(tmp_path, "key", is_thread=is_thread, cleanup=350, then=then)
    assert times == pytest.approx({"cleaned": 351, "next": second, "answered": second}, abs=1)


@pytest.mark.parametrize(("cleanup", "answered", "second"), [(10, 11, 11), (350, 301, 351), (700, 301, 601)])
@pytest.mark.parametrize("stop", ["cancel", "deadline"])
@pytest.mark.parametrize("guard", ["handler's limit", "step's limit", "hold"])
def test_the_thread_of_a_cancelled_tool_keeps_its_permits_for_a_time(tmp_path, guard, stop, cleanup, answered, second):
    times = builds(tmp_path, guard, is_thread=True, is_awaited=True, cleanup=cleanup, stop=stop)
    assert times == {"cleaned": 1 + cleanup, "next": second, "answered": answered}


def test_the_cleanup_of_the_handler_follows_that_of_its_step(tmp_path):
    assert builds(tmp_path, "key", then="sleep") == {"cleaned": 11, "next": 17, "answered": 17}


def test_no_wait_begins_after_a_second_cancellation(tmp_path):
    assert builds(tmp_path, "key", is_thread=True, cleanup=100, then="sleep and cancel")["answered"] == 11


@pytest.mark.parametrize("guard", ["key", "handler's limit"])
@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_handler_that_has_given_up_a_step_answers_on_time(tmp_path, guard, is_awaited):
    times = builds(tmp_path, guard, stop="timeout", is_thread=is_awaited, is_awaited=is_awaited)
    assert times == {"answered": 1, "cleaned": 11, "next": 11}


def test_a_deadline_soon_after_a_cancellation_does_not_end_the_wait(tmp_path):
    assert builds(tmp_path, "key", is_thread=True, then="deadline")["answered"] == 11


@pytest.mark.parametrize("is_thread", [False, True])
def test_a_schedule_starts_the_next_run_after_the_cancelled_step(tmp_path, is_thread):
    service, starts, rigs = Service("sites", inactivity_timeout=2, abort_timeout=2), [], []

    async def build() -> None:
        starts.append(now())
        try:
            await asyncio.sleep(LONG)
        finally:
            await asyncio.sleep(20)

    def build_in_thread() -> None:
        starts.append(rigs[0]._loop.time())
        rigs[0].threads.sleep(80)

    @service.handler
    async def rebuild(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        await ctx.run(build_in_thread if is_thread else build)

    async def scenario(rig):
        rigs.append(rig)
        await rig.deploy([service], take_over=False)
        await seconds_until(lambda: len(starts) > 1)

    attempts = []
    service.schedule(rebuild, every="1m", overlap="cancel")
    play(scenario, 0, tmp_path)
    assert (round(starts[1] - starts[0]), attempts) == (80, [1, 1])


@pytest.mark.parametrize("guard", ["step's limit", "hold"])
def test_a_dropped_step_passes_its_permit_on_when_it_has_ended(tmp_path, guard):
    service, one, rigs = Service("jobs", retry=SOON), Limit(1, "one"), []

    @service.handler
    async def job(ctx: Context) -> None:
        if guard == "hold":
            async with ctx.hold(one):
                await give_up(lasting(ctx)(asyncio.sleep, LONG))
        else:
            await give_up(ctx.step(limit=one)(rigs[0].threads.sleep, LONG))
        await ctx.run(fail)

    @service.handler
    async def rival(ctx: Context) -> None:
        await ctx.step(limit=one)(asyncio.sleep, 0)

    async def scenario(rig):
        rigs.append(rig)
        await rig.deploy([service], take_over=False)
        await rig.client.send(job)
        await asyncio.sleep(1)
        await asyncio.wait_for(rig.client.call(rival), 2 * LONG)
        assert round(now(), -1) == LONG

    play(scenario, 0, tmp_path)


def test_the_end_does_not_wait_again_for_a_thread_that_a_saga_has_left(tmp_path):
    service, rigs = VirtualObject("orders"), []

    @service.handler
    async def order(ctx) -> None:
        async with saga(ctx) as steps:
            steps.undo(asyncio.sleep, 0)
            await ctx.step(timeout=1, retry=RetryPolicy(max_attempts=1))(rigs[0].threads.sleep, 1_000)

    async def scenario(rig):
        rigs.append(rig)
        await rig.deploy([service], take_over=False)
        sent = await rig.client.send(order["a"])
        await asyncio.sleep(0.5)
        await sent.cancel()
        await asyncio.sleep(500)
        with pytest.raises(TerminalError):
            await sent.result()
        assert round(now(), -1) == 600  # the waits of the cancellation and of the saga

    play(scenario, 0, tmp_path)


async def test_the_engine_waits_for_the_thread_of_a_cancelled_tool(monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)
    service, ledger, may_end = VirtualObject("chats"), [], threading.Event()

    def tool() -> None:
        ledger.append("began")
        may_end.wait(60)
        ledger.append("ended")

    @service.handler
    async def turn(ctx) -> None:
        await ctx.run(StepThreads("tools").to_thread, tool)

    async with Engine([service]) as engine:
        sent = await engine.send(turn["a"])
        await until(lambda: ledger)
        await sent.cancel()
        asyncio.get_running_loop().call_later(0.2, may_end.set)
        await engine.settle()
        assert ledger == ["began", "ended"]


async def test_a_test_may_block_a_cancelled_step_until_it_has_seen_the_end(monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 0.01)
    monkeypatch.setattr("holdfast.testing._driver.SETTLE_SECONDS_MAX", 20)
    service, began, may_end = VirtualObject("sites"), [], threading.Event()

    @service.handler
    async def build(ctx) -> None:
        await ctx.run(lambda: began.append(1) or may_end.wait(60))

    async with Engine([service]) as engine:
        sent = await engine.send(build["a"])
        await until(lambda: began)
        await sent.cancel()
        await engine.settle()
        with pytest.raises(TerminalError, match="cancelled"):
            await sent.result()
        may_end.set()


@pytest.mark.parametrize(("options", "second"), [({}, 60), ({"limit": 1}, LONG)])
def test_a_changed_default_is_built_anew_even_if_that_queues_behind_its_own_thread(tmp_path, options, second):
    service, rigs, outages = Service("jobs", **options), [], [ConnectionError()]

    @service.handler
    async def job(ctx: Context) -> int:
        async def mark(marks: list = []) -> int:  # noqa: B006
            marks.append(1)
            if outages:
                raise outages.pop()
            return len(marks)

        await give_up(ctx.run(rigs[0].threads.sleep, LONG))
        return await ctx.run(mark)

    async def scenario(rig):
        rigs.append(rig)
        await rig.deploy([service], take_over=False)
        assert (await rig.client.call(job), round(now(), -1)) == (1, second)

    play(scenario, 0, tmp_path)
