"""Random programs that hold permits, under cancellations, kills, checkpoints, new versions, crashes and restores.

Their steps note in a ledger when they use which index of which limit. `violations` judges by that alone: a block lasts
from the beginning of its first step to the end of its last, and no two blocks with the same index may overlap.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from random import Random
from typing import Any

from holdfast import Cancelled, Context, IngressError, Limit, RetryPolicy, Service, TerminalError
from tests.programs.pairs import scenario as s
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

SIZES = {"a": 2, "b": 1, "c": 3}
"""Programs take them in this order, so they never deadlock."""
PROGRAMS, ACTIONS, SECONDS, DEPTH_MAX = 10, 8, 40, 4
DRAIN_SECONDS_MAX = 3_000
TENANT = "x-tenant"
Program = list[Any]
Claim = list[Any]
"""A limit's name, the index, and the block's own name."""


def draw(rng: Random, depth: int = 0, first_limit: int = 0) -> Program:
    if depth == DEPTH_MAX or rng.random() < 0.15 * depth:
        kind = rng.choice(("step", "step", "thread", "slow thread", "flaky", "sleep", "fail"))
        return [kind, rng.randint(1, 4)]
    kind = rng.choice(("hold", "hold", "sequence", "group", "timeout", "call", "catch", "undo")) if depth else "hold"
    if kind == "hold" and first_limit < len(SIZES):
        number = rng.randrange(first_limit, len(SIZES))
        return [kind, list(SIZES)[number], rng.choice((None, None, None, 0, 5)), draw(rng, depth + 1, number + 1)]
    parts = [draw(rng, depth + 1, first_limit) for _ in range(2)]
    if kind in ("timeout", "call", "catch"):
        return [kind, rng.randint(1, 4), parts[0]]
    return ["sequence" if kind == "hold" else kind, *parts]


class World:
    """The app, and what its steps have done."""

    def __init__(self, rig: Rig, inactivity_seconds: int) -> None:
        self._rig, self._inactivity_seconds = rig, inactivity_seconds
        self._loop = asyncio.get_running_loop()
        self._tries: Counter[str] = Counter()
        self.periods: dict[tuple[str, int], dict[str, list[float]]] = defaultdict(dict)
        self.problems: list[str] = []

    def service(self) -> Service:
        retry = RetryPolicy(initial_interval=1, max_interval=2, max_attempts=1_000)
        service = Service("holding", retry=retry, inactivity_timeout=self._inactivity_seconds, pass_headers=[TENANT])

        @service.handler
        async def play(ctx: Context, tenant: str, program: Any, claims: Any, then: Any) -> None:
            if ctx.headers.get(TENANT) != tenant:
                self.problems.append(f"a call of {tenant} has the headers {ctx.headers}")
            if then is not None:
                async with ctx.hold(Limit(SIZES["a"], "a")) as index:
                    await self._run(ctx, program, [["a", index, str(ctx.uuid())]])
                    await ctx.checkpoint(tenant, then, [], None)
            await self._run(ctx, program, claims)

        return service

    async def _run(self, ctx: Context, program: Program, claims: list[Claim]) -> None:
        match program:
            case ["hold", name, timeout, body]:
                block = str(ctx.uuid())
                try:
                    async with ctx.hold(Limit(SIZES[name], name), timeout=timeout) as index:
                        whole = ["sequence", ["step", 0], body, ["step", 0]]
                        await self._run(ctx, whole, [*claims, [name, index, block]])
                except TerminalError as error:
                    if error.code not in (408, 409, 500):  # Above all, no deadlock may be reported.
                        self.problems.append(f"{error.code} {error}")
                    raise
            case ["step", seconds]:
                await ctx.run(self._work, claims, seconds)
            case ["flaky", seconds]:
                await ctx.run(self._work, claims, seconds, str(ctx.uuid()))
            case ["thread", seconds]:
                await ctx.run(self._work_in_thread, claims, seconds)
            case ["slow thread", seconds]:
                await ctx.step(timeout=1, retry=RetryPolicy(max_attempts=1))(self._work_in_thread, claims, seconds + 2)
            case ["sleep", seconds]:
                await ctx.sleep(3 * seconds)
            case ["fail", _]:
                raise TerminalError("failed")
            case ["sequence", *parts]:
                for part in parts:
                    await self._run(ctx, part, claims)
            case ["group", *parts]:
                async with asyncio.TaskGroup() as tasks:
                    for part in parts:
                        tasks.create_task(self._run(ctx, ["catch", 0, part], claims))
            case ["timeout", seconds, body]:
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._run(ctx, body, claims)
            case ["call", choice, body]:
                arguments = {"tenant": ctx.headers[TENANT], "program": body, "claims": claims, "then": None}
                await ctx.options(cancel_abandoned=choice % 2 == 0).call_by_name("holding", "play", arguments)
            case ["delegate", program, then]:
                arguments = {"tenant": ctx.headers[TENANT], "program": program, "claims": [], "then": then}
                await ctx.call_by_name("holding", "play", arguments)
            case ["catch", _, body]:
                try:
                    await self._run(ctx, body, claims)
                except Cancelled:
                    raise
                except TerminalError:
                    return
            case ["undo", body, afterwards]:
                try:
                    await self._run(ctx, body, claims)
                except Cancelled:
                    await self._run(ctx, afterwards, claims)
                    raise

    @contextmanager
    def _using(self, claims: list[Claim]) -> Iterator[None]:
        now = self._loop.time()
        periods = [self.periods[name, index].setdefault(block, [now, now]) for name, index, block in claims]
        try:
            yield
        finally:
            for period in periods:
                period[1] = self._loop.time()

    async def _work(self, claims: list[Claim], seconds: int, fails_once: str = "") -> None:
        with self._using(claims):
            await asyncio.sleep(seconds)
        self._tries[fails_once] += 1
        if fails_once and self._tries[fails_once] == 1:
            raise ConnectionError("once")

    def _work_in_thread(self, claims: list[Claim], seconds: int) -> None:
        with self._using(claims):
            self._rig.threads.sleep(seconds)

    def violations(self) -> Iterator[str]:
        yield from self.problems
        for (name, index), blocks in self.periods.items():
            if index >= SIZES[name]:
                yield f"the limit {name} has given out the index {index}"
            for earlier, later in pairwise(sorted(blocks.values())):
                if later[0] < earlier[1]:
                    yield f"index {index} of {name} was in use during {earlier} and during {later}"


def run_seed(seed: int, kind: type[Rig] = Rig) -> tuple[list[str], Counter[str]]:
    """Return the violations, and how often each action has met an invocation that held or awaited a permit."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(seed, runner.get_loop()):
        return runner.run(_run(seed, kind))


