"""The state of one virtual object or workflow, as one attempt sees it.

The start message carries all stored state or, if that is large or configured as lazy, some or none of it. A read of a
known value, including the attempt's own writes, completes immediately and is recorded with its result (eager). Other
reads ask the node (lazy). On replay, the recorded variant is used. A value whose time to live may have passed counts as
unknown, so the node decides whether it still exists. `state_fetching` keeps the lazy reads of a large object few.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from holdfast._calls.wire import STATE_NAME_BYTES_MAX, VOID, validate_name
from holdfast._handler.attempt.state_fetching import StateFetcher
from holdfast._handler.journal import commands
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.waiter import Waiter
from holdfast._handler.runners.clock import NodeClock
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, MessageType

EAGER_NAMES_BYTES_MAX = FRAME_BYTES_MAX // 2
"""Longer listings are left to the node, which records the failure if they don't fit into a frame."""

# Looking up a member of an enum takes as long as a function call.
_SET_STATE, _GET_EAGER_STATE = MessageType.SET_STATE, MessageType.GET_EAGER_STATE
_GET_LAZY_STATE = MessageType.GET_LAZY_STATE


class StateSnapshot(NamedTuple):
    """An attempt's view of its object's state when it ended; the fields are those of `State`."""

    values: dict[bytes, bytes | None]
    partial: bool
    expires_at_ms: dict[bytes, int]
    fetcher: StateFetcher | None


class State:
    """The attempt's cache of its object's state, which issues the state commands."""

    __slots__ = ("_clock", "_journal", "expires_at_ms", "fetcher", "narrowed", "partial", "read_types", "values")

    def __init__(
        self,
        journal: Journal,
        clock: NodeClock,
        values: dict[bytes, bytes | None],
        partial: bool,
        fetcher: StateFetcher | None,
    ) -> None:
        """In ``values``, None marks a key known to be absent. ``partial`` means that more keys may exist."""
        self._journal = journal
        self.values = values
        self.partial = partial
        self.fetcher = fetcher
        self._clock = clock
        self.read_types: dict[str, Any] = {}
        """By name, the type with which the handler has last read a value, unless it has cleared it since."""
        self.narrowed: dict[str, bytes] = {}
        """By name, each value from which a read has dropped members, since `values` lacks those of lazy reads."""
        self.expires_at_ms: dict[bytes, int] = {}
        """For each value with a time to live, the earliest time on the node's clock at which it may be gone."""

    def get(self, name: str, future: Waiter) -> None:
        """Complete ``future`` with the value, now or later."""
        journal, key = self._journal, state_key(name)
        number = journal.completion_id()
        recorded = journal.peek()
        unknown = key not in self.values and not (self._merge_pages() and key in self.values)
        if self._is_lazy(recorded, _GET_LAZY_STATE, unknown=unknown, keys=(key,)):
            command = pb.GetLazyStateCommandMessage(key=key, result_completion_id=number)
            journal.command(MessageType.GET_LAZY_STATE, command)
            journal.completions.wait(number, future)
            if unknown and recorded is None and self.fetcher is not None:
                self.fetcher.miss(key)
            return
        content, body = self.values.get(key), None
        if recorded is not None and recorded[0] == _GET_EAGER_STATE:
            read = pb.GetEagerStateCommandMessage.FromString(recorded[1])
            if read.key == key:
                content, body = read.value.content if read.HasField("value") else None, recorded[1]
        journal.command(_GET_EAGER_STATE, body or commands.get_eager_state(key, content), depth=2)
        future.complete(VOID if content is None else pb.Notification.FromString(commands.value_notification(content)))

    def keys(self, future: Waiter) -> None:
        """Complete ``future`` with the names, now or later."""
        journal = self._journal
        number = journal.completion_id()
        recorded = journal.peek()
        self._merge_pages()
        is_lazy = self._is_lazy(recorded, MessageType.GET_LAZY_STATE_KEYS, unknown=True, keys=self.expires_at_ms)
        if is_lazy or (recorded is None and sum(map(len, self.values)) > EAGER_NAMES_BYTES_MAX):
            command = pb.GetLazyStateKeysCommandMessage(result_completion_id=number)
            journal.command(MessageType.GET_LAZY_STATE_KEYS, command)
            journal.completions.wait(number, future)
            if self.partial and recorded is None and self.fetcher is not None:
                self.fetcher.miss_keys()
            return
        if recorded is not None and recorded[0] == MessageType.GET_EAGER_STATE_KEYS:
            message = pb.GetEagerStateKeysCommandMessage.FromString(recorded[1])
        else:
            known = sorted(key for key, value in self.values.items() if value is not None)
            message = pb.GetEagerStateKeysCommandMessage(value=pb.StateKeys(keys=known))
        journal.command(MessageType.GET_EAGER_STATE_KEYS, message)
        future.complete(pb.Notification(state_keys=message.value))

    def set(self, name: str, content: bytes, value: Any = None) -> None:
        key = state_key(name)
        self._journal.command(_SET_STATE, commands.set_state(key, content), depth=2, value=value)
        self.values[key] = content
        if self.expires_at_ms:
            self.expires_at_ms.pop(key, None)

    def set_expiring(self, name: str, content: bytes, kept_ms: int, value: Any = None) -> None:
        """Store a value whose time to live is ``kept_ms``."""
        key = state_key(name)
        command = commands.set_state(key, content) + pb.SetStateCommandMessage(kept_ms=kept_ms).SerializeToString()
        recorded = self._journal.command(_SET_STATE, command, depth=2, value=value)
        self.values[key] = content
        # A replayed write was stored at an unknown earlier time.
        self.expires_at_ms[key] = self._clock.now_ms() + kept_ms if recorded is None else 0

    def clear(self, name: str) -> None:
        key = state_key(name)
        self._journal.command(MessageType.CLEAR_STATE, pb.ClearStateCommandMessage(key=key))
        self.values[key] = None
        self.read_types.pop(name, None)
        self.expires_at_ms.pop(key, None)

    def clear_all(self) -> None:
        self._journal.command(MessageType.CLEAR_ALL_STATE, pb.ClearAllStateCommandMessage())
        self.values, self.expires_at_ms, self.read_types, self.narrowed = {}, {}, {}, {}
        self.partial = False

    def _merge_pages(self) -> bool:
        """Add the pages that have arrived, and return whether there were any. After `clear_all`, they are outdated."""
        if self.fetcher is None or not (self.partial and self.fetcher.pages):
            return False
        self.partial = not self.fetcher.merge(self.values, self.expires_at_ms)
        return True

    def _is_lazy(self, recorded: tuple[int, bytes] | None, lazy: int, unknown: bool, keys: Iterable[bytes]) -> bool:
        if recorded is not None:
            return recorded[0] == lazy
        return (self.partial and unknown) or (bool(self.expires_at_ms) and self._may_have_expired(keys))

    def _may_have_expired(self, keys: Iterable[bytes]) -> bool:
        now_ms = self._clock.now_ms()
        return any(self.expires_at_ms.get(key, now_ms + 1) <= now_ms for key in keys)


