"""The deterministic event loop on which one invocation's handler runs.

The parts of asyncio that only schedule work as usual: tasks, gather, TaskGroup, timeout, sleep, Event and Queue.
Callbacks run in the order in which they were scheduled, timers are durable sleeps, and there is no IO, so execution is
the same on replay. Methods that would do IO raise NotDurable, with advice.

The loop is passive: `run` executes the ready callbacks inside a callback of the process's loop, and returns when the
handler blocks.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from itertools import takewhile
from math import ceil
from threading import get_ident
from types import CoroutineType, FrameType
from typing import TYPE_CHECKING, Any, TypeGuard, TypeVar, TypeVarTuple, cast
from weakref import WeakKeyDictionary, ref

import msgspec

from holdfast._handler.diagnostics.location import await_location, caller, innermost_frame, is_user_code
from holdfast._handler.journal.completions import Completions
from holdfast._handler.journal.rules import GIVING_UP_RULES, MISTAKE_RULES, TASK_RULES
from holdfast._handler.runners.anyio_scopes import AnyioScopes
from holdfast._handler.runners.cleanup_code import running_cleanup
from holdfast._handler.runners.cleanups import Cleanups
from holdfast._handler.runners.clock import NEVER_MS, SLEEP_MS_MAX, HandlerClock
from holdfast._handler.runners.handling import TASK_GROUPS, TASK_HANDLING, handling_of
from holdfast._handler.runners.runner import Checks, SignalFuture
from holdfast._handler.runners.tasks import NAMED_TASK, DurableTask, NamedTask, TaskCoroutine
from holdfast._handler.runners.timers import Timer
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import NotDurable, Suspended
from holdfast_proto.system.asyncio_internals import (
    CustomLoop,
    abandon_task,
    as_current_task,
    creating_group,
    gathered_futures,
    guard_anyio_threads,
    interrupt_task,
    leave_loop,
    run_timer,
    running_loop,
    set_running_loop,
    shielded_future,
    sleeping_future,
)

if TYPE_CHECKING:
    from holdfast._handler.attempt.invocation import Invocation

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

BUSY_LOOP_SECONDS_MAX = 5.0
"""A handler that keeps scheduling callbacks for this long without blocking is failed, because it stalls its whole
process. One long computation is a single callback, and is not detected here.
"""
CALLBACKS_PER_CLOCK_CHECK = 16_384
"""The clock is read only this rarely, because nearly every handler blocks after a few callbacks."""
UNWIND_AWAITS_MAX = 1_000
"""Most awaits that are interrupted in one coroutine while it unwinds. Only one that catches BaseException in a loop has
more."""
_UNWINDING = "this attempt has ended: the handler is unwinding, and nothing more is recorded"
INLINE_EXECUTOR: ContextVar[bool] = ContextVar("holdfast_inline_executor", default=False)
"""Whether ``run_in_executor`` calls its function at once; see `holdfast.adapters.inline_executor`."""


class BusyLoop(Exception):
    """A handler keeps running without ever blocking; see `BUSY_LOOP_SECONDS_MAX`."""


logger = SdkLogger()


def current_durable_task() -> DurableTask[Any] | NamedTask | None:
    """Return the handler's task that is running; `NAMED_TASK` in a callback, a step or a ``def`` handler."""
    loop = running_loop()
    task = asyncio.current_task(loop) if type(loop) is InvocationLoop else None
    return task if isinstance(task, DurableTask) else NAMED_TASK.get()


def current_task_path() -> int:
    """Return the `DurableTask.path` of the running task, or that of the main task if there is none."""
    loop = running_loop()
    task = current_durable_task() if type(loop) is InvocationLoop and loop.has_created_tasks else NAMED_TASK.get()
    return 0 if task is None else task.path


class _Handle(msgspec.Struct, eq=False):
    """A cheaper asyncio.Handle, without the parts that only asyncio's own loops use."""

    call: tuple[Any, ...]  # the callback and its arguments
    context: Context
    is_cancelled: bool = False

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled


