"""The contexts: the interfaces through which a handler performs durable operations. Start here to learn Holdfast.

A handler is an ordinary function. Every operation on its context is *durable*: it is recorded in the invocation's
journal. When the handler must start again (its process died, it was redeployed, it waited for a month), the recorded
results are replayed and no operation is repeated. A handler must therefore perform the same operations in the same
order each time, and anything that touches the outside world (a database, an HTTP service, the clock) belongs in a
durable step, ``await ctx.run(...)``.

Every operation starts immediately and returns a `Future`. Await it in an ``async def`` handler; in a plain ``def``
handler call ``.result()``, which blocks. Combine futures with the usual asyncio tools::

    a, b = await asyncio.gather(ctx.run(f), ctx.call(g, 1))
    async with asyncio.timeout(30):
        answer = await ctx.call(slow)
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from datetime import datetime
from random import Random
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, overload
from uuid import UUID

from holdfast._calls.queue_options import Priority
from holdfast._values.type_form import TypeForm
from holdfast.event import KeyedEvent, Published
from holdfast.exception_type import ExceptionType
from holdfast.handler import Handler
from holdfast.hold import Hold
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
_Raised: TypeAlias = type[Exception] | ExceptionType


if TYPE_CHECKING:

    class _Awaitable(asyncio.Future[T_co], Coroutine[Any, Any, T_co]):  # type: ignore[type-var]
        """A type that all of asyncio's functions accept: some need a future, and `create_task` needs a coroutine."""
else:

    class _Awaitable(ABC, Generic[T_co]):
        """The run-time base class. In an ``async def`` handler the object is an asyncio future, which the handler's
        event loop also accepts in `create_task`.
        """


class Future(_Awaitable[T_co]):
    """The eventual result of a durable operation.

    In an ``async def`` handler, ``await`` it, or pass it to ``asyncio.gather``, ``asyncio.wait``, ``asyncio.wait_for``
    or a TaskGroup. It may be awaited more than once. In a ``def`` handler, call ``.result()``.
    """

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, T_co]: ...

    @abstractmethod
    def result(self) -> T_co:
        """Return the result, or raise the operation's error.

        In a ``def`` handler this blocks until the result is ready. In an ``async def`` handler the result must already
        be ready, as with asyncio's futures.
        """

    @abstractmethod
    def done(self) -> bool:
        """Return whether the result is ready."""

    @abstractmethod
    def cancel(self, msg: Any = None) -> bool:
        """Stop waiting for the result. This interrupts an ``async def`` step, and cancels a call."""


class CallFuture(Future[T_co]):
    """The future of a call to another handler. Its ``invocation_id`` is available before the result."""

    @property
    @abstractmethod
    def invocation_id(self) -> Future[str]: ...


class Sent(ABC):
    """A call started by `Context.send`. It has an invocation id, but the sender does not wait for its result."""

    @property
    @abstractmethod
    def invocation_id(self) -> Future[str]: ...


class Awakeable(Future[T_co]):
    """A future that is completed from outside the invocation. Anyone who knows its ``id`` can resolve or reject it."""

    @property
    @abstractmethod
    def id(self) -> str: ...


class Promise(ABC, Generic[T]):
    """A named result that belongs to one run of a workflow. Any of the workflow's handlers can resolve or reject it,
    once. A value that does not fit the type with which the run reads it is refused or set aside, and does not count.

    While the key has no new run, two kinds of answer for its previous run fail with 410. One is a late answer, for
    which that run waited in vain; Holdfast remembers this for 30 days after the run expires. The other repeats the
    value that the run got; Holdfast remembers this for seven more retention periods, and at most 30 days. It does not
    recognise a second answer that has a different value, or whose codec encodes equal values differently.
    """

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, T]:
        """Wait for the value, like `wait`."""

    @abstractmethod
    def wait(self) -> Future[T]:
        """Wait for the value. Raises TerminalError if the promise is rejected."""

    @abstractmethod
    def peek(self) -> Future[T | None]:
        """Like `wait`, but return None if the promise is not completed yet."""

    @abstractmethod
    def resolve(self, value: T) -> Future[None]:
        """Complete the promise with a value. Raises TerminalError: 409 if it is already completed, and 400 if the run
        is known to wait for another type.
        """

    @abstractmethod
    def reject(self, message: str, *, code: int = 500) -> Future[None]:
        """Fail the promise: waiting handlers receive a TerminalError. Raises TerminalError (409) if it is already
        completed.
        """


