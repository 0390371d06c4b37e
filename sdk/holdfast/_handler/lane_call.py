"""What a handler finds around it in the lane: its context, futures of its steps, and something like an event loop.

They have what most short handlers use: steps, one after the other, and what an invocation knows of itself. Whatever
else is asked of them ends in `LaneLoop.needs_more`, and the handler leaves the lane.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import lru_cache
from inspect import CORO_CREATED, getcoroutinelocals, getcoroutinestate, iscoroutine
from sys import _getframe  # pyright: ignore[reportPrivateUsage]
from threading import get_ident
from types import CodeType, FrameType
from typing import Any, NamedTuple, NoReturn, ParamSpec, TypeVar, cast

from holdfast._handler.async_runner import AsyncFuture
from holdfast._handler.attempt import Progress
from holdfast._handler.calls import SentCall
from holdfast._handler.clock import NodeClock
from holdfast._handler.context import HandlerContext, check_step
from holdfast._handler.invocation import Invocation
from holdfast._handler.journal import Journal, issued_at, issued_in, used_outside
from holdfast._handler.lane_journal import LaneFuture, LaneJournal, stand_for
from holdfast._handler.location import is_users
from holdfast._handler.loop import InvocationLoop
from holdfast._handler.state import State
from holdfast._handler.steps import BEGUN, BegunStep, Step, StepKind, kind_of, kind_with, known_kind, new_step
from holdfast._handler.thread_runner import BlockingFuture
from holdfast._sdk_logger import SdkLogger
from holdfast._values.wire import (
    OBJECT_KEY_BYTES_MAX,
    Decode,
    decode_invocation_id,
    decode_none,
    value_decoder,
)
from holdfast.context import Future, StepOptions
from holdfast.errors import Suspended
from holdfast.handler import Handler, HandlerDefinition, HandlerType
from holdfast.retry_policy import Duration
from holdfast.serde import Serde, as_serde, serde_of
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType
from holdfast_proto.identifiers import seed_of

logger = SdkLogger()
P = ParamSpec("P")
T = TypeVar("T")

RECORDS_MAX = 1 << 62
_NOT_REPLAYED = Journal("")


class LaneLoop:
    """The running loop while handlers of the lane run, one at a time. It has nothing to offer: who asks for a task, a
    timer or the time needs a loop of its own."""

    def __init__(self, outer: asyncio.AbstractEventLoop, clock: NodeClock) -> None:
        self.outer = outer
        self.clock = clock
        self.log_level = 0
        """As for `Invocation`."""
        self.task = LaneTask(self)
        self.call: LaneCall | None = None
        """Whose turn it is."""
        self.departure: Suspended | None = None
        """Set when that one needs more than there is, whatever its code makes of the exception."""
        self.thread = get_ident()
        self.let_go: Callable[[int], None] = lambda stream: None
        """Give the call with this number an attempt; see `LaneExit`."""

    def is_turn_of(self, call: LaneCall | None) -> bool:
        return call is not None and self.call is call and get_ident() == self.thread

    def needs_more(self) -> NoReturn:
        """The way out of the lane: the handler unwinds, and begins anew as an `Attempt`."""
        if not self.is_turn_of(self.call):
            raise used_outside()
        if self.departure is None:
            self.departure = Suspended("this handler goes on in an attempt of its own")
        raise self.departure

    def get_debug(self) -> bool:
        return False

    def call_soon(self, callback: object, *args: object, context: Context | None = None) -> None:
        """From Python 3.14 on `asyncio.gather` tidies up who awaits what, of which nothing is kept here."""
        if getattr(getattr(callback, "func", None), "__name__", "") != "_discard_awaited_by":
            self.needs_more()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Of an `asyncio.gather` that failed, and that nobody awaited."""
        logger.error("%s", context.get("message"), exc_info=context.get("exception"))

    @property
    def invocation(self) -> Invocation | None:
        """For log records."""
        return None if self.call is None else self.call.invocation


stand_for(LaneLoop, InvocationLoop)