class InvocationLoop(CustomLoop):
    """An asyncio event loop without IO, whose timers are durable sleeps."""

    def __init__(self, invocation: Invocation, clock: HandlerClock, checks: Checks, completions: Completions) -> None:
        self.checks = checks
        self.completions = completions
        self.invocation = invocation
        """The invocation that owns this loop, for log records."""
        self.paused = False
        """While this is set, no callbacks run. They run later in the same order."""
        self.is_held = False
        """Likewise, but notifications are still delivered, and the handler counts as blocked; see `late_results`."""
        self.ready: deque[_Handle] = deque()
        self.last_number = 0
        """The number of the latest task or future. They are numbered in program order."""
        self.waited_at = 0
        """The `last_number` when the handler last waited."""
        self.blocked_at = 0
        """The `last_number` when it last had nothing to deliver in this attempt, which is when steps begin."""
        self.delayed_at = 0
        """The `last_number` when cleanup last began to wait for the steps of a failed ``gather``."""
        self.has_created_tasks = False
        self._clock = clock
        self._main: asyncio.Task[Any] | None = None
        self._tasks: dict[Any, Context] = {}  # The main task, and all others that are not done.
        self.shields: dict[asyncio.Future[Any], asyncio.Future[Any]] = {}
        """What each pending future of ``asyncio.shield`` protects."""
        self.anyio_scopes: AnyioScopes | None = None
        """None until anyio cancels a task."""
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], Context] | None = None
        self.cleanups: Cleanups | None = None
        """None until an adapter adds one, or the handler starts a generator."""
        self.on_task: Callable[[DurableTask[Any], DurableTask[Any]], None] | None = None
        """Called with each new task and its creator, once `Cancellation.guard` is set."""
        self._thread = get_ident()
        self._closed = False
        self._reports_errors = True
        if "anyio" in sys.modules:
            guard_anyio_threads(_refuse_anyio_thread)

    # ---------------------------------------------------------------- for the runner

    def start(self, coroutine: Coroutine[Any, Any, T], context: Context) -> DurableTask[T]:
        """Create the handler's main task."""
        steps: Any = TaskCoroutine(coroutine, coroutine.send, coroutine.throw)
        task: DurableTask[T] = DurableTask(steps, loop=self, name="handler", context=context)
        # The hash is the same on replay, differs between invocations, and is never 0, which means unassigned.
        task.number = self.invocation.random_seed | 1
        self._main, self._tasks[task] = task, context
        return task

    def start_named(self, coroutine: Coroutine[Any, Any, T], named: NamedTask) -> asyncio.Task[T]:
        """Create a task with the references of ``named``. It leaves the paths of the main task's children alone."""
        main = cast("DurableTask[Any]", self._main)
        children = main.children
        task = cast("DurableTask[T]", self.create_task(coroutine))
        task.path, task.seed, main.children = named.path, named.seed, children
        return task

    def live_tasks(self) -> dict[int, DurableTask[Any]]:
        """Return the tasks that are not done, by their serial, oldest first."""
        return {task.serial: task for task in self._tasks if not task.done()}

    def tasks_after(self, serial: int) -> dict[int, DurableTask[Any]]:
        return {task.serial: task for task in takewhile(lambda task: task.serial > serial, reversed(self._tasks))}

    @property
    def newest_serial(self) -> int:
        """The serial of the newest task that is not done; 0 if there is none but the main task."""
        return next((task.serial for task in reversed(self._tasks) if not task.done()), 0)

    def context_of(self, task: DurableTask[Any]) -> Context:
        return self._tasks[task]

    @property
    def anyio(self) -> AnyioScopes:
        if self.anyio_scopes is None:
            self.anyio_scopes = AnyioScopes(self, self.ready, is_ordered=self.invocation.rules >= TASK_RULES)
        return self.anyio_scopes

    def run(self) -> None:
        """Run callbacks until none is ready or the loop is `paused`. This must be the running loop. Raises BusyLoop.

        In Python 3.12 the frame of a finished coroutine references the frames that ran it (``f_back``), with their
        final variables. A task's error therefore references this frame and its callers, so none of them may return with
        a task in a variable. That cycle would delay freeing the handler's memory, and reporting an unretrieved error,
        until the next garbage collection.
        """
        if self.is_held:
            return
        ready, left, deadline = self.ready, CALLBACKS_PER_CLOCK_CHECK, 0.0
        while ready and not self.paused:
            handle = ready.popleft()
            try:
                if not handle.is_cancelled:
                    handle.context.run(*handle.call)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001 - as asyncio's own loop does
                words = f"Exception in callback {handle.call[0]!r}"
                self.call_exception_handler({"message": words, "exception": error})
            finally:
                del handle  # it holds a task
            left -= 1
            if not left:
                left, now = CALLBACKS_PER_CLOCK_CHECK, time.monotonic()
                deadline = deadline or now + BUSY_LOOP_SECONDS_MAX
                if now > deadline:
                    raise BusyLoop

    def close(self, reports_errors: bool = False) -> None:
        """Unwind all tasks and asynchronous generators of the handler.

        Pass ``reports_errors`` if the handler has ended: a task's error that was not retrieved by then never will be.
        """
        self._closed = True
        self._reports_errors = reports_errors
        main, self._main = self._main, None
        if main is not None and (len(self._tasks) > 1 or not main.done() or self._generators):
            outer, entered = running_loop(), enter_handlers(self.checks)
            try:
                set_running_loop(self)
                self._unwind(main)
            finally:
                exit_handlers(outer, entered)
        self._tasks.clear()
        self.ready.clear()
        self.shields.clear()
        self.cleanups = self.on_task = None
        if self.anyio_scopes is not None:
            self.anyio_scopes.close()
            self.anyio_scopes = None

    def _unwind(self, main: asyncio.Task[Any]) -> None:
        """Raise Suspended in each task, in the main task last. No callback runs, so no task sees another one end."""
        tasks = self._tasks
        tasks[main] = tasks.pop(main)
        generators = list((self._generators or {}).items())  # Strong references keep them alive until they are closed.
        while tasks:  # Code that unwinds may create further tasks.
            for task, context in list(tasks.items()):
                if not task.done():
                    _close_unbegun_arguments(task.get_coro())
                    with as_current_task(task):
                        context.run(_interrupt, task.get_coro())
                        for generator, owner in generators:
                            if owner is context:
                                context.run(_close_generator, generator)
                    abandon_task(task)
                del tasks[task]
            while generators:  # Those of tasks that are done remain.
                generator, context = generators.pop()
                context.run(_close_generator, generator)

    def track_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Remember in which context an asynchronous generator has to be closed."""
        task = asyncio.current_task(self)
        if task is not None and task in self._tasks:
            if self._generators is None:
                self._generators = WeakKeyDictionary()
            self._generators[generator] = self._tasks[task]
            # A library's generator may be bound to its task, as by a cancel scope.
            if self.invocation.rules >= MISTAKE_RULES and is_user_code(cast("Any", generator).ag_code.co_filename):
                self.cleanups = self.cleanups or Cleanups()
                self.cleanups.keep_generator(generator, task, self._tasks[task])

    # ---------------------------------------------------------------- scheduling

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = _Handle((callback, *args), copy_context() if context is None else context)
        self.ready.append(handle)
        return handle  # type: ignore[return-value]

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        if get_ident() != self._thread:
            raise _not_durable("a callback from another thread", caller())
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if self.on_task is not None and sleeping_future(handle) is not None:
            self._clock.check_work()
        delay_ms = round(when * 1000 - self._clock.time_ms(), 3)
        if delay_ms <= 0 or self._closed:  # A closed loop runs nothing, and must not record a sleep.
            self.call_soon(run_timer, handle)
        elif delay_ms > SLEEP_MS_MAX:
            if sleeping_future(handle) is not None:  # Unlike a timeout, it may be all that the handler waits for.
                self._clock.sleep_until(NEVER_MS, Timer(handle, self, self._clock))
        else:
            timer = Timer(handle, self, self._clock)
            timer.due_ms = self._clock.sleep(ceil(delay_ms), timer)
        return handle

    def time(self) -> float:
        return self._clock.time_ms() / 1000

    def create_future(self) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.Future(loop=self)
        inner = shielded_future(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]
        if inner is not None:
            if isinstance(inner, DurableTask) and inner.is_too_late:  # The shield would hide the class of its refusal.
                self._clock.check_work()
            self.shields[future] = inner
            future.add_done_callback(self.shields.pop)
        else:
            self.note_wait()  # asyncio creates one for each of its waits, as for a race or an event.
        return future

    def note_left(self, futures: Iterable[asyncio.Future[Any]]) -> None:
        """Note a step that the handler has given up, or the rest of a failed ``gather``; see `left_steps`."""
        if self.invocation.rules >= GIVING_UP_RULES:
            for future in futures:
                if step := getattr(future, "step_id", 0):
                    self.completions.leave(step)
                elif isinstance(future, DurableTask):
                    future.is_of_failed_gather = True
                self.note_left(each for each in gathered_futures(future) if not each.done())

    def note_wait(self) -> None:
        if self._main is not None and not self._main.done():
            self.waited_at = self.last_number

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        creator = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
        if is_ensured := creator.f_code.co_name in ("_ensure_future", "ensure_future"):
            _check_order(creator)
        if isinstance(coro, asyncio.Future):  # create_task(ctx.run(f))
            if isinstance(coro, SignalFuture) and coro.source is not None:
                return cast("asyncio.Task[T]", coro)  # A task would take a signal even if nothing read its result.
            coro = _awaited(cast("asyncio.Future[T]", coro))
        elif not asyncio.iscoroutine(coro):
            raise TypeError(f"a coroutine was expected, got {coro!r}")
        self.last_number = number = self.last_number + 1
        steps: Any = TaskCoroutine(coro, coro.send, coro.throw)
        is_own_context, group = context is None, creating_group(creator)
        if context is None:
            context = copy_context()
            if group is not None and self.invocation.rules >= GIVING_UP_RULES:
                context.run(TASK_GROUPS.set, (*TASK_GROUPS.get(), ref(group)))
        if self._closed:
            options = {}  # An eager task would run. This one is unwound before its first line.
        task: DurableTask[T] = DurableTask(
            steps, loop=self, name=str(name) if name else f"task-{number}", context=context, **options
        )
        task.number = task.serial = number
        if group is not None:
            task.is_of_group = True
        if is_ensured and creator.f_back is not None and creator.f_back.f_code is asyncio.gather.__code__:
            task.is_of_gather = True
        parent = asyncio.current_task(self) or self._main
        if isinstance(parent, DurableTask):
            task.path, self.has_created_tasks = parent.next_child_path(), True
            task.creator, task.was_shielded = parent.serial, parent.was_shielded
            if running_cleanup(InvocationLoop.run.__code__):
                task.is_cleanup = True
                if is_own_context and (handled := sys.exception()) is not None:
                    context.run(TASK_HANDLING.set, handling_of(handled, is_cleanup=True))
        self._tasks[task] = context
        task.add_done_callback(self._tasks.pop)  # Dropping the task lets asyncio report an unretrieved error.
        if self.on_task is not None and isinstance(parent, DurableTask):
            self.on_task(task, parent)
        return task

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Call the function at once if `INLINE_EXECUTOR` is set. Otherwise raise NotDurable."""
        if not INLINE_EXECUTOR.get():
            raise _not_durable("work in another thread (run_in_executor, asyncio.to_thread)", self.io_caller_location())
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(copy_context().run(func, *args))  # As in a thread, it can't set the caller's variables.
        except StopIteration as error:  # A future can't hold it.
            raise RuntimeError("the function passed to run_in_executor raised StopIteration") from error
        except Exception as error:  # noqa: BLE001 - the awaiter gets it
            future.set_exception(error)
        return future

    # ---------------------------------------------------------------- about the loop

    @property
    def handler_coroutine(self) -> Any:
        """The coroutine of the handler's main task, for source locations; None once the loop is closed."""
        return None if self._main is None else self._main.get_coro()

    if not TYPE_CHECKING:
        get_debug = staticmethod(bool)  # Always False. Each new future calls it, and `bool` runs in C.

    def is_running(self) -> bool:
        return running_loop() is self

    def is_closed(self) -> bool:
        return self._closed

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> None:
        return None

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an error that asyncio reports, such as that of a task that was never awaited."""
        if self._reports_errors and not self.invocation.replaying:
            where = f"{self.invocation.path} ({self.invocation.id})"
            logger.error("%s: %s", where, context.get("message"), exc_info=context.get("exception"))

    async def shutdown_asyncgens(self) -> None:
        """Do nothing, because `close` finalizes the generators."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing, because this loop has no executor."""

    def io_caller_location(self) -> str:
        """Return the location of the user's code that requested IO.

        A library such as httpx does its IO in its own task. The user's code is then not on the stack, and the main
        task's await is used instead.
        """
        frame = innermost_frame(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]
        if self._main is not None and (frame is None or not is_user_code(frame.f_code.co_filename)):
            coroutine: Any = self._main.get_coro()
            return await_location(coroutine)
        return caller()


