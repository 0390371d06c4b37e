"""Tasks: ordinary functions that can also be sent to a worker; see `Service.task`.

The clients are imported at the first send, since an app that only runs its tasks may never need them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, Unpack, overload

from holdfast._calls.task_definition import TaskDefinition
from holdfast._running import is_handler_code
from holdfast.context import ExecutionOptions
from holdfast.errors import NotDurable
from holdfast.handler import Handler, HandlerOptions

if TYPE_CHECKING:
    from holdfast._client.items import Items
    from holdfast._client.task_sends import Sends
    from holdfast.client import CallerOptions, Client, InvocationHandle
    from holdfast.sync_client import SyncClient, SyncInvocationHandle

P = ParamSpec("P")
R = TypeVar("R")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
A_contra = TypeVar("A_contra", contravariant=True)
B_contra = TypeVar("B_contra", contravariant=True)
C_contra = TypeVar("C_contra", contravariant=True)
AnyIterable = Iterable[A] | AsyncIterable[A]


class TaskOptions(HandlerOptions, ExecutionOptions, total=False):
    """The options of a task: all `HandlerOptions`, and these `StepOptions`: ``timeout``, ``heartbeat_timeout``,
    ``at_most_once``, ``raises``, ``retry_if`` and ``retry_after``.
    """


class _TakesOne(Protocol[A_contra, R]):
    """Unlike ``Task[[A], R]``, this also matches a task whose further parameters are optional."""

    def send(self, first: A_contra, /) -> SyncInvocationHandle[R]: ...


class _TakesTwo(Protocol[A_contra, B_contra, R]):
    def send(self, first: A_contra, second: B_contra, /) -> SyncInvocationHandle[R]: ...


class _TakesThree(Protocol[A_contra, B_contra, C_contra, R]):
    def send(self, first: A_contra, second: B_contra, third: C_contra, /) -> SyncInvocationHandle[R]: ...


class _SendsEach(Generic[P, R]):
    """The typed signatures that a task and its `TaskSender` share."""

    @abstractmethod
    def options(self, **options: Unpack[CallerOptions]) -> TaskSender[P, R]: ...

    @overload
    def send_each(self: _TakesOne[A, R], items: Iterable[A], /) -> list[SyncInvocationHandle[R]]: ...
    @overload
    def send_each(
        self: _TakesTwo[A, B, R], items: Iterable[A], second: Iterable[B], /
    ) -> list[SyncInvocationHandle[R]]: ...
    @overload
    def send_each(
        self: _TakesThree[A, B, C, R], items: Iterable[A], second: Iterable[B], third: Iterable[C], /
    ) -> list[SyncInvocationHandle[R]]: ...
    @overload
    def send_each(
        self,
        items: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        fourth: Iterable[Any],
        /,
        *more: Iterable[Any],
    ) -> list[SyncInvocationHandle[R]]: ...
    def send_each(self, items: Iterable[Any], /, *more: Iterable[Any]) -> list[SyncInvocationHandle[R]]:
        """Send a job for each item, as `map` would call the function, and return their handles once all are durable.

        This is much faster than a loop, because up to 256 jobs share a sync. Several iterables must have the same
        length, except for ``repeat``, ``count`` and ``cycle`` of itertools. The jobs may start in any order.
        Options, such as ``timeout``, apply to each item, so ``idempotency_key`` raises TypeError.

        It is not atomic. The first error ends it, and `SendReport.of` then tells which items were sent. After Ctrl-C or
        a cancellation, it waits up to two seconds for the last answers.
        """
        return self.options()._send_each((items, *more))  # pyright: ignore[reportPrivateUsage]

    @overload
    async def asend_each(self: _TakesOne[A, R], items: AnyIterable[A], /) -> list[InvocationHandle[R]]: ...
    @overload
    async def asend_each(
        self: _TakesTwo[A, B, R], items: AnyIterable[A], second: AnyIterable[B], /
    ) -> list[InvocationHandle[R]]: ...
    @overload
    async def asend_each(
        self: _TakesThree[A, B, C, R], items: AnyIterable[A], second: AnyIterable[B], third: AnyIterable[C], /
    ) -> list[InvocationHandle[R]]: ...
    @overload
    async def asend_each(
        self,
        items: AnyIterable[Any],
        second: AnyIterable[Any],
        third: AnyIterable[Any],
        fourth: AnyIterable[Any],
        /,
        *more: AnyIterable[Any],
    ) -> list[InvocationHandle[R]]: ...
    async def asend_each(self, items: AnyIterable[Any], /, *more: AnyIterable[Any]) -> list[InvocationHandle[R]]:
        """Like `send_each`, without blocking the event loop. It also takes async iterables."""
        return await self.options()._asend_each((items, *more))  # pyright: ignore[reportPrivateUsage]


class Task(Handler[P, R], _SendsEach[P, R]):
    """A function that `Service.task` has decorated. It is a `Handler` too, and works wherever one does.

    In a handler's own code, calling or sending it raises `NotDurable`: use ``ctx.send`` or ``ctx.call`` there.
    """

    __name__: str
    __qualname__: str

    def __init__(self, definition: TaskDefinition, client: SyncClient | Client | None) -> None:
        super().__init__(definition)
        self._function = definition.step
        self._sender = TaskSender[P, R](self, client, {})
        update_wrapper(self, definition.step, updated=())

    def __repr__(self) -> str:
        return f"<task {self.definition.path}>"

    def __reduce__(self) -> str:
        """A task is pickled by its name, as a function is, so that a process pool can call it."""
        return self.__qualname__

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Call the function here and now. Nothing is durable, and no option applies."""
        _check_not_in_handler(self, "(...)")
        result: R = self._function(*args, **kwargs)
        return result

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncInvocationHandle[R]:
        """Start the task on a worker, and return once that is durable. Raises as `Client.send` does.

        Every keyword is an argument of the function; see `options`.
        """
        return self._sender.send(*args, **kwargs)

    async def asend(self, /, *args: P.args, **kwargs: P.kwargs) -> InvocationHandle[R]:
        """Like `send`, without blocking the event loop."""
        return await self._sender.asend(*args, **kwargs)

    def options(self, **options: Unpack[CallerOptions]) -> TaskSender[P, R]:
        """Return the methods that send, with options: ``export.options(delay="1h").send(7)``.

        ``timeout`` limits only the send, and not the job.
        """
        return self._sender.options(**options)


