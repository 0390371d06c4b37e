"""Random sagas are cancelled at every point, and a ledger shows each one either complete or wholly undone.

Each seed draws one program: charges, state, calls, shared calls, tasks and inner sagas, within ``except`` clauses of
every kind. It first runs undisturbed, which tells what a complete order is, and when something happens in it. Then one
order for each of those moments is cancelled there, once or twice, or meets its deadline. Those that fail are reset or
run anew, and the ledger is checked again. Last, the app stays away while further orders are cancelled.

The bank ignores a repeated charge, but forgets a refund that finds nothing. So an undo must not overtake its step.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any
from uuid import UUID

import pytest

from holdfast import (
    Cancelled,
    Context,
    IngressError,
    ObjectContext,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
)
from tests.durations import short_and_long
from tests.programs.pairs import scenario as s
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
ORDER_SECONDS_MAX = 900
"""Virtual time after which an order hangs."""
QUIET_SECONDS = 15
"""Outlasts the work that an order may leave behind: an undo that it has sent, or a call that it shares."""
DELIVERY_SECONDS_MAX = 0.1
"""A cancellation reaches its handler within this time, unless the app crashes."""
REPAIRS_MAX = 2
"""A reset may forget only the cancellation that came while a saga was undone, so a second one can be needed."""
OUTAGE_ORDERS = 10
"""The orders that an outage meets, a second apart. The last ones are near their end."""
CLAUSES = {
    "TerminalError": TerminalError,
    "Exception": Exception,
    "Cancelled": Cancelled,
    "CancelledError": asyncio.CancelledError,
    "both": (Exception, asyncio.CancelledError),
}
WAYS = ("cancel", "twice", "deadline")
FORMS = ("suppress", "raise", "finally", "star", "loop", *CLAUSES)
Program = list[list[Any]]


@dataclass
class Ledger:
    """What the outside world has seen of one order."""

    seen: set[UUID] = field(default_factory=set)
    paid: dict[UUID, tuple[str, list[UUID]]] = field(default_factory=dict)
    """The item of each charge that stands, and the references of the calls within which it was made."""
    parcels: set[UUID] = field(default_factory=set)
    is_sold_out: bool = False
    moments: list[float] = field(default_factory=list)
    """When its steps began and ended."""
    ships_from: float | None = None
    has_met_outage: bool = False
    was_past_return: bool = False
    """Whether it had reached a commit, or the end of its saga, before the outage."""
    shares: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when its shared call begins."""
    has_kept_failure: bool = False
    """Whether a reset has left a callee failed. The program may catch that failure, and succeed by its fallback."""

    def pass_return(self) -> None:
        self.was_past_return |= not self.has_met_outage

    def items(self) -> Counter[str]:
        return Counter(item for item, _ in self.paid.values())


ledgers: dict[str, Ledger] = defaultdict(Ledger)


def now() -> float:
    return asyncio.get_running_loop().time()


async def work(order: str, seconds: float = 1) -> Ledger:
    ledgers[order].moments.append(now())
    await asyncio.sleep(seconds)
    ledgers[order].moments.append(now())
    return ledgers[order]


async def charge(order: str, item: str, reference: UUID, calls: list[UUID]) -> None:
    ledger = await work(order)
    if item == "declined":
        raise TerminalError("declined", code=402)
    if reference not in ledger.seen:
        ledger.seen.add(reference)
        ledger.paid[reference] = item, calls


async def refund(order: str, reference: UUID, seconds: float = 1) -> None:
    """Refund a charge, or all charges of a call."""
    ledger = await work(order, seconds)
    ledger.paid = {each: paid for each, paid in ledger.paid.items() if reference not in (each, *paid[1])}


async def begin_shipping(order: str) -> Ledger:
    ledgers[order].ships_from = ledgers[order].ships_from or now()
    return await work(order)


async def pack(order: str) -> None:
    await begin_shipping(order)


async def ship(order: str, reference: UUID) -> None:
    ledger = await begin_shipping(order)
    if ledger.is_sold_out:
        raise TerminalError("sold out", code=410)
    ledger.parcels.add(reference)


async def mail(order: str) -> None:
    await work(order)


async def begin_sharing(order: str) -> None:
    ledgers[order].shares.set()
    await work(order)


# ---------------------------------------------------------------- the app

bank, refunds, flows, accounts = (
    Service("bank"),
    Service("refunds", deadline="2s"),
    Workflow("flows"),
    VirtualObject("accounts"),
)