class SharedStateList(ABC, Generic[T]):
    """A list in the state of a key, as a shared handler sees it; see `SharedContext.state_list`.

    Each read asks the node, and sees the list at one instant, including the handler's own earlier changes.
    """

    @abstractmethod
    def length(self) -> Future[int]:
        """Return the number of items."""

    @abstractmethod
    def read(self, start: int = 0, stop: int | None = None, *, bytes_max: int | None = None) -> Future[list[T]]:
        """Return the items that the slice ``[start:stop]`` selects; by default all. Index 0 is the oldest item that the
        list still has. Raises TerminalError (413) if the reads of lists in its journal would exceed 512 MiB, with 128
        more bytes for each item.

        With ``bytes_max``, return only the newest of those items that fit, and at least one.
        """

    @abstractmethod
    def last(self, count: int) -> Future[list[T]]:
        """Return the newest ``count`` items, oldest first, or all if there are fewer."""


class StateList(SharedStateList[T]):
    """A list in the state of a key, which this handler may change. Like `ObjectContext.set`, a change needs no await,
    and is not rolled back if the handler fails later.
    """

    @abstractmethod
    def append(self, item: T, /, *, may_differ: bool = False) -> None:
        """Add an item at the end. A replay must append the same item, unless ``may_differ`` is set: then the item of
        the first run stands, so it may contain a timestamp, for example.
        """

    @abstractmethod
    def extend(self, items: Iterable[T], /, *, may_differ: bool = False) -> None:
        """Add several items at the end, like `append`. Readers see them arrive in groups of 1,000."""

    @abstractmethod
    def drop_oldest(self, count: int) -> None:
        """Remove the oldest ``count`` items, or all if there are fewer."""

    @abstractmethod
    def keep_last(self, count: int) -> None:
        """Remove all but the newest ``count`` items."""

    @abstractmethod
    def clear(self) -> None:
        """Remove all items."""


class ExecutionOptions(TypedDict, total=False):
    """The options of a step that a task takes too."""

    timeout: Duration | None
    """The time limit for each execution of the step. An execution that takes longer fails with a TimeoutError and is
    retried like any other failure. An ``async def`` is cancelled, and a ``def`` continues in its thread. The retry
    waits for the step's threads, for up to ten times the timeout, but at least 5 s. That time doubles with each
    failure, and never exceeds 5 minutes. If a ``def`` succeeds meanwhile, without having seen
    `holdfast.step_cancelled`, that is the step's result.

    If the step has a ``max_duration``, that wait takes at most half of what remains. Afterwards both executions run at
    once, and the app logs a warning. If ``replace_hung_after`` replaces the process, the retry begins when that process
    has finished its other work and exits, or after five more minutes.
    """
    heartbeat_timeout: Duration | None
    """Like ``timeout``, but the time starts again whenever the step calls `holdfast.heartbeat`,
    `holdfast.record_progress` or `holdfast.emit`.
    """
    at_most_once: bool
    """Whether the function must never be called twice. The step then raises `OutcomeUnknown` after a crash, a timeout,
    or any exception that is neither a `TerminalError` nor declared with ``raises``.

    Such a step takes one more round trip to the node. If that node fails, the step keeps running and delivers its
    result.
    """
    raises: _Raised | Sequence[_Raised] | None
    """The exceptions that are recorded, and raised in the handler with their type and as TerminalErrors: classes, or
    `ExceptionType` objects. By default they are retried first only if they are a `RetryableError`, or ``retry`` has
    ``max_attempts`` or ``max_duration``.
    """
    retry_if: Callable[[Any], bool] | None
    """A function that takes an exception of ``raises`` and returns whether to retry it, within the policy's limits."""
    retry_after: bool | Callable[[Any], When | None] | None
    """Where to find the earliest time of a retry in an exception. True reads the headers ``Retry-After`` and
    ``retry-after-ms`` of its response, or Google's ``retryDelay``. A function returns a delay, a datetime, such a
    header's text, or None.

    True works with the exceptions of httpx, requests, aiohttp, urllib, OpenAI, Anthropic and Gemini. The retry waits
    for that delay, up to a day, or for the policy's delay if that is longer.
    """