class LaneTask:
    """The current task of all of them: who wants more of it than to see it needs one of its own."""

    def __init__(self, loop: LaneLoop) -> None:
        self.lane_loop = loop

    def get_name(self) -> str:
        """As that of an attempt's. Each log record asks, from Python 3.12 on."""
        return "handler"

    def __getattr__(self, name: str) -> NoReturn:
        self.lane_loop.needs_more()

    def __eq__(self, other: object) -> NoReturn:
        self.lane_loop.needs_more()

    def __hash__(self) -> NoReturn:
        self.lane_loop.needs_more()


@dataclass(slots=True, eq=False)
class LaneHandler:
    """One that can run here."""

    definition: HandlerDefinition
    function: Callable[..., Coroutine[Any, Any, Any]]
    decode: Callable[[bytes], tuple[list[Any], dict[str, Any]]]
    serialize: Callable[[Any], bytes]
    departures: int = 0
    """How many more calls needed more than ended in the lane; beyond the limit, those turned away count."""


class LaneCall(HandlerContext):
    """One call. Its handler gets it as the context, with only those parts that are set here.

    ::

        coroutine  None, until the handler begins
        pending    None, or the step that it awaits ─┬─ outcome None: it runs
                                                     └─ else: that is on its way into the log
    """

    __slots__ = (
        "answer",
        "awaits",
        "coroutine",
        "did",
        "handler",
        "head",
        "is_due",
        "is_over",
        "lane_loop",
        "made",
        "outcome",
        "pending",
        "place",
        "run_command",
        "start",
        "stream",
        "variables",
    )

    variables: Context
    run_command: bytes
    """Of the step."""
    awaits: LaneFuture | asyncio.Future[Any]
    """Whatever the handler rests for. One of asyncio's gathers several of ours."""
    answer: tuple[LaneFuture, Serde[Any], bytes]
    """The result of a step that is recorded, for the handler."""

    def __init__(
        self, loop: LaneLoop, head: blocks.Head, handler: LaneHandler, start: blocks.Start, place: int
    ) -> None:
        self.lane_loop = loop
        self.head = head
        self.handler = handler
        self.start = start
        self.place = place
        self.stream = start.first + place
        self.coroutine: Coroutine[Any, Any, Any] | None = None
        self.did: LaneJournal | None = None
        """None: nothing so far."""
        self.pending: Step | None = None
        self.outcome: bytes | None = None
        self.is_due = True
        """Its handler is about to run."""
        self.is_over = False
        """What still runs of the handler is unwinding."""
        self.made: Invocation | None = None
        """Only if somebody asks for it."""

    # ---------------------------------------------------------------- for the lane

    def begin(self, variables: Context) -> Coroutine[Any, Any, Any]:
        """Raises what the input's serde raises."""
        args, kwargs = self.handler.decode(self.start.inputs[self.place])
        self.variables, self._definition = variables.copy(), self.handler.definition
        self._random = self._calls_made = self._state_known = None
        self.coroutine = coroutine = self.handler.function(self, *args, **kwargs)
        return coroutine

    def recorded(self) -> None:
        """The step is, with its result."""
        step, did = self.pending, self.did
        assert step is not None
        assert did is not None
        assert self.outcome is not None
        did.told.append((MessageType.RUN_COMPLETION, self.outcome, step.completion_id))
        did.news.append(None)
        future: Any = step.future
        self.answer = future, step.serde, self.outcome
        self.pending = self.outcome = None

    def may_await(self, future: Any) -> bool:
        """Whether the lane knows when the handler can go on."""
        if type(future) is _Gathering and future.get_loop() is self.lane_loop:
            future._asyncio_future_blocking = False  # as a task does
        elif type(future) is not LaneFuture or future.call is not self:
            return False
        self.awaits = future
        did, step = self.did, self.pending
        if did is not None and step is not None and (did.steps or step.future is not future):
            try:
                did.go_beside()
            except Suspended:
                return False
        return True

    @property
    def asks(self) -> bool:
        """Whether there are steps that have not begun, since the handler did not rest."""
        return self.pending is not None or (self.did is not None and bool(self.did.asked))

    def is_there(self, awaited: Any, did: LaneJournal) -> bool:
        """Whether the handler can go on at once, after all that was to be done when it rests."""
        soon, did.soon = did.soon, []
        for callback, future in soon:
            callback(future)
        return isinstance(awaited, _Gathering) and awaited.done()

    def hear(self) -> bool:
        """Hand over what is there, one after the other, until the handler can go on. Raises what a serde raises."""
        did, awaited = self.did, self.awaits
        assert did is not None
        while did.news:
            notification, future = did.news.pop(0), None
            if notification is None:
                future, serde, content = self.answer
                future.settle(serde.deserialize(content))
            else:
                did.deliver(notification)
            if self.made is not None:
                self.made.records = 0
            if awaited is future or awaited.done():
                return True
        return False

    def progress(self) -> Progress | None:
        """What an attempt has to know that takes over now."""
        if self.coroutine is None:
            return None
        did, step = self.did, self.pending
        if self.made is not None and did is not None and did.news:
            self.made.records = 0  # all that it said stands before what it will be told in the replay
        steps = [] if did is None else did.begun()
        if step is not None:
            steps.append(step)
            step.begun = step.begun or BegunStep(is_proposed=self.outcome is not None)
        return Progress(steps=steps, invocation=self.made)

    def forget(self, step: Step) -> None:
        """It has not begun: whoever takes over begins it."""
        if self.pending is step:
            self.pending = None
        elif self.did is not None:
            del self.did.steps[step.completion_id]

    def forget_asked(self) -> None:
        """As above."""
        self.pending = None
        if self.did is not None:
            self.did.forget_asked()

    def close(self) -> None:
        """It is over: what it held goes now, and not when Python looks for cycles."""
        if self.did is not None:
            self.did.close()
            self.awaits = self.answer = _NOTHING

    @contextmanager
    def silent(self) -> Generator[None, None, None]:
        """What the handler logs while it unwinds it will say in due time."""
        invocation = self.invocation
        records, invocation.records = invocation.records, -RECORDS_MAX
        yield
        invocation.records = records

    def frames(self) -> list[tuple[int, bytes]]:
        """What the node has recorded, or is about to."""
        entries = [] if self.did is None else self.did.entries()
        return blocks.opening_frames(self.head, self.start, self.place, entries)

    # ---------------------------------------------------------------- for the handler

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Where it was a plain step before, and is called as it should be, it is one again."""
        frame, turn = _getframe(1), self.lane_loop
        known = _known.get((id(frame.f_code), frame.f_lasti, id(function)))
        if (
            known is None
            or kwargs
            or turn.call is not self
            or self.is_over
            or get_ident() != turn.thread
            or not _FUTURES.isdisjoint(map(type, args))
        ):
            future = super().run(function, *args, **kwargs)
            _remember(frame, function)
            return future
        return self._begin_step(known.kind, _NO_OPTIONS, known.issued, function, args, kwargs)

    def get(self, name: str, type: Any, default: Any = None) -> Any:
        """As `run`: where an entry was read before, it is read again without asking what is right there."""
        frame = _getframe(1)
        known = _entries.get((id(frame.f_code), frame.f_lasti))
        if known is None or known.name != name or known.type is not type or not self._is_free:
            future = self._ordinarily(super().get, name, type, default)
            if known is None:
                _remember_entry(frame, name, type, as_serde(type))
            return future
        did, state, value = self.did or self.journal, self._state_known, default
        if state is None or self._definition.type is _SERVICE:
            return self._ordinarily(super().get, name, type, default)  # it has none
        content = state.values.get(known.key)
        if content is not None:
            try:
                value = known.serde.deserialize(content)
            except Exception:  # noqa: BLE001 - the ordinary way knows what to make of it
                return self._ordinarily(super().get, name, type, default)
        future = LaneFuture(self, decode_none, did.future_number())
        future.value, future.is_there = value, True
        did.completion_id()
        did.record(MessageType.GET_EAGER_STATE, _read_command(known.key, content) + known.issued)
        return future

    def set(self, name: str, value: object, *, serde: Serde[Any] | None = None, ttl: Duration | None = None) -> None:
        frame = _getframe(1)
        known = _entries.get((id(frame.f_code), frame.f_lasti))
        is_plain = serde is None and ttl is None
        if known is None or known.name != name or known.type is not type(value) or not is_plain:
            self._ordinarily(super().set, name, value, serde=serde, ttl=ttl)
            if known is None and is_plain:
                _remember_entry(frame, name, type(value), serde_of(value))
            return
        did, state = self.did or self.journal, self._state_known
        content = None
        if state is not None and self._is_free and self._definition.type is _EXCLUSIVE:
            try:
                content = known.serde.serialize(value)
            except Exception:  # noqa: BLE001 - as above
                content = None
        if state is None or content is None:
            self._ordinarily(super().set, name, value)
            return
        did.record(MessageType.SET_STATE, _write_head(known.key, len(content)) + content + known.issued)
        state.values[known.key] = content

    def call(self, handler: Handler[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        frame = _getframe(1)
        known = _called.get((id(frame.f_code), frame.f_lasti))
        parameter = None if known is None or kwargs else self._parameter(known.definition, handler, args)
        if known is None or parameter is None:
            future = self._ordinarily(super().call, handler, *args, **kwargs)
            if known is None:
                _remember_call(frame, handler)
            return future
        did = self.did or self.journal
        id_number, number = did.completion_id(), did.completion_id()
        message = pb.CallCommandMessage(
            service_name=known.definition.service,
            handler_name=known.definition.name,
            parameter=parameter,
            key=handler.key or "",
            invocation_id_notification_idx=id_number,
            result_completion_id=number,
        )
        did.record(MessageType.CALL, message.SerializeToString() + known.issued)
        did.urgent = True
        invocation_id = LaneFuture(self, decode_invocation_id, did.future_number())
        future = LaneFuture(self, known.decode, did.future_number())
        future.invocation_id_future = invocation_id
        did.waiting[id_number], did.waiting[number] = invocation_id, future
        return future

    def send(self, handler: Handler[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        frame = _getframe(1)
        known = _called.get((id(frame.f_code), frame.f_lasti))
        parameter = None if known is None or kwargs else self._parameter(known.definition, handler, args)
        if known is None or parameter is None:
            sent = self._ordinarily(super().send, handler, *args, **kwargs)
            if known is None:
                _remember_call(frame, handler)
            return sent
        did = self.did or self.journal
        number = did.completion_id()
        message = pb.OneWayCallCommandMessage(
            service_name=known.definition.service,
            handler_name=known.definition.name,
            parameter=parameter,
            key=handler.key or "",
            invocation_id_notification_idx=number,
        )
        did.record(MessageType.ONE_WAY_CALL, message.SerializeToString() + known.issued)
        did.urgent = True
        did.waiting[number] = invocation_id = LaneFuture(self, decode_invocation_id, did.future_number())
        return SentCall(cast("Future[str]", invocation_id))

    def _parameter(self, definition: HandlerDefinition, handler: Any, args: tuple[Any, ...]) -> bytes | None:
        """For a call of this very handler, with nothing to be said about it. None: there may be."""
        if type(handler) is not Handler or handler.definition is not definition or not self._is_free:
            return None
        key = handler.key
        if key is not None:
            usual = type(key) is str and key.isascii() and 0 < len(key) < OBJECT_KEY_BYTES_MAX
            if not usual or definition.service == self._definition.service:  # which might wait for itself
                return None
        try:
            return definition.parameters.encode(args, _NO_ARGUMENTS)
        except Exception:  # noqa: BLE001 - as above
            return None

    def _ordinarily(self, method: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return method(*args, **kwargs)
        except Exception:  # noqa: BLE001 - an attempt says what is wrong, with no frame of ours in its traceback
            self.needs_more()

    @property
    def _is_free(self) -> bool:
        """The context may be used here and now."""
        turn = self.lane_loop
        return turn.call is self and not self.is_over and get_ident() == turn.thread

    def _step(
        self,
        options: StepOptions,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        after: frozenset[int] = frozenset(),
    ) -> Future[Any]:
        if self.is_over or not self.lane_loop.is_turn_of(self):
            self.needs_more()
        for argument in args:
            if type(argument) is LaneFuture:
                self.needs_more()
        check_step(function, args)
        kind = kind_with(options, function) if options else kind_of(function)
        return self._begin_step(kind, options, issued_at(), function, args, kwargs)

    def _begin_step(
        self,
        kind: StepKind,
        options: StepOptions,
        issued: bytes,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
    ) -> Future[Any]:
        did, invocation = self.did or self.journal, self.made or self.invocation
        if self.pending is not None:
            did.go_beside()
        number = did.completion_id()
        self.run_command = _run_command(number, kind.name) + issued
        siblings = BEGUN.get()
        if siblings is not None:
            siblings.append(number)
        future: Any = LaneFuture(self, kind.decode, did.future_number())
        self.pending = step = new_step(kind, options, function, args, kwargs, invocation, number, future)
        if step.limit is not None and step.limit.name:
            self.needs_more()  # the nodes say when it may begin
        did.said = invocation.records
        return future  # type: ignore[no-any-return]

    @property
    def _attempt(self) -> NoReturn:
        self.needs_more()

    def needs_more(self) -> NoReturn:
        """As `LaneLoop.needs_more`, unless it is used where no context may be used: see `Journal.check`."""
        if self.is_over:
            raise Suspended("this attempt is over: what runs now is only unwinding, and nothing of it is recorded")
        if not self.lane_loop.is_turn_of(self):
            raise used_outside()
        self.lane_loop.needs_more()

    # Parts of the context that are made when they are used.

    @property
    def journal(self) -> Any:
        did: Any = self.did
        if did is None:
            did = self.did = LaneJournal(self, self.lane_loop)
            if self.start.states:
                self._state_known = State(did, NodeClock(), dict(self.start.states[self.place]), partial=False)
        return did

    @property
    def invocation(self) -> Invocation:
        if self.made is None:
            self.made = self._make_invocation()
        return self.made

    def _make_invocation(self) -> Invocation:
        head, start, place = self.head, self.start, self.place
        raw_id, key = start.id(place), start.keys[place] if start.keys else ""
        invocation = Invocation(head.service, head.handler, key, "", 1, _NOT_REPLAYED, self.lane_loop.log_level)
        invocation.lane = self.lane_loop, self.stream
        invocation.raw_id = raw_id
        invocation.random_seed = seed_of(raw_id)
        invocation.body = start.inputs[place]
        if head.headers:
            invocation.raw_headers = _headers_in(head.headers)
        if start.traces and place in start.traces:
            invocation.trace_id = start.traces[place][0].split("-")[1]
        return invocation


class _Known(NamedTuple):
    """A plain step at some place in the user's code."""

    code: CodeType
    function: object
    """Both are kept, so that their ids stay their own."""
    kind: StepKind
    issued: bytes


