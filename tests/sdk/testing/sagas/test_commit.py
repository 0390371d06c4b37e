"""A saga's commit: an order is shipped and paid, or neither, and its caller can tell which."""

import asyncio
import threading
from contextlib import suppress
from unittest.mock import AsyncMock

import anyio
import pytest

from holdfast import Cancelled, Context, OutcomeUnknown, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.journal.journal import Journal
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.recordings import app

REPLAYS = pytest.mark.parametrize("replay", ["always", "never"])
HOURLY = RetryPolicy(initial_interval="1h", max_interval="1h")
carrier = Service("carrier")


class World:
    """A ledger of idempotent effects. The step named ``stops_at`` waits after its effect, until the test opens it."""

    def __init__(self) -> None:
        self.ledger = []
        self.stops_at = self.refuses = self.loses_answer = ""
        self.reached, self.opened = asyncio.Event(), asyncio.Event()


world = World()


@pytest.fixture(autouse=True)
def _new_world():
    world.__init__()


async def do(what: str, reference: str = "") -> str:
    if what != world.refuses and what + reference not in world.ledger:
        world.ledger.append(what + reference)
    if what == world.stops_at:
        world.reached.set()
        await world.opened.wait()
    if what == world.loses_answer:
        world.loses_answer = ""
        raise ConnectionResetError
    if what == world.refuses:
        raise TerminalError("refused", code=422)
    return what


async def ship() -> str:
    return await do("ship")


@carrier.handler
async def dispatch(ctx: Context) -> str:
    return await ctx.run(ship)


def order(finish):
    async def code(ctx: Context) -> str:
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            await ctx.run(do, "charge")
            return await finish(ctx, steps)

    return code


def blocking(ctx: Context) -> str:
    with saga(ctx) as steps:
        steps.undo(do, "refund")
        ctx.run(do, "charge").result()
        return steps.commit(ship).result()


async def nested(ctx, steps):
    async with saga(ctx) as inner:
        parcel = await inner.commit(ship)
    await ctx.run(do, "mail")
    return parcel


async def in_a_group(ctx, steps):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(60))
        parcel = group.create_task(nested(ctx, steps))
    return parcel.result()


async def unawaited(ctx, steps):
    steps.commit(ship)
    return "ship"


FORMS = {
    "step": order(lambda ctx, steps: steps.commit(ship)),
    "call": order(lambda ctx, steps: steps.commit(dispatch)),
    "def": blocking,
    "nested": order(nested),
    "group": order(in_a_group),
    "unawaited": order(unawaited),
}


async def outcome_of(run):
    try:
        return await run.result()
    except TerminalError as error:
        return error


async def cancel_at(engine, point, crash=None, times=1):
    world.stops_at = point
    run = await engine.send_by_name("app", "code")
    await asyncio.wait_for(world.reached.wait(), 30)
    for _ in range(times):
        await run.cancel()
    if crash:
        await engine.crash(crash)
    world.opened.set()
    return run


async def outcome(code, cancelled_at=None, **options):
    async with Engine([app(code), carrier], **options) as engine:
        started = cancel_at(engine, cancelled_at) if cancelled_at else engine.send_by_name("app", "code")
        return await outcome_of(await started)


