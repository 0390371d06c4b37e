"""The event loop of one invocation: asyncio for a handler, made durable.

Everything in asyncio that only schedules works here as everywhere: tasks, gather, TaskGroup, timeout, sleep, Event,
Queue. Callbacks run in the order in which they were scheduled, timers are durable sleeps, and there is no IO, so what
happens is the same on replay. Whatever would do IO raises NotDurable, with advice.

The loop does not run by itself: `run` runs what is ready, inside a callback of the process's loop, and returns when the
handler rests.
"""

from __future__ import annotations

import asyncio
import asyncio.futures
import sys
import time
from asyncio.tasks import _enter_task, _leave_task  # pyright: ignore[reportPrivateUsage]
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from math import ceil
from threading import get_ident
from types import FrameType
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, cast

from holdfast._handler.clock import HandlerClock
from holdfast._handler.location import awaiting, caller, innermost_frame, is_users
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import NotDurable, Suspended
from holdfast_proto import protocol_pb2 as pb

if TYPE_CHECKING:
    from holdfast._handler.invocation import Invocation

    Base = asyncio.BaseEventLoop  # to the type checkers: nothing is abstract, see the end of the module
else:
    Base = asyncio.AbstractEventLoop

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

RESTLESS_SECONDS_MAX = 5.0
"""A handler that goes round so long, over callbacks without end, is taken for one that will never rest: it holds up
everything else in its process. (One long computation is not: that is one callback.)"""
CALLBACKS_BETWEEN_LOOKS = 16_384
"""The clock is asked this seldom: nearly every handler rests after a few."""


class Restless(Exception):
    """A handler does not come to rest; see `RESTLESS_SECONDS_MAX`."""


logger = SdkLogger()


class DurableTask(asyncio.Task[T]):
    """A task whose place in a set is the same on replay: asyncio keeps tasks in sets, and cancels in their order."""

    number = 0

    def __hash__(self) -> int:
        return self.number


