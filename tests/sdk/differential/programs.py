"""Random asyncio programs, and one interpreter that runs them on plain asyncio and on Holdfast.

A program is a tree of lists, ``[kind, name, seconds, *parts]``. Only its leaves differ between the two, through a
`World`. Each duration is drawn from a wide range, so two events hardly ever fall on the same second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from holdfast import Cancelled, TerminalError

Program = list[Any]
CANCELLATIONS = (asyncio.CancelledError, Cancelled)
DEPTH_MAX = 3
DURATION_SECONDS_MAX = 100_000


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
    has_tie: bool = False
    """Two timers were due at once, so that either order is right."""
    has_failed_group_after_cancel: bool = False
    """A deliberate difference, see docs/handler-rules.md."""

    @property
    def is_comparable(self) -> bool:
        return not (self.has_tie or self.has_failed_group_after_cancel)

    def note(self, event: str) -> None:
        self.events.setdefault(event, self.now_s())

    def until_end(self) -> list[tuple[int, str]]:
        assert self.end_s is not None, "the program has ended"
        return sorted((at_s, event) for event, at_s in self.events.items() if at_s <= self.end_s)


class World(Protocol):
    """The operations that are durable on Holdfast."""

    def sleep(self, seconds: int) -> asyncio.Future[Any]: ...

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
        await asyncio.sleep(seconds)
        return await self._world.step(name, fails=False)

    async def failure(self, name: str, seconds: int) -> None:
        await self._world.sleep(seconds)
        await self._world.step(name, fails=True)

    async def call(self, name: str, seconds: int) -> None:
        await self._world.call(["clean_up", f"{name}c", seconds // 3 + 1, ["step", f"{name}s", seconds]])

    async def receive(self, name: str, seconds: int) -> list[str | None]:
        return [await self._world.receive(seconds) for _ in range(2)]

    # ---------------------------------------------------------------- around one part

    async def timeout(self, name: str, seconds: int, part: Program) -> Any:
        async with asyncio.timeout(seconds):
            return await self.run(part)

    async def wait_for(self, name: str, seconds: int, part: Program) -> Any:
        return await asyncio.wait_for(self._start(part), seconds)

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
        done, _ = await asyncio.wait(futures, timeout=seconds if seconds % 2 else None, return_when=when)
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


def draw_case(seed: int, kinds: Sequence[str] = KINDS) -> Case:
    random = Random(seed)

    def draw(name: str, depth: int) -> Program:
        is_leaf = depth == DEPTH_MAX or (depth > 0 and random.random() < 0.2)
        kind = random.choice([each for each in kinds if (each in LEAVES) == is_leaf])
        count = 0 if is_leaf else 1 if kind in AROUND_ONE else random.randint(2, 3)
        seconds = random.randint(10, DURATION_SECONDS_MAX)
        return [kind, name, seconds, *(draw(f"{name}.{n}", depth + 1) for n in range(count))]

    def times(count: int, seconds_max: int) -> list[int]:
        return sorted(random.randint(1, seconds_max) for _ in range(count))

    program = ["sequence", "main", 0, ["tolerate", "t", 0, draw("a", 0)], draw("b", 2)]
    return Case(program, times(random.choice((0, 1, 1, 1)), DURATION_SECONDS_MAX), times(4, 2 * DURATION_SECONDS_MAX))
