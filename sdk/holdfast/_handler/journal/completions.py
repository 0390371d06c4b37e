"""The commands of one attempt whose results are not delivered yet, and who waits for each."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from holdfast._handler.journal.waiter import Waiter
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import IDLE_TIMERS_MAX, MessageType, encode_frame

GIVEN_UP_MAX = 100
"""Most given-up steps that one command marks, so that it keeps room for its value. Later commands mark the rest."""


class Follower(NamedTuple):
    """A call or a send whose command is not sent yet, and must not overtake the steps that the handler has left."""

    frame: bytes
    command_index: int
    handling: int  # a `Handling`


class Completions(msgspec.Struct, eq=False):
    """Hands each result to the waiter with its completion id. Only its own methods change it."""

    waiters: dict[int, Waiter] = {}
    """By completion id, in the order of their commands."""
    timers: dict[int, Waiter] = {}
    """Those of `waiters` that belong to sleeps."""
    given_up: list[int] = []
    """The steps whose futures were cancelled, and that no command has marked yet. The futures append to it."""
    left: set[int] | None = None
    """The steps that the handler has left since the attempt last looked; None until it leaves one. See `left_steps`."""
    followers: list[Follower] | None = None
    """The new calls and sends since then, if it has ever left one."""
    _idle_timers: tuple[int, ...] = ()  # What `report_idle_timers` last told the node.
    _list_items: dict[int, list[bytes]] | None = None  # By the completion id of their read.

    def wait(self, completion_id: int, waiter: Waiter) -> None:
        self.waiters[completion_id] = waiter

    def wait_for_timer(self, completion_id: int, waiter: Waiter) -> None:
        self.waiters[completion_id] = self.timers[completion_id] = waiter

    def resolve(self, completion_id: int, value: Any) -> None:
        """Deliver the result of a step that has run in this attempt, and is therefore decoded already."""
        future: Any = self.waiters.pop(completion_id)  # A step's waiter is always a `DurableFuture`.
        future.resolve(value)

    def complete(self, completion_id: int, notification: pb.Notification) -> None:
        self.timers.pop(completion_id, None)
        waiter = self.waiters.pop(completion_id, None)
        if waiter is not None:  # Otherwise it is a duplicate, or an abandoned timer.
            waiter.complete(notification)

    def receive_list_items(self, body: bytes) -> None:
        """Keep the items in a ListItems frame for the result of their read, which follows. Raises DecodeError."""
        message = ep.ListItems.FromString(body)
        if self._list_items is None:
            self._list_items = {}
        self._list_items.setdefault(message.completion_id, []).extend(message.values)

    def take_list_items(self, completion_id: int) -> list[bytes]:
        return [] if self._list_items is None else self._list_items.pop(completion_id, [])

    def waiter(self, completion_id: int) -> Waiter | None:
        """Return the waiter for this result, even a cancelled one, or None if the result was delivered."""
        return self.waiters.get(completion_id)

    def awaited_ids(self) -> list[int]:
        return [number for number, waiter in self.waiters.items() if waiter.awaited]

    def open_steps(self) -> list[int]:
        """Return the completion ids of the steps whose results were not delivered."""
        return [number for number, waiter in self.waiters.items() if getattr(waiter, "is_step", False)]

    def leave(self, step: int) -> None:
        if self.left is None:
            self.left = set()
        self.left.add(step)

    def take_left(self) -> set[int]:
        left, self.left = self.left, set()
        return left or set()

    def follow(self, follower: Follower) -> None:
        if self.followers is None:
            self.followers = []
        self.followers.append(follower)

    def take_followers(self) -> list[Follower]:
        followers, self.followers = self.followers, None
        return followers or []

    def take_given_up(self) -> bytes:
        """Return the mark that tells a reset which steps a replay would not start."""
        mark = pb.IssuedAt(given_up=self.given_up[:GIVEN_UP_MAX]).SerializeToString()
        del self.given_up[:GIVEN_UP_MAX]
        return mark

    def report_idle_timers(self) -> list[bytes]:
        """Return the frame that lists the open sleeps that nothing awaits, unless the node knows them."""
        timers = self.timers.items() if len(self.timers) <= IDLE_TIMERS_MAX else ()
        if (idle := tuple([number for number, waiter in timers if not waiter.awaited])) == self._idle_timers:
            return []
        self._idle_timers = idle
        message = pb.AwaitingOnMessage(idle_timers=pb.IdleTimers(completion_ids=idle))
        return [encode_frame(MessageType.AWAITING_ON, message.SerializeToString())]

    def close(self) -> None:
        self.waiters.clear()
        self.timers.clear()
        if self._list_items is not None:  # Writing a struct's field is slow.
            self._list_items = None


@lru_cache(maxsize=1_024)
def acknowledged_step(body: bytes) -> int:
    """Return the completion id in a ProposeRunCompletionAck. All invocations receive the same few."""
    return pb.Notification.FromString(body).completion_id  # Both messages have it in field 1.
