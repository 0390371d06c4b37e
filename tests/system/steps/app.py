"""Turns programs into services. It uses only the public interface of the previous release, whose SDK runs it too."""

from __future__ import annotations

import asyncio
import io
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import holdfast
from holdfast import Cancelled, Context, Limit, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, saga
from tests.system.steps.ledger import Ledger
from tests.system.steps.programs import NEXT, PASSED, TIMEOUT_SECONDS, Program, Stage, Step

POLL_SECONDS = 0.1
SLOW_SECONDS = 0.6
STOP_SECONDS = 2.0
GIVE_UP_SECONDS = 0.1
LEFTOVER_SECONDS_MAX = 2.0
"""What a failed execution leaves behind acts during the retry, or after this time if the retry waits for it."""
RETRY = RetryPolicy(initial_interval=0.02)
FAILURE_CODE = 422

Script = Iterator[None]
"""Work that yields whenever it waits, so that either a thread or a task can do it."""


@dataclass
class Sale:
    amount: int
    is_seen: bool = False

    def book(self, key: str) -> None:
        book(key, self)

    async def book_async(self, key: str) -> None:
        await book_async(key, self)


def _read(sale: Any) -> int:
    match sale:
        case int(amount) | {"amount": amount} | Sale(amount):
            return int(amount)
        case io.BytesIO():
            return int(sale.read() or 0)
    return int(next(sale, 0))


def _fields(sale: Any) -> dict[str, Any]:
    return sale if isinstance(sale, dict) else vars(sale)


def _change(sale: Any) -> None:
    _fields(sale)["amount"] //= 100


def _wait(seconds: float, until: Callable[[], object] = bool) -> Script:
    deadline = time.monotonic() + seconds
    while not until() and time.monotonic() < deadline:
        yield


def _in_thread(script: Script) -> None:
    for _ in script:
        time.sleep(POLL_SECONDS)


async def _in_task(script: Script) -> None:
    for _ in script:
        await asyncio.sleep(POLL_SECONDS)


class Work:
    """What the executions of one step do."""

    def __init__(self, step: Step, ledger: Ledger, patience_seconds: float) -> None:
        self._step = step
        self._ledger = ledger
        self._patience_seconds = patience_seconds
        self._leftover_tasks: list[asyncio.Task[None]] = []

    def note(self, event: str, value: int | str | None = None) -> None:
        self._ledger.note(event, self._step.name, value)

    def _count(self, event: str) -> int:
        return len(self._ledger.find(event, self._step.name))

    def execute(self, sale: Any) -> Script:
        step, failures = self._step, self._count("failed")
        leaves_work = step.changed_by in ("task", "thread")
        self.note("began")
        if leaves_work and failures:
            yield from _wait(2 * LEFTOVER_SECONDS_MAX, lambda: self._count("changed"))
        self.note("read", amount := _read(sale))
        if step.changed_by == "step":
            _change(sale)
        elif step.changed_by == "mark":
            _fields(sale)["is_seen"] = True
        if step.awaits:
            yield from _wait(self._patience_seconds, lambda: self._ledger.find("booked", step.awaits))
        if step.pace == "until cancelled":
            yield from _wait(math.inf, holdfast.step_cancelled)
            yield from self.stop()
            return
        yield from self._take_time()
        if failures < len(step.faults):
            if leaves_work:
                self._leave_behind(sale)
            yield from self._fail(step.faults[failures])
        if isinstance(sale, dict) and "collected" in sale:
            sale["collected"].append(step.name)
        self.note("booked", amount)

    def _take_time(self) -> Script:
        if self._step.pace == "past the cancellation":
            yield from _wait(math.inf, lambda: self._ledger.find("accepted"))
        if self._step.pace == "until cleanup":
            yield from _wait(math.inf, lambda: self._ledger.find("cleanup"))
        if self._step.pace == "hangs":  # Its thread would rightly keep a limit's permit from the next run for ever.
            yield from _wait(self._patience_seconds, lambda: self._ledger.find("answered"))
        if self._step.pace in ("slow", "past the cancellation"):
            yield from _wait(SLOW_SECONDS)

    def stop(self) -> Script:
        self.note("cancelled")
        if self._step.pace == "until cancelled":
            yield from _wait(self._patience_seconds if self._step.hangs_when_cancelled else STOP_SECONDS)

    def _fail(self, fault: str) -> Script:
        self.note("failed", fault)
        if fault == "timeout":
            yield from _wait(math.inf, holdfast.step_cancelled)
        raise TerminalError("declined") if fault == "terminal" else ConnectionError("the books are restarting")

    def _leave_behind(self, sale: Any) -> None:
        def change_later() -> Script:
            yield from _wait(LEFTOVER_SECONDS_MAX, lambda: self._count("began") > 1)
            _change(sale)
            self.note("changed")

        if self._step.changed_by == "task":
            self._leftover_tasks.append(asyncio.create_task(_in_task(change_later())))
        else:
            threading.Thread(target=_in_thread, args=(change_later(),), daemon=True).start()


WORK: dict[str, Work] = {}
"""Steps get a key instead of their `Work`, which Holdfast would take for one more mutable argument."""


def book(key: str, sale: Any) -> None:
    try:
        _in_thread(WORK[key].execute(sale))
    finally:
        WORK[key].note("ended")


async def book_async(key: str, sale: Any) -> None:
    try:
        await _in_task(WORK[key].execute(sale))
    except asyncio.CancelledError:
        await _in_task(WORK[key].stop())
        raise
    finally:
        WORK[key].note("ended")