class StepOptions(ExecutionOptions, total=False):
    """The options of `Context.step`."""

    name: str | None
    """The name shown in the journal. Default: the function's name."""
    retry: RetryPolicy | None
    """The step's retry policy. When it is exhausted, the step fails with a TerminalError that holds the last error's
    message. Without a policy, or with one that sets no limits, the invocation's policy limits the retries.
    """
    limit: Limit | str | None
    """A limit for the step. It is cluster-wide if it has a name, otherwise per process.

    Under a named limit, the step queues with its invocation's priority and fairness key, and takes turns with calls of
    the same priority. It needs no second permit if its handler holds one of that limit. A step that leaves a busy or
    stopping worker stays ahead of later steps. A retry and a handler's next step join the end of the queue, so a step
    that keeps failing can't take the rate from healthy ones. At most 100 steps of one invocation hold or request a
    permit at a time.

    A step that has its permit, but must wait for a thread or for the worker's concurrency, asks the rate again before
    it begins, and keeps its thread meanwhile. Steps in request-response mode, as on Lambda, don't ask again.

    A ``def`` handler whose step waits does not count against ``handler_threads``. Each process keeps up to 1,000 such
    calls of one handler in threads of their own, or an eighth of the threads that its container allows. All further
    calls of that handler then wait for a worker, even if their steps have other limits.
    """
    type: Any
    """The result type or a `Serde`, for functions without a return type hint.

    It also serves where the hint leaves the type open, as ``Any`` or a bare ``dict`` does.
    """
    identity: Any
    """Plain data that tells this step from others with its name, such as an order's id. A replay that reaches this
    point with another identity is a journal mismatch.
    """
    pause_limit: bool
    """Whether a delay from ``retry_after`` or a `RetryableError` holds back all others under the named ``limit``.

    Running steps continue, and suspended handlers can resume. One failure pauses the limit for ten minutes at most.
    """
    weight: int | None
    """What each execution counts against the rate of the named ``limit`` instead of 1, such as an estimate of its
    tokens. The step corrects it with `holdfast.settle_weight`.

    A step that fails without settling, or whose app dies, counts with its whole weight. When a node fails, a weight may
    count twice. A step waits until enough of the rate is free, and lighter steps wait behind it. Steps of a higher
    priority may pass it, but can't starve it. A step that weighs more than the burst or the rate still runs: one of
    100,000 under ``"90000/m"`` starts once all 90,000 are free, and the others then wait for a minute.
    """


