"""The interface of the two runners, `async_runner` and `thread_runner`, and of their futures.

A *runner* executes one handler function and feeds it its journal's notifications, one at a time.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from contextvars import Context
from typing import Any, Protocol, TypeVar

import msgspec

from holdfast._calls.wire import Decode, from_failure
from holdfast._handler.journal.waiter import Reader, SignalSource
from holdfast._handler.runners.cleanup_code import CleanupCall
from holdfast._handler.runners.framework_runs import FrameworkRun
from holdfast.context import Awakeable, CallFuture, Future
from holdfast.errors import Cancelled
from holdfast_proto import protocol_pb2 as pb

T = TypeVar("T")


class Outcome(msgspec.Struct, frozen=True):
    """How the handler ended."""

    value: Any = None
    error: BaseException | None = None


class DurableFuture(CallFuture[T], Awakeable[T]):
    """A `Future` for the handler and a `Waiter` for the journal.

    The same class serves as `CallFuture` and `Awakeable`, which only add one attribute each.
    """

    invocation_id_future: Future[str]
    awakeable_id: str
    decode: Decode[T]
    decode_failure: Callable[[pb.Failure], Exception] = staticmethod(from_failure)
    """Converts a recorded failure. A step replaces it, to rebuild the class of its exception."""
    on_cancel: Callable[[], None] | None = None
    """Called when the handler cancels the future. It is set for a call, until the result arrives."""
    is_step: bool
    """Set only for a step."""
    step_id: int
    """Its completion id. This and the following apply to a step."""
    task = 0
    """The `Runner.task_serial` of the task that has issued it. A call has it once a cancellation has come."""
    is_wait = False
    """Whether it is one of the SDK's own, which only waits for other steps."""
    is_cleanup = False
    """Whether the first cancellation spares it, as a step or call of cleanup, or a read of state."""
    cleanup_call: CleanupCall | None = None
    """That cleanup, if it would be one without a cancellation."""
    is_stopping = False
    """Whether a cancellation has asked it to stop. Until the future is done, the handler still gets its success."""
    is_of_failing_run = False
    """Whether the cleanup of its run has begun, which must fail; see `failed_gathers`."""
    is_of_left_task = False
    """Whether it was open when the handler ended and left tasks that clean up; see `left_tasks`."""
    delays_error = False
    """Whether the error of its framework's run waits for it, although the future was cancelled."""
    on_late_result: Callable[[T], None] | None = None
    """Called with its value if it succeeds although the future was cancelled."""
    framework_run: FrameworkRun | None = None
    """The run that has issued it from one of its tasks."""

    @property
    def is_of_failed_run(self) -> bool:
        """Whether its framework's run has failed, or its handler has ended, neither of which is a giving up. A
        cancellation has a wait of its own."""
        has_failed = self.framework_run is not None and self.framework_run.has_failed
        return (has_failed or self.is_of_left_task) and not self.is_stopping

    def future_of_step(self) -> DurableFuture[T]:
        """Return this future, also if it is asked through a `WatchedWaiter`."""
        return self

    @property
    def invocation_id(self) -> Future[str]:
        return self.invocation_id_future

    @property
    def id(self) -> str:
        return self.awakeable_id

    @property
    @abstractmethod
    def awaited(self) -> bool: ...

    @property
    @abstractmethod
    def has_readers(self) -> bool:
        """Whether a task waits for the result, and is left to asyncio to cancel."""

    @abstractmethod
    def complete(self, notification: pb.Notification) -> None: ...

    @abstractmethod
    def resolve(self, value: T) -> None: ...

    @abstractmethod
    def fail(self, error: BaseException) -> None: ...


class AnswerFuture(DurableFuture[T]):
    """The future of an awakeable or a promise. The node lists a result that was not noticed as unconsumed."""

    noticed = False
    reader: Reader

    @abstractmethod
    def cancelled(self) -> bool: ...


class SignalFuture(DurableFuture[T]):
    """The future of a named signal. A checkpoint delivers the signal again unless the handler has noticed it."""

    noticed = False
    reader: Reader
    source: SignalSource | None = None

    @property
    @abstractmethod
    def is_pending(self) -> bool: ...


