"""Random asyncio programs, and one interpreter that runs them on plain asyncio and on Holdfast.

A program is a tree of lists, ``[kind, name, seconds, *parts]``. Only its leaves differ between the two, through a
`World`. Each duration is drawn from a wide range, so two events hardly ever fall on the same second.

A real node's clock can't be moved, so `draw_untimed_case` draws programs whose events don't depend on durations.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import Any, Protocol

from holdfast import Cancelled, TerminalError

Program = list[Any]
CANCELLATIONS = (asyncio.CancelledError, Cancelled)
DEPTH_MAX = 3
DURATION_SECONDS_MAX = 100_000
NEVER_SECONDS = 10**9
CLEANUP_ITERATIONS = 30
"""How long the ``finally`` of an interrupted step takes: no time, but enough for a later step to overtake it."""
OF_CALLEE = "e"
"""Ends the name of the `work` of a callee."""
TENANT: ContextVar[str] = ContextVar("tenant")
"""Each event includes its value. Nothing sets it at first, as in an app whose handlers start without variables."""


class Obstacle(Enum):
    """Why a case is not compared. All but the first are deliberate differences; see docs/handlers/basics.md."""

    TIE = "two timers are due at once, so either order is right"
    FAILED_GROUP = "a task group fails after the cancellation: asyncio drops the cancellation, Holdfast adds it"
    TAKEN_FOR_TIMEOUT = "asyncio loses the cancellation in a timeout that has expired and was survived"
    BACKGROUND_WORK = "the cancellation also stops the steps and calls that asyncio would not pass it on to"
    BACKGROUND_TASK = "a task that the cancellation has not reached begins work during the cleanup"
    FAILED_GATHER = "the steps of cleanup wait for those that were passed to a failed gather"
    CLEANUP_UNDER_WAY = "the cancellation spares the steps and calls that cleanup has begun"
    IGNORED = "a task that goes on after a refusal gets an error that `except Cancelled` does not catch"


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
    obstacles: set[Obstacle] = field(default_factory=set)
    """Why the run on asyncio says nothing about Holdfast."""
    leaves_tasks: bool = False
    """Whether tasks outlive the main one on asyncio."""
    _gates: defaultdict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))

    def note(self, event: str) -> None:
        tenant = TENANT.get(None)
        self.events.setdefault(event if tenant is None else f"{event} for {tenant}", self.now_s())
        if event.startswith("work "):
            self._gates[event].set()

    async def wait_for(self, events: Sequence[str]) -> None:
        for event in events:
            await self._gates[event].wait()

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

    def work(self, name: str, seconds: int) -> Awaitable[Any]:
        """Run `work` as a step."""

    def until(self, events: Sequence[str]) -> Awaitable[Any]:
        """Run a step that ends after these events of `work`."""

    def call(self, program: Program) -> asyncio.Future[Any]:
        """Run a program elsewhere. Cancelling the future cancels it, without waiting for it."""

    async def receive(self, timeout_s: int) -> str | None:
        """Return the next signal, or None after the timeout."""


def begin_step(trace: Trace, name: str, fails: bool) -> str:
    trace.note(f"step {name} began")
    if fails:
        raise TerminalError(f"{name} failed")
    return name


async def work(trace: Trace, name: str, sleep: Callable[[], Awaitable[Any]]) -> str:
    """A step that takes time, and has an effect at its beginning, at its end and in its ``finally``."""
    is_repeated = any(event.startswith(f"work {name} began") for event in trace.events)
    trace.note(f"work {name} began again" if is_repeated else f"work {name} began")
    try:
        await sleep()
        trace.note(f"work {name} finished")
        return name
    except asyncio.CancelledError:
        trace.note(f"work {name} interrupted")
        for _ in range(CLEANUP_ITERATIONS):
            await asyncio.sleep(0)
        raise
    finally:
        trace.note(f"work {name} left")


def works_of(program: Program) -> Iterator[str]:
    kind, name, _, *parts = program
    if kind in ("busy", "errand"):
        yield name if kind == "busy" else f"{name}{OF_CALLEE}"
    for part in parts:
        yield from works_of(part)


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
        """Start a part. Some are bare futures rather than tasks, as in ``gather(ctx.sleep(1), ...)``."""
        match program:
            case ["pause", _, seconds]:
                return self._world.sleep(seconds)
            case ["busy", name, seconds] if seconds % 2:
                return asyncio.ensure_future(self._world.work(name, seconds))
            case ["errand", name, seconds] if seconds % 2:
                return self._world.call(["busy", f"{name}{OF_CALLEE}", seconds])
        return asyncio.create_task(self.run(program))

    async def _as_cleanup(self, cleanup: Callable[[], Awaitable[Any]]) -> Any:
        """All work in ``except`` and ``finally`` passes through here, so that asyncio's side can tell it apart."""
        return await cleanup()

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

    async def busy(self, name: str, seconds: int) -> Any:
        return await self._world.work(name, seconds)

    async def errand(self, name: str, seconds: int) -> None:
        await self._world.call(["busy", f"{name}{OF_CALLEE}", seconds])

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
            if self._trace.now_s() in self._cancel_s:
                self._trace.obstacles.add(Obstacle.TAKEN_FOR_TIMEOUT)
            raise

    async def wait_for(self, name: str, seconds: int, part: Program) -> Any:
        return await asyncio.wait_for(self._start(part), seconds * self._world.second)

    async def shield(self, name: str, seconds: int, part: Program) -> Any:
        return await asyncio.shield(self._start(part))

    async def clean_up(self, name: str, seconds: int, part: Program) -> Any:
        try:
            return await self.run(part)
        except CANCELLATIONS:
            await self._as_cleanup(lambda: self.step(f"{name}u", seconds))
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
            return await self._as_cleanup(lambda: self.step(f"{name}u", seconds))

    async def fall_back(self, name: str, seconds: int, part: Program) -> Any:
        """Give up on the part, and begin another step at once."""
        try:
            return await (self.timeout if seconds % 2 else self.wait_for)(name, seconds, part)
        except TimeoutError:
            pass
        return await self._world.work(f"{name}f", seconds // 3 + 1)

    async def linger(self, name: str, seconds: int, part: Program) -> Any:
        """Stay for long enough that the work which the part has left behind shows its effects."""
        try:
            return await self.run(part)
        finally:
            await self._as_cleanup(lambda: self._world.sleep(seconds))

    async def interrupt(self, name: str, seconds: int, part: Program) -> Any:
        """Stop an endless part once its steps run, in one of six ways, and wait until they have ended."""
        future, way = self._start(part), seconds % 6

        async def join() -> Any:
            return await future

        await self._world.until([f"work {each} began" for each in works_of(part)])
        if way == 0:
            future.cancel()
        elif way == 1:
            self._world.cancel()
        elif way == 2:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(future), self._world.second)
            await self._world.step(f"{name}k", fails=False)
            future.cancel()
        try:
            if way == 3:
                await asyncio.wait_for(future, self._world.second)
            elif way == 4:
                async with asyncio.timeout(self._world.second):
                    await future
            elif way == 5:
                async with asyncio.TaskGroup() as group:
                    group.create_task(join())
                    group.create_task(self.failure(f"{name}f", 1))
            else:
                await (future if way == 1 else asyncio.wait([future]))
        finally:
            await self._as_cleanup(lambda: self._world.until([f"work {each} left" for each in works_of(part)]))

    # ---------------------------------------------------------------- around a part and its cleanup

    async def rescue(self, name: str, seconds: int, part: Program, cleanup: Program) -> Any:
        try:
            return await self.run(part)
        except CANCELLATIONS:
            await self._as_cleanup(lambda: self.run(cleanup))
            raise

    async def ensure(self, name: str, seconds: int, part: Program, cleanup: Program) -> Any:
        try:
            return await self.run(part)
        finally:
            await self._as_cleanup(lambda: self.run(cleanup))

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
            if any(at_s <= self._trace.now_s() for at_s in self._cancel_s) and not self._is_silent:
                self._trace.obstacles.add(Obstacle.FAILED_GROUP)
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
RUNNING_KINDS = (
    "busy", "busy", "busy", "busy", "errand", "errand", "failure", "failure", "pause",
    "timeout", "wait_for", "fall_back", "fall_back", "shield", "shield", "tolerate", "survive", "rescue", "rescue",
    "ensure", "sequence", "gather", "gather", "gather_all", "race", "race", "group", "group", "group", "wait", "lock",
)  # fmt: skip
"""Their steps and calls take time, so timeouts and cancellations meet them while they run."""
PART_COUNTS = {
    **dict.fromkeys((*LEAVES, "switch", "busy", "errand"), 0),
    **dict.fromkeys((*AROUND_ONE, "tenant", "fall_back"), 1),
    **dict.fromkeys(("rescue", "ensure"), 2),
}
UNTIMED = (
    "sequence", "sequence", "gather", "gather_all", "race", "group", "queue", "lock", "timeout", "wait_for", "shield",
    "tolerate", "tenant",
)  # fmt: skip


