"""A node of the previous release neither compares a handler's events nor gets the message that lists one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.features.event import Audience
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.journal.framing import MessageType


@pytest.mark.parametrize(("first_format", "second_format"), [(4, 4), (4, 5), (5, 4), (5, 5)])
def test_another_value_is_reported_only_in_the_new_format(first_format: int, second_format: int) -> None:
    sink = c.ResponseSink(bytes(24), 1, MessageType.PUBLISH_EVENT_COMPLETION)
    event = c.PublishEvent(bytes(16), "paid", "k", bytes(16), b"", b"", (), Audience(), 60_000, True, sink)
    context = ApplyContext(MemoryStorage(), 0, 1, 1, 1_000)
    for format, value in ((first_format, b"1"), (second_format, b"2")):
        context.format = format
        topics.apply_publish(context, replace(event, value=value))
    assert [response.unpublished is not None for response in context.queue] == [
        False,
        first_format == second_format == 5,
    ]
