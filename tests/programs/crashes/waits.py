"""Crashes a run at every boundary while something waits for the thread of its step.

The waits are those of a cancellation, a deadline, a caller's deadline, a run that has failed beside the step, its
cleanup, that of a task which it leaves, and the next run on its key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from itertools import product
from typing import Any, NamedTuple

from holdfast import Cancelled, Context, IngressError, ObjectContext, RetryPolicy, TerminalError, VirtualObject
from tests.programs.crashes.enumeration import LINGER_SECONDS, LOSSES, run_on_rig
from tests.programs.crashes.ledger import Ledger
from tests.programs.crashes.programs import KEY, OUTAGE_SECONDS
from tests.programs.crashes.rig import CrashRig

THREAD_SECONDS = 2.5 * OUTAGE_SECONDS
"""Each wait begins within this time, and outlasts an outage that begins with it."""
STOP_SECONDS = 0.3 * OUTAGE_SECONDS
"""When the run is cancelled, its other step fails, or its step times out."""


class WaitCrash(NamedTuple):
    wait: str
    boundary: int | None = None
    lost: str = ""
    lingers: bool = False


class Run:
    """One run of a program, with its app. The methods that `WAITS` names are handlers."""

    def __init__(self, crash: WaitCrash, ledger: Ledger, rig: CrashRig) -> None:
        self.crash, self.ledger, self.rig = crash, ledger, rig
        self.boundaries: list[str] = []
        self.error: TerminalError | None = None
        self.is_reset_refused = False
        self._is_repaired = False
        self._orders = VirtualObject("orders")
        options = {"deadline": STOP_SECONDS} if crash.wait in ("deadline", "caller") else {}
        self._order = self._handler("order", getattr(self, crash.wait), **options)
        self._next = self._handler("next", lambda ctx: ctx.run(self._request, "next"))
        self._callee = self._handler("callee", lambda ctx: ctx.run(self._charge), key="bank")

    def _handler(self, name: str, code: Callable[[Context], Awaitable[None]], key: str = KEY, **options: Any) -> Any:
        async def handle(ctx: ObjectContext) -> None:
            await code(ctx)

        return self._orders.handler(name=name, **options)(handle)[key]

    # ------------------------------------------------------------ the programs

    async def cancellation(self, ctx: Context) -> None:
        """It refunds only a charge that it knows of."""
        await ctx.run(self._charge)
        try:
            await ctx.sleep(OUTAGE_SECONDS)
        except Cancelled:
            await ctx.run(self._request, "undo")
            raise

    async def deadline(self, ctx: Context) -> None:
        try:
            await ctx.run(self._charge)
            await ctx.sleep(OUTAGE_SECONDS)
        except Cancelled:
            await ctx.run(self._request, "undo")
            raise

    async def caller(self, ctx: Context) -> None:
        try:
            await ctx.call(self._callee)
            await ctx.sleep(OUTAGE_SECONDS)
        except Cancelled:
            await ctx.run(self._request, "undo")
            raise

    async def failure(self, ctx: Context) -> None:
        await asyncio.gather(ctx.run(self._charge), ctx.run(self._refuse))

    async def left_task(self, ctx: Context) -> None:
        async def line() -> None:
            await ctx.run(self._charge)
            try:
                await ctx.sleep(10 * THREAD_SECONDS)
            finally:
                await ctx.run(self._request, "undo")

        await asyncio.gather(line(), ctx.run(self._refuse))

    async def cleanup(self, ctx: Context) -> None:
        try:
            await self.failure(ctx)
        finally:
            await ctx.run(self._request, "undo")

    async def key(self, ctx: Context) -> None:
        ctx.send(self._next)
        await ctx.step(timeout=STOP_SECONDS, retry=RetryPolicy(max_attempts=1))(self._charge)

    def _charge(self) -> None:
        """The death of the app ends the thread with an error."""
        self.rig.threads.sleep(THREAD_SECONDS)
        self.ledger.write("do", "charge")

    async def _request(self, verb: str) -> None:
        await self.ledger.request(verb, "charge")

    async def _refuse(self) -> None:
        if not self._is_repaired:
            await asyncio.sleep(STOP_SECONDS)
            raise TerminalError("refused")

    # ------------------------------------------------------------ the client and the operator

    async def play(self) -> Run:
        crash, rig = self.crash, self.rig
        await rig.deploy([self._orders], take_over=False)
        sent = await rig.client.send(self._order, idempotency_key="order")
        rig.cut_at(crash.boundary)
        self.ledger.on_line = lambda line: rig.pass_boundary(f"after {line}")
        cancelling = asyncio.create_task(self._cancel(sent))
        if crash.boundary is not None:
            await rig.cut
            await asyncio.sleep(LINGER_SECONDS * crash.lingers)
            await rig.lose(node=crash.lost != "app", app=crash.lost != "node", seconds=OUTAGE_SECONDS)
            rig.reconnect()
        await rig.until_all_have_ended()
        self.boundaries = list(rig.boundaries)
        await asyncio.sleep(THREAD_SECONDS)  # A thread that was left behind would act by then.
        cancelling.cancel()
        try:
            await rig.client.attach(sent.id)
        except TerminalError as failure:
            self.error = failure
        if crash.wait == "failure":
            await self._reset(sent)
        return self

    async def _cancel(self, sent: Any) -> None:
        """The request is not repeated if the node loses it, because a second cancellation would end the wait."""
        if self.crash.wait == "cancellation":
            await asyncio.sleep(STOP_SECONDS)
            with suppress(IngressError):  # It has ended meanwhile.
                await sent.cancel()

    async def _reset(self, sent: Any) -> None:
        self._is_repaired = True
        self.ledger.write("reset", "order")
        try:
            await sent.reset()
        except IngressError as refusal:
            if "may have acted" not in refusal.message:
                raise
            self.is_reset_refused = True
        await self.rig.until_all_have_ended()

    # ------------------------------------------------------------ the judgement

    def faults(self) -> Iterator[str]:
        wait, verbs = self.crash.wait, [verb for verb, _ in self.ledger.lines]
        has_kept_app = self.crash.lost in ("", "node")
        # That cleanup begins before the charge's result is stored, so the loss of the app may repeat both, in order.
        is_repeated = wait == "cleanup" and not has_kept_app and verbs[-4:] == ["do", "undo", "do", "undo"]
        for later in ("undo", "next"):
            if later in verbs and "do" in verbs[verbs.index(later) :] and not is_repeated:
                yield f"the step acted after {later!r}"
        if has_kept_app and verbs.count("do") > 1:
            yield "the step ran twice"
        knows_of_charge = wait in ("deadline", "caller") or (wait == "cancellation" and has_kept_app)
        is_charged = [verb for verb in verbs if verb in ("do", "undo")][-1:] == ["do"]
        if knows_of_charge and is_charged != (self.error is None):
            yield "half done"
        if wait in ("left_task", "cleanup") and has_kept_app and is_charged:
            yield "the charge was not refunded"
        if wait == "failure":
            before, after = verbs[: verbs.index("reset")], verbs[verbs.index("reset") :]
            if "do" in before and "do" in after:
                yield "a plain reset repeated the step"
            if self.is_reset_refused and has_kept_app:
                yield "the step's success was dropped"
        if wait == "key" and "next" not in verbs:
            yield "the next run never came"


WAITS = ("cancellation", "deadline", "caller", "failure", "left_task", "cleanup", "key")


def play(crash: WaitCrash) -> Run:
    return run_on_rig(crash, lambda ledger, rig: Run(crash, ledger, rig).play())


def crashes_of(wait: str) -> list[WaitCrash]:
    count = len(play(WaitCrash(wait)).boundaries)
    return [WaitCrash(wait, *each) for each in product(range(count), LOSSES, (False, True))]


def faults(crashes: Iterable[WaitCrash]) -> Iterator[str]:
    """Describe each broken promise. The description starts with the argument for `play` that repeats it."""
    for run in map(play, crashes):
        for fault in run.faults():
            yield f"{run.crash}, {run.boundaries[-1]}: {fault}; ended with {run.error!r}; {run.ledger.lines}"
