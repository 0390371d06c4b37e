"""Finds the signals, answers to awakeables and promises that a handler has not read, and records them as `unconsumed`.

Only the SDK knows what its handler has read, and only the node what has arrived. So the SDK reports the former, in a
Checkpoint or with its Output, and the node compares that with the journal. Restate's SDKs report nothing, and neither
does a handler that is killed.

A checkpoint carries unread signals over, but drops awakeables. The open ones are remembered in COMPLETED_COMMANDS, so
that a late answer can be told from the repetition of one that was read. Of the oldest, only the highest index is
remembered, and any answer up to that index is recorded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import takewhile

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion_key, failure_of, signal_key
from holdfast_partition_processor.machine.objects import promises
from holdfast_partition_processor.machine.retention import unconsumed
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    LONG_RUNS_FORMAT,
    SET_ASIDE_FORMAT,
    UNCONSUMED_MESSAGES_FORMAT,
)
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.operations.failed_work import MessageKind, Unconsumed
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    CODEC_MARK,
    HEADER,
    HEADER_BYTES,
    SIGNAL_FIRST_AWAKEABLE,
    MessageType,
    is_notification,
)
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id

FORMER_LISTED_MAX = 1_000
"""Before `LONG_RUNS_FORMAT`, the most messages of each kind that get a row when one run ends."""
DROPPED_MAX = 1_000
"""The most open awakeables that are remembered singly, since each checkpoint copies them."""
COUNTING_RULES = 2
"""SDKs with these rules or later ones omit ``read_signals`` only if they have not met any signal."""
_DROPPED = b"unanswered "
_FORGOTTEN = _DROPPED + b"up to"
_REST = b"the rest"
_PROMISE_READS: dict[int, type[pb.GetPromiseCommandMessage | pb.PeekPromiseCommandMessage]] = {
    MessageType.GET_PROMISE: pb.GetPromiseCommandMessage,
    MessageType.PEEK_PROMISE: pb.PeekPromiseCommandMessage,
}


def signals_in(storage: t.TableReader, sub: bytes) -> Iterator[tuple[int, pb.Notification, int]]:
    """Yield the index, content and time of each signal in a journal, except updates."""
    for key, frame in storage.scan(t.JOURNAL, sub):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.SIGNAL:
            signal = pb.Notification.FromString(frame.raw[HEADER_BYTES:])
            if not signal.HasField("update"):
                yield int.from_bytes(key, "big"), signal, frame.appended_ms


def _set_aside_in(storage: t.TableReader, sub: bytes) -> Iterator[pb.SetAsideCommandMessage]:
    for _, frame in storage.scan(t.JOURNAL, sub):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.SET_ASIDE:
            yield pb.SetAsideCommandMessage.FromString(frame.raw[HEADER_BYTES:])


def counting_answers(storage: t.TableReader, sub: bytes) -> dict[int, tuple[int, pb.Notification, int]]:
    """Return, by awakeable, the first answer in a journal that was not set aside, as `signals_in` yields it."""
    to_skip = Counter(each.signal_id for each in _set_aside_in(storage, sub))
    found: dict[int, tuple[int, pb.Notification, int]] = {}
    for index, signal, at_ms in signals_in(storage, sub):
        if signal.signal_id >= SIGNAL_FIRST_AWAKEABLE:
            to_skip[signal.signal_id] -= 1
            if to_skip[signal.signal_id] == -1:
                found[signal.signal_id] = index, signal, at_ms
    return found


def named_signals(storage: t.TableReader, sub: bytes, report: ep.Checkpoint) -> Iterator[tuple[int, pb.Notification]]:
    """Yield the index and content of the named signals that ``report`` does not count as read."""
    seen: Counter[str] = Counter()
    passed_over = {(signal.name, signal.position) for signal in report.unread_signals}
    for index, signal, _ in signals_in(storage, sub):
        if signal.HasField("signal_name"):
            name = signal.signal_name
            if seen[name] >= report.signals.get(name, 0) or (name, seen[name]) in passed_over:
                yield index, signal
            seen[name] += 1


# ------------------------------------------------------------ at the end of a run


def after_output(context: ApplyContext, update: InvocationUpdate, has_failed: bool) -> None:
    """Count and record what a handler that has ended by itself has left unread. The caller must save the row."""
    extra, row = _marks(context, update, update.output_index), update.row
    is_new = context.format >= UNCONSUMED_MESSAGES_FORMAT
    if extra.HasField("read_signals") or (is_new and _marks_rules(context, update) >= COUNTING_RULES):
        update.row = row.with_extras(unread_signals=max(row.signals - extra.read_signals, 0))
    if not is_new:
        return
    why = f"{encode_invocation_id(row.id)} ended without reading it" + _reset_hint(has_failed)
    report = _report(extra)
    if count := update.row.unread_signals:
        is_known = report is not None or not extra.read_signals  # An earlier SDK only counts what it has read.
        signals = list(named_signals(context.storage, update.sub, report or ep.Checkpoint())) if is_known else []
        _record_signals(context, row, signals, count, why)
    if report is not None and row.has_answers:
        _record_answers(context, update, report, why)


def before_start(context: ApplyContext, update: InvocationUpdate) -> None:
    """Count and record the signals of an invocation that ends without having started. The caller must save the row."""
    row = update.row = update.row.with_extras(unread_signals=update.row.signals)
    if context.format >= UNCONSUMED_MESSAGES_FORMAT:
        why = f"{encode_invocation_id(row.id)} ended before it had started" + _reset_hint(has_failed=True)
        signals = list(named_signals(context.storage, update.sub, ep.Checkpoint()))
        _record_signals(context, row, signals, row.signals, why)


def promises_at_end(context: ApplyContext, run: InvocationUpdate, has_failed: bool) -> None:
    """Record the promises that a workflow's run has not read, if it has ended by itself or has never started."""
    if context.format < UNCONSUMED_MESSAGES_FORMAT or not (results := promises.results_for(context, run)):
        return
    report = _report(_marks(context, run, run.output_index)) if run.output_index else None
    read = set(_read_promises(context, run, report or ep.Checkpoint()))
    why = f"{encode_invocation_id(run.id)} ended without reading it" + _reset_hint(has_failed)
    for name in [each for each in results if each not in read][: _listed_max(context)]:
        promises.record_unread(context, run.row, name, results[name], why)