class AsyncTask(Task[P, R]):
    """A `Task` whose function is an ``async def``."""

    def __init__(self, definition: TaskDefinition, client: SyncClient | Client | None) -> None:
        super().__init__(definition, client)
        # By these, `inspect` recognises a coroutine function, so that `mock.patch` replaces it with an AsyncMock.
        vars(self).update(__code__=self.__call__.__code__, __defaults__=None, __kwdefaults__=None)

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:  # type: ignore[override]  # pyright: ignore[reportIncompatibleMethodOverride]
        """Call the function here and now, and await it."""
        _check_not_in_handler(self, "(...)")
        result: R = await self._function(*args, **kwargs)
        return result


class TaskSender(_SendsEach[P, R]):
    """Sends a task with a set of options. It is the return type of `Task.options`."""

    def __init__(self, task: Task[P, R], client: SyncClient | Client | None, options: CallerOptions) -> None:
        self._task = task
        self._client = client
        self._options = options

    def options(self, **options: Unpack[CallerOptions]) -> TaskSender[P, R]:
        """See `Task.options`."""
        from holdfast.client import check_option_names

        check_option_names(options)
        return TaskSender(self._task, self._client, {**self._options, **options})

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncInvocationHandle[R]:
        """See `Task.send`."""
        _check_not_in_handler(self._task, ".send(...)")
        return self._route().send(self._task, args, kwargs, self._options)

    async def asend(self, /, *args: P.args, **kwargs: P.kwargs) -> InvocationHandle[R]:
        """See `Task.asend`."""
        _check_not_in_handler(self._task, ".asend(...)")
        return await self._route().asend(self._task, args, kwargs, self._options)

    def _send_each(self, iterables: tuple[Iterable[Any], ...]) -> list[SyncInvocationHandle[R]]:
        with self._items(iterables, ".send_each(...)") as items:
            self._check_no_key()
            self._route().send_each(self._task, items, self._options)
            return items.outcomes

    async def _asend_each(self, iterables: tuple[AnyIterable[Any], ...]) -> list[InvocationHandle[R]]:
        with self._items(iterables, ".asend_each(...)") as items:
            self._check_no_key()
            await self._route().asend_each(self._task, items, self._options)
            return items.outcomes

    def _items(self, iterables: tuple[AnyIterable[Any], ...], use: str) -> Items:
        from holdfast._client.items import Items

        _check_not_in_handler(self._task, use)
        return Items(iterables)

    def _check_no_key(self) -> None:
        if self._options.get("idempotency_key") is not None:
            raise TypeError("an idempotency_key stands for one job, so send_each takes none: use send for each key")

    def _route(self) -> Sends:
        from holdfast._client.task_sends import find_route

        return find_route(self._client)


class TaskDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


def _check_not_in_handler(task: Task[..., Any], use: str) -> None:
    if is_handler_code():
        from holdfast._handler.diagnostics.location import caller

        name = task.__name__
        raise NotDurable(
            f"each replay of this handler would repeat {name}{use}, in {caller()}: write ctx.send({name}, ...), or "
            f"ctx.call({name}, ...) to wait for its result"
        )
