"""A call in the lane as its leader knows it, and what calls of one handler have in common."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from enum import Enum, auto
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import msgspec

from holdfast_log.types import LogError
from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler
from holdfast_partition_processor.lane.holding import TYPES
from holdfast_partition_processor.machine.many import invoke
from holdfast_partition_processor.model.action import InvocationCompleted
from holdfast_partition_processor.model.command import CallHead, Deployment, HandlerType, Invoke, StoredFrame
from holdfast_partition_processor.model.trace import TraceContext
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.session import Stream

if TYPE_CHECKING:
    from holdfast_partition_processor.lane.blocks_at_endpoint import Block

INACTIVITY_MS_MIN = 2_000
"""Whoever wants his handlers asked to leave sooner than that has them alone: in a block nobody asks."""
LEFT_MIN = 16
AWAY_SECONDS = 10.0


class Habit:
    """Whether the calls of a handler stay in the lane. One that mostly leaves it, since it sleeps or
    takes its time, is better off without it, and is tried again later."""

    __slots__ = ("_left", "_stayed", "away_until")

    def __init__(self) -> None:
        self._left = self._stayed = 0
        self.away_until = 0.0
        """By the event loop's clock, as ``now`` below."""

    def left(self, now: float) -> None:
        self._left += 1
        if self._left >= LEFT_MIN and self._left > self._stayed:
            self.away_until = now + AWAY_SECONDS
            self._left = self._stayed = 0

    def stayed(self, times: int) -> None:
        self._stayed += times


class Plan(msgspec.Struct, frozen=True, eq=False):
    """What calls of one handler, and of one key of it, have in common, as long as the catalog stays as it is."""

    head: CallHead
    resolved: ResolvedHandler
    catalog: Catalog
    habit: Habit = msgspec.field(default_factory=Habit)
    routed: bytes = b""
    """The partition key, if there is a key."""
    partition: int | None = None
    """Of its key, or of its limits."""
    under: dict[object, Plan | None] | None = None
    """Where each call has limits of its own: the plan for those that come under the same, by their `Flow`, and by what
    their input says of it (`FlowPlan.read`). None there: they go alone."""

    def suits(self, catalog: Catalog, now: float) -> bool:
        return self.catalog is catalog and self.habit.away_until <= now


def takes_many(deployment: Deployment) -> bool:
    """Requests at once, if it is at an endpoint over HTTP."""
    http = deployment.http
    return http is None or not (http.http_1 or deployment.address.startswith("arn:"))


def is_for_blocks(resolved: ResolvedHandler) -> bool:
    settings = resolved.settings
    return (
        takes_many(resolved.deployment)
        and resolved.handler.type in TYPES
        and (resolved.handler.type is HandlerType.SERVICE or settings.state_sent is None)
        and settings.inactivity_timeout_ms >= INACTIVITY_MS_MIN
    )


class Client(Protocol):
    """Who waits for the result of a call. Also a `Waiter`, which is all that it is once its call has left the lane."""

    id: bytes
    partition: int

    @staticmethod
    def all_completed(answers: Answers) -> None:
        """Tell clients of this class of their results. `completed_each` does for those who don't come by the
        thousand."""

    def completed(self, result: InvocationCompleted) -> None: ...
    def lost(self, error: LogError) -> None: ...
    def replied(self, reply: Any) -> None: ...

    def stand_alone(self, command: Invoke) -> bool:
        """Its invocation, which this command would have begun, is one like any other from here on. False: nobody waits
        any more."""

    def begin_alone(self, command: Invoke) -> None:
        """Nothing was begun: do it the ordinary way, which says what is wrong."""


Answers: TypeAlias = list[tuple[Any, bytes]]
"""Clients, and the results of their calls."""


def completed_each(answers: Answers) -> None:
    for client, value in answers:
        try:
            client.completed(InvocationCompleted(client.id, value, None))
        except Exception as error:  # noqa: BLE001 - reported; the others must still be answered
            report(error)


def report(error: Exception) -> None:
    context = {"message": "a client of the lane failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


class Trace(Protocol):
    """What is told of a call that belongs to a trace, see `attempt_trace`."""

    context: TraceContext

    @property
    def for_callees(self) -> bytes: ...
    def stores(self, frames: tuple[StoredFrame, ...]) -> None: ...
    def returned(self, resolved: ResolvedHandler) -> None:
        """That is on its way into the log; `tell` follows when it is applied."""

    def tell(self) -> None: ...


class Now(Enum):
    """What a call waits for."""

    HANDLER = auto()
    STEP = auto()  # it is on its way into the log
    END = auto()


class LaneCall(msgspec.Struct, eq=False):
    id: bytes
    plan: Plan
    headers: bytes
    """The Input command without its value."""
    value: bytes
    client: Client
    is_sent: bool = False
    """Its client waits only until it is durable, and is told so by `Client.replied`. From then on it has none."""
    now: Now = Now.HANDLER
    created_ms: int = 0
    numbers: int = 0
    """Completion ids that its commands have."""
    open_steps: frozenset[int] = frozenset()
    """Of these: steps that it has told of, but not what came of them."""
    incarnation: int = 0
    """Entry of the log that began it."""
    block: Block | None = None
    place: int = 0
    app_knows: bool = False
    """That it is a stream from now on."""
    trace: Trace | None = None
    """If it belongs to one, and this node traces."""

    @property
    def input(self) -> bytes:
        return self.headers + blocks.value_prefix(len(self.value)) + self.value

    def begins(self) -> Invoke:
        """The command that would begin it alone."""
        return invoke(self.plan.head, self.id, self.input)


_trace = attrgetter("trace")


def traced(calls: Iterable[LaneCall]) -> list[tuple[LaneCall, Trace]]:
    """Those that belong to a trace, and that. Nearly none does, so nothing is done for each."""
    return [(call, call.trace) for call in filter(_trace, calls) if call.trace is not None]


def taken_apart(entry: bytes) -> tuple[bytes, bytes] | None:
    """An Input command, as `LaneCall` has it: what stands before the value, and the value. None: it is written in some
    other way."""
    value = pb.InputCommandMessage.FromString(entry).value.content
    end = blocks.value_prefix(len(value)) + value
    return (entry[: -len(end)], value) if entry.endswith(end) else None


class Nobody:
    """Behind a stream that is reset at once, and behind a call that an invocation called."""

    id = b""
    partition = 0

    @staticmethod
    def all_completed(answers: Answers) -> None: ...

    def completed(self, result: InvocationCompleted) -> None: ...
    def replied(self, reply: Any) -> None: ...
    def begin_alone(self, command: Invoke) -> None: ...

    def stand_alone(self, command: Invoke) -> bool:
        return False

    def opened(self, stream: Stream) -> None: ...
    def received(self, data: bytes) -> None: ...
    def lost(self, *why: object) -> None: ...


NOBODY = Nobody()
