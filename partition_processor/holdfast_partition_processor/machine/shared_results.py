"""Sends one result to any number of handlers that wait for it, or to the items of a batch, a page at a time.

Each of them gets a copy. So one entry serves only the first page, and stores the result once, followed by the other
pages of recipients. A timer serves the next page. These rows are messages on their way, like those in the outbox: they
don't depend on the invocation or the promise any more, and a recipient that has ended meanwhile ignores its result.

In SHARED_RESULTS, the group is the sender's id and a number. Row 0 has the result, and each further row a page.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import SHARED_RESULTS_FORMAT
from holdfast_partition_processor.model.command import GatheringVerdict
from holdfast_partition_processor.model.limits.gathering import Member, Verdict
from holdfast_partition_processor.model.tables import Recipient, SharedResult, TimerKind
from holdfast_proto.journal.framing import MessageType

RECIPIENTS_AT_ONCE = 500
BYTES_AT_ONCE = 4 * 1024 * 1024
"""The size of a page, which has at least one recipient. The pages that the timers of one entry serve share it."""
_OF_HANDLERS = frozenset(
    {MessageType.CALL_COMPLETION, MessageType.ATTACH_INVOCATION_COMPLETION, MessageType.GET_PROMISE_COMPLETION}
)
"""Other recipients, such as schedules, are few, and may rely on the order of a partition's messages."""
_COUNTER = b"shared results"
_RESULT, _FIRST_PAGE = t.number_key(0), t.number_key(1)


def send(context: ApplyContext, sender: bytes, result: SharedResult, recipients: Sequence[Recipient]) -> None:
    """Send ``result`` to all recipients, in their order. ``sender`` is the id of an invocation in this partition."""
    if len(recipients) <= 1 or context.format < SHARED_RESULTS_FORMAT:
        _respond(context, result, recipients)
        return
    length = _page_length(result)
    later = [each for each in recipients[length:] if each[0].notification in _OF_HANDLERS]
    others = [each for each in recipients[length:] if each[0].notification not in _OF_HANDLERS]
    _respond(context, result, [*recipients[:length], *others])
    pages = (tuple(later[start : start + length]) for start in range(0, len(later), length))
    _store(context, sender, result, [SharedResult(recipients=page) for page in pages])


def fail_items(context: ApplyContext, run: bytes, result: SharedResult, items: Sequence[Member]) -> None:
    """End the calls of a batch with the failure of its ``run``, in their order."""
    if context.format < SHARED_RESULTS_FORMAT:
        _end_items(context, result, items)
        return
    length = _page_length(result)
    _end_items(context, result, items[:length])
    pages = (tuple(items[start : start + length]) for start in range(length, len(items), length))
    _store(context, run, result, [SharedResult(items=page) for page in pages])


def waiting_items(storage: t.TableReader) -> Iterator[Member]:
    """Yield the calls of failed batches whose page has not been served yet."""
    for group in storage.scan_groups(t.SHARED_RESULTS, b""):
        for _, page in storage.scan(t.SHARED_RESULTS, group, _FIRST_PAGE):
            yield from page.items


def _store(context: ApplyContext, sender: bytes, result: SharedResult, pages: list[SharedResult]) -> None:
    if not pages:
        return
    number = context.next_number(_COUNTER) & 0xFFFFFFFF
    group = sender + t.number_key(number)
    context.storage.put(t.SHARED_RESULTS, group, _RESULT, result)
    for position, page in enumerate(pages, 1):
        context.storage.put(t.SHARED_RESULTS, group, t.number_key(position), page)
    context.set_timer(context.now_ms, t.timer(TimerKind.SHARE_RESULT, sender, number))


def on_timer(context: ApplyContext, sender: bytes, number: int) -> None:
    """Serve the next page, unless others have used up this entry's share."""
    storage, group = context.storage, sender + t.number_key(number)
    if context.shared_result_bytes < BYTES_AT_ONCE:
        result = storage.get(t.SHARED_RESULTS, group, _RESULT)
        assert result is not None, "a result and its timer are deleted together"
        (sub, page), *following = storage.scan(t.SHARED_RESULTS, group, _FIRST_PAGE, 2)
        context.shared_result_bytes += (len(page.recipients) + len(page.items)) * _cost(result)
        _respond(context, result, page.recipients)
        _end_items(context, result, page.items)
        storage.delete(t.SHARED_RESULTS, group, sub)
        if not following:
            storage.delete(t.SHARED_RESULTS, group, _RESULT)
            return
    context.set_timer(context.now_ms, t.timer(TimerKind.SHARE_RESULT, sender, number))


def _page_length(result: SharedResult) -> int:
    return max(1, BYTES_AT_ONCE // _cost(result))


def _cost(result: SharedResult) -> int:
    """Return the share of `BYTES_AT_ONCE` that one recipient takes."""
    return max(result.size, BYTES_AT_ONCE // RECIPIENTS_AT_ONCE, 1)


def _respond(context: ApplyContext, result: SharedResult, recipients: Sequence[Recipient]) -> None:
    for sink, standing_work in recipients:
        context.respond(
            sink, result.value, result.failure, standing_work, result.failed_step, result.ending, result.declaration
        )


def _end_items(context: ApplyContext, result: SharedResult, items: Sequence[Member]) -> None:
    failure, standing = result.failure, result.standing_work
    for item in items:
        context.send(
            GatheringVerdict(
                item.id, item.ticket, Verdict.END, failure=failure, standing_work=standing, ending=result.ending
            )
        )
