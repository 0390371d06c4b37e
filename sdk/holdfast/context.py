"""What a handler can do: the contexts, as interfaces. Start here to learn Holdfast.

A handler is an ordinary function. What it does through its context is *durable*: it is recorded, and when the handler
must start again (its process died, it was redeployed, it waited for a month), recorded results are replayed and nothing
is done twice. For that a handler must do the same things in the same order each time; so anything that touches the
outside world (a database, an HTTP service, the clock) goes into a durable step, ``await ctx.run(...)``.

Every operation here starts at once and returns a `Future`: await it in an ``async def`` handler; in a plain ``def``
handler call ``.result()``, which blocks. Combine futures with the usual asyncio tools::

    a, b = await asyncio.gather(ctx.run(f), ctx.call(g, 1))
    async with asyncio.timeout(30):
        answer = await ctx.call(slow)
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from datetime import datetime
from random import Random
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, overload
from uuid import UUID

from holdfast.handler import Handler
from holdfast.limit import Limit
from holdfast.retry_policy import Duration, RetryPolicy, When
from holdfast.serde import Serde

P = ParamSpec("P")
A = TypeVar("A")
R = TypeVar("R")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Attribute: TypeAlias = str | int | float | bool
"""The value of a search attribute, see `Context.set_attributes`."""


if TYPE_CHECKING:

    class _Awaitable(asyncio.Future[T_co], Coroutine[Any, Any, T_co]):  # type: ignore[type-var]
        """What asyncio's functions take: some want a future, `create_task` wants a coroutine."""
else:

    class _Awaitable(ABC, Generic[T_co]):
        """In an ``async def`` handler a future of asyncio; its event loop makes tasks of those, too."""


class Future(_Awaitable[T_co]):
    """The eventual result of a durable operation.

    In an ``async def`` handler: ``await`` it, or hand it to ``asyncio.gather``, ``asyncio.wait``, ``asyncio.wait_for``,
    a TaskGroup. It may be awaited more than once. In a ``def`` handler: ``.result()``.
    """

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, T_co]: ...

    @abstractmethod
    def result(self) -> T_co:
        """In a ``def`` handler, wait for the result. In an ``async def`` handler, return it if it is ready, as
        asyncio's futures do. Raises the error if the operation failed."""

    @abstractmethod
    def done(self) -> bool:
        """Whether the result is ready."""

    @abstractmethod
    def cancel(self, msg: Any = None) -> bool:
        """Stop waiting for the result. The operation continues; to end a call, cancel its invocation id."""


class CallFuture(Future[T_co]):
    """A call of another handler: its result, and its invocation id, which is known much earlier."""

    @property
    @abstractmethod
    def invocation_id(self) -> Future[str]: ...


class Sent(ABC):
    """A one-way call: it has an invocation id, but its result is not awaited here."""

    @property
    @abstractmethod
    def invocation_id(self) -> Future[str]: ...


class Awakeable(Future[T_co]):
    """A result that comes from outside: anyone who knows ``id`` resolves or rejects it, by ``ctx.resolve_awakeable`` in
    any handler or over HTTP."""

    @property
    @abstractmethod
    def id(self) -> str: ...


class Promise(ABC, Generic[T]):
    """A named result that belongs to one run of a workflow, resolved or rejected once, by any of its handlers."""

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, T]:
        """The same as ``wait()``."""

    @abstractmethod
    def wait(self) -> Future[T]:
        """The value, once it is resolved. Raises the TerminalError that it was rejected with."""

    @abstractmethod
    def peek(self) -> Future[T | None]:
        """The value if it is already resolved, or None."""

    @abstractmethod
    def resolve(self, value: T) -> Future[None]:
        """Raises TerminalError (409) when the promise was completed before."""

    @abstractmethod
    def reject(self, message: str, *, code: int = 500) -> Future[None]:
        """Waiters get a TerminalError. Raises TerminalError (409) when the promise was completed before."""


class StepOptions(TypedDict, total=False):
    """Options of a step."""

    name: str | None
    """The name shown in the journal. Default: the function's name."""
    retry: RetryPolicy | None
    """When it is exhausted, the step fails with a TerminalError that holds the last error's message. Without one, or
    with one that sets no limits, the invocation's policy limits the retries."""
    timeout: Duration | None
    """Per execution. One that takes longer fails with a TimeoutError, and the step is retried as after any other error.
    An ``async def`` is cancelled; a ``def`` keeps running in its thread, and its result is dropped."""
    limit: Limit | str | None
    """Concurrency limit for the step: cluster-wide when it has a name, otherwise per process."""
    type: Any
    """The result type, for functions without a type hint, or a `Serde`."""