_KNOWN_MAX = 10_000
_known: dict[tuple[int, int, int], _Known] = {}
"""By code, instruction and function."""


def _remember(frame: FrameType, function: Any) -> None:
    """If what is run there is surely a plain step each time."""
    kind = known_kind(function)
    if kind is not None and kind.is_plain and is_users(frame.f_code.co_filename):
        if len(_known) >= _KNOWN_MAX:
            _known.clear()
        site = id(frame.f_code), frame.f_lasti, id(function)
        _known[site] = _Known(frame.f_code, function, kind, issued_in(frame))


class _KnownEntry(NamedTuple):
    """Of a key's state, at some place in the user's code that reads or writes it."""

    code: CodeType
    name: str
    type: object
    """What is asked for; or the class of what was written."""
    key: bytes
    serde: Serde[Any]
    issued: bytes


class _KnownCall(NamedTuple):
    """Of another handler."""

    code: CodeType
    definition: HandlerDefinition
    decode: Decode[Any]
    issued: bytes


_called: dict[tuple[int, int], _KnownCall] = {}
_NO_ARGUMENTS: dict[str, Any] = {}


def _remember_call(frame: FrameType, handler: Any) -> None:
    if type(handler) is Handler and is_users(frame.f_code.co_filename):
        if len(_called) >= _KNOWN_MAX:
            _called.clear()
        definition = handler.definition
        decode = value_decoder(definition.output, f"the result of {definition.path}")
        _called[id(frame.f_code), frame.f_lasti] = _KnownCall(frame.f_code, definition, decode, issued_in(frame))