def draw_case(seed: int, kinds: Sequence[str] = KINDS) -> Case:
    random = Random(seed)

    def draw(name: str, depth: int) -> Program:
        is_leaf = depth == DEPTH_MAX or (depth > 0 and random.random() < 0.2)
        kind = random.choice([each for each in kinds if (PART_COUNTS.get(each) == 0) == is_leaf])
        count = PART_COUNTS[kind] if kind in PART_COUNTS else random.randint(2, 3)
        seconds = random.randint(10, DURATION_SECONDS_MAX)
        return [kind, name, seconds, *(draw(f"{name}.{n}", depth + 1) for n in range(count))]

    def times(count: int, seconds_max: int) -> list[int]:
        return sorted(random.randint(1, seconds_max) for _ in range(count))

    program = ["sequence", "main", 0, ["tolerate", "t", 0, draw("a", 0)], draw("b", 2)]
    if "busy" in kinds and seed % 2:
        program = ["linger", "l", 2 * DURATION_SECONDS_MAX, program]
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


def draw_gated_case(seed: int) -> Case:
    """Draw an untimed program that interrupts endless steps and calls, each when it is known to run."""
    random = Random(seed)

    def endless(name: str, depth: int) -> Program:
        if depth == DEPTH_MAX or random.random() < 0.3:
            return [random.choice(("busy", "busy", "errand")), name, NEVER_SECONDS + random.randint(0, 1)]
        kind = random.choice(("clean_up", "tenant", "gather_all", "group"))
        parts = (endless(f"{name}.{n}", depth + 1) for n in range(PART_COUNTS.get(kind, 2)))
        return [kind, name, random.randint(1, 9), *parts]

    def interrupt(name: str, way: int) -> Program:  # It has a task of its own, as a group has in `draw_untimed_case`.
        return ["tolerate", f"{name}t", 0, ["gather", f"{name}g", 0, ["interrupt", f"{name}i", way, endless(name, 1)]]]

    ways = [*random.sample((0, 2, 3, 4, 5), 2), 1]
    return Case(["sequence", "main", 0, *(interrupt(f"a{n}", way) for n, way in enumerate(ways))], [], [])