def enter_handlers(checks: Checks) -> Any:
    """Prepare this thread for running the loops of handlers, each after `set_running_loop`. Pass the result to
    `exit_handlers`."""
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(_track_generator, checks.generator_dropped)
    return hooks, interrupt_task()


def exit_handlers(outer: asyncio.AbstractEventLoop | None, entered: Any) -> None:
    """Make ``outer`` the running loop again. It is a parameter because a lookup costs a system call in Python 3.11."""
    hooks, interrupted = entered
    sys.set_asyncgen_hooks(*hooks)
    leave_loop(outer, interrupted)


async def _awaited(future: asyncio.Future[T]) -> T:
    return await future


def _interrupt(coroutine: Any) -> None:
    """Raise Suspended where the coroutine waits, and at each await of its cleanup code.

    ``close()`` would not do: it leaves an inner coroutine that awaits in a ``finally`` to the garbage collector, which
    finishes it in another context and prints a traceback."""
    with suppress(BaseException):  # The attempt has ended, so its result and errors are irrelevant.
        for _ in range(UNWIND_AWAITS_MAX):
            coroutine.throw(Suspended(_UNWINDING))


def _close_unbegun_arguments(coroutine: object) -> None:
    """If a coroutine will never begin, close those that it was to await, as in ``wait_for(release())``.

    Python would warn that they were never awaited, although the handler is correct."""
    if _is_unbegun(coroutine):
        arguments = [*inspect.getcoroutinelocals(coroutine).values()]
        while arguments:
            if _is_unbegun(argument := arguments.pop()) and argument is not coroutine:
                arguments += inspect.getcoroutinelocals(argument).values()
                argument.close()


