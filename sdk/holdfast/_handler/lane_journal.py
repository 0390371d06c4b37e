"""What a handler has done in the lane, and what came of it.

It stands where an attempt has its journal, its runner and its cancellation: the context, `State` and `Calls` issue
their commands here by the same code, so the same is recorded. Whatever the lane does not know ends in
`LaneCall.needs_more`.
"""

from __future__ import annotations

from asyncio import InvalidStateError, gather
from collections.abc import Callable
from contextvars import Context
from itertools import count
from threading import get_ident
from typing import TYPE_CHECKING, Any, NoReturn, cast

from google.protobuf.message import Message

from holdfast._handler.async_runner import AsyncFuture, AsyncRunner
from holdfast._handler.calls import Cancellation
from holdfast._handler.journal import Journal, issued_at, used_outside
from holdfast._handler.steps import BegunStep, Step
from holdfast._values.wire import Decode, from_failure
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MalformedFrame, MessageType, encode_frames, split_frames

if TYPE_CHECKING:
    from holdfast._handler.lane_call import LaneCall, LaneLoop

_URGENT = frozenset((MessageType.CALL, MessageType.ONE_WAY_CALL))
"""Commands that are news to others than the handler itself."""


class LaneJournal:
    """See the module."""

    __slots__ = (
        "_call",
        "_size",
        "_turn",
        "asked",
        "completion_id",
        "ended",
        "future_number",
        "news",
        "said",
        "soon",
        "steps",
        "told",
        "untold",
        "urgent",
        "waiting",
    )

    def __init__(self, call: LaneCall, turn: LaneLoop) -> None:
        self._call = call
        self._turn = turn
        self.completion_id: Callable[[], int] = count(1).__next__
        self.future_number: Callable[[], int] = count(1).__next__
        self.waiting: dict[int, LaneFuture] = {}
        self.untold: list[tuple[int, bytes]] = []
        """What the node does not know yet."""
        self._size = 0
        self.said = 0
        """Records of the log before the last command: the handler will not repeat them once that is recorded."""
        self.told: list[tuple[int, bytes, int]] = []
        """What the node has, or is about to have: types and bodies. Of a step's completion there is the bare result,
        and the step's number."""
        self.news: list[pb.Notification | None] = []
        """For the handler, in their order. None: its step is durable."""
        self.urgent = False
        """Whether somebody else waits for what the node does not know yet."""
        self.soon: list[tuple[Callable[[LaneFuture], object], LaneFuture]] = []
        """To be called when the handler rests."""
        self.steps: dict[int, Step] = {}
        """Those that go beside others, by number, until their results are recorded."""
        self.asked: list[Step] = []
        """Of these, that are to begin when the handler rests."""
        self.ended: dict[int, tuple[Any, bool]] = {}
        """Of these: their results, and whether the node knows them."""

    # ---------------------------------------------------------------- for the context and its parts

    def check(self) -> None:
        """As `Journal.check`."""
        call, turn = self._call, self._turn
        if call is not turn.call or call.is_over or get_ident() != turn.thread:
            call.needs_more()

    def peek(self) -> None:
        """Nothing is replayed here."""

    def command(self, code: MessageType, message: Message) -> None:
        self.check()
        self.record(code, message.SerializeToString() + issued_at())
        if code in _URGENT:
            self.urgent = True

    def record(self, code: MessageType, body: bytes) -> None:
        """As `command`, for who has checked and encoded it."""
        call = self._call
        if call.pending is not None:
            self.go_beside()
        self._issue(code, body)
        if call.made is not None:
            self.said = call.made.records

    def _issue(self, code: MessageType, body: bytes) -> None:
        self._size += len(body)
        if code not in blocks.COMMANDS or self._size > blocks.COMMANDS_BYTES_MAX:
            self._call.needs_more()
        self.untold.append((code, body))

    def wait(self, completion_id: int, waiter: LaneFuture) -> None:
        self.waiting[completion_id] = waiter

    def future(self, decode: Decode[Any]) -> LaneFuture:
        return LaneFuture(self._call, decode, self.future_number())

    def track(self, call: LaneFuture) -> None:
        """Who is cancelled has left before he hears of it."""

    def needs_more(self) -> Any:
        self._call.needs_more()

    # ---------------------------------------------------------------- steps beside others

    def go_beside(self) -> None:
        """The call's step is not the only thing that it waits for: so its command and its result go by themselves."""
        call = self._call
        step, call.pending = call.pending, None
        assert step is not None
        self._issue(MessageType.RUN, call.run_command)
        number = step.completion_id
        self.steps[number], self.waiting[number] = step, cast("LaneFuture", step.future)
        self.asked.append(step)

    def propose(self, number: int, value: Any, content: bytes) -> bool:
        """The result of such a step. False: it is too much."""
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=number, value=content).SerializeToString()
        self._size += len(proposal)
        if self._size > blocks.COMMANDS_BYTES_MAX:
            return False
        self.untold.append((MessageType.PROPOSE_RUN_COMPLETION, proposal))
        self.ended[number] = value, False
        return True

    def forget_asked(self) -> None:
        """These have not begun: whoever takes over begins them."""
        for step in self.asked:
            del self.steps[step.completion_id]
        self.asked.clear()

    def begun(self) -> list[Step]:
        """Such steps for an attempt that takes over."""
        for number, step in self.steps.items():
            value, is_known = self.ended.get(number, (None, False))
            if step.begun is None:
                ended = (value, None) if number in self.ended and not is_known else None
                step.begun = BegunStep(ended, is_proposed=is_known)
        return list(self.steps.values())

    # ---------------------------------------------------------------- for the lane

    def tell(self) -> bytes:
        """It is told now: whole frames."""
        if self.said:
            made = self._call.made
            assert made is not None, "it has logged something"
            made.records -= self.said
            self.said = 0
        entries = self.untold
        if not entries:
            return b""
        self.untold, self._size, self.urgent = [], 0, False
        if self.ended:
            self.ended = {number: (value, True) for number, (value, _) in self.ended.items()}
            self.told += [(code, body, 0) for code, body in entries if code != MessageType.PROPOSE_RUN_COMPLETION]
        else:
            self.told += [(code, body, 0) for code, body in entries]
        return encode_frames(entries)

    def hear(self, frames: bytes) -> None:
        """Notifications. Raises MalformedFrame, DecodeError."""
        for code, _, body in split_frames(frames):
            notification = pb.Notification.FromString(body)
            if not notification.HasField("completion_id"):
                raise MalformedFrame(f"news of type 0x{code:04x} for a call of a block")
            self.told.append((code, body, 0))
            self.news.append(notification)

    def deliver(self, notification: pb.Notification) -> None:
        if self.steps:
            self.steps.pop(notification.completion_id, None)
        waiter = self.waiting.pop(notification.completion_id, None)
        if waiter is not None:
            waiter.complete(notification)

    def close(self) -> None:
        """The call is over."""
        self._call = _NOBODY
        for held in (self.waiting, self.news, self.soon, self.steps):
            held.clear()

    def entries(self) -> list[tuple[int, bytes]]:
        """All that stands behind the input."""
        return [(code, blocks.run_completion(number, body) if number else body) for code, body, number in self.told]


