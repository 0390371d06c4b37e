"""Three layers of objects that interpret programs, which are lists of commands that exercise the handler API.

An object calls only the layer below it, and an invocation that waits forever is ended by its caller, so no program can
block another indefinitely. `model` predicts a program's result and final state without running it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import holdfast
from holdfast import (
    Cancelled,
    Context,
    Keyed,
    Limit,
    ObjectContext,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    emit,
    needs,
    saga,
    serve,
)
from holdfast.handler import HandlerOptions
from tests.programs import trees
from tests.programs.operators import Operator, operator
from tests.programs.trees import INACTIVITY, RETRY, SECOND
from tests.sdk.programs import double, triple

LAYERS = 3
VERSION: ContextVar[int] = ContextVar("version", default=0)
"""The version of the running code; see `change`. The first sets nothing, so its handlers start without variables."""
TENANT: ContextVar[str] = ContextVar("tenant", default="nobody")
COUNT = "count"
INCARNATIONS = 3
NEVER_SECONDS = 1e9
"""A timeout, in seconds, that never expires."""
YEAR = 365 * 86_400.0

Command = list[Any]
Program = list[Command]

friends = Service("friends", retry=RETRY, inactivity_timeout=INACTIVITY)
decision = Workflow("decision", retry=RETRY, inactivity_timeout=INACTIVITY)
loans = VirtualObject("loans", retry=RETRY, inactivity_timeout=INACTIVITY)


class Layer(VirtualObject):
    """One layer of objects. ``interpret`` gets its state eagerly; ``interpret_lazily`` fetches all or part of it."""

    def __init__(self, number: int, version: int = 0) -> None:
        super().__init__(f"layer{number}", retry=RETRY, inactivity_timeout=INACTIVITY)
        self.number = number

        async def interpret(ctx: ObjectContext, program: Any) -> Any:
            if version:
                VERSION.set(version)
            return await run(ctx, number, program)

        async def interpret_lazily(ctx: ObjectContext, program: Any) -> Any:
            return await interpret(ctx, program)

        async def hold(ctx: ObjectContext, held: str, n: int) -> None:
            """Hold this object and one in each layer below until the invocation is cancelled or killed."""
            await add(ctx, number, n)
            try:
                if number + 1 < LAYERS:
                    await ctx.call(layers[number + 1].hold[ctx.key], held, n)
                ctx.resolve_awakeable(held, n)
                await ctx.awakeable(int)
            except Cancelled:
                await add(ctx, number, 10 * n)
                raise

        async def peek(ctx: SharedContext) -> int:
            return await ctx.get(COUNT, int, 0)

        self.interpret: Keyed[[Any], Any] = self.handler(interpret)
        chosen: HandlerOptions = {"lazy_state": True} if (number + version) % 2 else {"eager_state": [COUNT]}
        self.interpret_lazily: Keyed[[Any], Any] = self.handler(**chosen)(interpret_lazily)
        self.hold: Keyed[[str, int], None] = self.handler(hold)
        self.peek: Keyed[[], int] = self.shared(peek)

    def program(self, lazily: bool, key: str) -> Any:
        return (self.interpret_lazily if lazily else self.interpret)[key]


async def run(ctx: ObjectContext, layer: int, program: Program) -> list[Any]:
    results: list[Any] = []
    pending: list[Awaitable[Any]] = []
    for name, *arguments in program:
        if name == "begin":
            pending.append(ctx.call(below(layer, *arguments[:2]), arguments[2]))
        else:
            results.append(await COMMANDS[name](ctx, layer, *arguments))
    return [*results, *[await attempt(each) for each in pending]]


def below(layer: int, lazily: bool, key: str) -> Any:
    return layers[layer + 1].program(lazily, key)


async def attempt(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except TerminalError as error:
        return f"{error.code} {error}"


# -------------------------------------------------------------------- state, steps, time


async def add(ctx: ObjectContext, layer: int, n: int) -> int:
    before = await ctx.get(COUNT, int, 0)
    ctx.set(COUNT, before + n)
    return await ctx.get(COUNT, int, 0) - before


async def rewrite(ctx: ObjectContext, layer: int, everything: bool) -> list[Any]:
    kept = await ctx.get(COUNT, int, 0)
    ctx.clear(None if everything else COUNT)
    seen = [await ctx.get(COUNT, int), await ctx.keys()]
    ctx.set(COUNT, kept)
    return [*seen, await ctx.keys()]


async def step(ctx: ObjectContext, layer: int, n: int) -> int:
    return await ctx.run(double, n)


async def step_in_thread(ctx: ObjectContext, layer: int, n: int) -> int:
    return await ctx.run(triple, n)


async def flaky_step(ctx: ObjectContext, layer: int, n: int) -> int:
    """Run a step whose first tries in this process fail."""
    return await ctx.run(flaky_double, str(ctx.uuid()), n)


async def flaky_double(name: str, n: int) -> int:
    tries[name] += 1
    if tries[name] <= n % 3:
        raise ConnectionError(f"try {tries[name]}")
    return 2 * n


tries: Counter[str] = Counter()


async def change(ctx: ObjectContext, layer: int, n: int) -> int:
    """Reach the same result by a different path in each code version, while old invocations stay on their path."""
    way = next((way for way in range(VERSION.get(), 0, -1) if ctx.patched(f"way {way}")), 0)
    for _ in range(way % 3):
        await ctx.sleep(0)
    return await ctx.step(name=f"way {way}")(triple, n)


async def fail(ctx: ObjectContext, layer: int, n: int) -> None:
    raise TerminalError(f"failed {n}", code=400 + n)


async def fail_in_step(ctx: ObjectContext, layer: int, n: int) -> None:
    await ctx.run(broken, n)


async def broken(n: int) -> None:
    raise TerminalError(f"broke {n}", code=400 + n)


async def sleep(ctx: ObjectContext, layer: int, n: int) -> bool:
    before = ctx.now()
    await ctx.sleep(n * SECOND)
    return ctx.now() >= before


# -------------------------------------------------------------------- other handlers


async def call(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program) -> Any:
    return await attempt(ctx.call(below(layer, lazily, key), program))


async def call_unguarded(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program) -> Any:
    """Make a call whose failure propagates to the caller."""
    return await ctx.call(below(layer, lazily, key), program)


async def send(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program, delay: int) -> bool:
    sent = ctx.options(delay=delay * SECOND).send(below(layer, lazily, key), program)
    return (await sent.invocation_id).startswith("inv_1")


async def call_twice(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program) -> list[Any]:
    """Call twice with one idempotency key, then attach and fetch the output. All four must agree."""
    handler, name = below(layer, lazily, key), str(ctx.uuid())
    options = ctx.options(idempotency_key=name)
    calls = [options.call(handler, program), options.call(handler, program)]
    results = [await attempt(each) for each in calls]
    results.append(await attempt(ctx.attach(handler, idempotency_key=name)))
    results.append(await attempt(ctx.output(handler, idempotency_key=name)))
    return results


async def attach(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program) -> Any:
    sent = ctx.options(idempotency_key=str(ctx.uuid())).send(below(layer, lazily, key), program)
    id = await sent.invocation_id
    result = await attempt(ctx.attach(id, Any))
    return [result, await attempt(ctx.output(id, Any))]


async def restart(ctx: ObjectContext, layer: int, lazily: bool, key: str, program: Program, share: float) -> Any:
    """Run a program, then restart it from ``share`` of its journal."""
    id = await ctx.send(below(layer, lazily, key), program).invocation_id
    first = await attempt(ctx.attach(id, Any))
    again = await ctx.run(order_restart, id, share)
    return [first, await attempt(ctx.attach(again, Any))]


async def order_restart(id: str, share: float, operator: Operator = needs(operator)) -> str:
    return await operator.restart(id, share)


async def cancel(ctx: ObjectContext, layer: int, key: str, n: int) -> Any:
    held = ctx.awakeable(int)
    called = ctx.call(layers[layer + 1].hold[key], held.id, n)
    ctx.cancel(await _held(called.invocation_id, held))
    return await attempt(called)


async def kill(ctx: ObjectContext, layer: int, key: str, n: int) -> Any:
    held = ctx.awakeable(int)
    called = ctx.call(layers[layer + 1].hold[key], held.id, n)
    await ctx.run(order_kill, await _held(called.invocation_id, held))
    return await attempt(called)


async def _held(invocation_id: Awaitable[str], held: Awaitable[int]) -> str:
    await held
    return await invocation_id


async def order_kill(id: str, operator: Operator = needs(operator)) -> None:
    await operator.kill(id)


# -------------------------------------------------------------------- signals, awakeables and promises


@friends.handler(limit=1)
def answer(ctx: Context, id: str, n: int) -> None:
    if n % 3:
        ctx.resolve_awakeable(id, n)
    else:
        ctx.reject_awakeable(id, f"no {n}", code=403)
    ctx.resolve_awakeable(id, "too late")


@friends.handler(limit=Limit(1, "signals"), fair="{input}")
async def send_signals(ctx: Context, id: str, name: str, values: list[int]) -> None:
    for value in values:
        ctx.send_signal(id, name, value)


@friends.handler
async def live(ctx: Context, n: int, incarnations: int, total: int = 0) -> int:
    """In each incarnation, receive a signal and emit items, directly and from a step that retries."""
    await ctx.emit([incarnations, "begins"])
    total += await ctx.run(emits, str(ctx.uuid()), n, incarnations) + await ctx.signal("more", int)
    await ctx.emit([incarnations, total])
    if incarnations > 1:
        await ctx.checkpoint(n, incarnations - 1, total)
    return total


async def emits(name: str, n: int, incarnations: int) -> int:
    tries[name] += 1
    for number in range(n % 4):
        await emit([incarnations, number])
        if tries[name] <= n % 3:
            raise ConnectionError(f"try {tries[name]}")
    return n


async def live_thrice(ctx: ObjectContext, layer: int, n: int) -> list[Any]:
    """Run `live`, and return its result and all its items."""
    id = await ctx.send(live, n, INCARNATIONS).invocation_id
    for value in range(INCARNATIONS):
        ctx.send_signal(id, "more", value)
    return [await attempt(ctx.attach(id, int)), await ctx.run(read, id)]


async def read(id: str, operator: Operator = needs(operator)) -> list[Any]:
    return await operator.read(id)


async def awakeable(ctx: ObjectContext, layer: int, n: int) -> Any:
    waiting = ctx.awakeable(int)
    ctx.send(answer, waiting.id, n)
    return await attempt(waiting)


async def signals(ctx: ObjectContext, layer: int, name: str, values: list[int]) -> list[int]:
    ctx.send(send_signals, ctx.id, name, values)
    return [await ctx.signal(name, int) for _ in values]


async def events(ctx: ObjectContext, layer: int, name: str, values: list[int]) -> list[Any]:
    """Publish events and receive them, each once, although a wait for them was cancelled."""
    event = holdfast.Event(name, int)[ctx.id]  # Earlier releases, which also run this module, have no events.
    abandoned = ctx.wait_for(event)
    for value in values:
        ctx.publish(event, value)
    abandoned.cancel()
    received = await asyncio.gather(*(ctx.wait_for(event) for _ in values))
    try:
        return [*received, await ctx.wait_for(event, timeout=SECOND)]
    except TimeoutError:
        return [*received]


async def client_signals(ctx: ObjectContext, layer: int, name: str, values: list[int]) -> list[int]:
    """Receive signals from a client."""
    await ctx.run(order_signals, ctx.id, name, values)
    return [await ctx.signal(name, int) for _ in values]


async def order_signals(id: str, name: str, values: list[int], operator: Operator = needs(operator)) -> None:
    for number, value in enumerate(values):
        await operator.signal(id, name, value, f"{name} {number}")


@decision.main
async def decide(ctx: WorkflowContext, n: int) -> int:
    ctx.set("n", n)
    return n + await ctx.promise("verdict", int)


@decision.handler
async def peek(ctx: WorkflowSharedContext) -> int | None:
    return await ctx.promise("verdict", int).peek()


@decision.handler
async def settle(ctx: WorkflowSharedContext, n: int) -> None:
    if n % 3:
        await ctx.promise("verdict", int).resolve(n)
    else:
        await ctx.promise("verdict", int).reject(f"no {n}", code=403)


async def workflow(ctx: ObjectContext, layer: int, n: int) -> list[Any]:
    key = str(ctx.uuid())
    await ctx.send(decide[key], n).invocation_id
    seen = [await ctx.call(peek[key]), await ctx.output(decide[key])]
    seen += [await attempt(ctx.call(settle[key], n)), await attempt(ctx.call(settle[key], n))]
    seen += [await attempt(ctx.attach(decide[key])), await attempt(ctx.output(decide[key]))]
    return [*seen, await attempt(ctx.call(peek[key])), await attempt(ctx.call(decide[key], n))]


@loans.handler
async def take(ctx: ObjectContext, n: int) -> None:
    """Set each value twice, with different TTLs."""
    for name, ttls in (("long", (n * SECOND, YEAR)), ("short", (YEAR, n * SECOND))):
        for ttl in ttls:
            ctx.set(name, n, ttl=ttl)


@loans.shared
async def left(ctx: SharedContext) -> dict[str, int | None]:
    return {name: await ctx.get(name, int) for name in await ctx.keys()}


async def state_ttl(ctx: ObjectContext, layer: int, n: int) -> dict[str, int | None]:
    """Return the state that remains after the short TTL has expired."""
    key = str(ctx.uuid())
    await ctx.call(take[key], n)
    for _ in range(20):  # On a busy machine, the app learns the node's time late, and a sleep ends that much early.
        await ctx.sleep((n + 1) * SECOND)
        if "short" not in (remaining := await ctx.call(left[key])):
            break
    return remaining


# -------------------------------------------------------------------- context variables


def tenant_in_thread() -> str:
    return TENANT.get()


async def tenant_in_task() -> str:
    """Return the tenant, and set one that the caller must not see."""
    found = TENANT.get()
    TENANT.set("intruder")
    return found


async def tenants(ctx: ObjectContext, layer: int) -> list[str]:
    """Return the tenant as two steps, a task, a callback and the handler see it, and then what `visit` saw."""
    seen = [await ctx.run(tenant_in_thread), await ctx.run(tenant_in_task), await asyncio.create_task(tenant_in_task())]
    asyncio.get_running_loop().call_soon(lambda: seen.append(TENANT.get()))
    visited = await ctx.call(visit)
    return [*seen, TENANT.get(), *visited]


@friends.handler
def visit(ctx: Context) -> list[str]:
    """Return the tenant with which a ``def`` handler starts, and the one that it sets, as its steps and it see that."""
    first = TENANT.get()
    ctx.send(send_signals, ctx.id, "go", [1])
    ctx.signal("go", int).result()
    TENANT.set("visitor")
    return [first, ctx.run(tenant_in_thread).result(), ctx.run(tenant_in_task).result(), TENANT.get()]


async def as_tenant(ctx: ObjectContext, layer: int, name: str, part: Command) -> list[Any]:
    token = TENANT.set(name)
    try:
        return [await COMMANDS[part[0]](ctx, layer, *part[1:]), await tenants(ctx, layer)]
    finally:
        TENANT.reset(token)


async def in_saga(ctx: ObjectContext, layer: int, part: Command) -> list[Any]:
    """A saga keeps its block in context variables, and can't commit without them."""
    async with saga(ctx) as steps:
        steps.undo(double, 0)
        return [await COMMANDS[part[0]](ctx, layer, *part[1:]), await steps.commit(tenant_in_thread)]