def _is_unbegun(value: object) -> TypeGuard[CoroutineType[Any, Any, Any]]:
    return type(value) is CoroutineType and inspect.getcoroutinestate(cast("Any", value)) == inspect.CORO_CREATED


def _close_generator(generator: AsyncGenerator[Any, Any]) -> None:
    closing: Any = generator.aclose()
    with suppress(BaseException):  # As in `_interrupt`.
        closing.send(None)
        _interrupt(closing)


def _track_generator(generator: AsyncGenerator[Any, Any]) -> None:
    loop = running_loop()
    if isinstance(loop, InvocationLoop):
        loop.track_generator(generator)


def _refuse_anyio_thread() -> None:
    """anyio starts its threads without ``run_in_executor``."""
    if type(loop := running_loop()) is InvocationLoop:
        raise _not_durable("work in another thread (anyio.to_thread)", loop.io_caller_location())


def _check_order(creator: FrameType) -> None:
    """Raise NotDurable if ``asyncio.as_completed`` is creating this task.

    It starts coroutines in set order, which differs between processes. The rest of asyncio preserves the given order,
    and our tasks and futures have deterministic hashes.
    """
    frame = creator.f_back
    while frame is not None and frame.f_code.co_filename == creator.f_code.co_filename:
        if frame.f_code.co_qualname in _AS_COMPLETED:
            raise NotDurable(
                f"asyncio.as_completed takes coroutines in any order, in {caller()}: pass it futures of the context or "
                "tasks, as in `as_completed([asyncio.create_task(c) for c in coroutines])`"
            )
        frame = frame.f_back