class LaneFuture:
    """What a context gives in the lane: to be awaited. One class for all, as `DurableFuture`.

    It is its own iterator, which knows no ``throw``: so an error is raised where it is awaited, with nothing of ours in
    its traceback, as by a future of asyncio's. And it is enough of one for `asyncio.gather`.
    """

    __slots__ = ("_callbacks", "_decode", "_number", "call", "error", "invocation_id_future", "is_there", "value")

    _asyncio_future_blocking = False
    invocation_id_future: LaneFuture

    def __init__(self, call: LaneCall, decode: Decode[Any], number: int) -> None:
        self.call = call
        self._decode = decode
        self._number = number
        self._callbacks: tuple[Callable[[LaneFuture], object], ...] = ()
        self.value: Any = None
        self.error: BaseException | None = None
        """The lane raises it when this is awaited."""
        self.is_there = False

    def __await__(self) -> LaneFuture:
        return self

    def __next__(self) -> LaneFuture:
        if self.is_there and self.error is None:
            raise StopIteration(self.value)
        return self

    def settle(self, value: Any) -> None:
        self.value, self.is_there = value, True
        callbacks, self._callbacks = self._callbacks, ()
        for callback in callbacks:
            callback(self)

    def complete(self, notification: pb.Notification) -> None:
        """As `AsyncFuture.complete`."""
        value: Any = None
        if notification.HasField("failure"):
            self.error = from_failure(notification.failure)
        else:
            try:
                value = self._decode(notification)
            except Exception as error:  # noqa: BLE001 - a serde of the user's may raise anything; it belongs to the awaiter
                self.error = error
        self.settle(value)

    def done(self) -> bool:
        """A step in its thread asks this too, to know whether it is still wanted: if the call leaves, its attempt wants
        it."""
        return self.is_there

    def get_loop(self) -> LaneLoop:
        return self.call.lane_loop

    def add_done_callback(self, callback: Callable[[LaneFuture], object], *, context: Context | None = None) -> None:
        if getattr(callback, "__module__", "") != gather.__module__:
            self.call.needs_more()
        if self.is_there:
            did = self.call.did
            assert did is not None, "this is of it"
            did.soon.append((callback, self))
        else:
            self._callbacks = (*self._callbacks, callback)

    def cancelled(self) -> bool:
        return False

    def exception(self) -> BaseException | None:
        if not self.is_there:
            raise InvalidStateError("Exception is not set.")
        return self.error

    def result(self) -> Any:
        if not self.is_there:
            raise InvalidStateError("Result is not set.")
        if self.error is not None:
            raise self.error
        return self.value

    @property
    def invocation_id(self) -> LaneFuture:
        return self.invocation_id_future

    def needs_more(self) -> NoReturn:
        self.call.needs_more()

    def __bool__(self) -> NoReturn:
        self.call.needs_more()

    def __str__(self) -> NoReturn:
        self.call.needs_more()

    def __eq__(self, other: object) -> bool:
        return other is self or (type(other) is not LaneFuture and self.call.needs_more())

    def __hash__(self) -> int:
        """As that of `AsyncFuture`."""
        return self._number


LaneFuture.__name__ = LaneFuture.__qualname__ = "AsyncFuture"
"""Python's words about what was not awaited are recorded, and `failure.advised` looks for them."""


class _Nobody:
    """Behind what is left of a call that is over."""

    def needs_more(self) -> NoReturn:
        raise used_outside()


_NOBODY: Any = _Nobody()


def stand_for(stand_in: Any, *types: type) -> None:
    """What else instances of ``types`` have is asked of a ``stand_in`` in vain: it `needs_more`. (A ``__getattr__``
    would say so too, but Python reads all attributes of such a class several times slower.)"""
    left = property(stand_in.needs_more)
    for name in {name for each in types for name in dir(each) if not name.startswith("__")}:
        if not hasattr(stand_in, name):
            setattr(stand_in, name, left)


stand_for(LaneJournal, Journal, AsyncRunner, Cancellation)
stand_for(LaneFuture, AsyncFuture)
