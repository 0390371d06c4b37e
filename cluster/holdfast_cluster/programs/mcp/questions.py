"""Finds the questions of ``ctx.ask`` that still want an answer, from what the node has stored.

The invocation's attribute lists the questions that the handler has not closed. The handler closes one only when it next
runs, so the list is corrected by the journal, which has an answer as soon as it is durable, and by each question's
expiry. An invocation without open questions costs no request.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.questions import ASKED_ATTRIBUTE, OPEN_ATTRIBUTE, Question, question_in
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import decode_invocation_id, encode_awakeable_id

JOURNAL_PAGE_ENTRIES = 32
"""The journal is read backwards in pages of this size. An open question is usually among its last few entries."""
CACHED_BYTES_MAX = 16 * 1024 * 1024
"""Limit on the cached questions, which save reading a stream again in each poll. The cache is cleared when full."""

_INDEX = re.compile("[0-9]+")


class QuestionReader:
    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._cache: dict[tuple[str, int], Question] = {}  # by id and creation time, since a workflow's id recurs
        self._cached_bytes = 0

    async def open_questions(self, invocation: admin.Invocation) -> list[Question]:
        """Return the open questions, oldest first. Raises IngressError, CodecFailed."""
        listed = [int(index) for index in _INDEX.findall(invocation.attributes.get(OPEN_ATTRIBUTE, ""))]
        if not listed or invocation.status == admin.COMPLETED:
            return []
        raw_id = decode_invocation_id(invocation.id)
        ids = [encode_awakeable_id(raw_id, index) for index in await self._unanswered(invocation, listed)]
        now_ms = time.time() * 1000
        found = await self._announced(invocation, ids)
        return [each for each in found if each.expires_at_ms is None or each.expires_at_ms > now_ms]

    async def _unanswered(self, invocation: admin.Invocation, listed: list[int]) -> list[int]:
        """Return those of the listed questions that the journal opens and does not answer afterwards.

        A question that the journal does not open was abandoned at a checkpoint.
        """
        undecided, unanswered = set(listed), set[int]()
        end = invocation.journal_size
        while undecided and end > 1:
            start = max(1, end - JOURNAL_PAGE_ENTRIES)
            for entry in reversed(await self._entries(invocation.id, start, end)):
                if entry.type == MessageType.SIGNAL:
                    undecided.discard(pb.Notification.FromString(entry.raw).signal_id)
                elif entry.type == MessageType.SET_ATTRIBUTES:
                    attributes = pb.SetAttributesCommandMessage.FromString(entry.raw).attributes
                    asked = {each.integer for each in attributes if each.name == ASKED_ATTRIBUTE} & undecided
                    undecided -= asked
                    unanswered |= asked
            end = start
        return [index for index in listed if index in unanswered]

    async def _entries(self, invocation_id: str, start: int, end: int) -> Sequence[admin.JournalEntry]:
        entries: list[admin.JournalEntry] = []
        while 0 < start < end:  # The last page continues at 0.
            request = admin.GetInvocationRequest(id=invocation_id, journal_from=start, page_size=end - start)
            page = await self._node.invocation(request)
            if any(entry.type == MessageType.SIGNAL and not entry.raw for entry in page.journal):
                request.whole = True  # The node has left out the body of a large answer.
                page = await self._node.invocation(request)
            entries += page.journal
            start = page.next_journal_from
        return entries

    async def _announced(self, invocation: admin.Invocation, ids: list[str]) -> list[Question]:
        """Return the questions with these ids from the stream. An item may become durable just after its attribute."""
        created = invocation.created_at_ms
        found = {each: self._cache[each, created] for each in ids if (each, created) in self._cache}
        offset = 0
        while len(found) < len(ids):
            page = await self._node.stream_page(invocation.id, offset)
            for item in (self._node.decode(item) for part in page.parts for item in part.items):
                question = question_in(item)
                if question is not None and question.id in ids and question.id not in found:
                    found[question.id] = question
                    self._remember(question, created, len(item))
            if page.next <= offset:
                break
            offset = page.next
        return [found[each] for each in ids if each in found]

    def _remember(self, question: Question, created_at_ms: int, size: int) -> None:
        if self._cached_bytes + size > CACHED_BYTES_MAX:
            self._cache.clear()
            self._cached_bytes = 0
        self._cache[question.id, created_at_ms] = question
        self._cached_bytes += size