def spare_read(runner: Runner, future: DurableFuture[T]) -> DurableFuture[T]:
    """Let a cancellation pass over a read of state. Whether that has to wait depends only on how state is loaded."""
    if not future.done():
        future.task, future.is_cleanup = runner.task_serial, True
    return future


class Checks(msgspec.Struct, frozen=True):
    """Where a runner reports what may be a mistake in its handler.

    A future's method calls the first three directly, because they look at the code that has called that method. Their
    last argument is how the handler would wait for the result.
    """

    future_tested: Callable[[str], None]
    future_compared: Callable[[object, str], None]
    future_printed: Callable[[str], None]
    generator_dropped: Callable[[Any], None]
    """The finalizer of the handler's asynchronous generators."""


class Background(Protocol):
    """Work that a runner does whenever its handler is blocked: the updates of a workflow's run."""

    @property
    def is_due(self) -> bool:
        """Whether a notification has given `advance` something to do. This runs none of the user's code."""
        ...

    def is_busy(self) -> bool:
        """Return whether a piece of work has begun and not ended. Raises its error, if that fails the attempt."""
        ...

    def advance(self) -> bool:
        """Do or begin one piece of work, and return whether there was any. Raises like `is_busy`."""
        ...

    def close(self) -> None:
        """Begin no more work, because the handler has ended."""
        ...


class Runner(Protocol):
    """Runs one handler until it blocks, delivers one notification, and repeats."""

    background: Background | None

    @property
    def outcome(self) -> Outcome | None:
        """The handler's result or error; None until it has ended or can't continue."""
        ...

    @property
    def is_blocked(self) -> bool:
        """Whether the handler waits and the attempt may end now. False while a thread still runs it."""
        ...

    @property
    def should_suspend(self) -> bool:
        """Whether this blocked handler holds a thread that another handler is waiting for."""
        ...

    def task_path(self) -> int:
        """Like `current_task_path`, without looking up the running loop, which costs a system call in Python 3.11."""
        ...

    @property
    def task_serial(self) -> int:
        """The `DurableTask.serial` of the running task; 0 for the handler's main task or thread."""
        ...

    @property
    def is_shielded(self) -> bool:
        """Whether ``asyncio.shield`` has kept the invocation's cancellation from the running code."""
        ...

    @property
    def is_behind_shield(self) -> bool:
        """Whether ``asyncio.shield`` would keep a cancellation from the running code if one came now."""
        ...

    @property
    def has_shields(self) -> bool:
        """Whether ``asyncio.shield`` protects any work, which may therefore run beside a cancellation's cleanup."""
        ...

    def shield_test(self) -> Callable[[Any], bool]:
        """Return a test for whether a `Waiter` belongs to work that a shield protects now."""
        ...

    def running_cleanup(self) -> CleanupCall | None:
        """Return the cleanup that the running code is in, even without a cancellation; see `cleanup_code`."""
        ...

    def cleanup_test(self) -> Callable[[DurableFuture[Any]], bool]:
        """Return a test for whether an open step or call belongs to cleanup, directly or through its task."""
        ...

    def is_owed_cancellation(self, *, also_in_cleanup: bool = False) -> bool:
        """Return whether the running code is to get a cancellation at its next wait; see `step_stop`."""
        ...

    def has_waited_since(self, step: Any) -> bool:
        """Return whether the handler has waited since it issued the step of this future, or created its task."""
        ...

    def cancellation_error(self) -> Cancelled:
        """Return an error with which the running code can raise the invocation's latest cancellation itself."""
        ...

    def start(
        self, function: Callable[..., Any], args: list[Any], kwargs: dict[str, Any], variables: Context
    ) -> None: ...

    def close(self) -> None:
        """End the handler without letting it do anything more."""
        ...

    def future(self, decode: Decode[T]) -> DurableFuture[T]:
        """Create a future for the handler to wait for."""
        ...

    def answer_future(self, decode: Decode[T]) -> AnswerFuture[T]: ...

    def signal_future(self, decode: Decode[T]) -> SignalFuture[T]: ...

    def yield_point(self) -> DurableFuture[None]:
        """Return a future that completes after the callbacks that are ready now have run."""
        ...

    def pause(self) -> None:
        """Stop running the handler until the attempt next advances."""
        ...
