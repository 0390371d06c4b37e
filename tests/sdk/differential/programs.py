"""Random asyncio programs, and one interpreter that runs them on plain asyncio and on Holdfast.

A program is a tree of lists, ``[kind, name, seconds, *parts]``. Only its leaves differ between the two, through a
`World`. Each duration is drawn from a wide range, so two events hardly ever fall on the same second.

A real node's clock can't be moved, so `draw_untimed_case` draws programs whose events don't depend on durations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from holdfast import Cancelled, TerminalError

Program = list[Any]
CANCELLATIONS = (asyncio.CancelledError, Cancelled)
DEPTH_MAX = 3
DURATION_SECONDS_MAX = 100_000
NEVER_SECONDS = 10**9
TENANT: ContextVar[str] = ContextVar("tenant")
"""Each event includes its value. Nothing sets it at first, as in an app whose handlers start without variables."""


@dataclass
class Case:
    program: Program
    cancel_s: list[int]
    signal_s: list[int]


@dataclass
class Trace:
    """What happened, and when. A replay notes the same things again, so only the first time counts."""

    now_s: Callable[[], int]
    events: dict[str, int] = field(default_factory=dict)
    end_s: int | None = None
    starts: int = 0
    """How often the main handler has started."""
    has_tie: bool = False
    """Two timers were due at once, so that either order is right."""
    has_failed_group_after_cancel: bool = False
    """A deliberate difference, see docs/handlers/basics.md."""
    has_call_past_cancel: bool = False
    """Another one: the first cancellation stops a call also if asyncio would not pass it on to that."""
    has_cancel_taken_for_timeout: bool = False
    """asyncio lost the cancellation in a timeout that had expired and been survived. Holdfast passes it on."""

    @property
    def is_comparable(self) -> bool:
        is_deliberate = self.has_failed_group_after_cancel or self.has_call_past_cancel
        return not (self.has_tie or is_deliberate or self.has_cancel_taken_for_timeout)

    def note(self, event: str) -> None:
        tenant = TENANT.get(None)
        self.events.setdefault(event if tenant is None else f"{event} for {tenant}", self.now_s())

    def until_end(self) -> list[tuple[int, str]]:
        assert self.end_s is not None, "the program has ended"
        return sorted((at_s, event) for event, at_s in self.events.items() if at_s <= self.end_s)


class World(Protocol):
    """The operations that are durable on Holdfast."""

    second: float
    """The duration of a program's second."""

    def sleep(self, seconds: int) -> asyncio.Future[Any]: ...

    def signal(self, name: str, seconds: int) -> asyncio.Future[Any]:
        """Have a signal sent after that time, and return its future."""

    def cancel(self) -> None:
        """Have the program cancelled from outside, once it waits. Only its main task calls this."""

    def step(self, name: str, fails: bool) -> Awaitable[Any]: ...

    def call(self, program: Program) -> asyncio.Future[Any]:
        """Run a program elsewhere. Cancelling the future cancels it, without waiting for it."""

    async def receive(self, timeout_s: int) -> str | None:
        """Return the next signal, or None after the timeout."""


def begin_step(trace: Trace, name: str, fails: bool) -> str:
    trace.note(f"step {name} began")
    if fails:
        raise TerminalError(f"{name} failed")
    return name