def _bound(step: Step, key: str, sale: dict[str, Any]) -> Callable[[], Any]:
    """Return a function that holds the sale as a default or in its closure."""

    def default(sale: Any = sale) -> None:
        book(key, sale)

    def keyword(*, sale: Any = sale) -> None:
        book(key, sale)

    def closure() -> None:
        book(key, sale)

    async def default_async(sale: Any = sale) -> None:
        await book_async(key, sale)

    async def keyword_async(*, sale: Any = sale) -> None:
        await book_async(key, sale)

    async def closure_async() -> None:
        await book_async(key, sale)

    functions = (default_async, keyword_async, closure_async) if step.is_async else (default, keyword, closure)
    return functions[("default", "keyword default", "closure").index(step.argument)]


def _pass(run: Callable[..., Any], step: Step, key: str, sale: dict[str, Any]) -> Any:
    """Give ``run`` the step's function with its kind of argument."""
    function = book_async if step.is_async else book
    plain = {
        "scalar": PASSED,
        "dict": sale,
        "dataclass": Sale(PASSED),
        "file": io.BytesIO(b"%d" % PASSED),
        "iterator": iter([PASSED]),
    }
    if step.argument in plain:
        return run(function, key, plain[step.argument])
    if step.argument == "keyword":
        return run(function, key, sale=sale)
    if step.argument == "partial":
        return run(partial(function, key, sale))
    if step.argument == "method":
        return run(getattr(Sale(PASSED), function.__name__), key)
    return run(_bound(step, key, sale))


@dataclass
class Interpreter:
    """One attempt of a program's handler."""

    ctx: Context
    program: Program
    ledger: Ledger

    def _options(self, step: Step) -> Any:
        options: dict[str, Any] = {"retry": RETRY}
        if "timeout" in step.faults:
            options["timeout"] = TIMEOUT_SECONDS
        if self.program.guard == "step limit" and step in (NEXT, self.program.cancelled_step):
            options["limit"] = Limit(1, self.program.name)
        return self.ctx.step(**options)

    def issue(self, step: Step, shared: dict[str, Any] | None = None, undo: Callable[..., Any] | None = None) -> Any:
        self.ledger.note("issued", step.name)
        run = partial(undo, self._options(step)) if undo else self._options(step)
        return _pass(run, step, f"{self.program.name}/{step.name}", shared or {"amount": PASSED})

    def _batches(self, stage: Stage) -> Iterator[list[Any]]:
        """Issue a stage's steps, and yield the futures to wait for before going on."""
        if stage.kind == "loop":
            yield from ([self.issue(step)] for step in stage.steps)
        elif stage.kind == "collect":
            shared: dict[str, Any] = {"amount": PASSED, "collected": []}
            yield [self.issue(step, shared) for step in stage.steps]
        else:
            yield [self.issue(step) for step in stage.steps]

    def _stages(self, block: Any) -> Iterator[Stage]:
        for stage in self.program.stages:
            if stage.undo:
                self.issue(stage.undo, undo=block.undo)
            yield stage
        if self.program.fails:
            raise TerminalError("out of stock", code=FAILURE_CODE)

    def run(self) -> None:
        try:
            with saga(self.ctx) if self.program.is_saga else nullcontext() as block:
                for stage in self._stages(block):
                    self._run_stage(stage)
        except Cancelled:
            for stage in self.program.cleanup:
                self._run_stage(stage)
            raise

    def _run_stage(self, stage: Stage) -> None:
        for futures in self._batches(stage):
            for future in futures:
                future.result()

    async def run_async(self) -> None:
        try:
            async with saga(self.ctx) if self.program.is_saga else nullcontext() as block:
                for stage in self._stages(block):
                    await self._run_stage_async(stage)
        except Cancelled:
            for stage in self.program.cleanup:
                await self._run_stage_async(stage)
            raise

    async def _run_stage_async(self, stage: Stage) -> None:
        if stage.kind == "wait_for":
            with suppress(TimeoutError):
                await asyncio.wait_for(self.issue(stage.steps[0]), GIVE_UP_SECONDS)
        elif stage.kind == "shielded":
            task = asyncio.create_task(self._await_step(stage.steps[0]))
            try:
                await asyncio.shield(task)
            except Cancelled:
                self.ledger.note("cleanup")
                await asyncio.gather(task, *map(self.issue, stage.steps[1:]))
                raise
        elif stage.kind == "task group":
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    for step in stage.steps:
                        group.create_task(self._await_step(step))
        else:
            for futures in self._batches(stage):
                await (asyncio.gather(*futures) if len(futures) > 1 else futures[0])

    async def _await_step(self, step: Step) -> None:
        await self.issue(step)


def service_of(program: Program, ledger: Ledger, patience_seconds: float = math.inf) -> Service | VirtualObject:
    """Each program is a service of its own, since a trouble names only one invocation of a handler. A step that hangs
    or waits for another goes on after ``patience_seconds``."""
    for step in (*program.steps, NEXT):
        WORK[f"{program.name}/{step.name}"] = Work(step, ledger, patience_seconds)
    next_run = Program(program.name, (Stage("loop", (NEXT,)),), guard=program.guard)

    def run(ctx: Context, is_next: bool) -> None:
        Interpreter(ctx, next_run if is_next else program, ledger).run()

    async def run_async(ctx: Context, is_next: bool) -> None:
        await Interpreter(ctx, next_run if is_next else program, ledger).run_async()

    handler = run_async if program.is_async else run
    service = VirtualObject(program.name) if program.guard == "key" else Service(program.name)
    if program.guard == "key":
        handler.__annotations__["ctx"] = ObjectContext
    service.handler(name="run", **({"limit": 1} if program.guard == "limit" else {}))(handler)
    return service