class Step(Protocol):
    """The return type of `Context.step`: a function like `Context.run` that applies the options.

    The following rules say which arguments a retry gets. They apply to ``Context.run`` too.

    A failed step that holds mutable data is retried by a replay of its handler, which builds that data again. Lists,
    dicts, sets, models, plain objects, tables, arrays, files and iterators are mutable data, also in a tuple, a
    ``partial``, a method's ``self``, a default or a closure. A step without any is retried in place, without a replay.
    The count of failures and the delays are the same either way.

    Mocks, locks, queues and clients don't count as data. A library's object counts as a client if it can be closed or
    refers to a client, and your own object if it has ``connect``, ``acquire`` or ``__del__``. One that wraps a binary
    file, such as a ``ZipFile``, is data.

    To keep a long loop fast, let its steps only read their data. After one replay, such a step gets up to two retries
    in place. That excludes a step that gets a client or a file which the handler has opened, so make such a client a
    resource. It also excludes a step's last attempt, so allow at least three. A handler with a ``limit`` is replayed
    for every retry, because it gives up its permit meanwhile.

    While other steps run, a failed step is retried beside them if its arguments and its ``self`` are unchanged.
    Otherwise its retry waits until no step runs, which counts toward a time limit that the handler has put around the
    step.

    An argument also counts as changed if Holdfast can't compare it. That applies to iterators, to other objects that
    keep their state in C, such as a Polars table, and to very large data. Lists, dicts, objects, numpy's arrays and
    pandas' tables of up to a few thousand values are always compared. Of larger ones, each run of the handler compares
    about 500,000 values or 30 MB of arrays in all. An argument counts again for each step that begins at another time.

    A closure's variables and a function's defaults hold up a retry in the same way unless they are provably unchanged,
    also in private attributes. An object that keeps its state in C, such as a protobuf message, a Polars table or a
    random generator, is compared by what it would pickle. The handler's own changes don't count. Neither does a
    ``functools.cached_property`` of an object that no parallel step holds: the retry computes it again. These count:

    * a file whose position has moved, an iterator that has advanced, and a new value of a ``nonlocal`` variable;
    * any other cache that was filled, because it looks like a mark that the work is done;
    * a change that a parallel step has made. The replay loses that, and the app logs a warning if entries were added;
    * mutable data that the handler has added since the step began, and its change of a table or a large value;
    * a value that is too large to compare, or may hide its state, like a database cursor or a compressor. If such an
      object never changes, create it at module level or make it a resource.

    The wait for the other steps has no limit, so one that the handler ends only later, such as a keep-alive, blocks the
    retry. After a minute the app logs a warning, which names the step and the data.

    An agent's tool, hook or graph node needs no replay if its arguments, its closures and the files and tables in its
    ``deps`` or state are provably unchanged. For those, a change by the handler counts too.

    A retry with unchanged data waits for up to five minutes while a call that the failed execution has awaited still
    runs, or while one of its tasks or a thread of your own refers to that data. The data is then compared anew. An idle
    pool, or a client's background task, delays nothing.

    While other steps run, a retry sees these changes without a warning:

    * an attribute of a function, and the order of an ``OrderedDict``;
    * state in C that belongs to an object which is callable or hashed by its content;
    * what a task or a thread changes after those five minutes;
    * what leftover work changes after the retry is due, if it holds only a part of an argument, or data that a parallel
      step holds too, and has got it through a queue, as the jobs of your own thread pool do.
    """

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def __call__(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...


class CalledWith(TypedDict, total=False):
    """The options of `Context.call`; see also `Context.options`."""

    idempotency_key: str
    """Calls with the same key run the handler once and share its result, for its ``idempotency_retention``.

    A call with a used key and other input fails with 422. Inputs are compared as for `CallOptions`.
    """
    headers: Mapping[str, str]
    """Headers for the called handler, which reads them as ``ctx.headers``."""
    deadline: When
    """Cancel the called handler if it has not ended after this long, or by this datetime. Unless it catches that, the
    call raises TerminalError (408) after the undos.
    """
    rerun_failed: bool
    """For a workflow: if the key's run has failed and no work stands, start a new one."""


class SentWith(CalledWith, total=False):
    """The options of `Context.send`; see also `Context.options`."""

    delay: When
    """Start the invocation after this delay, or at a timezone-aware datetime. A time in the past means now."""


class CallOptions(ABC):
    """The return type of `Context.options`: ``call`` and ``send`` methods that apply the options."""

    @abstractmethod
    def call(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[R]:
        """Call a handler with these options; see `Context.call`."""

    @abstractmethod
    def send(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Sent:
        """Start a handler with these options; see `Context.send`."""

    @overload
    def call_by_name(
        self, service: str, handler: str, body: Any = ..., *, key: str | None = ..., type: TypeForm[T]
    ) -> CallFuture[T]: ...
    @overload
    def call_by_name(
        self, service: str, handler: str, body: Any = ..., *, key: str | None = ...
    ) -> CallFuture[Any]: ...
    def call_by_name(
        self, service: str, handler: str, body: Any = ..., *, key: str | None = None, type: Any = Any
    ) -> CallFuture[Any]:
        """Call a handler with these options; see `Context.call_by_name`."""
        raise NotImplementedError

    def send_by_name(self, service: str, handler: str, body: Any = ..., *, key: str | None = None) -> Sent:
        """Start a handler with these options; see `Context.send_by_name`."""
        raise NotImplementedError


class Context(ABC):
    """The context of a `Service` handler, and the base class of all other contexts."""

    # ---------------------------------------------------------------- about this invocation

    @property
    @abstractmethod
    def id(self) -> str:
        """The invocation id, ``inv_1...``."""

    @property
    @abstractmethod
    def attempt(self) -> int:
        """The number of times this invocation was started or resumed, counting from 1. It changes on replay, so do not
        branch on it. A step gets its own number from `step_attempt`.
        """

    @property
    @abstractmethod
    def headers(self) -> Mapping[str, str]:
        """The headers of the request that started this invocation or update, by default without credentials."""

    @property
    @abstractmethod
    def body(self) -> bytes:
        """The raw request body."""

    @property
    @abstractmethod
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger that tags its records with the invocation and is silent during replay."""

    @abstractmethod
    def set_attributes(self, **attributes: Attribute | None) -> None:
        """Set search attributes, by which this invocation can be found::

            ctx.set_attributes(customer=order.customer, amount=order.cents)

        Earlier ones remain, and None removes one. An invocation can have up to 32 attributes: strings of up to 1 KiB,
        numbers and booleans. `ask` needs two of them. No codec encodes attributes.

        Use one for a status label: a replay does not compare attributes, so a release may reword it.
        Adding or removing this call needs `patched`.
        """

    def use_scratch(self) -> None:  # noqa: B027 - users' fake contexts lack it, and need no folder
        """Claim a folder for temporary blobs, which steps create with ``Blob.put(...)``.

        The calls and sends that follow share the folder, and it is kept for as long as any of them is retained. So call
        this first in the outermost handler that needs the blobs. It does nothing if the invocation has a folder.

        Delayed sends share the folder too. So do the workflows that the invocation starts, its failure handler, and the
        invocation after a checkpoint, a reset or a restart. An update runs with its workflow's folder, not its
        sender's. A workflow's shared handlers have only the folder of their own caller.
        """

    # ---------------------------------------------------------------- values that stay the same on replay

    @property
    @abstractmethod
    def random(self) -> Random:
        """A random number generator that produces the same sequence in each attempt. Each task and step has its own."""

    @abstractmethod
    def uuid(self, name: str = ..., /, *, item: int | None = None) -> UUID:
        """Return a random UUID that is the same in each attempt, for example as an idempotency key for another service.

        Each call returns a new one, except that a ``name`` gives the same one throughout a run. Use that where the
        order of the work may differ after a restore, as in a loop over signals. A handler with the option ``batch``
        must pass the index of an ``item`` in its list, and gets a value that belongs to that item's call.

        In a loop, put the item's id or number into the name. A line that draws the same literal name again pauses the
        invocation with a `UsageError`, unless it may be a retry: since the last draw, a step or call has failed or was
        given up, or a wait has timed out. It may also combine the draw with a local variable, in an f-string or with
        ``uuid5``. For any other repeat of the same work, draw the UUID once, before the loop.

        Inside a step, a UUID without a name belongs to that step, and is the same in each of its executions.

        A named UUID is the same in every task, step and update, and across checkpoints. Those without a name form a
        sequence, and each task, each update of a workflow and each step has its own. So don't let the order of a step's
        calls vary between its executions. A step's values, including those of ``random``, change if you rename the
        step, move it to another asyncio task, or add an earlier step of the same name. If the step needs them in
        another thread, start that thread with ``asyncio.to_thread``.
        """

    @abstractmethod
    def now(self) -> datetime:
        """Return the current time in UTC. The value is recorded for replay, and does not advance until the handler has
        waited.
        """

    # ---------------------------------------------------------------- versioning

    @abstractmethod
    def patched(self, change: str) -> bool:
        """Return whether to take a new code path: False if the old code has recorded an operation after this point::

            if ctx.patched("charge after packing"):
                ...  # the new code
            else:
                ...  # the old code, for invocations that started with it

        The result for ``change`` stays the same until a checkpoint. When no invocations from before the change are
        left, keep the new path and remove the check.
        """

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

        An ``async def`` function runs on the process's event loop, a ``def`` function in a thread. It may run again
        until its result is stored, as after a crash, but no replay repeats it. When it raises, the invocation is
        retried with backoff (see `step` for a per-step policy); a TerminalError is recorded and raised here.

        A keyword that the function declares, such as ``name`` or ``timeout``, is passed to the function. Use ``step``
        to keep options apart from arguments.

        If the step raises because a subprocess has failed or timed out, the last 2 KiB of its error output appear above
        the traceback in ``holdfast invocations describe``, in the web UI and in the app's log. For that, call
        ``subprocess.run`` with ``capture_output=True``, or with ``stdout=PIPE, stderr=STDOUT``. Callers never get the
        output. An app with a codec neither stores nor logs it, because it may quote your data.
        """

    @abstractmethod
    def step(self, **options: Unpack[StepOptions]) -> Step:
        """Return a function like `run` that applies the given options::

            await ctx.step(name="charge", retry=RetryPolicy(max_attempts=5), timeout=10)(charge, card, cents)

        `StepOptions` lists the options.

        A step's count of failures and its backoff survive crashes. While it backs off, timers, signals and other
        results still reach the handler.

        A step starts when its function, or the generator of one of its resources, is called. Before that, it may wait
        for a limit, a shared resource or a thread, also while the system refuses new threads. That wait does not count
        towards the timeout. A crash during the wait uses up no attempt, even of an at-most-once step. A step that is
        cancelled during the wait never starts.
        """

    def emit(self, item: Any, /, *, serde: Serde[Any] | None = None) -> Future[None]:
        """Send ``item`` to current and future readers of this invocation's stream::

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

        That keeps the journal of a long-lived handler short. It continues on the latest version of its code. Callers,
        state and stream are kept, and unconsumed signals are delivered again. Await pending operations first: their
        results are not delivered afterwards."""
        raise NotImplementedError

    @abstractmethod
    def sleep(self, duration: When, /) -> Future[None]:
        """Sleep for a number of seconds, a duration such as ``"3d"``, or until a timezone-aware datetime.

        A suspended invocation uses no resources of the app. A time in the past means no wait. ``asyncio.sleep`` in a
        handler is equally durable.

        A sleep of ``math.inf`` lasts until it is cancelled, and its journal entry shows the year 9999. A timeout of
        ``math.inf`` means no timeout, in asyncio and anyio as well as in the operations of the context and the client.
        """

    @overload
    def hold(self, limit: Limit | str, /, *, timeout: Duration | None = None) -> Hold[int]: ...
    @overload
    def hold(self, limit: Limit | str, /, *, one_of: Sequence[T], timeout: Duration | None = None) -> Hold[T]: ...
    def hold(self, limit: Limit | str, /, *, one_of: Any = None, timeout: Duration | None = None) -> Hold[Any]:
        """Run a block with a permit of a named limit, as with a semaphore that the whole cluster shares::

            async with ctx.hold(Limit(3, "printers")) as index:  # 0, 1 or 2; no other holder has it
                await ctx.run(print_on, index)
                await ctx.sleep("5m")

        The permit is kept across sleeps, calls and retries. It passes on when the block is left in any way, and its
        steps and calls have ended. With ``one_of``, the block gets one of those items instead of the index. Raises
        `PermitTimeout` if no permit is free within ``timeout``.

        With ``timeout=0``, it does not wait. A hold queues with the limit's calls and steps, and counts once against
        its rate. The steps in the block, and those of the handlers that it calls, need no second permit. Concurrent
        tasks can each hold their own. There are at most as many holders as ``one_of`` has items. While invocations run,
        you may append to that list, but must not reorder or shorten it.

        Holdfast breaks a deadlock within about 20 s after all its handlers are suspended: the newest hold or unstarted
        call fails with 508. It does not do so if a message, sleep or timeout could still wake one of them, or if
        hundreds are involved.
        """
        raise NotImplementedError

    # ---------------------------------------------------------------- other handlers

    @overload
    def call(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[R]: ...
    @overload
    def call(self, handler: Handler[[A], R], argument: A, /, **options: Unpack[CalledWith]) -> CallFuture[R]: ...
    @overload
    def call(self, handler: Handler[[], R], /, **options: Unpack[CalledWith]) -> CallFuture[R]: ...
    @abstractmethod
    def call(self, handler: Handler[Any, Any], /, *args: Any, **kwargs: Any) -> CallFuture[Any]:
        """Call a handler and wait for its result.

        It is invoked exactly once, in any app. Its TerminalError is raised here, and cancelling this invocation cancels
        the call, unless others share it. An exclusive handler's direct call of an exclusive handler of its own key
        raises TerminalError (508); an indirect one deadlocks.
        """

    @overload
    def send(self, handler: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Sent: ...
    @overload
    def send(self, handler: Handler[[A], R], argument: A, /, **options: Unpack[SentWith]) -> Sent: ...
    @overload
    def send(self, handler: Handler[[], R], /, **options: Unpack[SentWith]) -> Sent: ...
    @abstractmethod
    def send(self, handler: Handler[Any, Any], /, *args: Any, **kwargs: Any) -> Sent:
        """Start an invocation of a handler without waiting for its result."""

    @overload
    def call_by_name(
        self,
        service: str,
        handler: str,
        body: Any = ...,
        *,
        key: str | None = ...,
        type: TypeForm[T],
        **options: Unpack[CalledWith],
    ) -> CallFuture[T]: ...
    @overload
    def call_by_name(
        self, service: str, handler: str, body: Any = ..., *, key: str | None = ..., **options: Unpack[CalledWith]
    ) -> CallFuture[Any]: ...
    def call_by_name(
        self,
        service: str,
        handler: str,
        body: Any = ...,
        *,
        key: str | None = None,
        type: Any = Any,
        **options: Unpack[CalledWith],
    ) -> CallFuture[Any]:
        """Call a handler that this program can't import, like `call`::

            balance = await ctx.call_by_name("account", "deposit", 100, key="ada", type=int)

        ``body``, if given, is sent as JSON, and bytes unchanged; the result is decoded as ``type``. Raises
        TerminalError (404) if no such handler is registered.
        """
        raise NotImplementedError

    def send_by_name(
        self, service: str, handler: str, body: Any = ..., *, key: str | None = None, **options: Unpack[SentWith]
    ) -> Sent:
        """Like `call_by_name`, without waiting for the result. If no such handler is registered, the attempt is
        retried.
        """
        raise NotImplementedError

    @abstractmethod
    def options(
        self,
        *,
        delay: When | None = None,
        idempotency_key: str | None = None,
        headers: Mapping[str, str] | None = None,
        cancel_abandoned: bool | None = None,
        deadline: When | None = None,
        rerun_failed: bool = False,
        priority: Priority | None = None,
        expires: Duration | None = None,
    ) -> CallOptions:
        """Return an object whose ``call`` and ``send`` apply the given options::

            ctx.options(delay=60, idempotency_key="k").send(remind, "Ada")

        ``delay`` is for ``send`` only. ``cancel_abandoned`` is for ``call`` only, and overrides the handler's option of
        that name. ``priority`` and ``expires`` replace those of the callee.
        """

    @overload
    def attach(self, invocation: str, type: TypeForm[T]) -> Future[T]: ...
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
    def output(self, invocation: str, type: TypeForm[T]) -> Future[T | None]: ...
    @overload
    def output(self, invocation: Handler[..., R], /, *, idempotency_key: str | None = None) -> Future[R | None]: ...
    @abstractmethod
    def output(self, invocation: Any, type: Any = None, *, idempotency_key: str | None = None) -> Future[Any]:
        """Return an invocation's result like `attach`, but without waiting. The result is None if the invocation has
        not completed or does not exist.
        """

    @abstractmethod
    def cancel(self, invocation_id: str) -> None:
        """Cancel another invocation, like `Client.cancel`."""

    # ---------------------------------------------------------------- awakeables

    @abstractmethod
    def awakeable(self, type: TypeForm[T]) -> Awakeable[T]:
        """Create a future that is completed from outside, by its ``id``::

            approval = ctx.awakeable(bool)
            await ctx.run(mail_link, approval.id)
            if await approval: ...

        ``type`` is the type of the value. After a value of another type, the awakeable stays open; see `signal`.
        """

    def ask(self, message: str, type: TypeForm[T], *, timeout: Duration | None = None) -> Awakeable[T]:
        """Ask the caller a question whose answer has the given type::

            if await ctx.ask(f"Refund {cents} cents?", bool, timeout="3d"): ...

        An MCP client shows it to its user. Other callers find it on the invocation's stream, and answer by resolving
        the awakeable. The future raises `Unanswered` if the caller declines, or after ``timeout``.

        The stream's item has the member ``question``, with the fields ``id``, ``message``, ``schema`` and
        ``expires_at_ms``, among others. The node checks a client's answer for types, required fields, choices, bounds,
        lengths and dates, and refuses one that does not fit with 400. It can't run validators, check a ``Decimal`` in a
        string, or read through a codec. An answer that is invalid in those ways is set aside, as in `signal`.
        """
        raise NotImplementedError

    @abstractmethod
    def resolve_awakeable(self, id: str, value: Any) -> None:
        """Deliver the result of an awakeable."""

    @abstractmethod
    def reject_awakeable(self, id: str, message: str, *, code: int = 500) -> None:
        """Fail an awakeable: a TerminalError is raised where it is awaited."""

    # ---------------------------------------------------------------- events

    @overload
    def publish(self, event: KeyedEvent[None], /, *, idempotency_key: str | None = ...) -> Future[Published]: ...
    @overload
    def publish(self, event: KeyedEvent[T], value: T, /, *, idempotency_key: str | None = ...) -> Future[Published]: ...
    def publish(self, event: Any, value: Any = None, /, *, idempotency_key: str | None = None) -> Future[Published]:
        """Publish an event, exactly once, as in ``ctx.publish(paid[order], payment)``; see `holdfast.event`.

        The future tells who has received it, and need not be awaited. For 30 days, events with the same name, key and
        ``idempotency_key`` count as one. A shorter ``retention`` of the event shortens that, but never below a day.
        """
        raise NotImplementedError

    def wait_for(
        self, event: KeyedEvent[T], /, *, timeout: When | None = None, since: datetime | None = None
    ) -> Future[T]:
        """Wait for an event, and return its value::

            payment = await ctx.wait_for(paid[order], timeout="3d")

        It gets the oldest retained event with this key that was published since the invocation was accepted, or since
        ``since``, and that the invocation has not received yet. The future raises `EventTimeout` after ``timeout``.

        If a wait is cancelled, the next wait gets its event. A wait skips the event that has started its own
        invocation. In a virtual object, it also skips an event that an earlier exclusive call in the key's queue has
        already waited for and received.
        """
        raise NotImplementedError

    def cancel_on(self, event: KeyedEvent[Any], /, *, since: datetime | None = None) -> Future[None]:
        """Let an event cancel this invocation, from now until it ends or takes a checkpoint::

            await ctx.cancel_on(withdrawn[order])

        If the event has been published since the invocation was accepted, or since ``since``, this await raises
        `Cancelled`. An invocation that is cancelled meanwhile, for any reason, is not cancelled again.
        """
        raise NotImplementedError

    # ---------------------------------------------------------------- signals between invocations

    @abstractmethod
    def signal(self, name: str, type: TypeForm[T]) -> Future[T]:
        """Wait for the next value that a client or another handler sends to this invocation under ``name``::

            while (item := await ctx.signal("items", str)) != "the end": ...

        Values that arrive before they are requested are buffered, in order. A future takes a value only when it is
        awaited or inspected, so it may be dropped after a timeout.

        A value that does not fit ``type`` raises nothing here. A client gets 400 if the node knows that the handler
        waits with this type. Otherwise the value is set aside and listed as unconsumed, and the future takes the next.
        """

    @overload
    def send_signal(self, invocation_id: str, name: str, value: Any = None) -> None: ...
    @overload
    def send_signal(self, invocation_id: Handler[..., Any], name: str, value: Any = None) -> Future[None]: ...
    @abstractmethod
    def send_signal(self, invocation_id: Any, name: str, value: Any = None) -> Any:
        """Send a signal to another invocation, named by its id or as a workflow run::

            await ctx.send_signal(publish["episode-7"], "approved", "Ada")

        For a run, the future raises TerminalError if the key has none (404) or it has ended (409); see also
        `Handler.or_start`. A signal to an id has no future, and is listed as unconsumed if that invocation has ended.
        So is a signal to a run whose future you discard; it is listed as failed if the key has no run.
        """

    @overload
    def reject_signal(self, invocation_id: str, name: str, message: str, *, code: int = 500) -> None: ...
    @overload
    def reject_signal(
        self, invocation_id: Handler[..., Any], name: str, message: str, *, code: int = 500
    ) -> Future[None]: ...
    @abstractmethod
    def reject_signal(self, invocation_id: Any, name: str, message: str, *, code: int = 500) -> Any:
        """Send a failure: a TerminalError is raised where the signal is awaited."""


class SharedContext(Context):
    """The context of a virtual object's shared handler: it may read the state, concurrently with other handlers."""

    @property
    @abstractmethod
    def key(self) -> str:
        """The key of this virtual object or workflow run."""

    @overload
    def get(self, name: str, type: TypeForm[T]) -> Future[T | None]: ...
    @overload
    def get(self, name: str, type: TypeForm[T], default: T) -> Future[T]: ...
    @abstractmethod
    def get(self, name: str, type: Any, default: Any = None) -> Future[Any]:
        """Read the value stored under ``name``, or ``default`` if there is none. ``type`` is the value's type, or a
        `Serde`.

        If the stored value does not fit the type, the invocation waits for code that fits. A later ``ctx.set`` of this
        name pauses the run if this type would lose a part of the new value, or can't read an object of its own class.
        """

    @abstractmethod
    def keys(self) -> Future[list[str]]:
        """List the names of this key's stored values. Raises `TerminalError` with code 413 if they exceed 32 MiB."""

    def state_list(self, name: str, type: TypeForm[T]) -> SharedStateList[T]:
        """Return this key's list with the given name, for reading. ``type`` is the type of its items, or a `Serde`."""
        raise NotImplementedError


class ObjectContext(SharedContext):
    """The context of a virtual object's exclusive handler, which may write the state."""

    @abstractmethod
    def set(self, name: str, value: Any, *, serde: Serde[Any] | None = None, ttl: Duration | None = None) -> None:
        """Store a value under ``name`` in the state of this key.

        The write is not rolled back if the handler fails later; undo it yourself if needed. With ``ttl`` the value
        expires after that time, unless it is stored again: ``ctx.set("token", token, ttl="1h")``.
        """

    @abstractmethod
    def clear(self, name: str | None = None) -> None:
        """Delete the value stored under ``name``. Without a name, delete all values and lists of this key."""

    def state_list(self, name: str, type: TypeForm[T]) -> StateList[T]:
        """Return this key's list with the given name: state that can grow without making calls more expensive::

            messages = ctx.state_list("messages", Message)
            messages.append(message)
            recent = await messages.last(20)

        A list that was never appended to is empty. Lists and values have separate names.

        Items don't expire, and can't be edited. A removed item stays on disk until the invocations that have read it
        end or take a checkpoint.
        """
        raise NotImplementedError


class WorkflowContext(ObjectContext):
    """The context of a workflow's main handler."""

    @abstractmethod
    def promise(self, name: str, type: TypeForm[T]) -> Promise[T]:
        """Return this workflow run's promise with the given name and value type."""

    def handle_updates(
        self, variables: Any, /, *, until: Callable[[], object] | None = None, timeout: Duration | None = None
    ) -> Future[bool]:
        """Apply the workflow's updates to ``variables``, one at a time and in order; see `Workflow.update`::

            if not await ctx.handle_updates(cart, until=lambda: cart.is_closed, timeout="1h"): ...

        The result is True when ``until`` holds, and False after ``timeout``; neither interrupts an update. Later
        updates wait for the next call unless their validator refuses them, and fail when the run ends. Like every
        operation, it starts immediately, so updates are also applied while the run waits for something else.
        """
        raise NotImplementedError


class WorkflowSharedContext(SharedContext):
    """The context of a workflow's other handlers."""

    @abstractmethod
    def promise(self, name: str, type: TypeForm[T]) -> Promise[T]:
        """Return this workflow run's promise with the given name and value type."""
