"""Compares the records of an Ingest stream with what its producer has sent before; see `record_marks`.

The marks are in one place, and are compared before a record goes to its partition. The partitions can't do it: the
record of another file may have another key, and so reach a partition that has never seen its offset.
"""

from __future__ import annotations

import asyncio
from collections import deque

import msgspec

from holdfast_cluster.core.routing.ingress_error import IngressError, from_log
from holdfast_cluster.core.routing.local_leader import refusal
from holdfast_cluster.core.routing.messages import Answer, Refused, Replied, Submit
from holdfast_cluster.core.routing.request import Request
from holdfast_cluster.core.routing.router import Router
from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model.features.record_marks import (
    OPENING_MARKS,
    Mark,
    MarkRecords,
    SequenceMarks,
    add_mark,
)
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.refusals import Reason


class SequenceCheck:
    """The marks of one stream's producer. Call `load` first. All methods raise IngressError."""

    def __init__(self, router: Router, producer: bytes, name: str, namespace: str) -> None:
        self.last_compared: int | None = None
        """The highest offset whose record was found to be the same as before."""
        self._router = router
        self._producer, self._name, self._namespace = producer, name, namespace
        self._earlier = SequenceMarks()
        self._earlier_by_offset: dict[int, Mark] = {}
        self._marks: list[Mark] = []  # as they will be stored
        self._saved_offset = -1  # that of the last stored mark
        self._opening_offset = -1  # that of the last mark which must be stored before its record
        self._in_flight: deque[Mark] = deque()

    async def load(self) -> None:
        self._earlier = msgspec.json.decode(await self._submit(None), type=SequenceMarks)
        self._marks = list(self._earlier.marks)
        self._earlier_by_offset = {mark.offset: mark for mark in self._marks}
        self._saved_offset = max(self._earlier_by_offset, default=-1)

    @property
    def is_opening(self) -> bool:
        """Whether the next new record is among the first of its sequence."""
        return len(self._marks) < OPENING_MARKS

    @property
    def has_unsaved_opening(self) -> bool:
        """Whether `save` must come before the added records are sent. Otherwise a producer that is interrupted at once
        would leave records, and nothing to recognise them by."""
        return self._opening_offset > self._saved_offset

    def add(self, offset: int, digests: pb.RecordDigests) -> None:
        """Take the stream's next record, unless it provably differs from what was sent before."""
        mark = Mark(offset, digests.digest, digests.span, digests.running)
        if (earlier := self._earlier_by_offset.get(offset)) is not None:
            if earlier.contradicts(mark):
                raise self._conflict(earlier, mark)
            self.last_compared = offset
        elif self.is_opening:
            add_mark(self._marks, mark)
            self._opening_offset = self._marks[-1].offset
        else:
            self._in_flight.append(mark)

    async def save(self, durable: int | None = None) -> None:
        """Store the opening marks, and those up to the offset ``durable``.

        Records in flight get none, so that a producer may resume after that offset with other content.
        """
        while durable is not None and self._in_flight and self._in_flight[0].offset <= durable:
            add_mark(self._marks, self._in_flight.popleft())
        added = tuple(mark for mark in self._marks if mark.offset > self._saved_offset)
        known = self._earlier.durable
        if added or (durable is not None and (known is None or durable > known)):
            await self._submit(SequenceMarks(added, durable))
        if added:
            self._saved_offset = max(self._saved_offset, added[-1].offset)

    def _conflict(self, earlier: Mark, mark: Mark) -> IngressError:
        durable, last = self._earlier.durable, self._earlier.marks[-1].offset
        where = "at" if earlier.digest != mark.digest else "before"
        message = (
            f"producer {self._name!r} has sent another record {where} offset {mark.offset}. If this is a new sequence, "
            f"give it a name of its own. If it is the same one, resume after offset {last}"
        )
        if durable is None or durable < last:
            doubted = "its records" if durable is None else f"its records after offset {durable}"
            message += f"; it was interrupted at its start, so check whether {doubted} have started"
        return IngressError(422, message, reason=Reason.OTHER_RECORD, offset=last)

    async def _submit(self, added: SequenceMarks | None) -> str:
        request = _Marking(self._router, MarkRecords(self._producer, self._namespace, added))
        self._router.ask(request)
        try:
            answer = await request.answer
        finally:
            request.withdraw()
        if isinstance(answer, Refused):
            raise IngressError(answer.code, answer.message, retry_after_seconds=answer.retry_after_seconds)
        assert isinstance(answer, Replied), answer
        return answer.detail


class _Marking(Request):
    """A command for the leader of partition 0. It is safe to repeat."""

    def __init__(self, router: Router, command: MarkRecords) -> None:
        self.partition, self.question = CATALOG_PARTITION, Submit(command)
        self.answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._router = router

    def answered(self, answer: Answer) -> None:
        if not self.answer.done():
            self.answer.set_result(answer)

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        if self._router.alone:
            self.answered(refusal(from_log(error)))
        else:
            self._router.resend(self)

    def on_leader_overdue(self, maybe_accepted: bool) -> None:
        self.withdraw()
        self.answered(refusal(from_log(NotLeader(self.partition, None))))