async def _run(seed: int, kind: type[Rig]) -> tuple[list[str], Counter[str]]:
    rng = Random(seed)
    scenario = s.Scenario(
        seed=seed, partitions=rng.choice((1, 3, 4)), sync_seconds=0.001, has_codec=False,
        inactivity_seconds=rng.choice((0, 3, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    rig = kind(asyncio.get_running_loop(), scenario, None)
    playing = asyncio.create_task(_play(rng, rig, World(rig, scenario.inactivity_seconds)))
    try:
        await asyncio.wait([playing, rig.failure], return_when=asyncio.FIRST_COMPLETED)
        if rig.failure.done():
            rig.failure.result()
        return playing.result()
    finally:
        rig.close()


async def _play(rng: Random, rig: Rig, world: World) -> tuple[list[str], Counter[str]]:
    met: Counter[str] = Counter()
    delegating: list[str] = []
    await rig.deploy([world.service()], take_over=False)
    actions = rng.choices(("cancel", "cancel", "kill", "kill", "deploy", "app", "node", "shrink"), k=ACTIONS)
    timeline = [(rng.uniform(0, SECONDS / 2), "send") for _ in range(PROGRAMS)]
    timeline += [(rng.uniform(5, SECONDS), action) for action in actions]
    for second, action in sorted(timeline):
        await asyncio.sleep(max(0, second - asyncio.get_running_loop().time()))
        holders = rig.holding()
        met[action] += bool(holders)
        match action:
            case "send":
                then, tenant = draw(rng) if rng.random() < 0.3 else None, f"t{rng.randrange(100)}"
                program = draw(rng) if then is None else draw(rng, 2, first_limit=1)
                met["checkpoint"] += then is not None
                if is_delegated := rng.random() < 0.4:  # A call by name runs it, and gets the passed header.
                    program, then = ["delegate", program, then], None
                client = rig.client.options(headers={TENANT: tenant}, deadline=rng.choice((15, 10_000, 10_000)))
                sent = await client.send_by_name(
                    "holding", "play", {"tenant": tenant, "program": program, "claims": [], "then": then}
                )
                delegating += [sent.id] * is_delegated
            case "cancel" if holders:
                with suppress(IngressError):  # It has just ended.
                    await rig.client.cancel(rng.choice(holders + delegating))
            case "kill" if holders:
                await rig.kill(rng.choice(holders))
            case "deploy":
                await rig.deploy([world.service()], take_over=rng.random() < 0.5)
            case "app":
                rig.kill_app()
            case "node":
                await rig.restart_node(rng.choice((0, 5)))
            case "shrink":
                await rig.set_limit(rng.choice(list(SIZES)), 1)
    for _ in range(DRAIN_SECONDS_MAX // 20):
        await asyncio.sleep(20)
        leftovers = [f"{each.id} has not ended" for each in rig.invocations() if each.ended == float("inf")]
        if not (leftovers := leftovers + rig.limit_rows()):
            break
    return [*world.violations(), *leftovers], met