class _Handle:
    """What asyncio.Handle is, without what only asyncio's own loops need of it."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None) -> None:
        self._callback = callback
        self._args = args
        self._context = copy_context() if context is None else context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled


class InvocationLoop(Base):
    """See the module."""

    def __init__(self, invocation: Invocation, clock: HandlerClock, outer: asyncio.AbstractEventLoop) -> None:
        self.invocation = invocation
        """Whose loop this is, for log records."""
        self.outer = outer
        """The process's loop."""
        self.paused = False
        """Nothing more is run for now, but later, in the same order."""
        self._clock = clock
        self._ready: deque[Any] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._numbers = 0
        self._thread = get_ident()
        self._closed = False
        self._speaks = True

    # ---------------------------------------------------------------- for the runner

    def run(self) -> None:
        """Run what is ready until nothing is, or the loop is `paused`. The caller has made this the running loop.
        Raises Restless.

        In Python 3.12 the frame of a coroutine that has ended keeps the frames that ran it (``f_back``), with the
        variables that they had when they returned. So the error of a task holds this frame and those of the callers,
        and none of them may return with a task in a variable: that would be a cycle, in which the handler's memory and
        the report of an error that nobody retrieved wait for the collector."""
        ready, deadline = self._ready, 0.0
        while True:
            for _ in range(CALLBACKS_BETWEEN_LOOKS):
                if not ready:
                    return
                handle = ready.popleft()
                try:
                    if handle._cancelled:
                        continue
                    handle._context.run(handle._callback, *handle._args)
                except (SystemExit, KeyboardInterrupt):
                    raise
                except BaseException as error:  # noqa: BLE001 - as asyncio's own loop does
                    words = f"Exception in callback {handle._callback!r}"
                    self.call_exception_handler({"message": words, "exception": error})
                finally:
                    del handle  # it holds a task
                if self.paused:
                    return
            now = time.monotonic()
            deadline = deadline or now + RESTLESS_SECONDS_MAX
            if now > deadline:
                raise Restless

    def next_number(self) -> int:
        self._numbers += 1
        return self._numbers

    @property
    def has_tasks(self) -> bool:
        return bool(self._tasks)

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """Every task of the handler's that has not ended, without its own."""
        return list(self._tasks)

    # ---------------------------------------------------------------- scheduling

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = _Handle(callback, args, context)
        self._ready.append(handle)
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
        delay_ms = ceil(round(when * 1000 - self._clock.time_ms(), 3))
        if delay_ms <= 0:
            self._ready.append(handle)
        else:
            timer = _Timer(handle, self._ready, self._clock)
            timer.due_ms = self._clock.sleep(delay_ms, timer)
        return handle

    def time(self) -> float:
        return self._clock.time_ms() / 1000

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        if self._closed:
            if not isinstance(coro, asyncio.Future):
                coro.close()
            raise Suspended("this attempt is over: no task is begun by what is only unwinding")
        made_by = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
        if made_by.f_code.co_name in ("_ensure_future", "ensure_future"):
            _check_order(made_by)
        number = self.next_number()
        if isinstance(coro, asyncio.Future):  # create_task(ctx.run(f))
            coro = _awaited(cast("asyncio.Future[T]", coro))
        task: DurableTask[T] = DurableTask(
            coro, loop=self, name=str(name) if name else f"task-{number}", context=context, **options
        )
        task.number = number
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)  # else nobody would hear of the error of one that nobody awaits
        return task

    # ---------------------------------------------------------------- about the loop

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        return self._closed

    def close(self, speaks: bool = False) -> None:
        """What still runs on it is unwinding, and begins nothing. ``speaks``: the handler has ended, so an error that
        nobody has looked at by now is one that nobody will look at."""
        self._closed = True
        self._speaks = speaks
        self._ready.clear()

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> None:
        return None

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """asyncio reports what nobody looked at, such as the error of a task that nobody awaited."""
        if self._speaks and not self.invocation.replaying:
            where = f"{self.invocation.path} ({self.invocation.id})"
            logger.error("%s: %s", where, context.get("message"), exc_info=context.get("exception"))

    async def shutdown_asyncgens(self) -> None:
        """Nothing to do: the generators end with the handler."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """There is none."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """asyncio says so when a timer is cancelled; the durable sleep just finds nobody when it is over."""


class _Timer:
    """A callback that waits for a durable sleep."""

    __slots__ = ("_clock", "_handle", "_ready", "due_ms")

    def __init__(self, handle: asyncio.TimerHandle, ready: deque[Any], clock: HandlerClock) -> None:
        self._handle = handle
        self._ready = ready
        self._clock = clock
        self.due_ms = 0

    @property
    def awaited(self) -> bool:
        return not self._handle.cancelled()

    def complete(self, notification: pb.Notification) -> None:
        self._clock.slept(self.due_ms)
        if not self._handle.cancelled():
            self._ready.append(self._handle)

    def fail(self, error: BaseException) -> None:
        """Only ``asyncio.sleep`` is somebody waiting; a timeout is not."""
        handle: Any = self._handle
        if handle._callback is asyncio.futures._set_result_unless_cancelled:  # type: ignore[attr-defined]
            future: asyncio.Future[Any] = handle._args[0]
            handle.cancel()
            if not future.done():
                future.set_exception(error)


async def _awaited(future: asyncio.Future[T]) -> T:
    return await future


def _check_order(made_by: FrameType) -> None:
    """asyncio.as_completed begins coroutines in the order of a set, which is another one in each process. Everything
    else in asyncio takes them in the order in which they are given; and tasks and futures have a hash of ours. Raises
    NotDurable."""
    frame = made_by.f_back
    while frame is not None and frame.f_code.co_filename == made_by.f_code.co_filename:
        if frame.f_code.co_qualname in _AS_COMPLETED:
            raise NotDurable(
                f"asyncio.as_completed takes coroutines in any order, in {caller()}: give it futures of the context or "
                "tasks, as in `as_completed([asyncio.create_task(c) for c in coroutines])`"
            )
        frame = frame.f_back


_AS_COMPLETED = ("as_completed", "_AsCompletedIterator.__init__")


def _not_durable(what: str, where: str) -> NotDurable:
    return NotDurable(
        f"{what} does not survive a restart, in {where}: do it in a function and wrap this in ctx.run, "
        "as in `await ctx.run(function, argument)`"
    )


def _asked_by(loop: InvocationLoop) -> str:
    """A library may do its IO in a task of its own, as httpx does: who waits for that is not on the stack."""
    frame = innermost_frame(sys._getframe(1))  # pyright: ignore[reportPrivateUsage]
    if frame is None or not is_users(frame.f_code.co_filename):
        for task in asyncio.all_tasks(loop):
            if task not in loop.tasks:  # then it is the handler's own
                coroutine: Any = task.get_coro()
                return awaiting(coroutine)
    return caller()


def _refuse(name: str) -> Callable[..., Any]:
    def refuse(self: InvocationLoop, *args: Any, **kwargs: Any) -> Any:
        raise _not_durable(_IO[name], _asked_by(self))

    refuse.__name__ = name
    return refuse


_NETWORK, _SUBPROCESS, _FILES = "a network connection", "a subprocess", "watching a file descriptor"
_IO = {
    "run_in_executor": "work in another thread (run_in_executor, asyncio.to_thread)",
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


def ignore_async_generator(generator: object) -> None:
    """Hook for asynchronous generators: they end with the handler, at no other time."""


def enter(loop: object) -> Any:
    """Make ``loop``, a handler's, the running loop of this thread. Give the result to `leave`."""
    hooks, task = sys.get_asyncgen_hooks(), None
    if sys.version_info >= (3, 14) and (outer := asyncio._get_running_loop()) is not None:
        task = asyncio.current_task(outer)  # a thread has only one from that release on, whatever its loop
        if task is not None:
            _leave_task(outer, task)
    asyncio._set_running_loop(loop)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    sys.set_asyncgen_hooks(firstiter=ignore_async_generator, finalizer=ignore_async_generator)
    return hooks, task


def leave(outer: asyncio.AbstractEventLoop, entered: Any) -> None:
    """Make the process's loop the running one again. (To ask which it is costs a system call in Python 3.11.)"""
    hooks, task = entered
    asyncio._set_running_loop(outer)
    sys.set_asyncgen_hooks(*hooks)
    if task is not None:
        _enter_task(outer, task)