@REPLAYS
@pytest.mark.parametrize("crash", [None, "app", "node"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.sampled(5)
async def test_a_cancelled_order_is_either_shipped_or_refunded(form, crash, replay):
    cases = [
        ("charge", 1, "", ""),
        ("ship", 1, "", ""),
        ("ship", 2, "", ""),
        ("ship", 1, "", "ship"),
        ("ship", 1, "ship", ""),
        ("refund", 1, "ship", ""),
    ]
    async with Engine([app(FORMS[form]), carrier], replay=replay) as engine:
        for case in cases:
            world.__init__()
            point, times, world.refuses, world.loses_answer = case
            result = await outcome_of(await cancel_at(engine, point, crash, times))
            ships = point == "ship" and not world.refuses
            assert world.ledger == ["charge", "ship" if ships else "refund"], case
            if ships and form not in ("nested", "group"):
                assert result == "ship", case
            else:
                assert (result.code, result.metadata.get("committed")) == (409, "ship" if ships else None), case


@pytest.mark.parametrize("form", FORMS)
async def test_a_failed_commit_undoes_the_block(form):
    world.refuses = "ship"
    assert (await outcome(FORMS[form], crash_rate=1.0)).code == 422
    assert world.ledger == ["charge", "refund"]


@REPLAYS
async def test_a_deadline_lets_a_commit_be_retried(replay):
    service, outage = Service("app"), [ConnectionError] * 25

    async def ship_at_last() -> str:
        if outage:
            raise outage.pop()
        return await ship()

    handler = service.handler(deadline="1m", retry=RetryPolicy(max_attempts=70))
    code = handler(order(lambda ctx, steps: steps.commit(ship_at_last, retry=HOURLY)))
    async with Engine([service], replay=replay) as engine:
        assert await engine.call(code) == "ship"
    assert world.ledger == ["charge", "ship"]


@REPLAYS
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
@pytest.mark.parametrize("waits_on", [False, True])
async def test_a_timeout_takes_effect_at_the_next_wait_in_its_block(waits_on, library, replay):
    async def both(ctx, steps):
        await steps.commit(ship, retry=HOURLY)
        if waits_on:
            await ctx.sleep("9d")

    async def finish(ctx, steps):
        if library == "anyio":
            with anyio.fail_after(60):
                await both(ctx, steps)
        else:
            async with asyncio.timeout(60):
                await both(ctx, steps)
        await ctx.sleep(1)
        return "done"

    world.loses_answer = "ship"
    result = await outcome(order(finish), replay=replay)
    assert isinstance(result, TerminalError) if waits_on else result == "done"
    assert world.ledger == ["charge", "ship"]


@REPLAYS
async def test_a_block_that_fails_beside_its_commit_waits_for_it(replay):
    world.loses_answer, world.refuses = "ship", "mail"
    code = order(lambda ctx, steps: asyncio.gather(steps.commit(ship, retry=HOURLY), ctx.run(do, "mail")))
    assert (await outcome(code, replay=replay)).code == 422
    assert world.ledger == ["charge", "ship"]


@pytest.mark.parametrize("wrap", [lambda future: future, asyncio.shield])
async def test_no_further_commit_begins_after_a_cancellation(wrap):
    async def finish(ctx, steps):
        await steps.commit(ship)
        second = steps.commit(do, "ship more")
        with suppress(Cancelled):
            await wrap(second)
        return await second

    assert (await outcome(order(finish), "ship")).code == 409
    assert world.ledger == ["charge", "ship"]


async def test_a_handler_that_keeps_failing_beside_its_commit_can_be_cancelled():
    async def finish(ctx, steps):
        steps.commit(ship, retry=HOURLY)
        await ctx.sleep(60)
        raise ValueError

    world.loses_answer = "ship"
    assert (await outcome(order(finish), "ship")).metadata["committed"] == "ship"
    assert world.ledger == ["charge", "ship"]


async def test_later_undos_and_those_around_an_independent_saga_still_run():
    async def finish(ctx, steps):
        async with saga(ctx, undo_with_outer=False) as inner:
            inner.undo(do, "unpack")
            await inner.commit(ship)
            inner.undo(do, "void invoice")
            raise TerminalError("no invoice")

    await outcome(order(finish))
    assert world.ledger == ["charge", "ship", "void invoice", "refund"]


async def test_a_callee_that_was_cancelled_too_late_has_committed():
    service = Service("app")

    @service.handler(deadline="1m")
    async def deliver(ctx: Context) -> None:
        async with saga(ctx) as steps:
            await steps.commit(ship)
        await ctx.sleep("1d")

    code = service.handler(order(lambda ctx, steps: steps.commit(deliver)))
    async with Engine([service]) as engine:
        assert (await outcome_of(await engine.send(code))).metadata["committed"] == "ship"
    assert world.ledger == ["charge", "ship"]


async def test_a_commit_whose_outcome_is_lost_is_not_undone():
    async with Engine([app(order(lambda ctx, steps: steps.commit(ship, at_most_once=True)))]) as engine:
        error = await outcome_of(await cancel_at(engine, "ship", "app"))
    assert error.metadata["outcome"] == "unknown"
    assert world.ledger == ["charge", "ship"]


@pytest.mark.parametrize("cause", ["timeout", "result"])
async def test_a_commit_that_fails_but_may_have_acted_is_not_undone(cause):
    async def finish(ctx, steps):
        with pytest.raises(OutcomeUnknown) as raised:
            await (
                steps.commit(asyncio.sleep, 60, timeout=0.01, retry=RetryPolicy(max_attempts=1))
                if cause == "timeout"
                else steps.commit(lambda: [threading.Thread()])  # Unfinished work gets no placeholder.
            )
        raise raised.value

    assert "not undone" in (await outcome(order(finish))).message
    assert world.ledger == ["charge"]


@pytest.mark.parametrize("draws_early", [False, True])
async def test_a_reset_does_not_repeat_what_is_committed(draws_early):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            payment, early = str(ctx.uuid()), str(ctx.uuid())
            steps.undo(do, "refund", payment)
            await ctx.run(do, "charge", payment)
            await steps.commit(do, "ship", payment)
            invoice = early if draws_early else str(ctx.uuid())
            steps.undo(do, "void", invoice)
            await ctx.run(do, "invoice", invoice)
            await ctx.run(do, "mail", invoice)

    world.refuses = "mail"
    async with Engine([app(code)]) as engine:
        run = await engine.send_by_name("app", "code")
        await outcome_of(run)
        world.refuses, world.ledger = "", []
        await run.reset(force=True)
        await run.result()
    assert [each[:-36] for each in world.ledger] == ["invoice", "mail"]


async def test_a_reset_after_a_late_cancellation_keeps_the_commit():
    async with Engine([app(FORMS["nested"])]) as engine:
        await outcome_of(run := await cancel_at(engine, "ship"))
        world.ledger.clear()
        await run.reset()
        assert await run.result() == "ship"
    assert world.ledger == ["mail"]


async def test_a_running_step_may_become_a_commit():
    world.loses_answer = "ship"
    async with Engine([app(order(lambda ctx, steps: ctx.run(ship, retry=HOURLY)))]) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await engine.deploy([app(FORMS["step"])], take_over=True)
        await run.cancel()
        assert await run.result() == "ship"


@pytest.mark.parametrize("options", [{"retry": RetryPolicy(max_attempts=2)}, {"at_most_once": True}, {}])
@pytest.mark.parametrize("is_declared", [False, True])
async def test_only_an_expected_error_proves_that_a_commit_has_failed(options, is_declared):
    shop, refunds = Service("shop", on_max_attempts="fail", retry=RetryPolicy(max_attempts=3)), []

    async def loses_its_reply() -> None:
        raise ConnectionResetError

    @shop.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refunds.append, "refund")
            await steps.commit(loses_its_reply, **options, raises=OSError if is_declared else KeyError)

    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="ConnectionResetError") as failure:
            await engine.call(order)
    assert (refunds, failure.value.metadata.get("outcome")) == ((["refund"], None) if is_declared else ([], "unknown"))