@dataclass
class Interpreter:
    """Runs a program. In a ``def`` handler each of its awaits blocks the thread."""

    ctx: Any
    order: str
    calls: list[UUID] = field(default_factory=list)
    is_blocking: bool = False

    @asynccontextmanager
    async def saga(self, **options: Any) -> AsyncIterator[Any]:
        if self.is_blocking:
            with saga(self.ctx, **options) as steps:
                yield steps
        else:
            async with saga(self.ctx, **options) as steps:
                yield steps

    async def place(self, program: Program, sends_mail: bool = False) -> None:
        async with self.saga() as steps:
            await self.run(steps, program)
        if not self.calls:
            ledgers[self.order].pass_return()
        if sends_mail:
            await self.ctx.run(mail, self.order)

    async def run(self, steps: Any, program: Program) -> None:
        for name, *arguments in program:
            try:
                await getattr(self, f"_{name}")(steps, *arguments)
            except TerminalError as error:
                ledgers[self.order].has_kept_failure |= "was not reset with its caller" in error.message
                raise

    async def _charge(self, steps: Any, item: str, how: str, undone_by: str) -> None:
        ctx, reference = self.ctx, self.ctx.uuid()
        undos = {"step": [refund], "call": [pay_back], "send": [ctx.send, pay_back]}
        steps.undo(*undos[undone_by], self.order, reference)
        start, target = (ctx.run, charge) if how == "step" else (ctx.call, collect)
        await start(target, self.order, item, reference, self.calls)

    async def _state(self, steps: Any, item: str) -> None:
        before = await self.ctx.get(item, int)
        steps.undo(*([self.ctx.clear, item] if before is None else [self.ctx.set, item, before]))
        self.ctx.set(item, (before or 0) + 1)

    async def _sleep(self, steps: Any) -> None:
        await self.ctx.sleep(1)

    async def _callee(self, steps: Any, program: Program) -> None:
        reference = self.ctx.uuid()
        steps.undo(refund, self.order, reference)
        await self.ctx.call(part, self.order, program, [*self.calls, reference])

    async def _shared(self, steps: Any) -> None:
        await self.ctx.call(fetch, self.order, idempotency_key=self.order)

    async def _inner(self, steps: Any, program: Program) -> None:
        async with self.saga() as inner:
            await self.run(inner, program)

    async def _ship(self, steps: Any, how: str) -> None:
        ledgers[self.order].pass_return()
        await steps.commit({"step": ship, "call": dispatch, "saga": insure}[how], self.order, self.ctx.uuid())

    async def _try(self, steps: Any, form: str, body: Program, fallback: Program) -> None:
        if form == "suppress":
            with suppress(Exception):
                await self.run(steps, body)
            await self.run(steps, fallback)
        elif form == "loop":
            for each in body, fallback:
                with suppress(TerminalError):
                    await self.run(steps, each)
                    break
        elif form == "finally":
            try:
                await self.run(steps, body)
            finally:
                await self.run(steps, fallback)
        elif form == "star":
            try:
                await self.run(steps, body)
            except* TerminalError:
                await self.run(steps, fallback)
        else:
            try:
                await self.run(steps, body)
            except CLAUSES.get(form, Cancelled):
                await self.run(steps, fallback)
                if form == "raise":
                    raise

    async def _tasks(self, steps: Any, how: str, programs: list[Program]) -> None:
        parts = [self.run(steps, each) for each in programs]
        if how == "group":
            async with asyncio.TaskGroup() as group:
                for each in parts:
                    group.create_task(each)
        elif how == "wait":
            tasks = [asyncio.create_task(each) for each in parts]
            for task in tasks:
                task.add_done_callback(lambda each: each.cancelled() or each.exception())
            await asyncio.wait(tasks)
        elif how == "shield":
            await asyncio.shield(asyncio.gather(*parts, return_exceptions=True))
        elif how == "timeout":
            async with asyncio.timeout(ORDER_SECONDS_MAX):
                await asyncio.gather(*parts)
        else:
            await asyncio.gather(*parts, return_exceptions=how == "return_exceptions")


def complete(coroutine: Coroutine[Any, Any, None]) -> None:
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("a def handler never yields")


@flows.main
async def flow(ctx: WorkflowContext, program: Program, sends_mail: bool) -> None:
    await Interpreter(ctx, ctx.key).place(program, sends_mail)


@flows.handler(name="state")
async def flow_state(ctx: WorkflowSharedContext) -> dict[str, int]:
    return {name: await ctx.get(name, int, 0) for name in await ctx.keys()}