def _read_promises(context: ApplyContext, run: InvocationUpdate, report: ep.Checkpoint) -> Iterator[str]:
    """Yield the names of the promises whose results the journal has, except where the handler has not noticed them."""
    ignored = set(report.unread_promises)
    ignored.update(each.promise_read for each in _set_aside_in(context.storage, run.sub))
    for _, frame in context.storage.scan(t.JOURNAL, run.sub):
        if (kind := _PROMISE_READS.get(HEADER.unpack_from(frame.raw)[0])) is None:
            continue
        command = kind.FromString(frame.raw[HEADER_BYTES:])
        index = context.storage.get(t.COMPLETED_COMMANDS, run.sub, completion_key(command.result_completion_id))
        if index is not None and command.result_completion_id not in ignored:
            result = context.storage.get(t.JOURNAL, run.sub, t.number_key(index))
            assert result is not None, "a journal has no gaps"
            if not pb.Notification.FromString(result.raw[HEADER_BYTES:]).HasField("void"):
                yield command.key


def _listed_max(context: ApplyContext) -> int | None:
    return None if context.format >= LONG_RUNS_FORMAT else FORMER_LISTED_MAX


def _reset_hint(has_failed: bool) -> str:
    return "; a reset delivers it again" if has_failed else ""


def _marks(context: ApplyContext, update: InvocationUpdate, index: int) -> pb.IssuedAt:
    frame = context.storage.get(t.JOURNAL, update.sub, t.number_key(index))
    assert frame is not None, "a journal has no gaps"
    try:
        return pb.IssuedAt.FromString(frame.raw[HEADER_BYTES:])
    except DecodeError:
        return pb.IssuedAt()  # Another SDK uses these field numbers for something else.


def _marks_rules(context: ApplyContext, update: InvocationUpdate) -> int:
    """Return the SDK's rules, which the first command after the input names."""
    codes = (HEADER.unpack_from(frame.raw)[0] for _, frame in context.storage.scan(t.JOURNAL, update.sub))
    first = next(index for index, code in enumerate(codes) if index and not is_notification(code))
    return _marks(context, update, first).rules if update.row.uses_own_sdk else 0


def _report(extra: pb.IssuedAt) -> ep.Checkpoint | None:
    try:
        return ep.Checkpoint.FromString(extra.read) if extra.HasField("read") else None
    except DecodeError:
        return None  # A log may hold any bytes.


