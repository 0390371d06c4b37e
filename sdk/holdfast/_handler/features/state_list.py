"""The lists of a virtual object or workflow, as a handler uses them.

Unlike values, lists are not cached in the attempt: every operation is a command, which the node applies in order. The
result of a read holds only the positions of its items. The node sends the items in frames of their own just before that
result, also in each replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from holdfast._calls import wire
from holdfast._handler.attempt.core import Operations
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.state import state_key
from holdfast._handler.attempt.state_values import read_item, write_items
from holdfast._handler.journal.errors import ProtocolError
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import LARGE_VALUE_RULES
from holdfast._handler.journal.size import UNMEASURED_BYTES_MAX
from holdfast._handler.runners.runner import Runner, spare_read
from holdfast.context import Future, StateList
from holdfast.serde import Serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import APPENDED_ITEMS_MAX, MessageType

INDEX_MAX = 2**63 - 1
"""The largest index or count that a command can hold. No list is that long, so larger ones are clamped."""


class DurableList(StateList[Any], Operations):
    """The list that `SharedContext.state_list` returns. ``check_writes`` raises in a shared handler."""

    def __init__(
        self,
        name: str,
        serde: Serde[Any],
        journal: Journal,
        invocation: Invocation,
        runner: Runner,
        check_writes: Callable[[str], None],
    ) -> None:
        self._key = state_key(name)
        self._what = f"an item of list {name!r}"
        self._serde = serde
        self._journal = journal
        self._runner = runner
        self._check_writes = check_writes
        self._invocation = invocation

    def length(self) -> Future[int]:
        return self._read(0, 0, lambda notification: notification.list_range.length)

    def read(self, start: int = 0, stop: int | None = None, *, bytes_max: int | None = None) -> Future[list[Any]]:
        if bytes_max is not None and (bytes_max := _index(bytes_max, "bytes_max")) < 1:
            raise ValueError(f"bytes_max must be positive, got {bytes_max}")
        stop = None if stop is None else _index(stop, "stop")
        return self._read(_index(start, "start"), stop, self._decode, bytes_max or 0)

    def last(self, count: int) -> Future[list[Any]]:
        count = _count(count)
        return self._read(-count, None if count else 0, self._decode)

    def append(self, item: Any, /, *, may_differ: bool = False) -> None:
        self._append("append", [item], may_differ)

    def extend(self, items: Iterable[Any], /, *, may_differ: bool = False) -> None:
        if isinstance(items, str | bytes):
            raise TypeError(f"extend takes an iterable of items, not {type(items).__name__}; append adds one item")
        self._append("extend", items, may_differ)

    def drop_oldest(self, count: int) -> None:
        self._trim("drop_oldest", pb.TrimListCommandMessage(key=self._key, drop=_count(count)))

    def keep_last(self, count: int) -> None:
        self._trim("keep_last", pb.TrimListCommandMessage(key=self._key, keep=_count(count)))

    def clear(self) -> None:
        self._trim("clear", pb.TrimListCommandMessage(key=self._key, keep=0))

    def _append(self, method: str, items: Iterable[Any], may_differ: bool) -> None:
        self._check_writes(f"a list's {method}")
        items = list(items)
        values = write_items(self._journal, self._what, self._serde, items)
        # An oversized item is refused before any other is appended, and before a replay takes a later entry for it.
        if (may_differ and len(values) == 1) or (len(values) > 1 and self._journal.rules >= LARGE_VALUE_RULES):
            for value in values:
                if len(value) > UNMEASURED_BYTES_MAX:
                    body = self._appending([value]).SerializeToString()
                    self._journal.size_limit.check(MessageType.APPEND_LIST, body, self._journal.rules)
        for start in range(0, len(values), APPENDED_ITEMS_MAX):
            part = slice(start, start + APPENDED_ITEMS_MAX)
            self._append_part(items[part], values[part], may_differ)

    def _append_part(self, items: list[Any], values: list[bytes], may_differ: bool) -> None:
        """Issue one command for the items, or several if they are too large for one."""
        if (half := len(values) // 2) and self._journal.rules >= LARGE_VALUE_RULES and not self._fit_together(values):
            self._append_part(items[:half], values[:half], may_differ)
            self._append_part(items[half:], values[half:], may_differ)
            return
        message = self._appending(values)
        if may_differ and (recorded := self._journal.peek()) and recorded[0] == MessageType.APPEND_LIST:
            message.items[:] = pb.AppendListCommandMessage.FromString(recorded[1]).items
        self._journal.command(MessageType.APPEND_LIST, message, value=items)

    def _fit_together(self, values: list[bytes]) -> bool:
        if (size := sum(map(len, values))) > self._journal.size_limit.bytes_max:
            return False
        return size <= UNMEASURED_BYTES_MAX or self._journal.size_limit.surely_fits(
            MessageType.APPEND_LIST, self._appending(values).SerializeToString()
        )

    def _appending(self, values: list[bytes]) -> pb.AppendListCommandMessage:
        return pb.AppendListCommandMessage(key=self._key, items=values)

    def _trim(self, method: str, message: pb.TrimListCommandMessage) -> None:
        self._check_writes(f"a list's {method}")
        self._journal.command(MessageType.TRIM_LIST, message)

    def _read(self, start: int, stop: int | None, decode: wire.Decode[Any], bytes_max: int = 0) -> Future[Any]:
        journal = self._journal
        journal.check()
        number = journal.completion_id()
        message = pb.ReadListCommandMessage(
            key=self._key, start=start, stop=stop, bytes_max=bytes_max, result_completion_id=number
        )
        journal.command(MessageType.READ_LIST, message)
        future = self._runner.future(decode)
        journal.completions.wait(number, future)
        return spare_read(self._runner, future)

    def _decode(self, notification: pb.Notification) -> list[Any]:
        found, values = notification.list_range, self._journal.completions.take_list_items(notification.completion_id)
        if len(values) != found.end - found.first:
            raise ProtocolError(f"the node sent {len(values)} of the {found.end - found.first} items that were read")
        source = f"list {self._key.decode()}"
        return [
            read_item(self._journal, self._invocation, self._what, self._serde, (source, position), value)
            for position, value in enumerate(values, found.first)
        ]


def _index(value: object, what: str) -> int:
    if not isinstance(value, int):
        raise TypeError(f"{what} must be an integer, got {value!r}")
    return max(-INDEX_MAX, min(int(value), INDEX_MAX))


def _count(value: object) -> int:
    count = _index(value, "count")
    if count < 0:
        raise ValueError(f"count must not be negative, got {value}")
    return count