# -------------------------------------------------------------------- concurrency


def parts_of(ctx: ObjectContext, layer: int, parts: list[Command]) -> list[asyncio.Task[Any]]:
    return [asyncio.create_task(attempt(COMMANDS[name](ctx, layer, *rest))) for name, *rest in parts]


async def together(ctx: ObjectContext, layer: int, *parts: Command) -> list[Any]:
    return [*await asyncio.gather(*parts_of(ctx, layer, [*parts]))]


async def in_any_order(ctx: ObjectContext, layer: int, *parts: Command) -> list[str]:
    return sorted([repr(await each) for each in asyncio.as_completed(parts_of(ctx, layer, [*parts]))])


async def first(ctx: ObjectContext, layer: int, part: Command) -> Any:
    """Race a command against an awakeable that is never resolved."""
    never = asyncio.create_task(_never(ctx))
    [this] = parts_of(ctx, layer, [part])
    done, _ = await asyncio.wait([never, this], return_when=asyncio.FIRST_COMPLETED)
    never.cancel()
    await asyncio.wait([never])
    return [await each for each in done]


async def in_time(ctx: ObjectContext, layer: int, part: Command) -> Any:
    async with asyncio.timeout(NEVER_SECONDS):
        return await attempt(COMMANDS[part[0]](ctx, layer, *part[1:]))


