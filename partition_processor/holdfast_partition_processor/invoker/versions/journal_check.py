"""Asks a process of an app whether its code can continue an invocation. It replays the journal, and changes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from google.protobuf.message import DecodeError

from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.attempt.list_items import ListItems
from holdfast_partition_processor.invoker.attempt.state_reads import StateReads
from holdfast_partition_processor.machine.invocation.references import reset_points
from holdfast_partition_processor.model.command import InvocationResponse
from holdfast_partition_processor.model.features.scope import split
from holdfast_partition_processor.model.invocation import Invocation, Status, Waiting
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    PROTOCOL_VERSION,
    MalformedFrame,
    MessageType,
    encode_frame,
    is_notification,
    split_frames,
)
from holdfast_proto.names.identifiers import encode_invocation_id, seed_of
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.sessions.session import FrameTooLarge, Session, SessionStream

POLL_SECONDS = 0.5
ANSWER_SECONDS = 5.0
"""How long a check may take, besides the time for its entries."""
ENTRIES_PER_SECOND_MIN = 2_000
WITHDRAWN = 499


class CheckFailed(Exception):
    """The process has not answered. The message says why."""


def request_frames(
    host: InvokerHost,
    row: Invocation,
    newer_fields: Iterable[ep.NewerField] = (),
    *,
    is_rollback: bool = False,
    given: InvocationResponse | None = None,
) -> bytes:
    """Return CheckJournal, Start and the journal of an invocation's current row.

    ``given`` is a step's result that is not stored yet. It is sent as the journal's last entry.
    """
    text_id, target = encode_invocation_id(row.id), row.target
    key = split(target.key)[1] if target.key else ""
    opening = ep.Open(
        service=local_name(target.service),
        handler=target.handler,
        key=key,
        protocol_version=PROTOCOL_VERSION,
        attempt=row.attempt,
        invocation_id=text_id,
        created_at_ms=row.created_ms,
        node_time_ms=host.now_ms(),
        awakeables=row.awakeables,
        resets=reset_points(row),
        name_seed=row.name_seed,
        newer_fields=newer_fields,
    )
    journal = host.read_journal(row.id, row.journal_length)
    assert journal is not None, "an unfinished invocation has its journal"
    request = ep.CheckJournal(open=opening, has_failed=row.retry_count > row.unreached, is_rollback=is_rollback)
    if given is not None:
        journal += encode_frame(given.sink.notification, given.notification)
        request.given_step, request.has_failed = given.sink.completion_id, False
    elif row.waiting is not None and not (row.status is Status.PAUSED and _has_arrived(row, row.waiting, journal)):
        request.is_suspended = True
        request.waiting_signals.extend(row.waiting.signals)
        request.waiting_named_signals.extend(row.waiting.named_signals)
    elif row.awaited_after == row.commands:
        request.asked_signals.extend(row.awaited_signals)
    if row.has_step_records:
        records = host.read_step_records(row.id)
        request.started_steps.extend(int.from_bytes(sub, "big") for sub, record in records if record.start_token)
    start = pb.StartMessage(
        id=row.id,
        debug_id=text_id,
        known_entries=row.journal_length + (given is not None),
        partial_state=True,  # The journal contains every value that was read.
        key=key,
        random_seed=row.random_seed or seed_of(row.id),
    )
    if row.list_bytes:
        journal = ListItems(host, StateReads()).insert(target, journal)
    head = encode_frame(MessageType.CHECK_JOURNAL, request.SerializeToString())
    return head + encode_frame(MessageType.START, start.SerializeToString()) + journal


def _has_arrived(row: Invocation, waiting: Waiting, journal: bytes) -> bool:
    """Return whether something that the invocation waits for has arrived, which does not wake a paused one."""
    unseen = (body for code, _, body in split_frames(journal, len(journal))[row.replayed :] if is_notification(code))
    return any(
        each.completion_id in waiting.completions
        or each.signal_id in waiting.signals
        or each.signal_name in waiting.named_signals
        for each in map(pb.Notification.FromString, unseen)
    )


async def check_journal(session: Session, frames: bytes, entries: int) -> ep.JournalChecked:
    """Send the result of `request_frames` on a stream of its own, and return the answer. Raises CheckFailed."""
    if not session.has_capacity:
        raise CheckFailed("the worker's session is full, or has ended")
    question, seconds = _Question(), ANSWER_SECONDS + entries / ENTRIES_PER_SECOND_MIN
    session.open(question)
    try:
        question.stream.send(frames)
        answer = await _await_answer(question, session, seconds)
    except FrameTooLarge as error:
        raise CheckFailed(f"the journal can't be sent: {error}") from None
    except TimeoutError:
        raise CheckFailed(f"the replay has not ended within {seconds:.0f} s") from None
    finally:
        if question.stream.id in session.streams:
            question.stream.reset(WITHDRAWN, "the answer is no longer needed")
    if isinstance(answer, str):
        raise CheckFailed(answer)
    return answer


async def _await_answer(question: _Question, session: Session, seconds: float) -> ep.JournalChecked | str:
    """Raises TimeoutError after ``seconds``, not counting the time that a slow link takes."""
    while seconds > 0:
        await asyncio.wait((question.answer,), timeout=min(seconds, POLL_SECONDS))
        if question.answer.done():
            return question.answer.result()
        if not session.is_backed_up:
            seconds -= POLL_SECONDS
    raise TimeoutError


class _Question:
    """Implements `StreamUser`. `answer` gets the app's answer, or the reason why there is none."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[ep.JournalChecked | str] = asyncio.get_running_loop().create_future()
        self.stream: SessionStream

    def opened(self, stream: SessionStream) -> None:
        self.stream = stream

    def received(self, data: bytes) -> None:
        self.stream.consumed(len(data))
        try:
            for code, _, body in split_frames(data):
                if code == MessageType.CREDIT:
                    self.stream.granted(ep.Credit.FromString(body).bytes)
                    continue
                if code == MessageType.JOURNAL_CHECKED:
                    self._end(ep.JournalChecked.FromString(body))
                elif code == MessageType.RESET:
                    self._end(ep.Reset.FromString(body).message)
                else:
                    raise MalformedFrame(f"unexpected type 0x{code:04x}")
                self.stream.close()
                return
        except (MalformedFrame, DecodeError) as error:
            self._end(f"the worker's answer is invalid: {error}")

    def lost(self, code: int, message: str) -> None:
        self._end(message)

    def _end(self, answer: ep.JournalChecked | str) -> None:
        if not self.answer.done():
            self.answer.set_result(answer)