_entries: dict[tuple[int, int], _KnownEntry] = {}
"""By code and instruction."""
_SERVICE, _EXCLUSIVE = HandlerType.SERVICE, HandlerType.EXCLUSIVE  # an enum's members are slow to reach


def _remember_entry(frame: FrameType, name: str, type: object, serde: Serde[Any]) -> None:
    if is_users(frame.f_code.co_filename):
        if len(_entries) >= _KNOWN_MAX:
            _entries.clear()
        site = id(frame.f_code), frame.f_lasti
        _entries[site] = _KnownEntry(frame.f_code, name, type, name.encode(), serde, issued_in(frame))


def _read_command(key: bytes, content: bytes | None) -> bytes:
    """Without where it was issued, as `_write_head`."""
    return _read_nothing(key) if content is None else _read_head(key, len(content)) + content


@lru_cache(maxsize=4_096)
def _read_nothing(key: bytes) -> bytes:
    return pb.GetEagerStateCommandMessage(key=key, void=pb.Void()).SerializeToString()


@lru_cache(maxsize=4_096)
def _read_head(key: bytes, size: int) -> bytes:
    """The command up to the entry's value, which depends on its length."""
    value = pb.Value(content=bytes(size))
    return pb.GetEagerStateCommandMessage(key=key, value=value).SerializeToString()[: -size or None]