class AttemptState(msgspec.Struct, eq=False):
    """Where an attempt's `State` comes from. It is decoded on first use."""

    _journal: Journal
    _clock: NodeClock
    _sent: tuple[pb.StartMessage, ep.Open] | None  # the messages that opened the attempt, until they are decoded
    fetcher: StateFetcher | None
    """Set if the attempt has begun with a part of a large object's state."""
    loaded: State | None = None

    @property
    def is_selection(self) -> bool:
        """Whether the attempt lacks state that another start would bring."""
        return self.fetcher is not None and self.fetcher.is_selection

    def load(self) -> State:
        assert self._sent is not None, "the state is decoded once"
        (start, opening), self._sent = self._sent, None
        absent, expiring = opening.absent_state, opening.expiring_state
        values: dict[bytes, bytes | None] = dict.fromkeys(absent) if absent else {}
        for entry in start.state_map[:]:  # Iterating over a repeated field itself ends with an exception.
            values[entry.key] = entry.value
        state = self.loaded = State(self._journal, self._clock, values, start.partial_state, self.fetcher)
        if expiring:
            state.expires_at_ms = {each.name: each.expires_at_ms for each in expiring}
        return state

    def inherit(self, snapshot: StateSnapshot) -> None:
        """Use the state that the object's previous call left, instead of the one in the start message."""
        self.loaded = State(self._journal, self._clock, snapshot.values, snapshot.partial, snapshot.fetcher)
        self.loaded.expires_at_ms = snapshot.expires_at_ms
        self.fetcher = snapshot.fetcher if snapshot.partial else None

    def snapshot(self) -> StateSnapshot:
        state = self.loaded or self.load()
        return StateSnapshot(state.values.copy(), state.partial, state.expires_at_ms.copy(), state.fetcher)


def state_key(name: Any) -> bytes:
    """Validate and encode the name of a value or a list."""
    if not isinstance(name, str):
        raise TypeError(f"the name of a state entry must be a str, not {type(name).__name__}")
    return _encoded_name(name)


@lru_cache(maxsize=commands.NAMES_MAX)
def _encoded_name(name: str) -> bytes:
    return validate_name(name, "the name of a state entry", STATE_NAME_BYTES_MAX).encode()