async def too_late(ctx: ObjectContext, layer: int, n: int) -> str:
    try:
        return await asyncio.wait_for(_never(ctx), n * SECOND)
    except TimeoutError:
        return "too late"


async def _never(ctx: ObjectContext) -> str:
    return await ctx.awakeable(str)


async def tree(ctx: ObjectContext, layer: int, drawn: trees.Program) -> bool:
    await attempt(ctx.call(trees.interpret[str(ctx.uuid())], drawn))
    return True


OF_STATE = (add, rewrite)
"""Commands that read and write state in several operations, and so never run concurrently with others."""
REPEATABLE = (step, flaky_step, step_in_thread, change, fail_in_step, sleep, too_late)
"""Commands that affect no other invocation, and so can be restarted from any journal position."""
LEAVES = (*REPEATABLE, awakeable, signals, client_signals, live_thrice, state_ttl, workflow, tree)
CALLS = (call, call_unguarded, send, call_twice, attach, restart, cancel, kill)
COMBINATORS = (together, in_any_order, first, in_time)
OF_VARIABLES = (tenants, as_tenant, in_saga)
COMMANDS: dict[str, Callable[..., Awaitable[Any]]] = {
    each.__name__: each for each in (*OF_STATE, *LEAVES, events, fail, *CALLS, *COMBINATORS, *OF_VARIABLES)
}
layers = [Layer(number) for number in range(LAYERS)]
OTHERS = [friends, decision, loans, trees.machine]
SERVICES = [*layers, *OTHERS]


def later_services(version: int) -> list[Service | VirtualObject | Workflow]:
    return [*(Layer(number, version) for number in range(LAYERS)), *OTHERS]


if __name__ == "__main__":
    serve(SERVICES)