@lru_cache(maxsize=4_096)
def _write_head(key: bytes, size: int) -> bytes:
    return pb.SetStateCommandMessage(key=key, value=pb.Value(content=bytes(size))).SerializeToString()[: -size or None]


LaneCall.__name__ = LaneCall.__qualname__ = HandlerContext.__name__
"""In Python's words about it, as for `LaneFuture`."""
for _method in (LaneCall.run, LaneCall.get, LaneCall.set, LaneCall.call, LaneCall.send):
    _method.__qualname__ = f"{LaneCall.__name__}.{_method.__name__}"
_PARTS = {
    "_invocation": LaneCall.invocation,
    "_journal": LaneCall.journal,
    "_runner": LaneCall.journal,
    "_cancellation": LaneCall.journal,
    "_node": property(lambda call: call.lane_loop.clock),
}
"""What a `HandlerContext` is given, and a call of the lane makes; it has no others but those that `begin` sets."""
for _name in {*HandlerContext.__slots__} - {"_definition", "_random", "_calls_made", "_state_known"}:
    setattr(LaneCall, _name, _PARTS.get(_name, property(LaneCall.needs_more)))

_NOTHING: Any = None
_NO_OPTIONS: StepOptions = {}
_FUTURES = frozenset((LaneFuture, AsyncFuture, BlockingFuture))
"""No step is given one that was not waited for."""
_Gathering: Any = asyncio.tasks._GatheringFuture  # type: ignore[attr-defined]


@lru_cache(maxsize=4_096)
def _run_command(number: int, name: str) -> bytes:
    return pb.RunCommandMessage(result_completion_id=number, name=name).SerializeToString()


@lru_cache(maxsize=64)
def _headers_in(command: bytes) -> Sequence[pb.Header]:
    return tuple(pb.InputCommandMessage.FromString(command).headers)


def close_unawaited(departure: Suspended) -> None:
    """Coroutines that a handler was about to hand to asyncio: nobody will await them, and Python would complain."""
    trace = departure.__traceback__
    while trace is not None:
        _close_created(trace.tb_frame.f_locals.values())
        trace = trace.tb_next


def _close_created(values: Iterable[object]) -> None:
    for value in values:
        several = cast("Sequence[object]", value) if isinstance(value, tuple | list) else (value,)
        for each in several:
            if iscoroutine(each) and getcoroutinestate(each) == CORO_CREATED:
                arguments = list(getcoroutinelocals(each).values())  # these may be such coroutines too
                each.close()
                _close_created(arguments)