def describe(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return f"group({', '.join(sorted(map(describe, error.exceptions)))})"
    return "cancelled" if isinstance(error, CANCELLATIONS) else f"{type(error).__name__} {error}"


def plain(results: Sequence[Any]) -> list[Any]:
    return [describe(each) if isinstance(each, BaseException) else each for each in results]


class Interpreter:
    """Runs one program once. Each kind of node is a method."""

    def __init__(self, world: World, trace: Trace, cancel_s: Sequence[int] = ()) -> None:
        self._world = world
        self._trace = trace
        self._cancel_s = cancel_s
        self._is_silent = False

    async def main(self, program: Program) -> None:
        try:
            await self.run(program)
        finally:
            self._is_silent = True

    async def callee(self, program: Program) -> None:
        """Run a called program. Only its steps are noted, because it may be cancelled just after its caller's end."""
        self._is_silent = True
        await self.run(program)

    async def run(self, program: Program) -> Any:
        kind, name, seconds, *parts = program
        try:
            result = await getattr(self, kind)(name, seconds, *parts)
        except (Exception, asyncio.CancelledError) as error:
            self._note(f"{kind} {name} raised {describe(error)}")
            raise
        self._note(f"{kind} {name} returned {result}")
        return result

    def _note(self, event: str) -> None:
        if not self._is_silent:
            self._trace.note(event)

    def _start(self, program: Program) -> asyncio.Future[Any]:
        """Start a part. A pause is a bare future rather than a task, as in ``gather(ctx.sleep(1), ...)``."""
        return self._world.sleep(program[2]) if program[0] == "pause" else asyncio.create_task(self.run(program))

    # ---------------------------------------------------------------- leaves

    async def pause(self, name: str, seconds: int) -> None:
        await self._world.sleep(seconds)

    async def step(self, name: str, seconds: int) -> Any:
        await asyncio.sleep(seconds * self._world.second)
        return await self._world.step(name, fails=False)

    async def failure(self, name: str, seconds: int) -> None:
        await self._world.sleep(seconds)
        await self._world.step(name, fails=True)

    async def call(self, name: str, seconds: int) -> None:
        await self._world.call(["clean_up", f"{name}c", seconds // 3 + 1, ["step", f"{name}s", seconds]])

    async def receive(self, name: str, seconds: int) -> list[str | None]:
        return [await self._world.receive(seconds) for _ in range(2)]

    async def switch(self, name: str, seconds: int) -> None:
        """Change the tenant of this task and its later children, on a signal."""
        await self._world.signal(name, seconds)
        TENANT.set(name)

    # ---------------------------------------------------------------- around one part

    async def tenant(self, name: str, seconds: int, part: Program) -> Any:
        token = TENANT.set(name)
        try:
            return await self.run(part)
        finally:
            TENANT.reset(token)

    async def cancel(self, name: str, seconds: int, part: Program) -> Any:
        self._world.cancel()
        return await self.run(part)

    async def timeout(self, name: str, seconds: int, part: Program) -> Any:
        try:
            async with asyncio.timeout(seconds * self._world.second):
                return await self.run(part)
        except TimeoutError:
            self._trace.has_cancel_taken_for_timeout |= self._trace.now_s() in self._cancel_s
            raise

    async def wait_for(self, name: str, seconds: int, part: Program) -> Any:
        return await asyncio.wait_for(self._start(part), seconds * self._world.second)

    async def shield(self, name: str, seconds: int, part: Program) -> Any:
        return await asyncio.shield(self._start(part))

    async def clean_up(self, name: str, seconds: int, part: Program) -> Any:
        try:
            return await self.run(part)
        except CANCELLATIONS:
            await self.step(f"{name}u", seconds)
            raise

    async def tolerate(self, name: str, seconds: int, part: Program) -> Any:
        try:
            return await self.run(part)
        except CANCELLATIONS:
            raise
        except Exception as error:  # noqa: BLE001 - that is the point
            return describe(error)

    async def survive(self, name: str, seconds: int, part: Program) -> Any:
        try:
            return await self.run(part)
        except CANCELLATIONS:
            task = asyncio.current_task()
            assert task is not None
            while task.uncancel():
                pass
            return await self.step(f"{name}u", seconds)

    # ---------------------------------------------------------------- around several

    async def sequence(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        return [await self.run(part) for part in parts]

    async def gather(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        return await asyncio.gather(*map(self._start, parts))

    async def gather_all(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        return plain(await asyncio.gather(*map(self._start, parts), return_exceptions=True))

    async def wait(self, name: str, seconds: int, *parts: Program) -> list[bool]:
        futures = list(map(self._start, parts))
        when = (asyncio.FIRST_COMPLETED, asyncio.FIRST_EXCEPTION, asyncio.ALL_COMPLETED)[seconds % 3]
        timeout = seconds * self._world.second if seconds % 2 else None
        done, _ = await asyncio.wait(futures, timeout=timeout, return_when=when)
        return [future in done for future in futures]

    async def race(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        futures = list(map(self._start, parts))
        try:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for future in futures:
                future.cancel()
        return plain(await asyncio.gather(*futures, return_exceptions=True))

    async def as_completed(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        return [await each for each in asyncio.as_completed(list(map(self._start, parts)))]

    async def group(self, name: str, seconds: int, *parts: Program) -> None:
        """For odd durations, the first part runs in the group's body."""
        try:
            async with asyncio.TaskGroup() as group:
                for part in parts[seconds % 2 :]:
                    group.create_task(self.run(part))
                if seconds % 2:
                    await self.run(parts[0])
        except BaseExceptionGroup:
            is_cancelled = any(at_s <= self._trace.now_s() for at_s in self._cancel_s)
            self._trace.has_failed_group_after_cancel |= is_cancelled and not self._is_silent
            raise

    async def queue(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        queue: asyncio.Queue[Any] = asyncio.Queue(1)

        async def produce() -> None:
            for part in parts:
                await queue.put(await self.run(part))

        async def consume() -> list[Any]:
            return [(await queue.get(), await self.step(f"{name}q{n}", seconds + n)) for n in range(len(parts))]

        producer, consumer = asyncio.create_task(produce()), asyncio.create_task(consume())
        try:
            return (await asyncio.gather(producer, consumer))[1]
        finally:
            consumer.cancel()

    async def lock(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        lock = asyncio.Lock() if seconds % 2 else asyncio.Semaphore(2)

        async def locked(part: Program) -> Any:
            async with lock:
                return await self.run(part)

        return plain(await asyncio.gather(*map(locked, parts), return_exceptions=True))


LEAVES = ("pause", "step", "step", "step", "failure", "call", "receive")
AROUND_ONE = ("timeout", "wait_for", "shield", "clean_up", "clean_up", "tolerate", "survive")
AROUND_SEVERAL = ("sequence", "gather", "gather_all", "wait", "race", "as_completed", "group", "group", "queue", "lock")
KINDS = (*LEAVES, *AROUND_ONE, *AROUND_SEVERAL)
"""The kinds that also run on earlier releases, which lost context variables."""
KINDS_WITH_VARIABLES = (*KINDS, "switch", "switch", "tenant", "tenant")
UNTIMED = (
    "sequence", "sequence", "gather", "gather_all", "race", "group", "queue", "lock", "timeout", "wait_for", "shield",
    "tolerate", "tenant",
)  # fmt: skip


def draw_case(seed: int, kinds: Sequence[str] = KINDS) -> Case:
    random = Random(seed)

    def draw(name: str, depth: int) -> Program:
        is_leaf = depth == DEPTH_MAX or (depth > 0 and random.random() < 0.2)
        kind = random.choice([each for each in kinds if (each in (*LEAVES, "switch")) == is_leaf])
        count = 0 if is_leaf else 1 if kind in (*AROUND_ONE, "tenant") else random.randint(2, 3)
        seconds = random.randint(10, DURATION_SECONDS_MAX)
        return [kind, name, seconds, *(draw(f"{name}.{n}", depth + 1) for n in range(count))]

    def times(count: int, seconds_max: int) -> list[int]:
        return sorted(random.randint(1, seconds_max) for _ in range(count))

    program = ["sequence", "main", 0, ["tolerate", "t", 0, draw("a", 0)], draw("b", 2)]
    return Case(program, times(random.choice((0, 1, 1, 1)), DURATION_SECONDS_MAX), times(4, 2 * DURATION_SECONDS_MAX))


def draw_untimed_case(seed: int) -> Case:
    """Draw a program that has the same events, in some order, however long its operations take.

    Each race is against a part that never ends, so a part is interrupted only at the wait with which it begins.
    """
    random = Random(seed)

    def node(kind: str, name: str, *parts: Program) -> Program:
        return [kind, name, random.randint(1, 9), *parts]

    def endless(name: str, depth: int) -> Program:
        if depth >= DEPTH_MAX:
            return ["pause", name, NEVER_SECONDS]
        kind = random.choice(("clean_up", "clean_up", "survive", "tenant", "gather_all"))
        return node(kind, name, *(endless(f"{name}.{n}", depth + 1) for n in range(1 + (kind == "gather_all"))))

    def ending(name: str, depth: int) -> Program:
        if depth >= DEPTH_MAX:
            return node(random.choice(("pause", "step", "step", "failure", "call", "switch", "switch")), name)
        first, second = ending(f"{name}.0", depth + 1), ending(f"{name}.1", depth + 1)
        match kind := random.choice(UNTIMED):
            case "sequence" | "gather_all" | "lock":
                return node(kind, name, first, second)
            case "gather" | "queue":
                return node(kind, name, node("tolerate", f"{name}t0", first), node("tolerate", f"{name}t1", second))
            case "race":
                return node(kind, name, first, endless(f"{name}.1", depth + 1))
            case "group":  # It has a task of its own, because of timeouts before Python 3.13.
                failing = node("sequence", f"{name}f", first, node("failure", f"{name}.2"))
                return node("shield", f"{name}g", node(kind, name, failing, endless(f"{name}.1", depth + 1)))
            case "timeout" | "wait_for" if random.random() < 0.5:
                return [kind, name, NEVER_SECONDS, first]
            case "timeout" | "wait_for":
                return node(kind, name, endless(f"{name}.0", depth + 1))
            case _:
                return node(kind, name, first)

    parts = [node("tolerate", f"t{depth}", ending(f"a{depth}", depth)) for depth in (DEPTH_MAX, 0, 1)]
    return Case(["sequence", "main", 0, *parts, node("cancel", "c", endless("b", 1))], [], [])