@accounts.handler
async def account(ctx: ObjectContext, program: Program, sends_mail: bool) -> None:
    await Interpreter(ctx, ctx.key).place(program, sends_mail)


@accounts.handler
def blocking(ctx: ObjectContext, program: Program, sends_mail: bool) -> None:
    complete(Interpreter(ctx, ctx.key, is_blocking=True).place(program, sends_mail))


@accounts.handler(name="state")
async def account_state(ctx: SharedContext) -> dict[str, int]:
    return {name: await ctx.get(name, int, 0) for name in await ctx.keys()}


@bank.handler
async def collect(ctx: Context, order: str, item: str, reference: UUID, calls: list[UUID]) -> None:
    await ctx.run(charge, order, item, reference, calls)


@bank.handler
async def dispatch(ctx: Context, order: str, reference: UUID) -> None:
    await ctx.run(ship, order, reference)


@bank.handler
async def insure(ctx: Context, order: str, reference: UUID) -> None:
    """A commit that has a saga and a commit of its own."""
    await ctx.run(pack, order)
    await Interpreter(ctx, order).place([["charge", "insurance", "step", "call"], ["ship", "step"]])


@bank.handler
async def part(ctx: Context, order: str, program: Program, calls: list[UUID]) -> None:
    await Interpreter(ctx, order, calls).place(program)


@bank.handler(idempotency_retention=0)
async def fetch(ctx: Context, order: str) -> None:
    await ctx.run(begin_sharing, order)
    await Interpreter(ctx, f"{order} shared").place([["charge", item, "step", "step"] for item in "ab"])


@bank.handler
async def bystander(ctx: Context, order: str) -> None:
    await ctx.call(fetch, order, idempotency_key=order)


@refunds.handler
async def pay_back(ctx: Context, order: str, reference: UUID) -> None:
    """Takes longer than the deadline of its service."""
    await ctx.sleep(2.5)
    await ctx.run(refund, order, reference, 0.5)


# ---------------------------------------------------------------- programs


class Generator:
    def __init__(self, rng: Random, is_blocking: bool) -> None:
        self._rng, self._is_blocking = rng, is_blocking
        self._items = 0
        self._has_shared = False

    def order(self) -> Program:
        rng, program = self._rng, self._program(depth=2, length_max=3)
        ending: Program = [["ship", rng.choice(("step", "step", "call", "saga"))]]
        if rng.random() < 0.3:
            ending = [["inner", [self._charge(), *ending]]]
        if rng.random() < 0.3:  # The fallback is reached only after a cancellation.
            ending = [["try", "Cancelled", ending, ending]]
        return program + ending * (rng.random() < 0.8)

    def _program(self, depth: int, length_max: int = 2, has_state: bool = True) -> Program:
        names = ["charge", "charge", "sleep", *["state"] * has_state, *["shared"] * (not self._has_shared)]
        if depth:
            names += ["try", "try", "try", "inner", "callee", *["tasks", "tasks"] * (not self._is_blocking)]
        length = self._rng.randint(1, length_max)
        return [self._command(self._rng.choice(names), depth - 1, has_state) for _ in range(length)]

    def _charge(self, item: str = "") -> list[Any]:
        self._items += 1
        how, undone_by = self._rng.choice(("step", "step", "call")), self._rng.choice(("step", "step", "call", "send"))
        return ["charge", item or f"item {self._items}", how, undone_by]

    def _command(self, name: str, depth: int, has_state: bool) -> list[Any]:
        rng = self._rng

        def part() -> Program:
            return self._program(depth, has_state=has_state and name != "callee")

        if name == "charge" or (name == "shared" and self._has_shared):
            return self._charge()
        if name == "try":
            form = rng.choice(FORMS)
            is_declined = form not in ("raise", "finally", "Cancelled", "CancelledError") and rng.random() < 0.4
            return [name, form, part() + [self._charge("declined")] * is_declined, part()]
        if name == "tasks":
            how = rng.choice(("gather", "return_exceptions", "group", "wait", "shield", "timeout"))
            return [name, how, [part(), part()]]
        if name in ("inner", "callee"):
            return [name, part()]
        self._items += 1
        self._has_shared |= name == "shared"
        return [name, f"item {self._items}"] if name == "state" else [name]


# ---------------------------------------------------------------- orders


@dataclass
class Result:
    """What an order has left behind."""

    items: Counter[str]
    state: dict[str, int]
    parcels: int


UNDONE = Result(Counter(), {}, 0)