def _record_signals(
    context: ApplyContext, row: Invocation, signals: list[tuple[int, pb.Notification]], count: int, why: str
) -> None:
    listed = signals[: _listed_max(context)]
    for index, signal in listed:
        _record_signal(context, row, signal, _position(row, index), why)
    if (others := count - len(listed)) > 0:
        why = f"the journal of {encode_invocation_id(row.id)} has {others:,} unread signals that have no row"
        _record_signal(context, row, pb.Notification(), unconsumed.run_identity(row) + _REST, why)


def _position(row: Invocation, index: int) -> bytes:
    return unconsumed.run_identity(row) + b"%d" % index


def _record_answers(context: ApplyContext, update: InvocationUpdate, report: ep.Checkpoint, why: str) -> None:
    row, read, unread = update.row, set(report.read_answers), set(report.open_awakeables)

    def is_unread(index: int, at_ms: int) -> bool:
        """An answer without an awakeable may have been read before a checkpoint, or before the reset that copied it."""
        is_first = not row.checkpoints and (at_ms > row.created_ms or not row.resets)
        return index in unread or (index >= SIGNAL_FIRST_AWAKEABLE and index not in read and is_first)

    storage, sub = context.storage, update.sub
    answers = (
        counting_answers(storage, sub).values() if context.format >= SET_ASIDE_FORMAT else signals_in(storage, sub)
    )
    found = [each for _, each, at_ms in answers if is_unread(each.signal_id, at_ms)]
    for answer in found[: _listed_max(context)]:
        _record_answer(context, row, answer, why)


# ------------------------------------------------------------ checkpoints


def at_checkpoint(context: ApplyContext, update: InvocationUpdate, report: ep.Checkpoint) -> list[tuple[bytes, int]]:
    """Record the unread answers, and return the rows of COMPLETED_COMMANDS for the awakeables that stay unanswered."""
    if context.format < UNCONSUMED_MESSAGES_FORMAT:
        return []
    row = update.row
    if row.target.type is HandlerType.WORKFLOW_RUN and (results := promises.results_for(context, update)):
        for name in sorted(results.keys() & set(_read_promises(context, update, report))):
            promises.mark_read(context, update, name, results[name])
    if row.has_answers and report.reports_answers:
        _record_answers(context, update, report, _dropped_by_checkpoint(row))
    is_complete = context.format >= LONG_RUNS_FORMAT
    opened = [
        (_DROPPED + t.number_key(index), row.checkpoints)
        for index in report.open_awakeables[0 if is_complete else -DROPPED_MAX :]
        if not context.storage.get(t.COMPLETED_COMMANDS, update.sub, signal_key(index))
    ]
    earlier = dict(dropped_rows(context, update))
    forgotten = earlier.pop(_FORGOTTEN, 0)
    rows = sorted([*earlier.items(), *opened], key=lambda each: each[1])
    if is_complete:
        forgotten = max([forgotten, *(int.from_bytes(key[len(_DROPPED) :]) for key, _ in rows[:-DROPPED_MAX])])
    return rows[-DROPPED_MAX:] + ([(_FORGOTTEN, forgotten)] if forgotten else [])


def dropped_rows(context: ApplyContext, update: InvocationUpdate) -> list[tuple[bytes, int]]:
    """Return the rows of the awakeables that checkpoints have dropped.

    Each holds the number of its checkpoint, but that of the forgotten ones holds their highest index."""
    rows = context.storage.scan(t.COMPLETED_COMMANDS, update.sub, _DROPPED)
    return list(takewhile(lambda each: each[0].startswith(_DROPPED), rows))


def _dropped_by_checkpoint(row: Invocation) -> str:
    return f"a checkpoint of {encode_invocation_id(row.id)} has dropped its awakeable"


# ------------------------------------------------------------ messages that come too late


def takes_answer(context: ApplyContext, update: InvocationUpdate, answer: pb.Notification) -> bool:
    """Return whether an answer may still complete its awakeable. If not, record it, unless it is a repetition."""
    row, storage = update.row, context.storage
    first_index = storage.get(t.COMPLETED_COMMANDS, update.sub, signal_key(answer.signal_id))
    if context.format < UNCONSUMED_MESSAGES_FORMAT:
        return first_index is None
    if first_index:  # It may be `REOPENED`.
        first = storage.get(t.JOURNAL, update.sub, t.number_key(first_index))
        assert first is not None, "a journal has no gaps"
        other_answer(context, row, first.raw[HEADER_BYTES:], answer)
        return False
    if row.checkpoints and storage.get(t.COMPLETED_COMMANDS, update.sub, _dropped_key(answer)) is not None:
        _record_answer(context, row, answer, _dropped_by_checkpoint(row))
        return False
    if row.checkpoints and answer.signal_id <= (storage.get(t.COMPLETED_COMMANDS, update.sub, _FORGOTTEN) or 0):
        _record_answer(context, row, answer, f"{_dropped_by_checkpoint(row)}, which may have had an answer already")
        # It is delivered all the same, because indexes are used again after very many resets.
    return True


