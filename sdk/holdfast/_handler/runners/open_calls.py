"""The calls of one attempt whose results have not arrived, and when their callees are cancelled.

A call is *given up* when the handler cancels its future, as a timeout or a failed task group does. The callee is then
cancelled when the handler next waits or ends, but not if the attempt fails first: its retry may want the result. If
the handler merely ends without the result, the callee runs on, with a warning. ``cancel_abandoned`` decides both cases
instead. A cancellation of this invocation is always passed on to the callees. Of the calls that share a callee through
an idempotency key, only the last to be given up cancels it, so that the handler can repeat a call after a timeout.

Cancelling a callee takes its id, which the node sends right after the call. Until then the request waits here. The
order of the commands therefore depends only on the journal, and is the same on replay.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import CANCELLED_SAGA_RULES, GIVING_UP_RULES, TASK_RULES
from holdfast._handler.runners.blocks import Block
from holdfast._handler.runners.runner import DurableFuture
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL, MessageType

logger = SdkLogger()

SharedWork = tuple[str, str, str]
"""A handler's path, the key of its object, and an idempotency key."""


class OpenCall(msgspec.Struct, eq=False):
    """A call, as the `Waiter` for its result. It outlives its future, which the handler may cancel."""

    _calls: OpenCalls
    target: str
    future: DurableFuture[Any]
    id_future: DurableFuture[str]
    task: int
    """The `DurableTask.serial` of the task that made the call."""
    block: Block | None
    cancel_abandoned: bool | None
    """The option of the call, or else of the handler; None if neither has it."""
    callee: str = ""
    """The callee's id, once it has arrived."""
    is_unwanted: bool = False
    """Whether this invocation was cancelled since, so that the callee is cancelled as soon as no task waits for it."""
    is_cancelled: bool = False
    """Whether the callee was cancelled, or will be when its id arrives."""
    ended: DurableFuture[None] | None = None
    """Completed when the result arrives, if something other than its future waits for that."""
    work: SharedWork | None = None
    """None without an idempotency key."""

    @property
    def awaited(self) -> bool:
        return self.future.awaited or self.ended is not None

    def complete(self, notification: pb.Notification) -> None:
        self._calls.remove(self)
        self.future.complete(notification)
        if self.ended is not None:
            self.ended.resolve(None)

    def fail(self, error: BaseException) -> None:
        self.future.fail(error)

    def abandon(self) -> None:
        """Handle the cancellation of the call's future."""
        self._calls.abandon(self)


class CalleeId(msgspec.Struct, eq=False):
    """The `Waiter` for the id of a call's callee."""

    _journal: Journal
    _call: OpenCall

    @property
    def awaited(self) -> bool:
        return self._call.id_future.awaited or self._call.is_cancelled or self._journal.cancellation.is_requested

    def complete(self, notification: pb.Notification) -> None:
        call = self._call
        call.callee = notification.invocation_id
        call.id_future.complete(notification)
        if call.is_cancelled:
            _signal_on_behalf(self._journal, call.callee)

    def fail(self, error: BaseException) -> None:
        self._call.id_future.fail(error)