class Step(Protocol):
    """What ``ctx.step(...)`` returns: ``ctx.run`` with options."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def __call__(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...


class CalledWith(TypedDict, total=False):
    """Options of a call, see `Context.options`."""

    idempotency_key: str
    headers: Mapping[str, str]


class SentWith(CalledWith, total=False):
    """Options of a send, see `Context.options`."""

    delay: When


class CallOptions(ABC):
    """What ``ctx.options(...)`` returns: ``call`` and ``send`` with options."""

    @abstractmethod
    def call(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[R]:
        """Like `Context.call`."""

    @abstractmethod
    def send(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Sent:
        """Like `Context.send`."""


class Context(ABC):
    """The context of a `Service` handler, and the part that all contexts share."""

    # ---------------------------------------------------------------- about this invocation

    @property
    @abstractmethod
    def id(self) -> str:
        """The invocation id, ``inv_1...``."""

    @property
    @abstractmethod
    def attempt(self) -> int:
        """How often this invocation was started or resumed, from 1. It changes on replay: don't branch on it."""

    @property
    @abstractmethod
    def headers(self) -> Mapping[str, str]:
        """Headers of the request that started this invocation."""

    @property
    @abstractmethod
    def body(self) -> bytes:
        """The raw request body."""

    @property
    @abstractmethod
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger that names the invocation and is silent while recorded steps are replayed."""

    @abstractmethod
    def set_attributes(self, **attributes: Attribute | None) -> None:
        """Set search attributes, by which this invocation can be found::

            ctx.set_attributes(customer=order.customer, amount=order.cents)

        Search with `Client.find`, ``holdfast invocations list --attribute customer=c-7``, SQL or the web UI. Earlier
        attributes stay unless they are set again; None removes one. Up to 32 strings (1 KiB), numbers and booleans.
        They are stored unencoded, even with a codec."""

    # ---------------------------------------------------------------- values that stay the same on replay

    @property
    @abstractmethod
    def random(self) -> Random:
        """Random numbers, the same in each attempt."""

    @abstractmethod
    def uuid(self) -> UUID:
        """A random UUID, the same in each attempt: good as an idempotency key for other services."""

    @abstractmethod
    def now(self) -> datetime:
        """The time (UTC), recorded when it is first read. It does not advance until the handler has waited."""

    # ---------------------------------------------------------------- code that changes

    @abstractmethod
    def patched(self, change: str) -> bool:
        """Whether to take the new code path: False for an invocation that passed this point before the change::

            if ctx.patched("charge after packing"):
                ...  # the new code
            else:
                ...  # the old code, for invocations that started with it

        The answer for ``change`` is the same throughout an invocation. When no invocations from before the change are
        left, keep the new path and remove the check."""

    # ---------------------------------------------------------------- durable steps

    @overload
    def run(self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def run(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def run(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @abstractmethod
    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run a function once and record its result: a *durable step*, the place for all side effects.

        An ``async def`` function runs on the process's event loop, a ``def`` function in a thread. It may run again if
        the process dies before its result is stored, but never after that. When it raises, the invocation is retried
        with backoff (see `step` for a per-step policy); a TerminalError is recorded and raised here.
        """

    @abstractmethod
    def step(self, **options: Unpack[StepOptions]) -> Step:
        """`run` with options::

        await ctx.step(name="charge", retry=RetryPolicy(max_attempts=5), timeout=10)(charge, card, cents)
        """

    def emit(self, item: Any, /, *, serde: Serde[Any] | None = None) -> Future[None]:
        """Send ``item`` to all current and future readers of this invocation's stream, while the handler continues::

            await ctx.emit({"progress": 0.5})

        It is stored alongside the journal, and is not emitted again on replay. In a step, use `holdfast.emit`."""
        raise NotImplementedError

    def checkpoint(self, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Restart this handler with these arguments, as the same invocation with an empty journal (continue-as-new)::

            @agents.handler
            async def live(ctx: Context, memory: Memory) -> None:
                for _ in range(100):
                    memory = await ctx.run(think, memory, await ctx.signal("messages", str))
                await ctx.checkpoint(memory)  # the next line that runs is the first one above

        Use it to keep the journal of a long-lived handler short, since each attempt replays it. The handler continues
        on the latest version of its code. Callers, state and stream are kept, and unconsumed signals are delivered
        again. Await pending operations first: their results are not delivered afterwards."""
        raise NotImplementedError

    @abstractmethod
    def sleep(self, duration: When, /) -> Future[None]:
        """Wait for seconds, for ``"3d"``, or until a timezone-aware datetime; costs nothing meanwhile. A time in the
        past means no wait. (``asyncio.sleep`` in a handler is the same, for seconds.)"""

    # ---------------------------------------------------------------- other handlers

    @overload
    def call(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[R]: ...
    @overload
    def call(self, handler: Handler[[A], R], argument: A, /, **options: Unpack[CalledWith]) -> CallFuture[R]: ...
    @overload
    def call(self, handler: Handler[[], R], /, **options: Unpack[CalledWith]) -> CallFuture[R]: ...
    @abstractmethod
    def call(self, handler: Handler[Any, Any], /, *args: Any, **kwargs: Any) -> CallFuture[Any]:
        """Call a handler and wait for its result. It runs exactly once, wherever it is served. Its TerminalError is
        raised here; cancelling this invocation cancels the call. An exclusive handler that calls one of its own key
        would wait for itself: TerminalError (508)."""

    @overload
    def send(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Sent: ...
    @overload
    def send(self, handler: Handler[[A], R], argument: A, /, **options: Unpack[SentWith]) -> Sent: ...
    @overload
    def send(self, handler: Handler[[], R], /, **options: Unpack[SentWith]) -> Sent: ...
    @abstractmethod
    def send(self, handler: Handler[Any, Any], /, *args: Any, **kwargs: Any) -> Sent:
        """Call a handler without waiting for it."""

    @abstractmethod
    def options(
        self,
        *,
        delay: When | None = None,
        idempotency_key: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> CallOptions:
        """`call` and `send` with options::

            ctx.options(delay=60, idempotency_key="k").send(remind, "Ada")

        ``delay`` is for ``send`` only. If the handler has no parameter of that name, an option can also be passed with
        the arguments: ``ctx.send(remind, "Ada", delay=60)``.
        """

    @overload
    def attach(self, invocation: str, type: type[T]) -> Future[T]: ...
    @overload
    def attach(self, invocation: Handler[..., R], /, *, idempotency_key: str | None = None) -> Future[R]: ...
    @abstractmethod
    def attach(self, invocation: Any, type: Any = None, *, idempotency_key: str | None = None) -> Future[Any]:
        """Wait for the result of an invocation started elsewhere, identified by its id, a workflow run, or a handler
        and an idempotency key::

            await ctx.attach(invocation_id, int)
            await ctx.attach(publish["episode-7"])
            await ctx.attach(charge, idempotency_key=order.id)

        Raises its TerminalError, and TerminalError (404) when there is no such invocation."""

    @overload
    def output(self, invocation: str, type: type[T]) -> Future[T | None]: ...
    @overload
    def output(self, invocation: Handler[..., R], /, *, idempotency_key: str | None = None) -> Future[R | None]: ...
    @abstractmethod
    def output(self, invocation: Any, type: Any = None, *, idempotency_key: str | None = None) -> Future[Any]:
        """Like `attach`, without waiting: None when there is no result yet, or no such invocation."""

    @abstractmethod
    def cancel(self, invocation_id: str) -> None:
        """Cancel another invocation; `Cancelled` is raised in it."""

    # ---------------------------------------------------------------- the world outside, later

    @abstractmethod
    def awakeable(self, type: type[T]) -> Awakeable[T]:
        """A result that is delivered from outside, by its ``id``::

        approval = ctx.awakeable(bool)
        await ctx.run(mail_link, approval.id)
        if await approval: ...
        """

    @abstractmethod
    def resolve_awakeable(self, id: str, value: Any) -> None:
        """Deliver the result of an awakeable."""

    @abstractmethod
    def reject_awakeable(self, id: str, message: str, *, code: int = 500) -> None:
        """Fail an awakeable: a TerminalError is raised where it is awaited."""

    # ---------------------------------------------------------------- signals between invocations

    @abstractmethod
    def signal(self, name: str, type: type[T]) -> Future[T]:
        """The next value that a client or another handler sends to this invocation under ``name``. Values that arrive
        before they are requested are buffered, in order::

        while (item := await ctx.signal("items", str)) != "the end": ...
        """

    @abstractmethod
    def send_signal(self, invocation_id: str, name: str, value: Any = None) -> None:
        """Send a value to another invocation. One that has ended does not get it."""

    @abstractmethod
    def reject_signal(self, invocation_id: str, name: str, message: str, *, code: int = 500) -> None:
        """Send a failure: a TerminalError is raised where the signal is awaited."""


class SharedContext(Context):
    """The context of a virtual object's shared handler: it may read the state, concurrently with other handlers."""

    @property
    @abstractmethod
    def key(self) -> str:
        """Which object (or workflow run) this is."""

    @overload
    def get(self, name: str, type: type[T]) -> Future[T | None]: ...
    @overload
    def get(self, name: str, type: type[T], default: T) -> Future[T]: ...
    @abstractmethod
    def get(self, name: str, type: Any, default: Any = None) -> Future[Any]:
        """The value stored under ``name``, or ``default``. ``type`` says what to read it as, or is a `Serde`."""

    @abstractmethod
    def keys(self) -> Future[list[str]]:
        """The names under which something is stored."""


class ObjectContext(SharedContext):
    """The context of a virtual object's exclusive handler: the only one that runs for its key, so it may write."""

    @abstractmethod
    def set(self, name: str, value: Any, *, serde: Serde[Any] | None = None, ttl: Duration | None = None) -> None:
        """Store a value under ``name``, for this key. It is not rolled back if the handler fails later: undo it if
        needed. With ``ttl`` it expires after that time, unless it is stored again:
        ``ctx.set("token", token, ttl="1h")``."""

    @abstractmethod
    def clear(self, name: str | None = None) -> None:
        """Delete the value under ``name``; without a name, all state of this key."""


class WorkflowContext(ObjectContext):
    """The context of a workflow's main handler, which runs once for each key."""

    @abstractmethod
    def promise(self, name: str, type: type[T]) -> Promise[T]:
        """The promise of that name, of this run."""


class WorkflowSharedContext(SharedContext):
    """The context of a workflow's other handlers, which inspect the run and communicate with it through promises."""

    @abstractmethod
    def promise(self, name: str, type: type[T]) -> Promise[T]:
        """The promise of that name, of this run."""
