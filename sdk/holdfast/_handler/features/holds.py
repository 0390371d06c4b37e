"""Implements ``ctx.hold``: a block between the commands AcquirePermit and ReleasePermit.

Leaving the block never waits. The release lists the block's unfinished work, and the node keeps the permit for that.

An error that leaves the block may fail only the attempt. The retry then continues inside the block, and must still have
the permit. So such a release is provisional: it is sent only if the handler goes on; see `Journal.retract`.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from contextvars import ContextVar
from types import TracebackType
from typing import Any, cast

import msgspec

from holdfast._calls.wire import from_failure, validate_name
from holdfast._handler.attempt.core import Core
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import LONG_HOLD_NAME_RULES
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.steps.model.issuer import IssueCommand, NewStep
from holdfast.context import Future
from holdfast.errors import PermitTimeout, TerminalError, UsageError
from holdfast.hold import Hold
from holdfast.limit import Limit, limit_metadata
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.flow import BadFlow, parse_numbers
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX

EARLIER_NAME_BYTES_MAX = 256
"""Nodes that don't allow `LONG_HOLD_NAME_RULES` truncate longer names, so two keys would share their permits."""
TIMED_OUT = 408
WAIT_STEP = f"{WAIT_STEP_PREFIX}abandoned steps)"
_PLACEHOLDER = re.compile(r"\{(key|input|(input|headers)\.[^{}]*)\}")


class HoldBlock(msgspec.Struct, eq=False):
    """One acquisition of a permit. A step, call or task belongs to the blocks in which it began."""

    limit: str
    number: int
    """The completion id of the acquisition."""
    is_open: bool = True
    steps: list[int] = []
    """The completion ids of its steps."""
    calls: list[tuple[int, int]] = []
    """For each of its calls, the completion ids of the callee's id and of the result."""


HOLD_BLOCKS: ContextVar[tuple[HoldBlock, ...]] = ContextVar("holdfast_hold_blocks", default=())
"""The blocks that the current task has entered or inherited, outermost first. A task can outlive an inherited one."""


def open_blocks() -> list[HoldBlock]:
    return [block for block in HOLD_BLOCKS.get() if block.is_open]


def join_call(call: pb.CallCommandMessage) -> None:
    """Add a call to the open blocks, and record in its command which permits it shares with them."""
    for block in open_blocks():
        call.held.append(block.limit)
        call.acquisitions.append(block.number)
        block.calls.append((call.invocation_id_notification_idx, call.result_completion_id))


def _join_step(issue: IssueCommand, step: NewStep) -> bytes | None:
    """Add a step to the open blocks. It needs no second permit of a limit that they hold."""
    options = step.options
    limit = options.get("limit")
    name = limit.name if isinstance(limit, Limit) else limit
    for block in () if step.after else open_blocks():
        block.steps.append(step.completion_id)
        if block.limit == name:
            if options.get("weight") is not None or options.get("pause_limit"):
                raise UsageError(
                    f"a step has a weight or pause_limit under the limit {name}, of which its handler holds a permit, "
                    f"in {caller()}: put that limit only on the step"
                )
            step.options = {**options, "limit": None}
    return issue(step)


class Holds:
    """Acquires and releases the permits of one attempt."""

    def __init__(self, core: Core) -> None:
        self._invocation = core.invocation
        self._journal = core.journal
        self._runner = core.runner
        self._steps = core.steps
        self.is_async = core.definition.is_async
        core.steps.wrap(_join_step)

    @property
    def name_bytes_max(self) -> int:
        return sys.maxsize if self._journal.rules >= LONG_HOLD_NAME_RULES else EARLIER_NAME_BYTES_MAX

    def acquire(self, limit: Limit, indexes: int, timeout_ms: int | None) -> tuple[HoldBlock, Future[int]]:
        journal = self._journal
        journal.check_work()
        if any(block.limit == limit.name for block in open_blocks()):
            raise TerminalError(
                f"the handler holds a permit of the limit {limit.name} and asks for another, which can deadlock: "
                "use the one that it has, or leave that block first",
                code=508,
            )
        _check_numbers(journal, limit)
        number = journal.completion_id()
        message = pb.AcquirePermitCommandMessage(
            limit=json.dumps(limit_metadata(limit)),
            timeout_ms=timeout_ms,
            indexes=indexes,
            result_completion_id=number,
            name=limit.name,
        )
        journal.command(MessageType.ACQUIRE_PERMIT, message)
        future = self._runner.future(_decode_index)
        future.decode_failure = _decode_failure
        journal.completions.wait(number, future)
        self._invocation.open_holds = (self._invocation.open_holds or 0) + 1
        return HoldBlock(limit.name, number), future

    def release(self, block: HoldBlock, is_error: bool) -> None:
        """Give up the block's permit, or the wait for it."""
        journal = self._journal
        block.is_open = False
        self._invocation.open_holds = (self._invocation.open_holds or 0) - 1
        if journal.closed or journal.failure is not None:
            return  # The attempt has ended. The next one continues the block, or a checkpoint releases the permit.
        if is_error and (journal.markers.awaits_replay or not self._may_be_next(block)):
            return
        unfinished = {
            n: cast("DurableFuture[Any]", w) for n in block.steps if (w := journal.completions.waiter(n)) is not None
        }
        abandoned = frozenset(number for number, future in unfinished.items() if future.done())
        awaited, first = [number for number in unfinished if number not in abandoned], len(journal.out)
        if abandoned:  # They may end without a result.
            self._steps.start_empty(WAIT_STEP, after=abandoned)
            awaited.append(journal.last_completion_id)
        calls = [callee for callee, result in block.calls if journal.completions.waiter(result) is not None]
        message = pb.ReleasePermitCommandMessage(
            acquisition=block.number, steps=block.steps, awaited=awaited, calls=calls, name=block.limit
        )
        journal.command(MessageType.RELEASE_PERMIT, message)
        if is_error:
            journal.make_provisional(first)

    def _may_be_next(self, block: HoldBlock) -> bool:
        """Return False in a replay that has met an error which the recorded run did not have. It fails the attempt."""
        recorded = self._journal.peek()
        if recorded is None:
            return True
        code, body = recorded
        if code == MessageType.RELEASE_PERMIT:
            return pb.ReleasePermitCommandMessage.FromString(body).acquisition == block.number
        return code == MessageType.RUN and pb.RunCommandMessage.FromString(body).name == WAIT_STEP