_AS_COMPLETED = ("as_completed", "_AsCompletedIterator.__init__")


def _not_durable(what: str, where: str) -> NotDurable:
    return NotDurable(
        f"{what} does not survive a restart, in {where}: do it in a function and wrap this in ctx.run, "
        "as in `await ctx.run(function, argument)`"
    )


def _refuse(name: str) -> Callable[..., Any]:
    def refuse(self: InvocationLoop, *args: Any, **kwargs: Any) -> Any:
        raise _not_durable(_IO[name], self.io_caller_location())

    refuse.__name__ = name
    return refuse


_NETWORK, _SUBPROCESS, _FILES = "a network connection", "a subprocess", "watching a file descriptor"
_IO = {
    "set_default_executor": "an executor",
    "run_forever": "running this event loop",
    "run_until_complete": "running this event loop",
    "stop": "stopping this event loop",
    "set_debug": "debug mode of this event loop",
    "set_task_factory": "a task factory",
    "set_exception_handler": "an exception handler",
    "add_signal_handler": "a signal handler",
    "remove_signal_handler": "a signal handler",
    **dict.fromkeys(("add_reader", "remove_reader", "add_writer", "remove_writer"), _FILES),
    **dict.fromkeys(("connect_read_pipe", "connect_write_pipe"), "a pipe"),
    **dict.fromkeys(("subprocess_shell", "subprocess_exec"), _SUBPROCESS),
    **dict.fromkeys(
        (
            *("getaddrinfo", "getnameinfo", "create_connection", "create_server", "create_unix_connection"),
            *("create_unix_server", "connect_accepted_socket", "create_datagram_endpoint", "start_tls", "sendfile"),
            *("sock_recv", "sock_recv_into", "sock_recvfrom", "sock_recvfrom_into", "sock_sendall", "sock_sendto"),
            *("sock_connect", "sock_accept", "sock_sendfile"),
        ),
        _NETWORK,
    ),
}
for _name in _IO:
    setattr(InvocationLoop, _name, _refuse(_name))
InvocationLoop.__abstractmethods__ = frozenset()  # type: ignore[attr-defined]