async def test_a_commit_outside_its_block_is_refused():
    with pytest.raises(HandlerFailed, match="outside the block"):
        await outcome(order(lambda ctx, steps: saga(ctx).commit(ship)))


async def test_a_commit_works_with_a_mocked_context():
    async def run(function, *args):
        return await function(*args)

    world.refuses = "mail"
    with pytest.raises(TerminalError):
        await FORMS["nested"](AsyncMock(run=run))
    assert world.ledger == ["charge", "ship"]


# ---------------------------------------------------------------- a saga that lacks its commit


@REPLAYS
@pytest.mark.parametrize(
    ("point", "refuses", "warns"), [("ship", "", True), ("ship", "ship", False), ("charge", "", False)]
)
async def test_a_step_that_succeeds_without_an_undo_is_reported(point, refuses, warns, replay, caplog):
    world.refuses = refuses
    error = await outcome(order(lambda ctx, steps: ctx.run(ship)), point, replay=replay)
    assert world.ledger[-1] == "refund"
    assert error.code == 409
    assert ("'ship' went on" in error.message) if warns else error.message == "cancelled"
    assert caplog.text.count("commit()") == warns


async def test_a_recorded_cancellation_keeps_its_message(monkeypatch):
    async def code(ctx: Context) -> str:
        try:
            return await order(lambda ctx, steps: ctx.run(ship))(ctx)
        except Cancelled as error:
            await ctx.sleep("1d")
            return error.message

    async with Engine([app(code)]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr(Journal, "patched", lambda *_: False)
            run = await cancel_at(engine, "ship")
            await engine.advance(1)
        assert await run.result() == "cancelled"