class Shop:
    """Places orders of one program, and counts their fates in ``outcomes``."""

    def __init__(self, rig: Rig, rng: Random, outcomes: Counter[str]) -> None:
        self._rig, self._client, self._outcomes = rig, rig.client, outcomes
        self._handler = rng.choice((flow, flow, account, blocking))
        self._program = Generator(rng, self._handler is blocking).order()
        self._sends_mail, self._is_sold_out, self._crashes = (rng.random() < each for each in (0.3, 0.25, 0.25))
        self._rng = rng
        self._complete = UNDONE

    def __str__(self) -> str:
        return f"{self._handler.name}, sold out: {self._is_sold_out}, crashes: {self._crashes}, {self._program}"

    async def play(self) -> None:
        error, self._complete = await self._ending("undisturbed", await self._send("undisturbed"))
        assert error is None
        assert set(self._complete.items.values()) <= {1}
        ledgers["rehearsal"].is_sold_out, began = self._is_sold_out, now()
        run = await self._send("rehearsal")
        with suppress(TerminalError):
            await run.result()
        moments = {round(each - began, 3) for each in ledgers["rehearsal"].moments}
        points = sorted({0.001, *moments, *(each + 0.5 for each in range(int(now() - began) + 1))})
        ways = [self._rng.choice(WAYS) for _ in points]
        orders = [self._order(f"{way} at {point}", way, point) for way, point in zip(ways, points, strict=True)]
        await asyncio.gather(*orders, self._crash(points[-1]))
        await self._outage(points[-1])

    async def _outage(self, order_seconds: float) -> None:
        """Cancel orders while the app is away, behind whatever else arrives for them meanwhile."""
        self._program = [*self._program[:-1], ["sleep"], self._program[-1], ["sleep"]]
        ages = [order_seconds + 1.75 - each for each in range(OUTAGE_ORDERS)]
        begins, runs = now() + ages[0], {}
        for age in [*(each for each in ages if each > 0), 0]:
            await asyncio.sleep(begins - age - now())
            if not age:
                self._rig.app.is_away = True
                self._rig.kill_app()
            order, has_deadline = f"outage at {age}", self._rng.random() < 0.3
            runs[order] = await self._send(order, **({"deadline": age + 4} if has_deadline else {})), has_deadline
        await asyncio.sleep(5)
        for order, (run, has_deadline) in runs.items():
            ledgers[order].has_met_outage = True
            if not has_deadline:
                await is_accepted(run.cancel())
        self._rig.app.come_back()
        await asyncio.gather(*(self._check_after_outage(order, run) for order, (run, _) in runs.items()))

    async def _check_after_outage(self, order: str, run: Any) -> None:
        error, result = await self._check(order, run, "outage")
        if not ledgers[order].was_past_return:
            assert ledgers[order].ships_from is None, f"{order} began to ship after its cancellation"
            assert result == UNDONE, f"{order} has left {result} after its cancellation: {error!r}"

    async def _crash(self, within_seconds: float) -> None:
        for _ in range(2 * self._crashes):
            await asyncio.sleep(self._rng.uniform(0, within_seconds))
            self._rig.kill_app()

    async def _send(self, order: str, **options: Any) -> Any:
        return await self._client.send(self._handler[order], self._program, self._sends_mail, **options)

    async def _ending(self, order: str, run: Any) -> tuple[TerminalError | None, Result]:
        error = None
        try:
            await asyncio.wait_for(run.result(), ORDER_SECONDS_MAX)
        except TerminalError as raised:
            error = raised
        except TimeoutError:
            raise AssertionError(f"{order} hangs: {await self._client.status(run.id)}") from None
        await asyncio.sleep(QUIET_SECONDS * (1 + self._crashes))
        state = await self._client.call((flow_state if self._handler is flow else account_state)[order])
        shared = ledgers[f"{order} shared"].items()
        assert shared["a"] == shared["b"], f"the shared work of {order} is half done"
        return error, Result(ledgers[order].items(), state, len(ledgers[order].parcels))

    async def _check(self, order: str, run: Any, what: str) -> tuple[TerminalError | None, Result]:
        error, result = await self._ending(order, run)
        assert error is None or error.code in (408, 409, 410), f"{order}, {what}: {error!r}"
        if error is None and ledgers[order].has_kept_failure and result != self._complete:
            assert re.search("'(suppress|loop|star|TerminalError|Exception|both)'", str(self._program)), "it catches"
            assert max((*result.items.values(), result.parcels)) <= 1, f"{order} has doubled work: {result}"
            self._outcomes[f"{what}: fallback"] += 1
            return error, result
        # A cancellation that follows the saga, or its commit, fails an order that is complete.
        may_be_late = self._sends_mail or (error is not None and "committed" in error.metadata)
        allowed = [self._complete] if error is None else [UNDONE, self._complete] if may_be_late else [UNDONE]
        assert result in allowed, f"{order}, {what}: {error!r} has left {result}; complete is {self._complete}"
        self._outcomes[f"{what}: {'undone' if error and result == UNDONE else 'complete'}"] += 1
        return error, result

    async def _order(self, order: str, way: str, point: float) -> None:
        ledger, cancelled_at = ledgers[order], now() + point
        ledger.is_sold_out = self._is_sold_out
        run = await self._send(order, **({"deadline": point} if way == "deadline" else {}))
        other = asyncio.ensure_future(self._share(order, cancelled_at))
        for at in {"cancel": [0], "twice": [0, 0.7], "deadline": []}[way]:
            await asyncio.sleep(cancelled_at + at - now())
            await is_accepted(run.cancel())
        error, result = await self._check(order, run, way)
        ledger.shares.set()
        await other
        is_prompt = ledger.ships_from is None or ledger.ships_from < cancelled_at + DELIVERY_SECONDS_MAX
        assert is_prompt or self._crashes, f"{order} began to ship after its cancellation"
        ledger.is_sold_out = False
        for _ in range(REPAIRS_MAX):
            if error is None or (repair := await self._repair(order, run, result)) is None:
                break
            error, result = await self._check(order, run, repair)

    async def _share(self, order: str, cancelled_at: float) -> None:
        """Let another caller join the order's shared call before the cancellation. It must get the result."""
        await ledgers[order].shares.wait()
        if now() < cancelled_at - DELIVERY_SECONDS_MAX and not self._crashes and self._rng.random() < 0.7:
            try:
                await self._client.call(bystander, order)
            except TerminalError as error:
                raise AssertionError(f"{order} has failed another caller: {error!r}") from None
            self._outcomes["shared"] += 1

    async def _repair(self, order: str, run: Any, result: Result) -> str | None:
        """Do what an operator would, who forces a reset only if the ledger shows that nothing stands. Return what has
        been accepted."""
        has_committed = bool(result.parcels)
        if self._handler is flow and (result == UNDONE or has_committed) and self._rng.random() < 0.4:
            if await is_accepted(self._send(order, rerun_failed=True)):
                return "rerun"
            assert has_committed, f"{order} is undone, but can't run anew"
            self._outcomes["rerun: refused"] += 1
        if await is_accepted(run.reset()):
            return "reset"
        return "forced reset" if result == UNDONE and await is_accepted(run.reset(force=True)) else None


