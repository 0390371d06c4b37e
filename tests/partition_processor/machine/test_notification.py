"""Completions that are built by hand are the bytes that protobuf would write, as on replicas of earlier releases."""

import pytest

from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_proto import protocol_pb2 as pb


@pytest.mark.parametrize("number", [0, 1, 127, 128, 2**32 - 1])
def test_a_completion_with_a_value_is_what_protobuf_writes(number):
    for size in (*range(132), *range(16_378, 16_386), 3_000_000):
        expected = pb.Notification(completion_id=number, value=pb.Value(content=b"x" * size))
        assert completion(number, b"x" * size, None) == expected.SerializeToString()
