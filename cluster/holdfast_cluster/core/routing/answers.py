"""Finds an invocation's open questions in its tables, and checks an answer before it is written to the log.

Whoever answers should learn of a mistake, also while the handler is busy elsewhere and reports no type. The node
refuses what it knows to be wrong, and leaves the rest to the handler: patterns, which could keep the event loop busy,
validators in code, and whatever a codec has encoded.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from holdfast_partition_processor.machine.journal.notification import signal_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.questions import OPEN_ATTRIBUTE, Question, question_in
from holdfast_proto.journal.framing import CODEC_MARK
from holdfast_proto.names.identifiers import encode_awakeable_id
from holdfast_proto.values.constraints import misfit_with_constraints

WINDOW_ITEMS = 16
"""A stream is searched backwards in windows of this size. An open question is usually among its last items."""
SEARCHED_ITEMS_MAX, SEARCHED_BYTES_MAX = 10_000, 8 * 1024 * 1024
ANSWER_BYTES_MAX = 1024 * 1024
"""These three limit the time that one answer takes from the event loop. Beyond them, the handler decides."""


def open_questions(storage: t.TableReader, row: Invocation, indexes: Iterable[int]) -> dict[int, Question]:
    """Return the questions among the awakeables with these indexes that have no answer yet."""
    listed = str(dict(row.attributes).get(OPEN_ATTRIBUTE, "")).split()
    wanted = {
        encode_awakeable_id(row.id, index): index
        for index in indexes
        if str(index) in listed and not storage.get(t.COMPLETED_COMMANDS, t.sortable_id(row.id), signal_key(index))
    }
    found, items = {}, _latest_items(storage, row)
    while wanted and (item := next(items, None)) is not None:
        if (question := question_in(item)) is not None and question.id in wanted:
            found[wanted.pop(question.id)] = question
    return found


def _latest_items(storage: t.TableReader, row: Invocation) -> Iterator[bytes]:
    """Yield the items at the end of a stream. Each row is stored under the offset of its last item."""
    end, bytes_left = 0 if row.stream is None else row.stream.next, SEARCHED_BYTES_MAX
    first = max(0, end - SEARCHED_ITEMS_MAX)
    while end > first and bytes_left > 0:
        start = max(0, end - WINDOW_ITEMS)
        next_end = start
        for sub, stored in storage.scan(t.STREAMS, t.sortable_id(row.id), start.to_bytes(8, "big"), WINDOW_ITEMS):
            if (last := int.from_bytes(sub, "big")) >= end:
                break
            next_end = min(next_end, last + 1 - len(stored.values))
            bytes_left -= sum(map(len, stored.values))
            yield from stored.values
        end = next_end


def refusal_of_answer(storage: t.TableReader, row: Invocation | None, notification: bytes) -> str | None:
    """Return why a signal does not fit the question that it answers. Return None for all other signals."""
    if row is None or row.stream is None or row.status is Status.COMPLETED or len(notification) > ANSWER_BYTES_MAX:
        return None
    signal = pb.Notification.FromString(notification)
    if not signal.HasField("value") or signal.value.content.startswith(CODEC_MARK):
        return None
    question = open_questions(storage, row, [signal.signal_id]).get(signal.signal_id)
    problem = None if question is None else _misfit_of_answer(question, signal.value.content)
    return problem and f"the answer does not fit the question, which stays open: {problem}"


def _misfit_of_answer(question: Question, answer: bytes) -> str | None:
    """Describe how an answer breaks its question's schema."""
    if not question.schema:
        return None
    try:
        msgspec.json.decode(answer)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        return f"it is not JSON: {error}"
    return misfit_with_constraints(
        json.dumps(question.schema), answer, None if question.exact_names else _allow_aliases
    )


def _allow_aliases(schema: dict[str, Any]) -> None:
    """Change a record's schema so that it requires a number of members instead of their names."""
    if "required" in schema:
        schema["minProperties"] = len(schema.pop("required"))
    if "properties" in schema:
        schema.pop("additionalProperties", None)