async def is_accepted(request: Awaitable[object]) -> bool:
    try:
        await request
    except IngressError as error:
        if error.code != 409:
            raise
        return False
    return True


async def run_seed(seed: int, outcomes: Counter[str]) -> None:
    rng = Random(seed)
    scenario = s.Scenario(
        seed=seed, partitions=rng.randint(1, 2), sync_seconds=0.001, has_codec=False,
        inactivity_seconds=rng.choice((0, 60, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    rig = Rig(asyncio.get_running_loop(), scenario, None)
    rig.wait_for_handler_threads()
    shop = Shop(rig, rng, outcomes)
    print(f"HOLDFAST_SEED={seed}: {shop}")
    await rig.deploy([bank, refunds, flows, accounts], take_over=False)
    playing = asyncio.ensure_future(shop.play())
    try:
        done, _ = await asyncio.wait((playing, rig.failure), return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        playing.cancel()
        rig.close()


def check_seed(seed: int, outcomes: Counter[str]) -> None:
    ledgers.clear()
    loop = VirtualLoop()
    with reproducible(seed, loop), asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run_seed(seed, outcomes))


@pytest.mark.slow(20)
@pytest.mark.timeout(3_600)
@short_and_long("seeds", 10, 300)
def test_each_saga_is_complete_or_wholly_undone(seeds: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "holdfast")
    outcomes: Counter[str] = Counter()
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        check_seed(seed, outcomes)
    print(outcomes)
    fates = [f"{way}: {fate}" for way in (*WAYS, "outage") for fate in ("complete", "undone")]
    wanted = (*fates, "shared", "reset: complete", "forced reset: complete", "rerun: complete")
    assert [each for each in wanted if not outcomes[each]] == []
    assert seeds < 100 or outcomes["rerun: refused"]