def _dropped_key(answer: pb.Notification) -> bytes:
    return _DROPPED + t.number_key(answer.signal_id)


def other_answer(context: ApplyContext, row: Invocation, first: bytes, answer: pb.Notification) -> None:
    """Record a second answer to an awakeable if it is known to differ. A codec may encode equal values differently."""
    earlier = pb.Notification.FromString(first)
    if earlier != answer and not any(each.value.content.startswith(CODEC_MARK) for each in (earlier, answer)):
        _record_answer(context, row, answer, "its awakeable had another answer already", is_second=True)


def late_answer(context: ApplyContext, ended: InvocationUpdate, answer: pb.Notification) -> None:
    """Record an answer to a completed invocation, unless it may repeat one that the handler has read."""
    row = ended.row
    if context.format < UNCONSUMED_MESSAGES_FORMAT or row.journal_purged or not takes_answer(context, ended, answer):
        return
    if (kept := context.storage.get(t.OUTPUT, ended.sub, signal_key(answer.signal_id))) is not None:
        other_answer(context, row, kept, answer)
        return
    if row.checkpoints:
        report = _report(_marks(context, ended, row.output_index)) if row.output_index else None
        if report is None or answer.signal_id not in report.open_awakeables:
            return
    _record_answer(context, row, answer, _has_ended(row) + _reset_hint(row.failure is not None))


def late_signal(context: ApplyContext, ended: Invocation, signal: pb.Notification, sent_id: bytes) -> None:
    """Record a named signal to a completed invocation, whose sender gets no error."""
    identity = unconsumed.run_identity(ended) + b"late " + (sent_id or signal.SerializeToString())
    _record_signal(context, ended, signal, identity, _has_ended(ended))


def _has_ended(row: Invocation) -> str:
    return f"{encode_invocation_id(row.id)} had ended"


# ------------------------------------------------------------ rows


def redelivered(storage: t.TableReader, row: Invocation) -> Iterator[bytes]:
    """Yield the ids that rows may have whose signals and answers a reset of this run delivers again."""
    sub = t.sortable_id(row.id)
    yield unconsumed.id_of(row.id, MessageKind.SIGNAL, unconsumed.run_identity(row) + _REST)
    for index, signal, _ in signals_in(storage, sub) if row.unread_signals or row.has_answers else ():
        if signal.HasField("signal_name"):
            yield unconsumed.id_of(row.id, MessageKind.SIGNAL, _position(row, index))
        else:
            yield unconsumed.id_of(row.id, MessageKind.ANSWER, signal_key(signal.signal_id))
    yield from (unconsumed.id_of(row.id, MessageKind.ANSWER, key) for key, _ in storage.scan(t.OUTPUT, sub))


def _record_signal(context: ApplyContext, row: Invocation, signal: pb.Notification, identity: bytes, why: str) -> None:
    message = Unconsumed(MessageKind.SIGNAL, signal.signal_name, row.id)
    unconsumed.record(context, row, message, identity=identity, input=_input_of(signal), why=why)


def _record_answer(
    context: ApplyContext, row: Invocation, answer: pb.Notification, why: str, is_second: bool = False
) -> None:
    message = Unconsumed(MessageKind.ANSWER, encode_awakeable_id(row.id, answer.signal_id), row.id)
    identity = _identity_of_second(answer) if is_second else signal_key(answer.signal_id)
    unconsumed.record(context, row, message, identity=identity, input=_input_of(answer), why=why)


def id_of_second_answer(row: Invocation, answer: pb.Notification) -> bytes:
    """Return the id under which `other_answer` lists it."""
    return unconsumed.id_of(row.id, MessageKind.ANSWER, _identity_of_second(answer))


def _identity_of_second(answer: pb.Notification) -> bytes:
    return signal_key(answer.signal_id) + _input_of(answer)


def _input_of(signal: pb.Notification) -> bytes:
    return unconsumed.input_of(signal.value.content, failure_of(signal.failure) if signal.HasField("failure") else None)