class DurableHold(Hold[Any]):
    """The `Hold` that `Context.hold` returns. It can be entered again, also by several tasks at once."""

    def __init__(self, holds: Holds, limit: object, one_of: object, timeout_ms: int | None) -> None:
        self._holds = holds
        self._items = _checked_items(one_of)
        self._limit = _checked_limit(limit, self._items, holds.name_bytes_max)
        self._timeout_ms = timeout_ms
        self._entered: set[HoldBlock] = set()

    def __await__(self) -> Any:
        raise UsageError(f"ctx.hold is a block, in {caller()}: write `async with ctx.hold(...):`")

    def _acquire(self, is_async: bool) -> tuple[HoldBlock, Future[int]]:
        if is_async != self._holds.is_async:
            how = "`async with` in an `async def`" if self._holds.is_async else "a plain `with` in a `def`"
            raise UsageError(f"enter ctx.hold with {how} handler, in {caller()}")
        return self._holds.acquire(self._limit, len(self._items or ()), self._timeout_ms)

    def _enter(self, block: HoldBlock, index: int) -> Any:
        if self._items is not None and index >= len(self._items):
            raise UsageError(
                f"the invocation holds index {index} of the limit {block.limit}, but one_of now has only "
                f"{len(self._items)} items, in {caller()}: let it finish on the code with which it began"
            )
        self._entered.add(block)
        HOLD_BLOCKS.set((*open_blocks(), block))
        return index if self._items is None else self._items[index]

    def _exit(self, error: BaseException | None) -> None:
        # An exit stack or a generator may leave the block in another task than the one that entered it.
        own = [block for block in HOLD_BLOCKS.get() if block in self._entered] or list(self._entered)
        block = max(own, key=lambda each: each.number)
        self._entered.remove(block)
        self._holds.release(block, is_error=error is not None)

    async def __aenter__(self) -> Any:
        block, granted = self._acquire(is_async=True)
        try:
            index = await granted
        except BaseException:
            self._holds.release(block, is_error=True)  # It may have been granted, but not seen.
            raise
        return self._enter(block, index)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._exit(error)

    def __enter__(self) -> Any:
        block, granted = self._acquire(is_async=False)
        try:
            index = granted.result()
        except BaseException:
            self._holds.release(block, is_error=True)  # It may have been granted, but not seen.
            raise
        return self._enter(block, index)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._exit(error)


def _decode_index(notification: pb.Notification) -> int:
    return notification.permit_index


def _decode_failure(failure: pb.Failure) -> Exception:
    return PermitTimeout(failure.message, code=TIMED_OUT) if failure.code == TIMED_OUT else from_failure(failure)


def _checked_items(one_of: Any) -> tuple[Any, ...] | None:
    if one_of is None:
        return None
    kind: type = one_of.__class__
    if not issubclass(kind, Sequence) or issubclass(kind, str | bytes):
        raise UsageError(f"one_of must be a list or a tuple, whose order is fixed, not {kind.__name__}, in {caller()}")
    items: tuple[Any, ...] = tuple(one_of)
    if not items:
        raise UsageError(f"one_of is empty, so no permit could ever be granted, in {caller()}")
    return items


def _check_numbers(journal: Journal, limit: Limit) -> None:
    """Raise UsageError for numbers that no node accepts, unless the hold is recorded already."""
    try:
        parse_numbers(limit.at_once, limit.rate, limit.burst)
    except BadFlow as error:
        code, body = journal.peek() or (0, b"")
        if code != MessageType.ACQUIRE_PERMIT or pb.AcquirePermitCommandMessage.FromString(body).name != limit.name:
            raise UsageError(f"the limit {limit.name} is invalid, in {caller()}: {error}") from error


def _checked_limit(given: object, items: tuple[Any, ...] | None, name_bytes_max: int) -> Limit:
    """Return the limit to declare. Raises UsageError, and TerminalError for a name that is too long."""
    limit = Limit(name=given) if isinstance(given, str) and given.strip() else given
    if not isinstance(limit, Limit) or not limit.name:
        raise UsageError(
            f"ctx.hold needs a limit with a name, such as Limit(3, 'printers'), got {given!r}, in {caller()}"
        )
    if _PLACEHOLDER.search(limit.name):
        raise UsageError(f"ctx.hold fills in no template such as {limit.name!r}, in {caller()}: use an f-string")
    validate_name(limit.name, "the name of a limit", name_bytes_max)
    if items is not None and limit.at_once is None:
        return Limit(len(items), limit.name, rate=limit.rate, burst=limit.burst)
    return limit