class OpenCalls(msgspec.Struct, eq=False):
    """The open calls of one attempt, in the order in which they were made."""

    _journal: Journal
    _invocation: Invocation
    calls: dict[OpenCall, None] = {}  # msgspec gives each instance its own
    given_up: list[OpenCall] | None = None
    """Those that `cancel_given_up` has yet to cancel."""
    blocks: Sequence[Block] | None = None
    """The open blocks of all tasks, as the feature that opens them lists them; None until the handler enters one."""
    _sharing: dict[SharedWork, set[OpenCall]] | None = None

    def add(self, call: OpenCall) -> None:
        self.calls[call] = None
        call.future.on_cancel = call.abandon

    def share(self, call: OpenCall, work: SharedWork) -> None:
        if self._sharing is None:
            self._sharing = {}
        call.work = work
        self._sharing.setdefault(work, set()).add(call)

    def remove(self, call: OpenCall) -> None:
        self.calls.pop(call, None)
        call.future.on_cancel = None
        if call.work is not None and self._sharing and (others := self._sharing.get(call.work)):
            others.discard(call)
            if not others:
                del self._sharing[call.work]

    def cancel_blocks(self, blocks: Iterable[Block]) -> None:
        """Note that a cancellation of this invocation has reached these blocks."""
        if self._journal.rules >= CANCELLED_SAGA_RULES:
            for block in blocks:
                block.cancel()

    def close(self) -> None:
        """Break the reference cycles between the calls and their futures."""
        self.given_up = None
        for call in list(self.calls):
            self.remove(call)

    @property
    def are_ids_known(self) -> bool:
        """Whether a cancellation of this invocation can be passed on before the handler sees it."""
        if self._journal.rules < TASK_RULES:
            return all(call.future.done() or call.id_future.done() for call in self.calls)
        return all(call.callee for call in self.calls)

    @property
    def are_cancels_sent(self) -> bool:
        return all(call.callee or not call.is_cancelled for call in self.calls)

    def cancel(self, call: OpenCall, again: bool = False) -> None:
        """Cancel the callee. Only ``again`` repeats that, since a repeated cancellation cuts its cleanup short."""
        if again or not call.is_cancelled:
            call.is_cancelled = True
            if call.callee:
                _signal_on_behalf(self._journal, call.callee)

    def abandon(self, call: OpenCall) -> None:
        if self._journal.closed or call.is_cancelled:
            return
        cancels = call.cancel_abandoned
        if self._journal.rules >= GIVING_UP_RULES and cancels is not False and not call.is_unwanted:
            self.given_up = self.given_up or []
            self.given_up.append(call)
            return
        if cancels is None:
            cancels = call.block is not None and call.block.may_be_undone
        if (cancels or call.is_unwanted) and self._journal.rules >= TASK_RULES:
            self.cancel(call)
        else:
            self._report_left_running(call, "stopped waiting for")

    def cancel_given_up(self) -> None:
        calls, self.given_up = self.given_up, None
        for call in calls or ():
            if not self._is_left_to_another(call):
                self.cancel(call)

    def keep_given_up(self, is_kept: Callable[[OpenCall], bool]) -> None:
        """Let callees run on whose tasks the SDK has cancelled only because the handler has ended."""
        invocation, calls, self.given_up = self._invocation, self.given_up or [], []
        for call in calls:
            if call.cancel_abandoned is None and is_kept(call):
                self._report_left_running(call, "ends without the result of")
                continue
            self.given_up.append(call)
            if call.cancel_abandoned is None and not invocation.replaying:
                logger.warning(
                    "%s has ended, and cancels its call of %s, around which a task cleans up. Pass "
                    "cancel_abandoned=False to keep such a call, or True if this is intended",
                    invocation.path,
                    call.target,
                    extra={"holdfast": (invocation, True)},
                )

    def _is_left_to_another(self, call: OpenCall) -> bool:
        """Return whether another call of the same callee still wants its result, or has cancelled it already."""
        calls = self._sharing.get(call.work, ()) if call.work is not None and self._sharing else ()
        return any(each.is_cancelled or not each.future.done() for each in calls)

    def abandon_all(self) -> None:
        """Abandon the calls of a handler that ends, or continues from a checkpoint."""
        self.cancel_given_up()
        for call in list(self.calls):
            if (call.cancel_abandoned or call.is_unwanted) and self._journal.rules >= TASK_RULES:
                self.cancel(call)
            elif not (call.is_cancelled or call.future.done()):
                self._report_left_running(call, "ends without the result of")

    def pass_on_cancellation(self, is_exempt: Callable[[OpenCall], bool]) -> None:
        """Cancel the callees that no task waits for, and mark the others to follow when their tasks stop waiting."""
        cancellation = self._journal.cancellation
        is_repeated = cancellation.delivered - cancellation.merged > 1  # A merged one was passed on when it arrived.
        for call in list(self.calls):
            if not is_exempt(call):
                call.is_unwanted = True
                if not call.future.has_readers:
                    self.cancel(call, again=is_repeated)

    def mark_unwanted(self, is_meant: Callable[[OpenCall], bool]) -> None:
        """Mark callees to be cancelled when their tasks stop waiting."""
        for call in self.calls:
            call.is_unwanted |= is_meant(call)

    def cancel_unwanted(self) -> None:
        """Cancel the marked callees whose futures were dropped without being cancelled, as by ``asyncio.wait``."""
        for call in list(self.calls):
            if call.is_unwanted and not call.future.has_readers:
                self.cancel(call)

    def fail_awaited_futures(self) -> bool:
        """Deliver a cancellation under `FUTURE_RULES`. Return whether the handler awaited any future."""
        journal = self._journal
        for call in list(self.calls):
            if not call.future.done():
                call.is_cancelled = True
                signal_cancel(journal, call.id_future.result(), is_inherited=True)
        waiters = list(journal.awaited())
        for waiter in waiters:
            waiter.fail(journal.cancellation.error())
        return bool(waiters)

    def report_outlasting(self, calls: Collection[OpenCall]) -> None:
        """Warn that the invocation's cancellation has waited in vain for these calls."""
        invocation, first = self._invocation, next(iter(calls))
        if not invocation.replaying:
            logger.warning(
                "%s goes on without its cancelled call of %s (%s)%s, which has not ended and may still act",
                invocation.path,
                first.target,
                first.callee,
                f" and {len(calls) - 1:,} more" if len(calls) > 1 else "",
                extra={"holdfast": (invocation, True)},
            )

    def _report_left_running(self, call: OpenCall, what: str) -> None:
        invocation = self._invocation
        if call.cancel_abandoned is None and not invocation.replaying:
            logger.warning(
                "%s %s its call of %s%s, which keeps running. Pass cancel_abandoned=True to cancel such a call, or "
                "False if this is intended",
                invocation.path,
                what,
                call.target,
                f" ({call.callee})" if call.callee else "",
                extra={"holdfast": (invocation, True)},
            )


def signal_cancel(journal: Journal, invocation_id: str, *, is_inherited: bool) -> None:
    """Cancel an invocation. An inherited cancellation spares one that other callers want too."""
    message = pb.SendSignalCommandMessage(target_invocation_id=invocation_id, idx=SIGNAL_CANCEL, void=pb.Void())
    with journal.annotated(pb.IssuedAt(is_inherited=is_inherited)):
        journal.command(MessageType.SEND_SIGNAL, message)


def _signal_on_behalf(journal: Journal, callee: str) -> None:
    """Cancel a callee from code that can't pass an error to the handler, such as asyncio's or the journal's."""
    owner = journal.owner
    journal.enter()
    with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
        signal_cancel(journal, callee, is_inherited=True)
    if not owner:
        journal.leave()
